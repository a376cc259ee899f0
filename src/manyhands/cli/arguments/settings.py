"""Helpers that several commands use to act on their parsed options."""

from __future__ import annotations

import argparse
import dataclasses
import os
import sys
from typing import TYPE_CHECKING, Any

from manyhands.cli import output
from manyhands.launch import environment

if TYPE_CHECKING:
    from manyhands.training.plan import Plan


def get_given_options(args: argparse.Namespace, *names: str) -> dict[str, Any]:
    """Return the options among ``names`` that the user gave, as keyword arguments, so API defaults apply to
    the rest.
    """
    return {name: getattr(args, name) for name in names if getattr(args, name, None) is not None}


def is_first_rank() -> bool:
    """Return whether this process prints the result: it is a launcher's rank 0, or there is no launcher."""
    launched = environment.detect_launcher()
    return launched is None or launched.rank == 0


def with_host_shares(plan: Plan, args: argparse.Namespace) -> Plan:
    """Return the plan with the shares that ``train --hosts`` would use, unless the options name others."""
    from manyhands.training.plan.shares import EQUAL_SHARES, HOST_SHARES

    is_default = "shares" not in args and plan.shares == EQUAL_SHARES
    return dataclasses.replace(plan, shares=HOST_SHARES) if is_default else plan


def start_fork_server(args: argparse.Namespace) -> None:
    """Start the fork server early if workers will be forked from it, so that it imports torch in the background."""
    from manyhands._internal.host import cpus
    from manyhands.communication import get_transport, transports
    from manyhands.launch.groups import fork_server

    options = vars(args)
    transport = options.get("transport", "auto")
    forked = transport == "auto" or (transport in transports and get_transport(transport).uses_fork_server())
    will_fork = forked and "config" not in options and "resume" not in options
    if (
        will_fork
        and cpus.count_usable_cores() > 1
        and options.get("workers") != 1
        and environment.detect_launcher() is None
    ):
        fork_server.start(with_transformers=str(options.get("model")).startswith("hf:"))


def get_dry_run_settings(args: argparse.Namespace, program: str = "") -> dict[str, Any]:
    """Return the settings for dry runs of ``args.script``, or of a ``program`` that is known to exist.

    At a terminal, ask for confirmation if existing files cannot be protected from the user's script.
    """
    from manyhands.scripts.dry_run import protection

    settings: dict[str, Any] = {"unprotected": "unprotected" in args}
    if "no_progress" not in args and "quiet" not in args:
        settings["progress"] = output.print_note
    gap = protection.find_protection_gap() if hasattr(os, "fork") and (program or args.script.is_file()) else None
    if gap is not None and settings["unprotected"]:
        output.print_note(f"--unprotected: {gap}")
    elif gap is not None and all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr)):
        name = program or args.script
        output.print_note(f"what the Python code of {name} writes is discarded, but {gap}. Run it anyway? [y/N]")
        settings["unprotected"] = sys.stdin.readline().strip().lower() in ("y", "yes")
    return settings

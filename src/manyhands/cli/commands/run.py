"""``manyhands run``: run a script that has its own training loop on several workers."""

from __future__ import annotations

import argparse

from manyhands._internal.fast_import import paused_gc
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options, start_fork_server
from manyhands.cli.arguments.shared_options import (
    add_accumulate_option,
    add_option,
    add_placement_options,
    add_script_arguments,
    add_split_options,
    add_switch,
)
from manyhands.cli.arguments.values import parse_finite_float
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands run`` to the parser."""
    parser.epilog = (
        "A script that does not import manyhands starts as under torchrun, on loopback, without strategies or\n"
        "restarts. It runs on the native engine, and DistributedDataParallel's gradients go through shared memory;\n"
        "--engine eager leaves both to PyTorch. If yours joins only through a computed import, or through a package\n"
        "that does not require manyhands, add 'import manyhands' to it.\n"
        "With --hosts, run and train restart at most three times without a new checkpoint. They need enough hosts for\n"
        "the mesh and the strategy, one of them with the checkpoint and room. A host that returns joins at the next\n"
        "checkpoint (worker.save), an unreliable one after up to 15 minutes. A slow or stopped worker is not mistaken\n"
        f"for a dead link.\n{parser.epilog}"
    )
    plan = parser.add_argument_group("how the work is split; these replace what the script gives to mh.join")
    add_split_options(plan)
    add_accumulate_option(plan)
    add_placement_options(plan)
    add_option(
        plan,
        "--timeout",
        "SECONDS",
        "longest wait for another worker (default: 1800)",
        parse_finite_float,
        dest="timeout_s",
    )
    add_option(parser, "--out", "DIR", "folder for worker.log and watch; with --hosts, results come back into it")
    add_switch(parser, "--all-output", "show what all workers print, not only worker 0")
    add_script_arguments(parser)


def execute(args: argparse.Namespace) -> CommandResult:
    """Run the user's training script on several workers; only the script itself prints a result."""
    start_fork_server(args)
    with paused_gc():
        from manyhands.plan import Plan
        from manyhands.user_loop.run import script

    script.run(
        args.script, args.arguments, get_given_options(args, "out", *vars(Plan())), all_output="all_output" in args
    )
    return CommandResult(None)

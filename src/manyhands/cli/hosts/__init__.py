"""``--hosts``: the options, the supervisor's side (`launch`, `attach`, `job`, `doctor`), and a rank's (`rank`).

A command needs no code for it. Its ranks execute it as they would under torchrun.
"""

import argparse
from pathlib import Path

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.shared_options import add_option, add_switch, parse_finite_float
from manyhands.errors import BadInput

COMMANDS_WITH_HOSTS = ("run", "train", "check", "advise", "predict", "search", "calibrate", "doctor")


def add_options(parser: Parser, *, may_detach: bool = False, has_peers: bool = True) -> None:
    """Add ``--hosts`` and the options that belong to it."""
    group = parser.add_argument_group("several machines")
    count = "workers; default: one, or one per GPU" if has_peers else "trials at once"
    hosts = f"reach them by ssh, e.g. a,b:4,me@c (:N {count}), or a file with one per line"
    add_option(group, "--hosts", "HOSTS", hosts)
    add_option(group, "--send", "PATH", "also copy this file or folder to them; may be repeated", Path, action="append")
    add_option(group, "--env", "NAME[=VALUE]", "set a variable on them; may be repeated", action="append")
    grace = "how long they go on while this machine sleeps or is offline (default: 3600)"
    add_option(group, "--grace", "SECONDS", grace, parse_finite_float)
    if has_peers:
        add_switch(group, "--any-network", "if the named addresses cannot reach each other, use the hosts' other ones")
    if may_detach:
        add_switch(group, "--detach", "return once the run has begun; manyhands attach and stop take its --out")


def is_requested(args: argparse.Namespace) -> bool:
    """Return whether the command is to run on hosts; raise `BadInput` for an option that would have no effect."""
    is_sweep = args.command == "sweep"  # which stays here, and deals its trials to the hosts
    if "detach" in args and not is_sweep and not ("hosts" in args and "out" in args):
        raise BadInput("--detach needs --out, by which you find the run again, and --hosts, which may be localhost.")
    for name in ("send", "env", "grace", "any_network"):
        if name in args and "hosts" not in args:
            option = name.replace("_", "-")
            raise BadInput(f"--{option} without --hosts: it concerns other machines. Name them, or leave it out.")
    return "hosts" in args and not is_sweep

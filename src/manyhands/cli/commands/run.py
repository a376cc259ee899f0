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
    add_option(parser, "--out", "DIR", "folder for what the script gives to worker.note")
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

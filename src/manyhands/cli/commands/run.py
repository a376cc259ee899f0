"""``manyhands run``: run a script that has its own training loop on several workers."""

from __future__ import annotations

import argparse

from manyhands._internal.fast_import import importing
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given, start_fork_server
from manyhands.cli.arguments.shared_options import (
    add_accumulate_option,
    add_option,
    add_placement_options,
    add_script,
    add_split_options,
    add_switch,
)
from manyhands.cli.arguments.values import number
from manyhands.cli.output import Answer


def add_options(parser: Parser) -> None:
    """Add the command's options."""
    plan = parser.add_argument_group("how the work is split; these replace what the script gives to mh.join")
    add_split_options(plan)
    add_accumulate_option(plan)
    add_placement_options(plan)
    add_option(
        plan, "--timeout", "SECONDS", "longest wait for another worker (default: 1800)", number, dest="timeout_s"
    )
    add_option(parser, "--out", "DIR", "folder for what the script gives to worker.note")
    add_switch(parser, "--all-output", "show what all workers print, not only worker 0")
    add_script(parser)


def execute(args: argparse.Namespace) -> Answer:
    """Run the command."""
    start_fork_server(args)
    with importing():
        from manyhands.plan import Plan
        from manyhands.user_loop.run import script

    script.run(args.script, args.arguments, get_given(args, "out", *vars(Plan())), all_output="all_output" in args)
    return Answer(None)

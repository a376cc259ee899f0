"""``manyhands check``: compare a script on several workers with the same script in one process."""

import argparse

from manyhands._internal.fast_import import paused_gc
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_dry_run_settings, get_given_options
from manyhands.cli.arguments.shared_options import (
    DRY_RUN_HELP,
    add_dry_run_options,
    add_integer,
    add_loop_micro_batches_option,
    add_placement_options,
    add_split_options,
    add_timeout_option,
)
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands check`` to the parser."""
    parser.epilog = (
        "The script runs as plain PyTorch and on the workers, from the same seed, and is killed after some steps.\n"
        "Gradients, updates, printed and logged numbers and saved tensors are compared. Dropout, BatchNorm statistics\n"
        "and random draws for each sample are made the same in both runs.\n"
        "Strategies such as local, and compression, are not meant to equal one process.\n"
        f"{DRY_RUN_HELP}\n"
        "Exit status: 0 equal, 1 not equal or the script failed, 2 bad input."
    )
    add_integer(parser, "--workers", "number of workers; 3 also divides batches unevenly (default: 2)")
    add_integer(parser, "--steps", "steps to compare (default: all, or one epoch, as far as that is quick; else 5)")
    add_integer(parser, "--seed", "seed of torch, NumPy and random, unless the script sets one (default: 0)")
    add_timeout_option(parser, "longest time for each run (default: 300)")
    plan = parser.add_argument_group("how the work is split, as for manyhands run")
    add_split_options(plan, with_workers=False)
    add_loop_micro_batches_option(plan)
    add_placement_options(plan)
    add_dry_run_options(parser)


def execute(args: argparse.Namespace) -> CommandResult:
    """Compare the user's script on several workers with one process; the exit status is 1 if they differ."""
    with paused_gc():
        from manyhands.cli.documents.check import build_document
        from manyhands.scripts.check import procedure
        from manyhands.training.plan import Plan

    plan_options = get_given_options(args, *(name for name in vars(Plan()) if name != "timeout_s"))
    settings = get_given_options(args, "steps", "seed", "timeout_s") | get_dry_run_settings(args)
    verdict = procedure.check(args.script, args.arguments, plan_options, **settings)
    if verdict is None:  # a rank other than 0, under a launcher
        return CommandResult(None)
    return CommandResult(build_document(verdict), 0 if verdict.is_equal else 1)

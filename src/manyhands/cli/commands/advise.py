"""``manyhands advise``: time a script as it is, under ``accelerate``, and on several workers and hosts."""

import argparse

from manyhands._internal.fast_import import paused_gc
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_dry_run_settings, get_given_options
from manyhands.cli.arguments.shared_options import (
    DRY_RUN_HELP,
    add_cuda_option,
    add_dry_run_options,
    add_number,
    add_option,
    add_timeout_option,
    parse_integer_list,
)
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands advise`` to the parser."""
    parser.epilog = f"The script is started up to twice for each row, and killed after some steps.\n{DRY_RUN_HELP}"
    add_number(parser, "--seconds", "S", "how long steps are timed for each row (default: 4)")
    add_option(
        parser,
        "--workers",
        "N,…",
        "e.g. 1,2,4 (default: powers of two, to the first beyond the cores)",
        parse_integer_list,
    )
    add_timeout_option(parser, "longest wait for the first steps (default: 120)")
    add_cuda_option(parser)
    add_dry_run_options(parser)


def execute(args: argparse.Namespace) -> CommandResult:
    """Time the user's training script, and report its measured or predicted speed-up with more workers."""
    with paused_gc():
        from manyhands.cli.documents.advise import build_document
        from manyhands.scripts.advise import procedure

    settings = get_given_options(args, "workers", "seconds", "timeout_s")
    advice = procedure.advise(args.script, args.arguments, **settings, **get_dry_run_settings(args))
    return CommandResult(None if advice is None else build_document(advice))  # only rank 0 has the advice

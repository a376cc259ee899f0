"""``manyhands advise``: time a script as it is, and on several workers."""

from __future__ import annotations

import argparse

from manyhands._internal.fast_import import importing
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_dry_run_settings, get_given, start_fork_server
from manyhands.cli.arguments.shared_options import (
    DRY_RUN,
    add_dry_run_options,
    add_option,
)
from manyhands.cli.arguments.values import integers, number
from manyhands.cli.output import Answer


def add_options(parser: Parser) -> None:
    """Add the command's options."""
    parser.epilog = f"The script is started twice for each row, and killed after some steps.\n{DRY_RUN}"
    add_option(parser, "--seconds", "S", "how long steps are timed for each row (default: 4)", number)
    add_option(
        parser, "--workers", "N,…", "e.g. 1,2,4 (default: powers of two, to the first beyond the cores)", integers
    )
    add_option(
        parser, "--timeout", "SECONDS", "longest wait for the first steps (default: 120)", number, dest="timeout_s"
    )
    add_dry_run_options(parser)


def execute(args: argparse.Namespace) -> Answer:
    """Run the command."""
    start_fork_server(args)
    with importing():
        from manyhands.cli.documents.advise import build_document
        from manyhands.user_loop.advise import procedure

    settings = get_given(args, "workers", "seconds", "timeout_s")
    advice = procedure.advise(args.script, args.arguments, **settings, **get_dry_run_settings(args))
    return Answer(build_document(advice))

"""``manyhands verify``: check that every strategy trains as one process does."""

import argparse

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.arguments.shared_options import add_integer, add_option, add_transports_option
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands verify`` to the parser."""
    add_integer(parser, "--workers", "number of workers (default: 3, so that nothing divides evenly)")
    add_transports_option(parser, "single,threads,shared,gloo")
    add_option(parser, "--strategy", "STRATEGY", "only this one; may be repeated", dest="strategies", action="append")
    add_option(parser, "--optimizer", "OPT", "e.g. adam (default: sgd(lr=0.1))")


def execute(args: argparse.Namespace) -> CommandResult:
    """Check the strategies against single-process training; the exit status is 1 if any check fails."""
    from manyhands.cli.diagnostics.verify import build_document, verify

    verdict = verify(**get_given_options(args, "workers", "optimizer", "strategies", "transports"))
    if verdict is None:  # a rank other than 0, under a launcher
        return CommandResult(None)
    return CommandResult(build_document(verdict), 0 if verdict.passed else 1)

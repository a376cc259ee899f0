"""``manyhands calibrate``: measure this machine and write a cluster file."""

import argparse
from pathlib import Path

from manyhands._internal.fast_import import paused_gc
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options, is_first_rank
from manyhands.cli.arguments.shared_options import (
    add_option,
    add_progress_option,
    add_switch,
    add_transports_option,
)
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands calibrate`` to the parser."""
    add_option(
        parser, "--out", "FILE.toml", "write a cluster file (default: the user's cache; of hosts, cluster.toml)", Path
    )
    add_switch(parser, "--quick", "take only 20 s: fewer sizes, two workers, no operators")
    add_transports_option(parser, "those of shared,threads,gloo,mpi that work here")
    add_progress_option(parser)


def execute(args: argparse.Namespace) -> CommandResult:
    """Benchmark this machine or a launcher's hosts, write the cluster file, and report the measurements."""
    with paused_gc():
        from manyhands import api
    from manyhands.cli.documents.calibrate import build_document

    calibrated = api.calibrate(
        progress="no_progress" not in args, hosts=True, **get_given_options(args, "out", "quick", "transports")
    )
    return CommandResult(build_document(calibrated) if is_first_rank() else None)

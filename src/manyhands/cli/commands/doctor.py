"""``manyhands doctor``: show what works on this machine, what is missing and how to get it."""

import argparse
from pathlib import Path

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.arguments.shared_options import (
    add_option,
    add_switch,
)
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands doctor`` to the parser."""
    add_switch(parser, "--quick", "do not start workers to try the transports")
    add_option(parser, "--data-dir", "DIR", "folder of the data", Path)


def execute(args: argparse.Namespace) -> CommandResult:
    """Diagnose this machine; the exit status is 1 if the default transport does not work."""
    from manyhands.cli.diagnostics import doctor
    from manyhands.cli.diagnostics.doctor import build_document

    diagnosis = doctor.diagnose_machine(**get_given_options(args, "quick", "data_dir"))
    return CommandResult(build_document(diagnosis), 0 if diagnosis.works else 1)

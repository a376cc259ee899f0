"""``manyhands doctor``: show what works on this machine, what is missing and how to get it."""

from __future__ import annotations

import argparse
from pathlib import Path

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given
from manyhands.cli.arguments.shared_options import (
    add_option,
    add_switch,
)
from manyhands.cli.output import Answer


def add_options(parser: Parser) -> None:
    """Add the command's options."""
    add_switch(parser, "--quick", "do not start workers to try the transports")
    add_option(parser, "--data-dir", "DIR", "folder of the data", Path)


def execute(args: argparse.Namespace) -> Answer:
    """Run the command."""
    from manyhands.cli.documents.doctor import build_document
    from manyhands.diagnostics import doctor

    diagnosis = doctor.examine(**get_given(args, "quick", "data_dir"))
    return Answer(build_document(diagnosis), 0 if diagnosis.works else 1)

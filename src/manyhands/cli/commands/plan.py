"""``manyhands plan``: show what each worker would hold and send; nothing is started."""

from __future__ import annotations

import argparse
from pathlib import Path

from manyhands._internal.fast_import import importing
from manyhands.cli import output
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.request import requested
from manyhands.cli.arguments.settings import get_given
from manyhands.cli.arguments.shared_options import (
    add_file_options,
    add_option,
    add_task_and_plan,
)
from manyhands.cli.output import Answer


def add_options(parser: Parser) -> None:
    """Add the command's options."""
    add_task_and_plan(parser)
    shown = parser.add_argument_group("the outline")
    add_file_options(shown)
    add_option(shown, "--draw", "FILE.svg", "draw which worker holds what, and a pipeline's schedule", Path)


def execute(args: argparse.Namespace) -> Answer:
    """Run the command."""
    with importing():
        from manyhands import api
    from manyhands.cli.documents.plan import build_document, write_drawing

    task, plan, _ = requested(args)
    outline = api.outlined(task, plan, **get_given(args, "data_dir"))
    if "draw" in args:
        write_drawing(outline, args.draw)
        output.to_stderr(f"manyhands: the drawing is in {args.draw}")
    return Answer(build_document(task, outline))

"""``manyhands plan``: show what each worker would hold and send; nothing is started."""

import argparse
from pathlib import Path

from manyhands._internal.fast_import import paused_gc
from manyhands.cli import output
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.arguments.shared_options import (
    add_file_options,
    add_option,
    add_task_and_plan_options,
)
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands plan`` to the parser."""
    add_task_and_plan_options(parser)
    shown = parser.add_argument_group("the outline")
    add_file_options(shown)
    add_option(shown, "--draw", "FILE.svg", "draw which worker holds what, and a pipeline's schedule", Path)


def execute(args: argparse.Namespace) -> CommandResult:
    """Report what each worker would hold and send under the plan, and write an SVG drawing for ``--draw``."""
    with paused_gc():
        from manyhands import api
    from manyhands.cli.documents.plan import build_document, check_drawing_file, write_drawing

    if "draw" in args:
        check_drawing_file(args.draw)
    task, plan, _ = build_task_and_plan(args)
    outline = api.outline_plan(task, plan, **get_given_options(args, "data_dir"))
    if "draw" in args:
        write_drawing(outline, args.draw)
        output.print_to_stderr(f"manyhands: the drawing is in {args.draw}")
    return CommandResult(build_document(task, outline))

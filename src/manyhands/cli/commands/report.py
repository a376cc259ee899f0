"""``manyhands report``: write the report of a study's folder again."""

import argparse
from pathlib import Path

from manyhands.cli.arguments.parser import Parser, format_command
from manyhands.cli.arguments.shared_options import (
    add_option,
)
from manyhands.cli.output import CommandResult
from manyhands.errors import BadInput


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands report`` to the parser."""
    parser.add_argument("folder", type=Path, metavar="DIR", help="folder of a study")
    help_text = "also write the rows as .csv or .parquet; may be repeated"
    add_option(parser, "--export", "FILE", help_text, Path, dest="exports", action="append")


def execute(args: argparse.Namespace) -> CommandResult:
    """Rebuild a study's report from its stored results, and export those results for ``--export``."""
    if (args.folder / "plan.toml").is_file():
        raise BadInput(
            f"{args.folder} is a run, and report takes a study. To see it: {format_command('watch', args.folder)}"
        )
    import sqlite3  # noqa: F401  # before torch, as in `study`

    from manyhands.research.studies import store
    from manyhands.research.studies.report.writing import rebuild_report
    from manyhands.research.studies.result import build_document

    exports = getattr(args, "exports", ())
    for path in exports:
        store.check_export_file(path)
    result = rebuild_report(args.folder)
    for path in exports:
        store.export(result.rows, path)
    return CommandResult(build_document(result))

"""``manyhands report``: write the report of a study's or a sweep's folder again."""

import argparse
from pathlib import Path

from manyhands.cli.arguments.parser import Parser, format_command
from manyhands.cli.arguments.shared_options import (
    add_option,
)
from manyhands.cli.output import CommandResult
from manyhands.cli.watch.folders import is_sweep
from manyhands.errors import BadInput


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands report`` to the parser."""
    parser.add_argument("folder", type=Path, metavar="DIR", help="folder of a study or a sweep")
    help_text = "also write a study's rows as .csv or .parquet; may be repeated"
    add_option(parser, "--export", "FILE", help_text, Path, dest="exports", action="append")


def execute(args: argparse.Namespace) -> CommandResult:
    """Rebuild a report from the stored results, and export those of a study for ``--export``."""
    if is_sweep(args.folder):
        from manyhands.scripts.sweep.live_page import write_report

        if "exports" in args:
            raise BadInput(f"--export takes a study. A sweep's rows are in {args.folder / 'results.csv'}.")
        return CommandResult(write_report(args.folder, with_data="json" in args))
    if (args.folder / "plan.toml").is_file():
        raise BadInput(
            f"{args.folder} is a run, and report takes a study or a sweep. "
            f"To see it: {format_command('watch', args.folder)}"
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

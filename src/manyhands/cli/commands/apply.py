"""``manyhands apply``: answer each row, text or image of a file with the model of a run or an export."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands._internal import files
from manyhands._internal.fast_import import paused_gc
from manyhands.cli import output
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.arguments.shared_options import (
    add_integer,
    add_option,
    add_progress_option,
    add_switch,
    add_trained_run_options,
)
from manyhands.cli.output import CommandResult
from manyhands.errors import BadInput, ManyhandsError, escape_controls

if TYPE_CHECKING:
    from manyhands.cli.answer_spool import AnswerSpool


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands apply`` to the parser."""
    add_trained_run_options(parser)
    about = "a table, an image or a folder of them, a .txt file with a text in each line, a .jsonl or an .npz file"
    parser.add_argument("file", metavar="FILE", help=about)
    add_option(parser, "--out", "FILE", "a new .csv or .jsonl file for the answers (default: print them as CSV)", Path)
    add_option(parser, "--model", "MODEL", "your own factory again, as my_pkg.module:factory, if the run used one")
    add_integer(parser, "--max-tokens", "the longest continuation of a text (default: 100)")
    add_option(parser, "--copy", "COLUMN,…", "add these columns to the answers, such as an identifier", action="append")
    add_switch(parser, "--probabilities", "add the probability of each class")
    add_switch(parser, "--strict", "exit with status 2 if a sample cannot be read or the data differs from training")
    add_option(
        parser, "--on-error", "WHAT", "for a sample that cannot be read: empty, or raise to exit (default: empty)"
    )
    add_progress_option(parser)


def execute(args: argparse.Namespace) -> CommandResult:
    """Compute the answers, and then print or write them. After an interruption, those that are done are kept."""
    if "out" in args:
        _check_output(args.out)
    with paused_gc():
        from manyhands.api.trained.model import load
    from manyhands._internal.reports.document import Document
    from manyhands.cli.answer_spool import AnswerSpool
    from manyhands.training.logging.progress import SampleProgress

    options = get_given_options(args, "max_tokens", "strict", "probabilities", "on_error")
    copied = [name.strip() for names in getattr(args, "copy", ()) for name in names.split(",")]
    is_csv = "out" not in args or args.out.suffix.lower() == ".csv"
    printed: list[dict[str, Any]] = []
    with AnswerSpool(args.out.parent if "out" in args else None, is_csv=is_csv) as spool:
        try:
            with output.redirect_stdout_to_stderr(True):  # a user's model may print
                trained = load(args.run, **get_given_options(args, "weights", "model"))
                with SampleProgress(is_shown="no_progress" not in args) as progress:
                    for batch in trained.iter_answers(args.file, copy=copied, **options):
                        numbered = [{"row": number, **answer} for number, answer in enumerate(batch, spool.count + 1)]
                        spool.add(numbered)
                        printed += numbered if "json" in args else []
                        progress.count(spool.count)
        except KeyboardInterrupt, ManyhandsError:
            if spool.count and ("out" in args or "json" not in args):
                _deliver(spool, args, "only the first ")
            raise
        _deliver(spool, args)
    return CommandResult(Document([], {"step": trained.step, "answers": printed}) if "json" in args else None)


def _deliver(spool: AnswerSpool, args: argparse.Namespace, limit: str = "") -> None:
    if "out" in args:
        try:
            with files.atomic_path(args.out) as path:
                with path.open("wb") as file:
                    file.writelines(text.encode() for text in spool.iter_texts())
                _check_output(args.out)
        except OSError as e:
            raise ManyhandsError(f"{args.out} cannot be written ({e.strerror or e}).") from None
        output.print_note(f"{limit}{spool.count:,} answers are in {args.out}")
    elif "json" not in args and sys.stdout.isatty():
        sys.stdout.writelines(escape_controls(text.replace("\r\n", "\n")) for text in spool.iter_texts())
    elif "json" not in args:
        sys.stdout.buffer.writelines(text.encode() for text in spool.iter_texts())
        sys.stdout.flush()


def _check_output(path: Path) -> None:
    if path.suffix.lower() not in (".csv", ".jsonl"):
        raise BadInput(f"--out {path}: answers are written as .csv or .jsonl.")
    if os.path.lexists(path):
        raise BadInput(f"--out {path} exists, and apply never overwrites. Name a new file.")
    if not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
        raise BadInput(f"--out {path}: {path.parent} is not a folder that can be written.")

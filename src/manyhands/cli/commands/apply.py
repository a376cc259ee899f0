"""``manyhands apply``: answer each row, text or image of a file with the model of a run."""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

from manyhands._internal import files
from manyhands._internal.fast_import import paused_gc
from manyhands.cli import output
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.arguments.shared_options import add_option, add_trained_run_options
from manyhands.cli.arguments.values import parse_integer
from manyhands.cli.output import CommandResult
from manyhands.errors import BadInput, ManyhandsError, escape_controls


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands apply`` to the parser."""
    add_trained_run_options(parser)
    about = "a table, an image or a folder of them, a .txt file with a text in each line, a .jsonl or an .npz file"
    parser.add_argument("file", type=Path, metavar="FILE", help=about)
    add_option(parser, "--out", "FILE", "a new .csv or .jsonl file for the answers (default: print them as CSV)", Path)
    add_option(parser, "--model", "MODEL", "your own factory again, as my_pkg.module:factory, if the run used one")
    add_option(parser, "--max-tokens", "N", "the longest continuation of a text (default: 100)", parse_integer)


def execute(args: argparse.Namespace) -> CommandResult:
    """Compute all answers, and then print or write them."""
    if "out" in args:
        _check_output(args.out)
    with paused_gc():
        from manyhands.trained.model import load
    from manyhands.reports.document import Document

    with output.redirect_stdout_to_stderr(True):  # a user's model may print
        trained = load(args.run, **get_given_options(args, "weights", "model"))
        answers = trained.predict(args.file, **get_given_options(args, "max_tokens"))
    answers = [{"row": number, **answer} for number, answer in enumerate(answers, 1)]
    if "out" in args:
        is_csv = args.out.suffix.lower() == ".csv"
        text = _format_table(answers) if is_csv else "".join(json.dumps(answer) + "\n" for answer in answers)
        try:
            with files.atomic_path(args.out) as path:
                path.write_bytes(text.encode())
                _check_output(args.out)
        except OSError as e:
            raise ManyhandsError(f"{args.out} cannot be written ({e.strerror or e}).") from None
        output.print_note(f"{len(answers):,} answers are in {args.out}")
    elif "json" not in args and sys.stdout.isatty():
        sys.stdout.write(escape_controls(_format_table(answers).replace("\r\n", "\n")))
    elif "json" not in args:
        sys.stdout.buffer.write(_format_table(answers).encode())
        sys.stdout.flush()
    return CommandResult(Document([], {"step": trained.step, "answers": answers}) if "json" in args else None)


def _check_output(path: Path) -> None:
    if path.suffix.lower() not in (".csv", ".jsonl"):
        raise BadInput(f"--out {path}: answers are written as .csv or .jsonl.")
    if os.path.lexists(path):
        raise BadInput(f"--out {path} exists, and apply never overwrites. Name a new file.")
    if not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
        raise BadInput(f"--out {path}: {path.parent} is not a folder that can be written.")


def _format_table(answers: list[dict[str, Any]]) -> str:
    from manyhands.reports.csv import format_csv

    def convert(value: Any) -> Any:
        """Return a class such as -1 as a number, which is no formula, and round to what float32 holds."""
        if isinstance(value, str):
            return int(value) if re.fullmatch(r"-[1-9][0-9]{0,14}", value) else value
        return float(f"{value:.9g}") if isinstance(value, float) else value

    return format_csv(list(answers[0]), (list(map(convert, answer.values())) for answer in answers))

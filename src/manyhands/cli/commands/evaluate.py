"""``manyhands evaluate``: score the model of a run or an export on a file with targets."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from manyhands._internal.fast_import import paused_gc
from manyhands.cli import output
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.arguments.shared_options import add_option, add_progress_option, add_switch, add_trained_run_options
from manyhands.cli.output import CommandResult
from manyhands.errors import shorten

if TYPE_CHECKING:
    from manyhands._internal.reports.table import Table

#: With more classes, the most frequent confusions are listed instead of the table.
MAX_TABLE_CLASSES = 12
_FORMATS = {"accuracy": ".2%", "macro_f1": ".4f", "mae": ",.5g", "rmse": ",.5g", "r2": ".4f", "perplexity": ",.4g"}


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands evaluate`` to the parser."""
    add_trained_run_options(parser)
    parser.add_argument("file", metavar="FILE", help="a file or folder like that of training, with its targets")
    add_switch(parser, "--test-rows", "score only the samples that training sets aside for testing")
    add_option(parser, "--model", "MODEL", "your own factory again, as my_pkg.module:factory, if the run used one")
    add_progress_option(parser)


def execute(args: argparse.Namespace) -> CommandResult:
    """Score the model, and show the scores beside the baseline."""
    with paused_gc():
        from manyhands.api.trained.model import load
    from manyhands._internal.reports.document import Definitions, Document, Element, Section
    from manyhands.tasks.data.user_files.overlap import TrainingOverlap
    from manyhands.training.logging.progress import SampleProgress

    with output.redirect_stdout_to_stderr(True):  # a user's model may print
        trained = load(args.run, **get_given_options(args, "weights", "model"))
        with SampleProgress(is_shown="no_progress" not in args) as progress:
            options = get_given_options(args, "test_rows")
            scores = trained.evaluate(args.file, confusion="json" in args, on_progress=progress.count, **options)
    baseline = ", ".join(f"{name} {text}" for name, text in _format_scores(scores["baseline"]))
    rows = [*_format_scores(scores), ("loss", f"{scores['loss']:.4g}")]
    rows.append(("baseline", f"{baseline}, by always answering {scores['baseline']['answer']}"))
    rows.append(("overlap", str(TrainingOverlap(**scores["overlap"]))))
    blocks: list[Element] = [Definitions(rows)]
    if "pairs" in scores:
        blocks += ["", _build_confusion_table(scores)]
    title = f"The weights of step {trained.step:,}, on {scores['samples']:,} samples of {args.file}"
    return CommandResult(Document([Section(title, blocks)], {"step": trained.step, **scores}))


def _format_scores(scores: Mapping[str, Any]) -> list[tuple[str, str]]:
    found = ((name, form) for name, form in _FORMATS.items() if scores.get(name) is not None)
    return [(name.replace("_", " "), format(scores[name], form)) for name, form in found]


def _build_confusion_table(scores: dict[str, Any]) -> Table:
    from manyhands._internal.reports.table import Table
    from manyhands.api.trained.scores import build_confusion

    names = [shorten(name, 20) for name in scores["classes"]]
    if len(names) <= MAX_TABLE_CLASSES:
        body = [
            [name, *(f"{count:,}" for count in row)] for name, row in zip(names, build_confusion(scores), strict=True)
        ]
        return Table(["true \\ answered", *names], body, left=frozenset({0}))
    wrong = [(count, i, j) for i, j, count in scores["pairs"] if i != j]
    body = [[names[i], names[j], f"{count:,}"] for count, i, j in sorted(wrong, reverse=True)[:MAX_TABLE_CLASSES]]
    remark = "These are the most frequent confusions; --json has all."
    return Table(["true", "answered", "samples"], body, left=frozenset({0, 1}), remarks=(remark,))

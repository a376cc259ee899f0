"""``manyhands study``: run many plans and compare them."""

import argparse
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from manyhands._internal.fast_import import paused_gc
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options, start_fork_server
from manyhands.cli.arguments.shared_options import (
    add_integer,
    add_number,
    add_option,
    add_progress_option,
    add_switch,
    add_task_fields,
)
from manyhands.cli.output import CommandResult
from manyhands.errors import BadInput

#: The task options that a study accepts.
STUDY_TASK_OPTIONS = (
    *("model", "data", "loss", "optimizer", "schedule", "clip", "batch_size", "batch_per_worker"),
    *("epochs", "steps", "seconds", "target_accuracy", "seed", "metrics", "ema", "nonfinite", "target_column"),
    *("lora", "test_data", "split_by_group", "split_by_time"),
)


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands study`` to the parser."""
    parser.add_argument("name", nargs="?", default=None, metavar="NAME|FILE.toml", help="a built-in study, or a file")
    add_option(parser, "--out", "DIR", "folder for rows and report; a study that has rows there continues", Path)
    add_integer(parser, "--repeats", "runs of each plan, unless its grid sets this (default: the study's)")
    add_integer(parser, "--workers", "largest number of workers (default: the study's)")
    add_switch(parser, "--quick", "the short form of a built-in study: what fits into 60 s")
    add_number(parser, "--time-limit", "S", "end in this many seconds, with fewer plans if necessary", dest="budget_s")
    add_switch(parser, "--dry-run", "only print what would run and how long that would take")
    add_switch(parser, "--again", "also repeat the runs that --out already has")
    add_switch(parser, "--no-predict", "do not predict each plan's step before it runs")
    add_option(parser, "--simulate", "FIRST..LAST", "add simulated workers: 2..1024 is 2, 4, 8 … 1024")
    cluster = "where --simulate runs (default: nodes like this one over ethernet_10g)"
    add_option(parser, "--cluster", "NAME|FILE", cluster)
    add_switch(parser, "--trace", "write trace.json into each run's folder, for Perfetto")
    add_option(parser, "--data-dir", "DIR", "folder of the data (default: $MANYHANDS_DATA)", Path)
    add_progress_option(parser)
    task = parser.add_argument_group("what to learn, instead of the study's own task")
    add_task_fields(task, default=lambda _: "")


def execute(args: argparse.Namespace) -> CommandResult:
    """Run a study and report its findings, or only estimate its duration for ``--dry-run``."""
    start_s = time.monotonic()  # loading torch counts towards the budget
    if "dry_run" not in args:
        start_fork_server(args)
    from rich.console import Console

    with paused_gc():
        import sqlite3  # noqa: F401  # before torch, which would load a libstdc++ that is too old for conda's SQLite

        from manyhands.research.studies.result import build_document
        from manyhands.research.studies.runner import rounds

    task = get_given_options(args, *STUDY_TASK_OPTIONS)
    names = ("workers", "repeats", "quick", "simulate", "cluster", "budget_s", "data_dir")
    settings = {**get_given_options(args, *names), "task": task}
    if "dry_run" in args:
        return _estimate_study(args, settings)
    if "again" in args and "out" not in args:
        raise BadInput(
            "--again needs --out: it repeats the runs of an earlier study. Name that study's folder, --out DIR."
        )
    console = None if "no_progress" in args else Console(stderr=True)
    run = {"predict": "no_predict" not in args, **get_given_options(args, "out", "again", "trace")}
    result = rounds.run(args.name, console=console, spent_s=time.monotonic() - start_s, **settings, **run)
    return CommandResult(build_document(result), result.exit_code)


def _estimate_study(args: argparse.Namespace, settings: Mapping[str, Any]) -> CommandResult:
    """Estimate what a study would run and how long that takes."""
    from manyhands._internal.reports.document import Document
    from manyhands.research.studies import lookup, store
    from manyhands.research.studies.runner import duration

    continues = "out" in args and "again" not in args and store.has_rows(args.out)
    planned_study = lookup.find_study(args.name, **settings)
    done = store.find_finished_runs(store.read_rows(args.out), planned_study.cells()) if continues else set()
    estimate = duration.estimate_study(planned_study, done=done, **get_given_options(args, "data_dir"))
    return CommandResult(Document(estimate.lines(), estimate.as_dict()), estimate.exit_code)

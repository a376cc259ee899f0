"""``manyhands simulate``: simulate one plan in virtual time."""

from __future__ import annotations

import argparse

from manyhands._internal.fast_import import importing
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.request import requested
from manyhands.cli.arguments.settings import get_given
from manyhands.cli.arguments.shared_options import (
    add_file_options,
    add_option,
    add_simulated_times,
    add_switch,
    add_task_and_plan,
    add_trace_option,
)
from manyhands.cli.arguments.values import when
from manyhands.cli.output import Answer


def add_options(parser: Parser) -> None:
    """Add the command's options."""
    add_task_and_plan(parser)
    add_simulated_times(parser, "measured here")
    run = parser.add_argument_group("the run")
    add_switch(run, "--exact", "with --sizes: do not approximate large runs, however long they take")
    add_switch(run, "--sizes", "compute no numbers, only times and traffic; for thousands of workers")
    add_trace_option(run)
    add_option(run, "--evaluate", "WHEN", "epoch, never, or a number of steps (default: epoch)", when)
    add_file_options(run)


def execute(args: argparse.Namespace) -> Answer:
    """Run the command."""
    with importing():
        from manyhands import api
    from manyhands.cli.documents.run_summary import build_simulate_document

    task, plan, run = requested(args)
    run = {"evaluate": run["evaluate"]} if "evaluate" in run else {}
    names = ("compute_s", "update_s", "stragglers", "failures", "sizes", "trace", "evaluate", "data_dir", "cluster")
    simulation = api.simulate(task, plan, **run | get_given(args, *names, "exact"))
    return Answer(build_simulate_document(task, simulation))

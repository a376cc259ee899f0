"""``manyhands simulate``: simulate one plan in virtual time."""

import argparse

from manyhands._internal.fast_import import paused_gc
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.cli.arguments.settings import get_given_options, with_host_shares
from manyhands.cli.arguments.shared_options import (
    add_file_options,
    add_option,
    add_simulation_options,
    add_switch,
    add_task_and_plan_options,
    add_trace_option,
    parse_integer_or_word,
)
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands simulate`` to the parser."""
    add_task_and_plan_options(parser)
    add_simulation_options(parser, "measured here")
    run = parser.add_argument_group("the run")
    add_switch(run, "--exact", "with --sizes: do not approximate large runs, however long they take")
    add_switch(run, "--sizes", "compute no numbers, only times and traffic; for thousands of workers")
    add_trace_option(run)
    add_option(run, "--evaluate", "WHEN", "epoch, never, or a number of steps (default: epoch)", parse_integer_or_word)
    add_file_options(run)


def execute(args: argparse.Namespace) -> CommandResult:
    """Simulate training with the plan on a cluster, and report the summary."""
    with paused_gc():
        from manyhands import api
    from manyhands.cli.documents.run_summary import build_simulate_document

    task, plan, run = build_task_and_plan(args)
    run = {"evaluate": run["evaluate"]} if "evaluate" in run else {}
    names = ("compute_s", "update_s", "stragglers", "failures", "sizes", "trace", "evaluate", "data_dir", "cluster")
    simulation = api.simulate(task, with_host_shares(plan, args), **run | get_given_options(args, *names, "exact"))
    return CommandResult(build_simulate_document(task, simulation))

"""``manyhands predict``: predict what one plan costs."""

import argparse

from manyhands._internal.fast_import import paused_gc
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.cli.arguments.settings import get_given_options, is_first_rank, with_host_shares
from manyhands.cli.arguments.shared_options import (
    add_cost_options,
    add_file_options,
    add_task_and_plan_options,
)
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands predict`` to the parser."""
    add_task_and_plan_options(parser)
    add_cost_options(parser.add_argument_group("cluster and times"))
    add_file_options(parser.add_argument_group("the run"))


def execute(args: argparse.Namespace) -> CommandResult:
    """Predict the plan's step time, traffic and memory, and report them."""
    with paused_gc():
        from manyhands import api
    from manyhands.cli.documents.hosts import prepend_advice
    from manyhands.cli.documents.run_summary import build_predict_document

    task, plan, _ = build_task_and_plan(args)
    options = get_given_options(args, "cluster", "compute", "fresh", "data_dir")
    prediction = api.predict(task, with_host_shares(plan, args), hosts="cluster" not in args, **options)
    if not is_first_rank():
        return CommandResult(None)
    return CommandResult(prepend_advice(build_predict_document(task, prediction), prediction.advice, args, task))

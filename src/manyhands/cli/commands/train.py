"""``manyhands train``: train one plan with real worker processes."""

import argparse
import contextlib
from pathlib import Path

from manyhands._internal.fast_import import paused_gc
from manyhands.cli import output
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.request import RUN_KEYS, build_task_and_plan
from manyhands.cli.arguments.settings import get_given_options, start_fork_server
from manyhands.cli.arguments.shared_options import (
    add_file_options,
    add_integer,
    add_option,
    add_progress_option,
    add_switch,
    add_task_and_plan_options,
    add_trace_option,
    parse_integer_or_word,
)
from manyhands.cli.output import CommandResult
from manyhands.errors import BadInput


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands train`` to the parser."""
    parser.epilog = f"With --hosts and no :N, each worker gets at least 16 samples of a batch.\n{parser.epilog}"
    add_task_and_plan_options(parser, is_time_limit=True)
    run = parser.add_argument_group("the run")
    add_option(run, "--out", "DIR", "folder for the plan, metrics, summary and checkpoints", Path)
    add_switch(run, "--resume", "continue the run in --out, with the options in its plan.toml")
    add_file_options(run)
    add_option(
        run, "--evaluate", "WHEN", "epoch, end, never, or a number of steps (default: epoch)", parse_integer_or_word
    )
    add_option(
        run,
        "--checkpoint",
        "WHEN",
        "epoch, end, a number of steps, or a time such as 5m (default: epoch)",
        parse_integer_or_word,
    )
    add_integer(run, "--keep", "how many of the newest checkpoints to keep (default: 3)")
    add_option(
        run, "--keep-best", "METRIC", "also keep the best one by test_loss, test_accuracy or a metric, in DIR/best"
    )
    add_integer(run, "--patience", "stop after N evaluations without an improvement")
    add_option(run, "--log", "T,…", "log to tensorboard, wandb, mlflow or none (default: tensorboard, if installed)")
    add_trace_option(run)
    add_progress_option(run)


def execute(args: argparse.Namespace) -> CommandResult:
    """Train the model with the plan, and report the summary on rank 0."""
    start_fork_server(args)
    with paused_gc():
        from manyhands import api
    from manyhands.training.plan import Plan

    with contextlib.ExitStack() as stack:
        if "resume" in args and "out" in args:
            plan = Plan(**get_given_options(args, "transport", "timeout_s"))
            with contextlib.suppress(BadInput):  # this host's files may be missing or outdated
                _, plan, _ = build_task_and_plan(args)
            stored = api.open_stored_run(args.out, transport=plan.transport, timeout_s=plan.timeout_s)
            args.stored = stack.enter_context(stored)
        return _train(args)


def _train(args: argparse.Namespace) -> CommandResult:
    from manyhands import api
    from manyhands.cli.documents.run_summary import build_train_document

    task, plan, run = build_task_and_plan(args)
    run |= get_given_options(args, "out", "resume", "data_dir", *RUN_KEYS, "trace")
    status = 0
    try:
        result = api.train(task, plan, progress="no_progress" not in args, **run)
    except api.LastCheckpointNotWritten as e:
        output.print_error(e)
        result, status = e.result, e.exit_code
    if result.summary is None:  # a rank other than 0, under a launcher
        return CommandResult(None, status=status)
    return CommandResult(build_train_document(result.task or task, result), status)

"""``manyhands search``: rank many plans by their time; after Ctrl-C, show the ranking so far."""

import argparse
import time
from pathlib import Path

from manyhands._internal.fast_import import paused_gc
from manyhands._internal.number_checks import is_positive
from manyhands.cli import output
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.cli.arguments.settings import get_given_options, is_first_rank, with_host_shares
from manyhands.cli.arguments.shared_options import (
    add_cost_options,
    add_file_options,
    add_integer,
    add_number,
    add_option,
    add_placement_options,
    add_precision_option,
    add_progress_option,
    add_switch,
    add_task_options,
    parse_integer_list,
)
from manyhands.cli.output import EXIT_INTERRUPTED, CommandResult
from manyhands.errors import BadInput
from manyhands.launch import environment

#: The options of a search that are lists.
SEARCH_SPACE_OPTIONS = ("workers", "threads", "strategies", "meshes", "compressors", "micro_batches")


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands search`` to the parser."""
    goal = parser.add_argument_group("the search")
    about = "seconds for it (default: 50); Ctrl-C also keeps the best so far"
    add_number(goal, "--time-limit", "S", about, dest="search_s")
    add_option(goal, "--target", "METRIC=X", "rank by the time to this result, e.g. accuracy=0.97, loss=0.3 or f1=0.9")
    add_progress_option(goal)
    add_task_options(parser, without="--seconds")
    lists = parser.add_argument_group("which plans to compare; each option is a list")
    for name, key, help_text in (
        ("--workers", "workers", "e.g. 1,2,4 (default: powers of two up to the cores, or 8 nodes of a cluster)"),
        ("--threads", "threads", "threads per worker (default: 1, and cores / workers)"),
        ("--micro-batches", "micro_batches", "in a step (default: 1,2,4)"),
    ):
        add_option(lists, name, "N,…", help_text, parse_integer_list, dest=f"some_{key}")
    for name, key, help_text in (
        ("--strategy", "strategies", "may be repeated (default: synchronous, local, ssp, gossip)"),
        ("--mesh", "meshes", "data, or e.g. tensor=2, with replicas; may be repeated (default: data, and some others)"),
        ("--compress", "compressors", "may be repeated (default: none, bfloat16, top_k, powersgd)"),
    ):
        add_option(lists, name, name[2:].upper(), help_text, dest=f"some_{key}", action="append")
    add_switch(lists, "--recompute", "also try pipelines that compute activations again", dest="some_recompute")
    add_integer(lists, "--limit", "largest number of plans (default: 1000)")
    same = parser.add_argument_group("what all plans have in common")
    add_precision_option(same)
    add_placement_options(same)
    cost = parser.add_argument_group("cluster and times")
    add_cost_options(cost)
    add_integer(cost, "--measure", "run the best N plans three times at least, also if they were modeled")
    add_option(cost, "--study", "DIR", "rank by the time to the target, known from the runs of this study", Path)
    add_number(cost, "--price", "P", "price of a worker for an hour", dest="price_per_worker_hour")
    add_file_options(parser.add_argument_group("the run"))


def execute(args: argparse.Namespace) -> CommandResult:
    """Search the candidate plans within the time limit, and report them ranked by training time."""
    start_s = time.monotonic()  # loading torch counts towards --time-limit
    with paused_gc():
        from manyhands import api
    from manyhands.cli.documents.hosts import prepend_advice
    from manyhands.cli.documents.search import build_document, format_best_so_far

    if "batch_per_worker" in args:
        raise BadInput(
            "--batch-per-worker cannot be used with search, whose plans all share one batch size. Use --batch-size."
        )
    task, base, _ = build_task_and_plan(args)
    reached = None
    if "study" in args:
        from manyhands.research.studies.analysis.target_samples import samples_to_target

        reached = samples_to_target(args.study, task)
    space = {name: getattr(args, f"some_{name}") for name in SEARCH_SPACE_OPTIONS if f"some_{name}" in args}
    space |= {"recompute": (False, True)} if "some_recompute" in args else {}
    spent_s = time.monotonic() - start_s
    seconds = getattr(args, "search_s", None)
    names = ("cluster", "compute", "fresh", "measure", "limit", "price_per_worker_hour", "data_dir", "target")
    ranking = api.search(
        task,
        plan=with_host_shares(base, args),
        study=None if reached is None else reached.samples,
        seconds=max(seconds - spent_s, 1e-3) if is_positive(seconds) else seconds,
        on_answer=None
        if "no_progress" in args or environment.detect_launcher() is not None
        else lambda answer: output.print_note(format_best_so_far(answer, spent_s)),
        hosts="cluster" not in args,
        **space,
        **get_given_options(args, *names),
    )
    status = EXIT_INTERRUPTED if ranking.interrupted else 0
    if not is_first_rank():
        return CommandResult(None, status)
    return CommandResult(prepend_advice(build_document(task, ranking, reached), ranking.advice, args, task), status)

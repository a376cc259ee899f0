"""``manyhands scale``: simulate the time and cost of reaching a result as the number of workers grows."""

import argparse
import os
from pathlib import Path

from manyhands._internal import files
from manyhands._internal.fast_import import paused_gc
from manyhands._internal.own_files import check_replaceable
from manyhands.cli import output
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.cli.arguments.shared_options import (
    add_file_options,
    add_number,
    add_option,
    add_progress_option,
    add_simulation_options,
    add_task_options,
    parse_integer_list,
)
from manyhands.cli.output import CommandResult
from manyhands.errors import BadInput

#: Options that `api.scale` takes under the same name.
_FORWARDED_OPTIONS = (
    *("workers", "strategies", "critical_batch", "price_per_worker_hour"),
    *("cluster", "compute_s", "update_s", "stragglers", "failures", "data_dir"),
)


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands scale`` to the parser."""
    add_task_options(parser)
    about = "The result is what one worker reaches. Workers divide --batch-size, or each adds --batch-per-worker."
    grows = parser.add_argument_group("how the run grows", about)
    add_option(grows, "--workers", "N,…", "e.g. 1,8,64 (default: powers of two, up to 131072)", parse_integer_list)
    add_option(grows, "--strategy", "S", "may be repeated (default: synchronous)", dest="strategies", action="append")
    add_number(grows, "--critical-batch", "N", "global batch that needs twice the samples of a small one")
    add_number(grows, "--price", "P", "price of a worker for an hour", dest="price_per_worker_hour")
    add_option(grows, "--out", "FILE.html", "the page (default: scale.html)", Path)
    add_simulation_options(parser, "predicted")
    add_file_options(parser.add_argument_group("the run"))
    add_progress_option(parser)


def execute(args: argparse.Namespace) -> CommandResult:
    """Simulate training time and cost for growing numbers of workers, and write the results as an HTML page."""
    options = dict(vars(args))
    out: Path = options.pop("out", Path("scale.html"))
    special = os.path.exists(out) and not os.path.isfile(out)  # the page would replace a device or a pipe
    if special or not (os.path.isdir(out.parent) and os.access(out.parent, os.W_OK)):
        raise BadInput(
            f"--out {out}: the page is a regular file in a folder that exists and can be written, e.g. scale.html."
        )
    check_replaceable(out, "page", rb'.{0,65536}?"generator" content="manyhands"')
    with paused_gc():
        from manyhands import api
        from manyhands.cli.documents.scale import build_document, render_scale_page

    settings = {name: options.pop(name) for name in _FORWARDED_OPTIONS if name in options}
    if "batch_per_worker" in options:
        options["batch_size"], settings["grow_batch"] = options.pop("batch_per_worker"), True
    task, plan, _ = build_task_and_plan(argparse.Namespace(**options))
    scaling = api.scale(task, plan, progress=None if "no_progress" in args else output.print_note, **settings)
    status = 0
    try:
        with files.open_atomic(Path(os.path.realpath(out))) as file:
            file.write(render_scale_page(scaling))
        output.print_note(f"the page is in {out}")
    except OSError as e:
        output.print_note(f"the page {out} cannot be written: {e.strerror}")
        status = 1
    return CommandResult(build_document(scaling), status)

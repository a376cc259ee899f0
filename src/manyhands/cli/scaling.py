"""``manyhands scale``: its own options, its table and its page. Declaring the options does not import torch."""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands._internal import files
from manyhands._internal.fast_import import importing
from manyhands.cli import output
from manyhands.cli.request import requested
from manyhands.cli.values import integers, number
from manyhands.errors import BadInput

if TYPE_CHECKING:
    from manyhands.simulation.scaling import Scaling

#: Options that `api.scale` takes under the same name.
_PASSED_ON = (
    *("workers", "strategies", "critical_batch", "price_per_worker_hour"),
    *("cluster", "compute_s", "update_s", "stragglers", "failures", "data_dir"),
)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `simulate` does not have in this form."""
    about = "The result is what one worker reaches. Workers divide --batch-size, or each adds --batch-per-worker."
    add = parser.add_argument_group("how the run grows", about).add_argument
    add("--workers", metavar="N,…", type=integers, help="e.g. 1,8,64 (default: powers of two, up to 131072)")
    add("--strategy", metavar="S", dest="strategies", action="append", help="may be repeated (default: synchronous)")
    add("--critical-batch", metavar="N", type=number, help="global batch that needs twice the samples of a small one")
    add("--price", metavar="P", dest="price_per_worker_hour", type=number, help="price of a worker for an hour")
    add("--out", metavar="FILE.html", type=Path, help="the page (default: scale.html)")


def scale(args: argparse.Namespace) -> output.Answer:
    """Simulate time and money to a result as workers grow."""
    given = dict(vars(args))
    out: Path = given.pop("out", Path("scale.html"))
    special = os.path.exists(out) and not os.path.isfile(out)  # the page would replace a device or a pipe
    if special or not (os.path.isdir(out.parent) and os.access(out.parent, os.W_OK)):
        raise BadInput(
            f"--out {out}: the page is a regular file in a folder that exists and can be written, e.g. scale.html."
        )
    with importing():
        from manyhands import api
        from manyhands.studies.scale.page import page

    settings = {name: given.pop(name) for name in _PASSED_ON if name in given}
    if "batch_per_worker" in given:
        given["batch_size"], settings["grow_batch"] = given.pop("batch_per_worker"), True
    task, plan, _ = requested(argparse.Namespace(**given))
    scaling = api.scale(task, plan, progress=None if "no_progress" in args else output.note, **settings)
    status = 0
    try:
        with files.replacing(Path(os.path.realpath(out))) as file:
            file.write(page(scaling))
        output.note(f"the page is in {out}")
    except OSError as e:
        output.note(f"the page {out} cannot be written: {e.strerror}")
        status = 1
    return output.Answer(scaling.as_dict(), lambda: lines(scaling), status)


def lines(scaling: Scaling) -> list[str]:
    """A table for each strategy, then the assumptions."""
    from manyhands.cli.summary import align
    from manyhands.studies.scale.findings import analyse

    analysis, text = analyse(scaling), [f"{scaling.title}, simulated"]
    for sentence, table in zip(analysis.sentences, analysis.tables, strict=True):
        text += ["", sentence, *align([table.head, *table.body], "  ")]
        text += [f"  {table.note}"] if table.note else []
    return [*text, "", *analysis.notes]

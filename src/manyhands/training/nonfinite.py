"""Handle a step whose loss is not finite: find the samples to blame, and go on without it (``nonfinite="skip"``)."""

from __future__ import annotations

import logging
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat import tree_leaves
from manyhands.errors import NonFiniteLoss
from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.run import Run
from manyhands.training.sampling.sampler import Share

log = logging.getLogger(__name__)

#: The most steps in a row that are skipped: beyond that, single samples are not the cause.
MOST = 20
#: The most samples of each worker that a message names.
NAMED = 4


def suspects(share: Share, inputs: Any, target: Any) -> Tensor | None:
    """Return for each sample whether it holds numbers that are not finite, on its device; None if none can be named."""
    if not isinstance(share.indices, Tensor) or not (n := len(share.indices)):
        return None
    leaves = [x for x in tree_leaves((inputs, target)) if isinstance(x, Tensor) and x.is_floating_point()]
    dense = [x for x in leaves if x.layout is torch.strided and not x.is_nested and x.shape[:1] == (n,)]
    finite = [x.isfinite().unsqueeze(1).flatten(1).all(1) for x in dense]
    return ~torch.stack(finite).all(0) if finite else None


def blamed(run: Run, share: Share, bad: Tensor | None) -> list[int]:
    """Return the numbers of all workers' `suspects`. Collective."""
    # Each rank fills its own row, so the sum holds all of them. Sample numbers are shifted by one: zero is a free slot.
    slots = torch.zeros((run.comm.size, NAMED), dtype=torch.int64)
    if bad is not None:
        own = share.indices[bad.cpu()][:NAMED]
        slots[run.comm.rank, : len(own)] = own + 1
    with run.comm.counting("control"):
        run.comm.all_reduce(slots).wait()
    return sorted(int(slot) - 1 for slot in slots.flatten() if slot > 0)


def may_skip(run: Run, e: NonFiniteLoss) -> bool:
    """Whether the run continues without this step. All workers agree, as they are in step."""
    strategy = run.plan.strategy
    together = strategy.lockstep and e.rank is None
    return run.task.nonfinite == "skip" and together and run.progress.skipped_in_a_row < MOST


def skip(run: Run, step: int, samples: list[int], metrics: MetricsLog) -> None:
    """Count a skipped step; no worker has applied an update."""
    run.progress.skipped += 1
    run.progress.skipped_in_a_row += 1
    metrics.event("skipped", step=step, samples=samples)
    if run.comm.rank == 0:
        log.warning("step %s is skipped: its loss is not finite%s", step, blame_text(samples))


def blame_text(samples: list[int]) -> str:
    """Return the end of a sentence, which names the samples to blame."""
    if not samples:
        return ""
    which = f"sample {samples[0]} holds" if len(samples) == 1 else f"samples {', '.join(map(str, samples))} hold"
    return f"; {which} NaN or infinite values"

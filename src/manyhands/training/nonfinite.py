"""Handle a step whose loss is not finite: find the samples to blame, and go on without it (``nonfinite="skip"``)."""

from __future__ import annotations

import logging
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from manyhands.contract import Kept
from manyhands.errors import NonFiniteLoss
from manyhands.training.run import Run
from manyhands.training.run_log import MetricsLog
from manyhands.training.samples.sampler import Share

log = logging.getLogger(__name__)

#: The most steps in a row that are skipped: beyond that, single samples are not the cause.
MOST = 20
#: The most samples of each worker that a message names.
NAMED = 4


def blamed(run: Run, share: Share, inputs: Any, target: Any) -> list[int]:
    """Return the samples of the whole batch that hold numbers which are not finite. Collective."""
    bad_samples = torch.full((run.comm.size, NAMED), -1, dtype=torch.int64)
    if isinstance(share.indices, Tensor) and len(share.indices):
        bad = torch.zeros(len(share.indices), dtype=torch.bool)
        for x in tree_leaves((inputs, target)):
            if isinstance(x, Tensor) and x.is_floating_point() and len(x) == len(bad):
                bad |= ~x.flatten(1).isfinite().all(1).cpu() if x.dim() > 1 else ~x.isfinite().cpu()
        own = share.indices[bad][:NAMED]
        bad_samples[run.comm.rank, : len(own)] = own
    bad_samples += 1
    with run.comm.counting("control"):
        run.comm.all_reduce(bad_samples).wait()
    return sorted(int(n) - 1 for n in bad_samples.flatten() if n > 0)


def may_skip(run: Run, e: NonFiniteLoss) -> bool:
    """Whether the run continues without this step. All workers agree, as they are in step."""
    strategy = run.plan.strategy
    together = strategy.lockstep and e.rank is None
    return run.task.nonfinite == "skip" and together and run.skipped_in_a_row < MOST


def skip(run: Run, good: Kept, samples: list[int], metrics: MetricsLog) -> None:
    """Put the buffers back and count the skipped step; no worker has applied an update."""
    good.put_back()
    run.skipped += 1
    run.skipped_in_a_row += 1
    metrics.event("skipped", step=run.comm.step, samples=samples)
    if run.comm.rank == 0:
        log.warning("step %s is skipped: its loss is not finite%s", run.comm.step, blame_text(samples))


def blame_text(samples: list[int]) -> str:
    """Return the end of a sentence, which names the samples to blame."""
    if not samples:
        return ""
    which = f"sample {samples[0]} holds" if len(samples) == 1 else f"samples {', '.join(map(str, samples))} hold"
    return f"; {which} NaN or infinite values"

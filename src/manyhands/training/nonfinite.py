"""Handle a step whose loss is not finite: find the offending samples, and skip it if ``nonfinite="skip"``."""

import logging
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.tensor_trees import list_tensors
from manyhands.errors import NonFiniteLoss
from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.run import RunState
from manyhands.training.sampling.sampler import BatchShare

log = logging.getLogger(__name__)

#: The maximum number of consecutive skipped steps: beyond that, single samples are not the cause.
MAX_CONSECUTIVE_SKIPS = 20
#: The maximum number of samples per worker that a message names.
MAX_REPORTED_SAMPLES = 4


def find_nonfinite_samples(share: BatchShare, inputs: Any, target: Any) -> Tensor | None:
    """Return a mask of the samples that contain NaN or infinity, on their device; None if they cannot be identified."""
    if not isinstance(share.indices, Tensor) or not (n := len(share.indices)):
        return None
    leaves = [x for x in list_tensors((inputs, target)) if x.is_floating_point()]
    dense = [x for x in leaves if x.layout is torch.strided and not x.is_nested and x.shape[:1] == (n,)]
    finite = [x.isfinite().unsqueeze(1).flatten(1).all(1) for x in dense]
    return ~torch.stack(finite).all(0) if finite else None


def gather_nonfinite_indices(run: RunState, share: BatchShare, bad: Tensor | None) -> list[int]:
    """Return the data set indices of the samples that `find_nonfinite_samples` flagged on any worker. Collective."""
    # Each rank fills its own row, so the sum holds all of them. Sample numbers are shifted by one: zero is a free slot.
    slots = torch.zeros((run.comm.size, MAX_REPORTED_SAMPLES), dtype=torch.int64)
    if bad is not None:
        own = share.indices[bad.cpu()][:MAX_REPORTED_SAMPLES]
        slots[run.comm.rank, : len(own)] = own + 1
    with run.comm.count_as("control"):
        run.comm.all_reduce(slots).wait()
    return sorted(int(slot) - 1 for slot in slots.flatten() if slot > 0)


def may_skip(run: RunState, e: NonFiniteLoss) -> bool:
    """Return whether the run may skip this step and continue. The result is the same on all workers."""
    strategy = run.plan.strategy
    is_in_lockstep = strategy.lockstep and e.rank is None
    return run.task.nonfinite == "skip" and is_in_lockstep and run.progress.skipped_in_a_row < MAX_CONSECUTIVE_SKIPS


def record_skipped_step(run: RunState, step: int, samples: list[int], metrics: MetricsLog) -> None:
    """Count a skipped step; no worker has applied an update."""
    run.progress.skipped += 1
    run.progress.skipped_in_a_row += 1
    metrics.event("skipped", step=step, samples=samples)
    if run.comm.rank == 0:
        log.warning("step %s is skipped: its loss is not finite%s", step, format_nonfinite_samples(samples))


def format_nonfinite_samples(samples: list[int]) -> str:
    """Return a suffix for a message that names the non-finite samples; empty if there are none."""
    if not samples:
        return ""
    which = f"sample {samples[0]} holds" if len(samples) == 1 else f"samples {', '.join(map(str, samples))} hold"
    return f"; {which} NaN or infinite values"

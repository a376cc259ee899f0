"""Zero bubble (ZB-H1): no stage waits for a weight gradient, so these are computed in idle time.

P. Qi, X. Wan, G. Huang, M. Lin (2023), Zero bubble pipeline parallelism, arXiv 2401.10241 (ICLR 2024), section 2.

Backward is split into I (gradient of the inputs, for which the stage before waits) and W (gradient of the weights). The
order is 1F1B with I for B; stage k postpones k weight gradients and computes them when it would wait at the end. With
costs f, i, w, and m ≥ p:

    bubble      (p − 1)·(f + i − w) / (m·(f + i + w) + (p − 1)·(f + i − w)): a third of 1F1B's idle time at f = i = w
    in flight   min(p, m) on every rank, which 1F1B has only on its first stage
"""

from manyhands._internal.registry import Reference
from manyhands.parallel.partitions.pipeline.scheduling.schedule import (
    PipelineAction,
    PipelineSchedule,
    make_schedule,
    validate_sizes,
)


def zero_bubble(ranks: int, micro_batches: int) -> PipelineSchedule:
    """Build the zero-bubble schedule ZB-H1, which computes weight gradients in idle time."""
    validate_sizes("zero_bubble", ranks, micro_batches)
    return make_schedule([_build_stage_actions(k, ranks, micro_batches) for k in range(ranks)])


def _build_stage_actions(k: int, ranks: int, micro_batches: int) -> list[PipelineAction]:
    warmup = min(ranks - 1 - k, micro_batches)
    row = [PipelineAction("F", k, i) for i in range(warmup)]
    done = 0  # weight gradients so far
    for i in range(micro_batches):
        forward = warmup + i < micro_batches
        if forward:
            row.append(PipelineAction("F", k, warmup + i))
        row.append(PipelineAction("I", k, i))
        # While there are forwards, k weight gradients are postponed; then one fills each wait for the next I.
        if done <= i - k or not forward:
            row.append(PipelineAction("W", k, done))
            done += 1
    return [*row, *(PipelineAction("W", k, i) for i in range(done, micro_batches))]


vars(zero_bubble)["paper"] = Reference(
    "P. Qi, X. Wan, G. Huang, M. Lin",
    "Zero bubble pipeline parallelism",
    2023,
    "ICLR 2024, arXiv 2401.10241",
    survey="V-C",
)

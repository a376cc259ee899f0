"""1F1B with a flush: backwards run as early as they can, so that few micro-batches are held; as fast as GPipe.

D. Narayanan, A. Phanishayee, K. Shi, X. Chen, M. Zaharia (2021), Memory-efficient pipeline-parallel DNN training, ICML,
arXiv 2006.09503 (there "PipeDream-Flush"); the order is that of PipeDream (2019) within a batch.

Stage k of p does min(p − 1 − k, m) forwards, then a forward and a backward in turn, then the remaining backwards:

    bubble      (p − 1) / (m + p − 1), as GPipe
    in flight   min(p − k, m) at stage k: 4, 3, 2, 1 with p = 4 and m = 8, where GPipe holds 8 everywhere
"""

from __future__ import annotations

from manyhands._internal.registry import Reference
from manyhands.parallelism.pipeline.scheduling.schedule import (
    PipelineAction,
    PipelineSchedule,
    make_schedule,
    validate_sizes,
)


def one_f_one_b(ranks: int, micro_batches: int) -> PipelineSchedule:
    """Build the 1F1B schedule: after a warm-up, each stage alternates forwards and backwards."""
    validate_sizes("one_f_one_b", ranks, micro_batches)
    return make_schedule(
        [build_1f1b_actions(k, min(ranks - 1 - k, micro_batches), micro_batches) for k in range(ranks)]
    )


def build_1f1b_actions(stage: int, warmup: int, micro_batches: int) -> list[PipelineAction]:
    """Return one stage's 1F1B actions: the warm-up forwards, then alternating forwards and backwards."""
    row = [PipelineAction("F", stage, i) for i in range(warmup)]
    for i in range(micro_batches):
        if warmup + i < micro_batches:
            row.append(PipelineAction("F", stage, warmup + i))
        row.append(PipelineAction("B", stage, i))
    return row


def max_in_flight(ranks: int, micro_batches: int) -> list[int]:
    """Return the peak number of micro-batches that each rank holds, in closed form."""
    return [min(ranks - k, micro_batches) for k in range(ranks)]


vars(one_f_one_b)["paper"] = Reference(
    "D. Narayanan, A. Phanishayee, K. Shi, X. Chen, M. Zaharia",
    "Memory-efficient pipeline-parallel DNN training",
    2021,
    "ICML, arXiv 2006.09503",
    survey="V-C",
)

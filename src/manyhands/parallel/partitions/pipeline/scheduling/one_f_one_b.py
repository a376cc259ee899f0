"""1F1B with a flush: backwards run as early as they can, so that few micro-batches are held; as fast as GPipe.

D. Narayanan, A. Phanishayee, K. Shi, X. Chen, M. Zaharia (2021), Memory-efficient pipeline-parallel DNN training, ICML,
arXiv 2006.09503 (there "PipeDream-Flush"); the order is that of PipeDream (2019) within a batch.

Stage k of p does min(p − 1 − k, m) forwards, then a forward and a backward in turn, then the remaining backwards:

    bubble      (p − 1) / (m + p − 1), as GPipe
    in flight   min(p − k, m) at stage k: 4, 3, 2, 1 with p = 4 and m = 8, where GPipe holds 8 everywhere

That leaves no time for a message to travel. With ``ahead`` = a, each stage runs a more forwards ahead of the next. That
hides a round trip that takes up to a times as long as a micro-batch's forward and backward. The gradients stay the same
bit for bit, and stage k holds min((p − 1 − k)(1 + a) + 1, m) micro-batches.
"""

from manyhands._internal.number_checks import is_int_at_least
from manyhands._internal.registry import Reference
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.scheduling.schedule import (
    PipelineAction,
    PipelineSchedule,
    make_schedule,
    validate_sizes,
)


def one_f_one_b(ranks: int, micro_batches: int, ahead: int = 0) -> PipelineSchedule:
    """Build the 1F1B schedule: after a warm-up, each stage alternates forwards and backwards."""
    validate_sizes("one_f_one_b", ranks, micro_batches)
    if not is_int_at_least(ahead, 0):
        raise BadInput(f"one_f_one_b(ahead={ahead!r}): it must be an integer number of micro-batches from 0.")
    warmups = (min((ranks - 1 - k) * (1 + ahead), micro_batches) for k in range(ranks))
    return make_schedule([build_1f1b_actions(k, warmup, micro_batches) for k, warmup in enumerate(warmups)])


def build_1f1b_actions(stage: int, warmup: int, micro_batches: int) -> list[PipelineAction]:
    """Return one stage's 1F1B actions: the warm-up forwards, then alternating forwards and backwards."""
    row = [PipelineAction("F", stage, i) for i in range(warmup)]
    for i in range(micro_batches):
        if warmup + i < micro_batches:
            row.append(PipelineAction("F", stage, warmup + i))
        row.append(PipelineAction("B", stage, i))
    return row


vars(one_f_one_b)["paper"] = Reference(
    "D. Narayanan, A. Phanishayee, K. Shi, X. Chen, M. Zaharia",
    "Memory-efficient pipeline-parallel DNN training",
    2021,
    "ICML, arXiv 2006.09503",
    survey="V-C",
)

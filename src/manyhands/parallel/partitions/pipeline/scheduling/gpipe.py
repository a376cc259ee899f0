"""GPipe: all forwards, then all backwards, then one update; identical to one worker with the same micro-batches.

Y. Huang, Y. Cheng, A. Bapna and others (2019), GPipe: efficient training of giant neural networks using pipeline
parallelism, NeurIPS 32, arXiv 1811.06965.

With p stages, m micro-batches and equal stages, for any cost of a forward and a backward:

    bubble      (p − 1) / (m + p − 1)
    in flight   m on every rank, so the paper recomputes activations
"""

from manyhands._internal.registry import Reference
from manyhands.parallel.partitions.pipeline.scheduling.schedule import (
    PipelineAction,
    PipelineSchedule,
    make_schedule,
    validate_sizes,
)


def gpipe(ranks: int, micro_batches: int) -> PipelineSchedule:
    """Build the GPipe schedule: all forwards, then all backwards.

    Backwards run in the order of the forwards, so that gradients add up in the order of one worker's micro-batches. The
    paper's figure has them in reverse; the bubble is the same.
    """
    validate_sizes("gpipe", ranks, micro_batches)
    order = range(micro_batches)
    return make_schedule(
        [
            [*(PipelineAction("F", r, i) for i in order), *(PipelineAction("B", r, i) for i in order)]
            for r in range(ranks)
        ]
    )


def bubble_fraction(ranks: int, micro_batches: int) -> float:
    """Return the fraction of time that ranks are idle under GPipe, in closed form, for equally fast stages."""
    return (ranks - 1) / (micro_batches + ranks - 1)


vars(gpipe)["paper"] = Reference(
    "Y. Huang, Y. Cheng, A. Bapna, O. Firat, D. Chen, M. Chen, H. Lee, J. Ngiam, Q. V. Le, Y. Wu, Z. Chen",
    "GPipe: efficient training of giant neural networks using pipeline parallelism",
    2019,
    "NeurIPS 32, arXiv 1811.06965",
    survey="V-C",
)

"""Interleaved 1F1B: several smaller stages on each rank, so that filling and draining take less time.

D. Narayanan, M. Shoeybi, J. Casper and others (2021), Efficient large-scale language model training on GPU clusters
using Megatron-LM, SC, arXiv 2104.04473, section 2.2.

With v stages (chunks) on each of p ranks, stage s on rank s mod p, and m a multiple of p:

    bubble      (p − 1) / (v·m + p − 1)
    in flight   at most min(v·m, (v + 1)·p − 2r − 1) chunks on rank r, each 1/v of a rank's activations
    sent        v times as much as 1F1B: each micro-batch passes every rank v times
"""

from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands.parallel.partitions.pipeline.scheduling.schedule import (
    PipelineAction,
    PipelineSchedule,
    make_schedule,
    validate_sizes,
)


def interleaved(ranks: int, micro_batches: int, *, chunks: int = 2) -> PipelineSchedule:
    """Build the interleaved 1F1B schedule, with ``chunks`` stages on each rank.

    Micro-batches go in groups of ``ranks``. If their number is no multiple of ``ranks``, the order is that of the next
    multiple without the micro-batches that do not exist: correct, with a somewhat larger bubble.
    """
    validate_sizes("interleaved", ranks, micro_batches)
    check_integer("pipeline schedule interleaved: chunks", chunks)
    padded = -(-micro_batches // ranks) * ranks
    order = make_schedule([_build_rank_actions(r, ranks, padded, chunks) for r in range(ranks)])
    return order.drop_micro_batches(range(micro_batches, padded))


def _build_rank_actions(r: int, ranks: int, micro_batches: int, chunks: int) -> list[PipelineAction]:
    groups = [range(first, first + ranks) for first in range(0, micro_batches, ranks)]
    forwards = [PipelineAction("F", c * ranks + r, i) for group in groups for c in range(chunks) for i in group]
    backwards = [
        PipelineAction("B", c * ranks + r, i) for group in groups for c in reversed(range(chunks)) for i in group
    ]
    # Forwards before a rank's first backward: its micro-batch passes all chunks, and goes to the last rank and back,
    # which takes 2·(p − 1 − r) steps.
    warmup = min(len(forwards), 2 * (ranks - 1 - r) + (chunks - 1) * ranks)
    row = forwards[:warmup]
    for n, backward in enumerate(backwards):
        row += [*forwards[warmup + n : warmup + n + 1], backward]
    return row


vars(interleaved)["paper"] = Reference(
    "D. Narayanan, M. Shoeybi, J. Casper, P. LeGresley, M. Patwary, V. Korthikanti, D. Vainbrand, P. Kashinkunti, "
    "J. Bernauer, B. Catanzaro, A. Phanishayee, M. Zaharia",
    "Efficient large-scale language model training on GPU clusters using Megatron-LM",
    2021,
    "SC, arXiv 2104.04473",
    survey="V-C",
)

"""The time of a pipeline's step, with m micro-batches, p stages, and v chunks of the model per stage.

    T = m·(t_f + t_b)·(1 + (p − 1)/(v·m)) + (p − 1)-fold hand-overs      bubble, share of the step (p−1)/(v·m + p − 1)
    in flight, at most    GPipe m; 1F1B min(m, p − stage)

Y. Huang et al. 2019, "GPipe: Efficient Training of Giant Neural Networks using Pipeline Parallelism", NeurIPS; D.
Narayanan et al. 2021, "Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM", SC, section
2.2. Stages are equal; for unequal ones, `schedule.compute_makespan` in `partitions.pipeline.scheduling` finds the
longest path.
"""

from manyhands._internal.registry import Reference


def bubble_fraction(stages: int, micro_batches: int, chunks: int = 1) -> float:
    """Return the fraction of a step in which a stage is idle."""
    return (stages - 1) / (chunks * micro_batches + stages - 1)


def step_s(
    forward_s: float,
    backward_s: float,
    stages: int,
    micro_batches: int,
    *,
    chunks: int = 1,
    hand_over_s: float = 0.0,
) -> float:
    """Return the seconds of a step, from the times of a micro-batch in a stage (all its chunks) and of one message.

    A stage hands over while it computes the next micro-batch, so only the first way through the pipeline and back adds
    time.
    """
    fill = (stages - 1) * (forward_s + backward_s) / chunks
    return micro_batches * (forward_s + backward_s) + fill + 2 * (stages * chunks - 1) * hand_over_s


def max_in_flight(stage: int, stages: int, micro_batches: int, *, flush: bool = False) -> int:
    """Return the peak number of micro-batches that a stage holds under 1F1B, or under GPipe if ``flush`` is set."""
    return micro_batches if flush else min(micro_batches, stages - stage)


vars(step_s)["paper"] = Reference(
    "Y. Huang et al.",
    "GPipe: Efficient Training of Giant Neural Networks using Pipeline Parallelism",
    2019,
    "NeurIPS, arXiv:1811.06965",
    survey="V-C",
)

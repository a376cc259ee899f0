"""PipeDream as a strategy: an asynchronous pipeline whose stages update after every backward, with weight stashing.

D. Narayanan, A. Harlap, A. Phanishayee and others (2019), PipeDream: generalized pipeline parallelism for DNN training,
SOSP, arXiv 1806.03377, section 3.3. With p stages, w_k those of stage k and u_t the optimizer's t-th update,

    stashing        w_k(t+1) = u_t(w_k(t), ∇_k f(w_1(t − p + 1), w_2(t − p + 2), …, w_p(t)))
    vertical sync   w_k(t+1) = u_t(w_k(t), ∇_k f(w_1(t − p + 1), w_2(t − p + 1), …, w_p(t − p + 1)))

It is in ``partitions`` because the update is part of the partition. The schedule is in `scheduling.pipedream`.
"""

from dataclasses import dataclass
from typing import ClassVar

from manyhands._internal.registry import Reference
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Exchange, Partners, PlanContext
from manyhands.parallel.partitions.common.self_updating import SelfUpdatingStrategy
from manyhands.parallel.partitions.pipeline.scheduling.pipedream import PAPER


@dataclass(frozen=True)
class PipeDream(SelfUpdatingStrategy):
    """Stages update after every micro-batch, which passes forward and backward with the same weights at each stage.

    A step's batch is divided into the plan's ``micro_batches`` (the paper's mini-batches), each with its own mean and
    its own update. At the end of a step the pipeline is drained, so evaluations, checkpoints and schedules of the
    learning rate see whole updates. A step of many micro-batches comes close to the paper's pipeline, which is never
    drained.

    - ``in_flight``: how many micro-batches are in flight at once (default: as many as there are stages).
    - ``vertical_sync``: a micro-batch uses the same version of the weights at all stages.

    *Guarantee*: results repeat bit for bit, on any transport; with one stage, or ``in_flight=1``, it is SGD over the
    micro-batches one after the other. *Approximation*: once the pipeline is full, a gradient of stage k of p lacks the
    updates of the p − 1 − k micro-batches before it (``vertical_sync``: of p − 1).

    Replicas along the data axis divide every micro-batch and average their gradients stage by stage. Sends activations
    and gradients between stages and, with R replicas, 2(R−1)/R · n per micro-batch, all counted as ``cut``. Besides
    the newest weights, stage k keeps min(p − k, in_flight) versions, the last stage none (``vertical_sync``: in_flight
    at every stage).
    """

    in_flight: int | None = None
    vertical_sync: bool = False

    name: ClassVar[str] = "pipedream"
    paper: ClassVar[Reference] = PAPER
    identical: ClassVar[bool] = True
    exchange: ClassVar[Exchange] = Exchange(Partners.STAGES)
    cut: ClassVar[str] = "manyhands.parallel.partitions.pipeline.asynchronous.cut:PipeDreamCut"
    divergence_hint: ClassVar[str] = "with pipedream, a smaller in_flight="

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Reject gradient clipping and a ``vertical_sync`` that is not boolean."""
        problems = []
        if self.vertical_sync not in (True, False):
            problems.append(
                Problem(
                    f"pipedream(vertical_sync={self.vertical_sync!r})",
                    "it is True or False.",
                    "Use vertical_sync=True.",
                )
            )
        if setting.clip:
            problems.append(
                Problem(
                    "clip with pipedream",
                    "each stage updates its own parameters, so the norm of the whole gradient is never known.",
                    "Leave clip out, or use strategy=synchronous on the same mesh.",
                )
            )
        return problems

"""DiLoCo: workers train alone for many steps; their average change is then the gradient for a second optimizer, which
updates the center (survey §VI-A).

    θ_p ← u(θ_p, g_p)                              in every step; H = ``inner`` steps between synchronizations
    Δ = c − Σ_p n_p θ_p / Σ_p n_p                  at a synchronization
    v ← μ v + Δ;   c ← c − η (Δ + μ v);   θ_p ← c

θ_p are the parameters of worker p, u the user's optimizer, g_p the gradient of its share, n_p its samples (or what the
loss counts) since the last synchronization, c the center, v its velocity, η = ``lr`` and μ = ``momentum`` of Nesterov's
SGD (Douillard et al. 2023, DiLoCo, arXiv:2311.08105, algorithm 1). Each worker keeps its inner optimizer's state. With
η = 1 and μ = 0 the center is the mean, and this is `local`. The paper trains language models with H = 500 steps of
AdamW, η = 0.7 and μ = 0.9; the default H here is for runs of hundreds of steps rather than of 88,000.

``compress`` sends compressed changes instead of parameters: θ_p − c plus the residual, see `local`. The outer step then
follows what has been sent: Δ = −(1/P) Σ_p C(s_p (θ_p − c) + e_p), the same bits on every worker.

The consensus is the center as an outer step taken now would leave it. At a synchronization that is the center itself.
Between two synchronizations it includes what workers have learned since, so nothing is lost if a period is cut short.

Payload per rank: 2(P−1)/P · n elements in every H-th step; with compression what the compressor declares, which is an
upper bound where it depends on the values. Memory: the center and its velocity, 2n.
Guarantee: none. It is an approximation, also with one worker, since a second rule works on top of the user's optimizer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from manyhands._internal.number_checks import is_positive
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.layout import Shape
from manyhands.interfaces import Batch, Exchange, Parameters, Reference, Replica, Traffic, Worker
from manyhands.strategies.common.compressed import CompressibleStrategy, get_compressor
from manyhands.strategies.common.independent import IndependentWorker, copy_all_
from manyhands.strategies.common.option_checks import check_integer_option


def outer_step(centre: Tensor, mean: Tensor, velocity: Tensor, lr: float, momentum: float) -> tuple[Tensor, Tensor]:
    """Return the global parameters and their velocity after one outer Nesterov step on the gradient
    ``centre - mean``.
    """
    delta = centre - mean
    velocity = momentum * velocity + delta
    return centre - lr * (delta + momentum * velocity), velocity


@dataclass(frozen=True)
class DiLoCo(CompressibleStrategy):
    """Workers take ``inner`` steps alone, then one common step of Nesterov's SGD (``lr``, ``momentum``) along their
    average change; ``compress`` is what is sent for that.
    """

    name: ClassVar[str] = "diloco"
    supports_uneven_shares: ClassVar[bool] = True
    supports_adding_workers: ClassVar[bool] = True
    payload_description: ClassVar[str] = "differences of parameters are"
    supports_model_parallel: ClassVar[bool] = True
    paper: ClassVar[Reference] = Reference(
        "Douillard et al.",
        "DiLoCo: distributed low-communication training of language models",
        2023,
        "arXiv:2311.08105",
        survey="VI-A",
    )
    single_worker_matches_optimizer: ClassVar[bool] = False
    divergence_hint: ClassVar[str] = "with diloco, a smaller lr= or momentum="

    inner: int = 16
    lr: float = 0.7
    momentum: float = 0.9
    compress: str = "none"

    def __post_init__(self) -> None:
        self._normalize_compress()
        check_integer_option("inner", self.inner, 1, "the steps between outer steps")
        if not is_positive(self.lr):
            raise ValueError(f"lr={self.lr}: the outer learning rate must be above 0; 1 takes the average as it is")
        if not (self.momentum == 0 or is_positive(self.momentum)) or self.momentum >= 1:
            raise ValueError(
                f"momentum={self.momentum}: it must be at least 0 and below 1, else the velocity grows without bound"
            )

    @property
    def exchange(self) -> Exchange:
        """The communication pattern: all workers take an outer optimizer step together every ``inner`` steps."""
        return Exchange(every=self.inner)

    @property
    def survives_worker_loss(self) -> bool:
        """Whether training continues after a worker is lost; true unless workers synchronize in every step."""
        return not self.lockstep

    def traffic_for_shapes(self, shapes: Sequence[Shape], size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of one (compressed) all-reduce of n elements every ``inner`` steps."""
        return Traffic(*self.compute_mean_traffic(shapes, size, itemsize), every=self.inner)

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return DiLoCoWorker(replica, comm, self)


class DiLoCoWorker(IndependentWorker):
    """A worker that trains locally, and every ``inner`` steps joins an outer step on the global parameters (the
    center), of which every worker keeps an identical copy.
    """

    def __init__(self, replica: Replica, comm: Communicator, strategy: DiLoCo) -> None:
        super().__init__(replica, comm, get_compressor(strategy))
        self._strategy = strategy
        self._center: list[Tensor] = []  # set in the first step, because a resume changes the parameters before it
        self._velocity: list[Tensor] = []

    def step(self, batch: Batch) -> Tensor:
        if not self._center:
            self._center = self.clone_parameters()
            self._velocity = [flat.new_zeros(flat.shape) for flat in self.flats]
        loss = self.step_in_lockstep(batch) if self._strategy.lockstep else self.local_step(batch)
        if self.steps % self._strategy.inner == 0:
            if self._strategy.survives_worker_loss:
                self.drop_failed_ranks()
            self.average_parameters(self._center)
            stepped = self._outer_steps(self.flats)
            self._center, self._velocity = [c for c, _ in stepped], [v for _, v in stepped]
            copy_all_(self.flats, self._center)
            self.samples, self.is_synchronized = 0.0, True
        return loss

    def _outer_steps(self, means: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
        lr, momentum = self._strategy.lr, self._strategy.momentum
        return [
            outer_step(c, mean, v, lr, momentum) for c, mean, v in zip(self._center, means, self._velocity, strict=True)
        ]

    def consensus(self) -> Parameters:
        """Return the global parameters that an outer optimizer step would produce now, without taking that step."""
        mean = self.compute_mean(self.sample_weight)
        return mean if self.is_synchronized or not self._center else tuple(c for c, _ in self._outer_steps(mean))

    def state_dict(self) -> dict[str, Any]:
        """Return the checkpoint state, including the global parameters and the outer optimizer's velocity."""
        return {**super().state_dict(), "centre": self._center, "velocity": self._velocity}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._load_center(state)

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Resume the inner steps after a worker was added, with no outer step; the new one copies worker 0's model."""
        super().restore_after_join(state, is_new=is_new)
        copy_all_(self.flats, state["parameters"])
        self.samples = 0.0 if is_new else state["samples"]
        self._load_center(state)

    def _load_center(self, state: Mapping[str, Any]) -> None:
        devices = [piece.flat.device for piece in self.replica.pieces]
        self._center = [x.to(d, copy=True) for x, d in zip(state["centre"], devices, strict=False)]
        self._velocity = [x.to(d, copy=True) for x, d in zip(state["velocity"], devices, strict=False)]

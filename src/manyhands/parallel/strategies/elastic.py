"""Elastic averaging SGD: a spring ties every worker to a center, and the center to the workers.

    x_p ← u(x_p, g_p) − α (x_p − c)                c ← c + α Σ_p (x_p − c)

Both use the *old* x_p and c, in every k-th step; in the others x_p ← u(x_p, g_p). x_p are the parameters of worker p, c
the center, u the user's optimizer, g_p the gradient of its share, k = ``every`` (the paper's τ), and α the stiffness
(its ηρ). By default α is 0.9/P, as in the paper's experiments (β = Pα = 0.9). The springs conserve the sum Σ x_p + c,
so the center is dragged along as one more worker, and all advance at only P/(P + 1) of the speed of SGD.

``centre_first`` moves the center first, and pulls the workers towards the new one. The center then weighs only 1 − Pα
of a worker (1 − α with ``round_robin``). This is not in the paper. It is the default, unless ``alpha`` or ``momentum``
is given.

    synchronous   all workers at once: one all-reduce, and every worker keeps the same center
    round_robin   one after the other: the center goes from worker to worker in rank order. Each does
                  x_p ← … − α (x_p − c), c ← c + α (x_p − c), passes it on and continues to train. A worker whose
                  loss is not finite passes it on unchanged; the others learn of it when all next call `synchronize`

``momentum`` δ > 0 makes it EAMSGD, Nesterov's momentum on each worker (with a user's optimizer that has none):

    v_p ← δ v_p − η g_p(x_p + δ v_p);   x_p ← x_p + v_p − α (x_p − c)

Zhang, Choromanska & LeCun 2015, Deep learning with elastic averaging SGD, NeurIPS, arXiv:1412.6651, algorithms 1 and 2.

Stability on a quadratic of curvature 1 at learning rate η requires α ≤ (4 − 2η)/(4 − η) if workers pull one by one, and
Pα ≤ (4 − 2η − 2α)/(2 − η) if they pull together (the larger eigenvalue of mean and center stays above −1). Both bounds
are weakest as η → 0: α ≤ 1 and α ≤ 2/(P + 1) are necessary at any learning rate, and plans are checked for these.

``compress`` (only with ``synchronous``) sends compressed pulls, of α (x_p − c) plus the residual e_p. A worker moves by
its whole pull and the center by what has arrived, so the sum is conserved with Σ e_p (`strategies.common.compressed`).

The consensus is the center. Payload per rank in every k-th step: 2(P−1)/P · n elements with ``synchronous``, n with
``round_robin``; with compression what the compressor declares, which is an upper bound where it depends on the values.
Guarantee: none; it is an approximation. A single worker has no spring.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

from torch import Tensor

from manyhands._internal.number_checks import is_positive
from manyhands.communication.communicator import Communicator, Work
from manyhands.communication.compression.common.state import Shape
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Batch, Exchange, Parameters, PlanContext, Reference, Replica, Traffic, Worker
from manyhands.parallel.strategies.common.compressed import CompressibleStrategy, get_compressor
from manyhands.parallel.strategies.common.independent import IndependentWorker, copy_all_
from manyhands.parallel.strategies.common.option_checks import check_choice, check_integer_option

#: The default of β = Pα, from the paper's experiments.
DEFAULT_BETA = 0.9


def compute_pull(x: Tensor, centre: Tensor, alpha: float) -> Tensor:
    """Return the elastic force ``alpha * (x - centre)``, which is subtracted from a worker and added to the center."""
    return alpha * (x - centre)


def compute_max_stable_alpha(lr: float, workers: int, *, together: bool) -> float:
    """Return the largest coupling strength α at which elastic averaging is stable on a quadratic of curvature 1, for 0
    ≤ ``lr`` < 2; see the module docstring.
    """
    if not together:
        return (4 - 2 * lr) / (4 - lr)
    return (4 - 2 * lr) / (workers * (2 - lr) + 2)


@dataclass(frozen=True)
class Elastic(CompressibleStrategy):
    """Every ``every`` steps springs pull workers towards a common center, and the center towards them; options:
    ``alpha`` (the springs' stiffness), ``mode`` (all workers at once or one after the other), ``momentum`` (above 0:
    EAMSGD), ``compress`` (what is sent instead of the pulls), ``centre_first`` (the center moves before the workers).
    """

    name: ClassVar[str] = "elastic"
    payload_description: ClassVar[str] = "differences of parameters are"
    supports_model_parallel: ClassVar[bool] = True
    paper: ClassVar[Reference] = Reference(
        "Zhang, Choromanska & LeCun",
        "Deep learning with elastic averaging SGD",
        2015,
        "arXiv:1412.6651",
        survey="VI-A",
    )
    divergence_hint: ClassVar[str] = "with elastic, a smaller alpha= or every="

    alpha: float | None = None
    every: int = 4
    mode: Literal["synchronous", "round_robin"] = "synchronous"
    momentum: float = 0.0
    compress: str = "none"
    centre_first: bool | None = None

    def __post_init__(self) -> None:
        self._normalize_compress()
        alpha, momentum = self.alpha, self.momentum
        if alpha is not None and not (_is_zero(alpha) or (is_positive(alpha) and alpha <= 1)):
            raise ValueError(
                f"alpha={alpha}: it must lie between 0 (workers train alone) and 1; training is stable up to (4 − "
                "2·lr)/(4 − lr). If it is left out, it is 0.9 divided by the number of workers"
            )
        check_integer_option("every", self.every, 1, "the steps from one pull to the next")
        check_choice("mode", self.mode, ("synchronous", "round_robin"))
        if not (self.centre_first is None or isinstance(self.centre_first, bool)):
            raise ValueError(f"centre_first={self.centre_first!r}: it must be True or False")
        if not (_is_zero(momentum) or (is_positive(momentum) and momentum < 1)):
            raise ValueError(
                f"momentum={momentum}: it must be at least 0 and below 1, else the velocity grows without bound"
            )

    @property
    def exchange(self) -> Exchange:
        """The communication pattern: all workers exchange with the center variable every ``every`` steps."""
        return Exchange(every=self.every)

    @property
    def lockstep(self) -> bool:
        """Whether all workers exchange together in every step; never with ``round_robin``."""
        return super().lockstep and self.mode == "synchronous"

    @property
    def moves_center_first(self) -> bool:
        """Whether the center moves before the workers: the option ``centre_first``, or its default."""
        return self.alpha is None and not self.momentum if self.centre_first is None else self.centre_first

    def stiffness(self, size: int) -> float:
        """Return the coupling strength α between a worker and the center: the option ``alpha``, or 0.9 / ``size``."""
        return DEFAULT_BETA / size if self.alpha is None else self.alpha

    def traffic_for_shapes(self, shapes: Sequence[Shape], size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of a (compressed) all-reduce, or of sending the center, every ``every`` steps."""
        if size == 1:
            return Traffic()
        if self.mode == "round_robin":
            return Traffic(sum(map(math.prod, shapes)) * itemsize, 1, every=self.every)
        return Traffic(*self.compute_mean_traffic(shapes, size, itemsize), every=self.every)

    def exact(self, setting: PlanContext) -> bool:
        """Return whether training equals the plain optimizer: only for a single worker without ``momentum``."""
        return setting.workers == 1 and self.momentum == 0

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that ``alpha`` is stable for the number of workers, and that momentum is not applied twice."""
        problems = []
        if self.compresses and self.mode == "round_robin":
            problems.append(
                Problem(
                    f"compress={self.compress} with {self.name}(mode='round_robin')",
                    "the centre itself passes from worker to worker, and compression would change it.",
                    "Use mode='synchronous', where workers send how far they are from it.",
                )
            )
        else:
            problems += super().problems(setting)
        if self.mode == "synchronous" and setting.workers > 1:
            most = compute_max_stable_alpha(0.0, setting.workers, together=True)
            if self.stiffness(setting.workers) > most:
                problems.append(
                    Problem(
                        f"elastic(alpha={self.alpha}) with {setting.workers} workers",
                        f"when all workers pull at once, alpha must be at most 2/(workers + 1) = {most:.3g}. Beyond it "
                        "the centre oscillates with growing swings at any learning rate.",
                        f"Leave alpha out (0.9/workers = {DEFAULT_BETA / setting.workers:.3g}), or use "
                        "mode='round_robin'.",
                    )
                )
        if self.momentum and not setting.stateless:
            problems.append(
                Problem(
                    f"elastic(momentum={self.momentum}) with an optimizer that has a state of its own",
                    "momentum= is Nesterov's on top of plain SGD (EAMSGD).",
                    "Use optimizer='sgd' without momentum, or leave momentum= of elastic out.",
                )
            )
        return problems

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        kind = RoundRobinWorker if self.mode == "round_robin" else ElasticWorker
        return kind(replica, comm, self)


class ElasticWorker(IndependentWorker):
    """A synchronous EASGD worker: it trains locally, and every few steps all workers and the center variable move
    towards each other. Every worker keeps an identical copy of the center.
    """

    derived_vectors: ClassVar[Mapping[str, str]] = {"centre": "_center"}

    def __init__(self, replica: Replica, comm: Communicator, strategy: Elastic) -> None:
        super().__init__(replica, comm, get_compressor(strategy))
        self._strategy = strategy
        self._alphas = [strategy.stiffness(group.size) for group in self.groups]
        # Memory that collectives can use without a copy.
        self._means = [
            group.allocate(flat.numel(), flat.dtype).to(flat.device)
            for flat, group in zip(self.flats, self.groups, strict=True)
            if comm.size > 1 and strategy.mode == "synchronous" and not strategy.compresses
        ]
        self._center: list[Tensor] = []
        self._velocity = [flat.new_zeros(flat.shape) for flat in self.flats if strategy.momentum]

    def step(self, batch: Batch) -> Tensor:
        strategy, flats = self._strategy, self.flats
        if not self._center:
            self._center = [flat.clone() for flat in flats]
        before = [flat.clone() for flat in flats if strategy.momentum]
        self._look_ahead()
        loss = self.compute_local_gradient(batch)
        if before:
            copy_all_(flats, before)  # the exchange uses these, and a worker that stops updating stays at them
        pulls: list[Tensor] = []
        if self.comm.size > 1 and self.steps % strategy.every == 0:
            pulls = self._exchange(flats)
        if self.halted_on_nonfinite:
            return loss
        self._look_ahead()
        self.apply_local_update()
        for velocity, flat, x in zip(self._velocity, flats, before, strict=False):
            velocity.copy_(flat).sub_(x)
        for flat, spring_pull in zip(flats, pulls, strict=False):
            flat.sub_(spring_pull)
        return loss

    def _look_ahead(self) -> None:
        for piece, velocity in zip(self.replica.pieces, self._velocity, strict=False):
            piece.flat.add_(velocity, alpha=self._strategy.momentum)

    def _exchange(self, flats: Sequence[Tensor]) -> list[Tensor]:
        """Move the center towards the workers; return the elastic force to subtract from this worker's parameters."""
        weight = math.inf if self.halted_on_nonfinite else 1.0
        centre_first = self._strategy.moves_center_first
        pulls = [] if centre_first and self.compressed_mean is None else self._compute_pulls(flats)
        if self.compressed_mean is not None:
            arrived = [spring_pull.clone() for spring_pull in pulls]
            self.compressed_mean.average_(arrived, self.exchange_weights(arrived, weight))
            for centre, mean, group in zip(self._center, arrived, self.groups, strict=True):
                centre.add_(mean, alpha=group.size)
        else:
            copy_all_(self._means, flats)
            self.average_(self._means, weight)
            for centre, mean, alpha, group in zip(self._center, self._means, self._alphas, self.groups, strict=True):
                centre.add_(mean.sub_(centre), alpha=alpha * group.size)
        return self._compute_pulls(flats) if centre_first else pulls

    def _compute_pulls(self, flats: Sequence[Tensor]) -> list[Tensor]:
        return [compute_pull(x, c, alpha) for x, c, alpha in zip(flats, self._center, self._alphas, strict=True)]

    def consensus(self) -> Parameters:
        """Return the center variable, which is the trained model; for a single worker, its own parameters."""
        if self.comm.size == 1 or not self._center:
            return Worker.consensus(self)
        return tuple(centre.clone() for centre in self._center)

    def reset_derived_state(self) -> None:
        """Discard the center and the velocity; the next step starts a new center from the parameters."""
        super().reset_derived_state()
        for velocity in self._velocity:
            velocity.zero_()

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the center and the velocity."""
        return {**super().state_dict(), "velocity": self._velocity}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        copy_all_(self._velocity, state["velocity"])


class RoundRobinWorker(ElasticWorker):
    """An EASGD worker that passes the center variable on in rank order; the last rank returns it to the first, which
    keeps training meanwhile.
    """

    def __init__(self, replica: Replica, comm: Communicator, strategy: Elastic) -> None:
        super().__init__(replica, comm, strategy)
        self._centre_away = False  # on the first worker: the last one still has the center
        self._returning: list[Work] = []  # on the last worker: sends of the center to the first

    def _exchange(self, flats: Sequence[Tensor]) -> list[Tensor]:
        """Receive the center, update it and pass it on; return the elastic force to subtract from the parameters.

        A worker that has stopped updating passes it on unchanged.
        """
        self._await_center()
        pulls = []
        for i, (x, centre, alpha, group) in enumerate(zip(flats, self._center, self._alphas, self.groups, strict=True)):
            if group.rank > 0:
                group.recv(centre, group.rank - 1, tag=i)
            spring_pull = compute_pull(x, centre, 0.0 if self.halted_on_nonfinite else alpha)
            centre.add_(spring_pull)
            work = group.send(centre, (group.rank + 1) % group.size, tag=i)
            pulls.append(spring_pull.mul_(1 - alpha) if self._strategy.moves_center_first else spring_pull)
            if group.rank == group.size - 1:
                self._returning.append(work)  # the first worker takes it when it needs it
            else:
                work.wait()
        self._centre_away = True
        return pulls

    def _await_center(self) -> None:
        """Complete the pending transfer of the center variable from the last worker back to the first."""
        for i, (centre, group) in enumerate(zip(self._center, self.groups, strict=False)):
            if self._centre_away and group.rank == 0:
                group.recv(centre, group.size - 1, tag=i)
        for work in self._returning:
            work.wait()
        self._centre_away, self._returning = False, []

    def reset_derived_state(self) -> None:
        self._await_center()
        super().reset_derived_state()

    def synchronize(self) -> None:
        self._await_center()
        super().synchronize()

    def consensus(self) -> Parameters:
        """Return the first worker's center; for a single worker, its parameters."""
        self._await_center()
        centre = super().consensus()
        if self.comm.size > 1 and self._center:
            with self.comm.count_as("consensus"):
                for c, group in zip(centre, self.groups, strict=True):
                    group.broadcast(c).wait()
        return centre


def _is_zero(value: object) -> bool:
    return value == 0 and not isinstance(value, bool)

"""DiLoCo: workers train alone for many steps; their average change is then the gradient for a second optimizer, which
updates the center.

    θ_p ← u(θ_p, g_p)                              in every step; H = ``inner`` steps between synchronizations
    Δ = c − Σ_p n_p θ_p / Σ_p n_p                  at a synchronization
    v ← μ v + Δ;   c ← c − η (Δ + μ v);   θ_p ← c

θ_p are the parameters of worker p, u the user's optimizer, g_p the gradient of its share, n_p its samples (or what the
loss counts) since the last synchronization, c the center, v its velocity, η = ``lr`` and μ = ``momentum`` of Nesterov's
SGD (Douillard et al. 2023, DiLoCo, arXiv:2311.08105, algorithm 1). Each worker keeps its inner optimizer's state. With
η = 1 and μ = 0 the center is the mean, and this is `local`. The paper trains language models with H = 500 steps of
AdamW, η = 0.7 and μ = 0.9; the default H here is for runs of hundreds of steps rather than of 88,000.

``compress`` sends compressed changes instead of parameters: θ_p − c plus the residual, see `local`. The outer step then
follows what has been sent: Δ = −(1/P) Σ_p C(s_p (θ_p − c) + e_p), the same bits on every worker. With
``lr=1.0, momentum=0.0, compress='sparse_loco'`` this is SparseLoCo (Sarfi et al. 2025, arXiv:2508.15706).

The consensus is the center as an outer step taken now would leave it. At a synchronization that is the center itself.
Between two synchronizations it includes what workers have learned since, so nothing is lost if a period is cut short.

**Streaming** (Douillard et al. 2025, Streaming DiLoCo with overlapping communication, arXiv:2501.18512) applies the
rule to each of F = ``fragments`` parts of the parameters by itself, and does not stop training for it:

    start averaging Δ                              for fragment f = 1 … F, ⌊f H / F⌋ steps into each period
    c, v ← the outer step                          ``delay`` steps later; only now does a worker wait for Δ
    θ_p ← α θ_p + (1 − α) c                        α = ``mix`` keeps part of what it has learned meanwhile

Without a delay θ_p ← c, whatever α. Keeping all of that progress, θ_p ← c + θ_p − (θ_p when sent), is what `local` does
to overlap. It trains a small GPT better after a delay of one step, and worse after long ones, presumably because it
reverses differences between workers that have already faded.

Fragments are consecutive tensors; the paper also deals layers out in turn. An exchange
takes two round trips and its transfer, so ``delay`` steps, and H / F steps, should last that long. It overlaps with
training on gloo and in simulations (`communication.background`); the result is the same where it does not. The
consensus is the workers' mean as the exchanges in flight will leave it, with no further outer step. Bytes are counted
in the step that applies them. A killed worker ends the run. Memory: one more copy of each fragment in flight.

Payload per rank: 2(P−1)/P · n elements in every H-th step; with compression what the compressor declares, which is an
upper bound where it depends on the values. Memory: the center and its velocity, 2n.
Guarantee: none. It is an approximation, also with one worker, since a second rule works on top of the user's optimizer.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from manyhands._internal.number_checks import is_positive
from manyhands.communication.background import BackgroundJob, BackgroundQueue
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import Shape
from manyhands.communication.compression.compressor import Compressor
from manyhands.parallel.interfaces import Batch, Exchange, Parameters, Reference, Replica, Traffic, Worker, is_finite
from manyhands.parallel.strategies.common.compressed import CompressedMean, CompressibleStrategy, get_compressor
from manyhands.parallel.strategies.common.independent import MIN_WEIGHT, IndependentWorker, copy_all_
from manyhands.parallel.strategies.common.option_checks import check_integer_option
from manyhands.parallel.strategies.common.step_sync import all_gather_weights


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
    average change; ``compress`` is what is sent for that. For slow links, ``fragments`` of the parameters take turns,
    and each exchange overlaps with the next ``delay`` steps. A worker then keeps the part ``mix`` of its distance
    from the center.
    """

    name: ClassVar[str] = "diloco"
    supports_uneven_shares: ClassVar[bool] = True
    supports_adding_workers: ClassVar[bool] = True
    supports_ddp: ClassVar[bool] = True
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
    fragments: int = 1
    delay: int = 0
    mix: float = 0.5

    def __post_init__(self) -> None:
        self._normalize_compress()
        check_integer_option("inner", self.inner, 1, "the steps between outer steps")
        if not is_positive(self.lr):
            raise ValueError(f"lr={self.lr}: the outer learning rate must be above 0; 1 takes the average as it is")
        if not (self.momentum == 0 or is_positive(self.momentum)) or self.momentum >= 1:
            raise ValueError(
                f"momentum={self.momentum}: it must be at least 0 and below 1, else the velocity grows without bound"
            )
        check_integer_option("fragments", self.fragments, 1, "the parts of the parameters that take turns")
        check_integer_option("delay", self.delay, 0, "the steps that an exchange overlaps with")
        if self.fragments > self.inner:
            raise ValueError(
                f"fragments={self.fragments} with inner={self.inner}: each fragment is sent in a step of its own, so "
                "it must be at most inner"
            )
        if self.delay >= self.inner:
            raise ValueError(
                f"delay={self.delay} with inner={self.inner}: a fragment must arrive before it is sent again, so it "
                "must be below inner"
            )
        if not (self.mix == 0 or is_positive(self.mix)) or self.mix >= 1:
            raise ValueError(f"mix={self.mix!r}: it must be at least 0 and below 1, else workers drift apart")

    @property
    def is_streamed(self) -> bool:
        """Whether there are several fragments or a delay."""
        return self.fragments > 1 or self.delay > 0

    @property
    def offsets(self) -> list[int]:
        """The step, counted from 1, in which each fragment is first sent."""
        return [self.inner * (f + 1) // self.fragments for f in range(self.fragments)]

    @property
    def exchange(self) -> Exchange:
        """The communication pattern: all workers take an outer optimizer step together every ``inner`` steps."""
        return Exchange(every=self.inner, is_streamed=self.is_streamed, delay=self.delay)

    @property
    def survives_worker_loss(self) -> bool:
        """Whether training continues after a worker is lost; not if workers stream or synchronize in every step."""
        return not self.lockstep and not self.is_streamed

    def traffic_for_shapes(self, shapes: Sequence[Shape], size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of one (compressed) all-reduce of n elements every ``inner`` steps, by fragment."""
        if not self.is_streamed:
            return Traffic(*self.compute_mean_traffic(shapes, size, itemsize), every=self.inner)
        by_fragment = (
            Traffic(*self.compute_mean_traffic(part, size, itemsize), every=self.inner, first=offset + self.delay)
            for part, offset in zip(split_shapes(shapes, self.fragments), self.offsets, strict=True)
            if part
        )
        return sum(by_fragment, Traffic())

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return (StreamingWorker if self.is_streamed else DiLoCoWorker)(replica, comm, self)


class DiLoCoWorker(IndependentWorker):
    """A worker that trains locally, and every ``inner`` steps joins an outer step on the global parameters (the
    center), of which every worker keeps an identical copy.
    """

    derived_vectors: ClassVar[Mapping[str, str]] = {"centre": "_center", "velocity": "_velocity"}

    def __init__(self, replica: Replica, comm: Communicator, strategy: DiLoCo) -> None:
        super().__init__(replica, comm, None if strategy.is_streamed else get_compressor(strategy))
        self._strategy = strategy
        self._center: list[Tensor] = []
        self._velocity: list[Tensor] = []

    def _take_inner_step(self, batch: Batch) -> Tensor:
        if not self._center:
            self._center = self.clone_parameters()
            self._velocity = [flat.new_zeros(flat.shape) for flat in self.flats]
        return self.step_in_lockstep(batch) if self._strategy.lockstep else self.local_step(batch)

    def step(self, batch: Batch) -> Tensor:
        loss = self._take_inner_step(batch)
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

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Resume the inner steps after a worker was added, with no outer step; the new one copies worker 0's model."""
        super().restore_after_join(state, is_new=is_new)
        copy_all_(self.flats, state["parameters"])
        self.samples = 0.0 if is_new else state["samples"]
        self._load_derived_vectors(state)


class StreamingWorker(DiLoCoWorker):
    """A worker whose fragments take their outer steps in turn, each with an exchange that overlaps with training.

    ``samples`` counts from the beginning here, since fragments differ in when they were last sent. A worker that
    ``keeps_progress`` adds to the new center all that it has learned during the delay.
    """

    def __init__(self, replica: Replica, comm: Communicator, strategy: DiLoCo, *, keeps_progress: bool = False) -> None:
        super().__init__(replica, comm, strategy)
        self._keeps_progress = keeps_progress
        queue, compressor, count = BackgroundQueue(comm), get_compressor(strategy), strategy.fragments
        self._fragments = [Fragment(replica, queue, compressor, index=f, count=count) for f in range(count)]
        self._sent_at = {
            offset % strategy.inner: x for offset, x in zip(strategy.offsets, self._fragments, strict=True)
        }

    def step(self, batch: Batch) -> Tensor:
        strategy = self._strategy
        loss = self._take_inner_step(batch)
        if self._keeps_progress and self.comm.size == 1:  # a round would only round its parameters
            return loss
        if leaving := self._sent_at.get(self.steps % strategy.inner):
            self._send(leaving)
        if arriving := self._sent_at.get((self.steps - strategy.delay) % strategy.inner):
            self._receive(arriving)
        return loss

    def _get_weight(self, fragment: Fragment) -> float:
        return (self.samples - fragment.samples_sent) or MIN_WEIGHT

    def _send(self, fragment: Fragment) -> None:
        changes = [x - c for x, c in zip(fragment.select(self.flats), fragment.select(self._center), strict=True)]
        if not self.halted_on_nonfinite and not all(map(is_finite, changes)):
            self._stop_updating("change of the parameters")
        fragment.begin_exchange(changes, math.inf if self.halted_on_nonfinite else self._get_weight(fragment))
        fragment.samples_sent = self.samples
        fragment.sent = [x.clone() for x in fragment.select(self.flats) if self._keeps_progress]

    def _receive(self, fragment: Fragment) -> None:
        job, fragment.in_flight = fragment.in_flight, None
        if job is None:
            return
        changes = job.collect()
        if changes is None:
            self.raise_if_diverged()
            return
        results = self._compute_outer_steps(fragment, changes)
        places = zip(*map(fragment.select, (self.flats, self._center, self._velocity)), strict=True)
        for destinations, values in zip(places, results, strict=True):
            copy_all_(destinations, values)

    def _compute_outer_steps(self, fragment: Fragment, changes: Sequence[Tensor]) -> list[tuple[Tensor, ...]]:
        """Return the new parameters, center and velocity of each part of a fragment, given the mean ``changes``."""
        strategy = self._strategy
        mix = strategy.mix if strategy.delay else 0.0
        results: list[tuple[Tensor, ...]] = []
        state = map(fragment.select, (self.flats, self._center, self._velocity))
        for i, (own, center, velocity, change) in enumerate(zip(*state, changes, strict=True)):
            mean = center + change.to(center.device)
            new_center, new_velocity = outer_step(center, mean, velocity, strategy.lr, strategy.momentum)
            kept = own - fragment.sent[i].to(own.device) if fragment.sent else mix * (own - new_center)
            results.append((new_center + kept, new_center, new_velocity))
        return results

    def consensus(self) -> Parameters:
        """Return the workers' weighted mean as the exchanges in flight will leave it, without applying them."""
        mean, works = self.clone_parameters(), []
        for fragment in self._fragments:
            if fragment.in_flight is not None and (changes := fragment.in_flight.wait()) is not None:
                merged = [own for own, _, _ in self._compute_outer_steps(fragment, changes)]
                copy_all_(fragment.select(mean), merged)
        with self.comm.count_as("consensus"):
            for fragment in self._fragments:
                for part, x in zip(fragment.parts, fragment.select(mean), strict=True):
                    works.append(self.groups[part.buffer].all_reduce(x, weight=self._get_weight(fragment)))
            for work in works:
                work.wait()
        return tuple(mean)

    def reset_derived_state(self) -> None:
        """Also discard the exchanges in flight."""
        for fragment in self._fragments:
            fragment.discard_exchange()
        super().reset_derived_state()

    def state_dict(self) -> dict[str, Any]:
        """Return the checkpoint state, including the results of the exchanges in flight, for which it waits."""
        return {**super().state_dict(), "fragments": [fragment.state_dict() for fragment in self._fragments]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        for fragment, saved in zip(self._fragments, state["fragments"], strict=True):
            fragment.load_state_dict(saved, self.comm, residuals=True)

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Resume with the exchanges that were in flight; the new worker copies worker 0's model."""
        super().restore_after_join(state, is_new=is_new)
        for fragment, saved in zip(self._fragments, state["fragments"], strict=True):
            fragment.load_state_dict(saved, self.comm, residuals=False)
            if is_new:
                fragment.samples_sent = 0.0


# -- fragments ---------------------------------------------------------------------------------------------------------
# Splits the parameters into fragments, and averages one fragment's change in the background (streaming `diloco`).
#
# Each flat buffer is divided between whole tensors into consecutive parts of about equal size, and fragment f consists
# of part f of every buffer. A buffer with fewer tensors than fragments is missing from some. Fragments, and so results,
# therefore depend on the parameter groups and on how the model is partitioned.
#
# An exchange first gathers the workers' weights, where a worker that has stopped vetoes it, and then averages.


def split_shapes(shapes: Sequence[Shape], count: int) -> list[list[Shape]]:
    """Split tensors into ``count`` consecutive groups; each tensor goes where its middle element lies.

    >>> split_shapes([(4, 4), (4,), (2, 4), (2,)], 2)
    [[(4, 4)], [(4,), (2, 4), (2,)]]
    """
    sizes = [math.prod(shape) for shape in shapes]
    total = sum(sizes)
    groups: list[list[Shape]] = [[] for _ in range(count)]
    for shape, size, end in zip(shapes, sizes, itertools.accumulate(sizes), strict=True):
        if size:
            groups[count * (2 * end - size) // (2 * total)].append(shape)
    return groups


class FragmentPart(NamedTuple):
    """The elements of one flat buffer that belong to a fragment."""

    buffer: int
    elements: slice
    shapes: Sequence[Shape]


class Fragment:
    """The parameters that are synchronized together, with their compressor state and their exchange in flight."""

    def __init__(
        self, replica: Replica, queue: BackgroundQueue, compressor: Compressor | None, *, index: int, count: int
    ) -> None:
        self.parts: list[FragmentPart] = []
        for buffer, piece in enumerate(replica.pieces):
            groups = split_shapes(piece.shapes or ((piece.flat.numel(),),), count)
            sizes = [sum(map(math.prod, group)) for group in groups]
            if sizes[index]:
                self.parts.append(
                    FragmentPart(buffer, slice(sum(sizes[:index]), sum(sizes[: index + 1])), groups[index])
                )
        #: The worker's total samples (or what the loss counts) when the last exchange began.
        self.samples_sent = 0.0
        #: The exchange whose result is not applied yet: the mean change, or None after a veto.
        self.in_flight: BackgroundJob[list[Tensor] | None] | None = None
        #: The worker's own parameters when that exchange began, if its rule needs them.
        self.sent: list[Tensor] = []
        self._queue = queue
        pieces = [replace(replica.pieces[part.buffer], shapes=part.shapes) for part in self.parts]
        axes = [piece.replicated_over & {"data"} for piece in pieces]
        self._groups = [queue.comm.get_axis_group(along) for along in axes]
        self._compressed_mean = None
        if compressor is not None and queue.comm.size > 1:
            first_stream = index * len(replica.pieces)
            self._compressed_mean = CompressedMean(
                replica, queue.comm, compressor, axes, pieces=pieces, first_stream=first_stream
            )

    def select(self, vectors: Sequence[Tensor]) -> list[Tensor]:
        """Return views of this fragment's elements in ``vectors``, which has one vector for each flat buffer."""
        return [vectors[part.buffer][part.elements] for part in self.parts]

    def begin_exchange(self, changes: Sequence[Tensor], weight: float) -> None:
        """Start averaging ``changes``, which may be overwritten; an infinite ``weight`` is a veto. Collective."""
        vectors = [self._queue.move_for_job(change) for change in changes]
        self.in_flight = self._queue.submit(lambda: self._average_(vectors, weight))

    def _average_(self, vectors: list[Tensor], weight: float) -> list[Tensor] | None:
        weights = all_gather_weights(self._queue.comm, weight)
        if math.inf in weights:
            return None
        if self._compressed_mean is not None:
            self._compressed_mean.average_(vectors, weights)
        else:
            for work in [group.all_reduce(x, weight=weight) for x, group in zip(vectors, self._groups, strict=True)]:
                work.wait()
        return vectors

    def state_dict(self) -> dict[str, Any]:
        """Wait for the exchange in flight, and return its result and the rest of the state."""
        state: dict[str, Any] = {"samples_sent": self.samples_sent}
        if self.in_flight is not None and (mean := self.in_flight.wait()) is not None:
            state |= {"mean": mean, **({"sent": self.sent} if self.sent else {})}
        if self._compressed_mean is not None:
            state["compression"] = self._compressed_mean.state_dict()
        return state

    def discard_exchange(self) -> None:
        """Wait for the exchange in flight, if any, and forget its result."""
        if self.in_flight is not None:
            self.in_flight.collect()
            self.in_flight = None

    def load_state_dict(self, state: Mapping[str, Any], comm: Communicator, *, residuals: bool) -> None:
        """Restore a `state_dict`; the compressor's state only with ``residuals``."""
        self.discard_exchange()
        self.samples_sent = state["samples_sent"]
        if "mean" in state:
            self.in_flight = BackgroundJob(comm, [x.clone() for x in state["mean"]])
            self.sent = [x.clone() for x in state.get("sent", ())]
        if residuals and self._compressed_mean is not None:
            self._compressed_mean.load_state_dict(state["compression"])

"""Local SGD: every worker trains alone for some steps, then parameters are averaged.

    θ_p ← u(θ_p, g_p)                       in every step
    θ_p ← Σ_q n_q θ_q / Σ_q n_q             after every k-th

θ_p are the parameters of worker p, u the optimizer, g_p the gradient of its share, n_p its samples (or what the loss
counts) since the last synchronization, and k = ``every`` (Stich 2019, Local SGD converges fast and communicates little,
arXiv:1805.09767).

``state`` decides what happens to the optimizer's state (momentum, Adam's moments) at a synchronization:

    local     every worker keeps its own
    average   it is averaged like parameters; numbers that belong to a parameter as a whole, such as Adam's step
              count, are the first worker's. The cost depends on the optimizer (n elements for momentum, 2n for
              Adam) and is counted separately, under the purpose ``state``
    reset     it is discarded

``compress`` sends compressed changes instead of parameters: each worker's change from a, the last synchronized
parameters, plus its residual (Basu, Data, Karakus & Diggavi 2019, Qsparse-local-SGD, arXiv:1906.02367;
`strategies.common.compressed`):

    θ_p ← a + (1/P) Σ_q C(s_q (θ_q − a) + e_q)

All workers end with the same bits. Thresholds are in units of changes of parameters, not of gradients. A consensus
between two synchronizations is exact and changes nothing.

With ``overlap`` no worker stops for a round. The parameters take turns in up to eight fragments, as under streaming
`diloco`, and each travels while the workers go on until the next one leaves. A worker then adds what it has learned
meanwhile to the mean. The workers' parameters are never all equal at once, and a lost worker ends the run.

``switch=N`` is post-local SGD (Lin, Stich, Patel & Jaggi 2020, Don't use large mini-batches, use local SGD,
arXiv:1808.07217): N steps exactly as in `synchronous`, then local ones. ``warmup=N``, from the same paper, averages
parameters after each of the first N steps. Buffers such as BatchNorm's statistics follow the plan's ``buffers``
(`strategies.common.buffers`), here as everywhere.

Payload per rank: 2(P−1)/P · n elements in every k-th step, and in each of the first N; with compression what the
compressor declares, which is an upper bound where it depends on the values.
Guarantee: for k = 1 and plain SGD, N workers equal one on the combined batch up to summation order; with momentum too
if state is averaged. Otherwise an approximation, because between synchronizations each worker sees only its own shares.
With compression, what has been sent plus the residuals equals the workers' changes, up to rounding.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import Shape
from manyhands.errors import Problem
from manyhands.parallel.interfaces import (
    Batch,
    Exchange,
    Parameters,
    PlanContext,
    Reference,
    Replica,
    StateSlice,
    Traffic,
    Worker,
)
from manyhands.parallel.strategies.common.compressed import CompressibleStrategy, get_compressor
from manyhands.parallel.strategies.common.independent import IndependentWorker, copy_all_
from manyhands.parallel.strategies.common.option_checks import check_choice, check_integer_option
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.parallel.strategies.diloco import DiLoCo, StreamingWorker
from manyhands.parallel.strategies.synchronous import ReplicatedWorker

#: Each costs a round trip, and more of them divide a model's tensors less evenly.
MAX_FRAGMENTS = 8


@dataclass(frozen=True)
class Local(CompressibleStrategy):
    """Workers train alone for ``every`` steps, then average their parameters; options: ``state`` (what happens to
    momentum and moments), ``compress`` (what is sent instead of parameters), ``warmup`` and ``switch`` (how many first
    steps exchange every time), ``overlap`` (parts of the parameters take turns, and travel during the next steps).
    """

    name: ClassVar[str] = "local"
    supports_uneven_shares: ClassVar[bool] = True
    supports_adding_workers: ClassVar[bool] = True
    supports_ddp: ClassVar[bool] = True
    payload_description: ClassVar[str] = "differences of parameters are"
    supports_model_parallel: ClassVar[bool] = True
    paper: ClassVar[Reference] = Reference(
        "Stich", "Local SGD converges fast and communicates little", 2019, "arXiv:1805.09767", survey="VI-A"
    )
    divergence_hint: ClassVar[str] = "with local, a smaller every="

    every: int = 16
    state: Literal["local", "average", "reset"] = "local"
    warmup: int = 0
    switch: int = 0
    compress: str = "none"
    overlap: bool = False

    def __post_init__(self) -> None:
        self._normalize_compress()
        check_integer_option("every", self.every, 1, "the steps from one average to the next")
        check_choice("state", self.state, ("local", "average", "reset"))
        for name, value in (("warmup", self.warmup), ("switch", self.switch)):
            if not is_int_at_least(value, 0):
                raise ValueError(f"{name}={value}: it must be an integer number of steps at the beginning, 0 for none")
        if self.warmup and self.switch:
            raise ValueError(
                f"warmup={self.warmup} and switch={self.switch}: both set how the first steps are exchanged; give one"
            )

        if not isinstance(self.overlap, bool):
            raise ValueError(f"overlap={self.overlap!r}: it must be True or False")
        if self.overlap and (self.every == 1 or self.state != "local" or self.warmup or self.switch):
            raise ValueError(
                "overlap=True with every=1, state, warmup or switch: each of those needs a step after which all "
                "workers have the same parameters"
            )
        if self.switch and self.compresses:
            raise ValueError(
                f"switch={self.switch} and compress={self.compress}: the first steps exchange gradients and later "
                "ones changes of parameters, so what compression leaves out of the former cannot be added to the "
                "latter; use warmup= instead of switch="
            )

    @property
    def _streaming_diloco(self) -> DiLoCo:
        """The rounds with ``overlap``: an outer step of this size without momentum is the mean."""
        fragments = min(self.every, MAX_FRAGMENTS)
        return DiLoCo(self.every, 1.0, 0.0, self.compress, fragments, delay=self.every // fragments)

    @property
    def exchange(self) -> Exchange:
        """The communication pattern: all workers average their parameters every ``every`` steps."""
        return self._streaming_diloco.exchange if self.overlap else Exchange(every=self.every)

    @property
    def survives_worker_loss(self) -> bool:
        """Whether training continues after a worker is lost; false if workers synchronize in every step. Losing a
        worker in the first ``switch`` steps still ends the run.
        """
        return not (self.lockstep or self.overlap)

    def split_warmup(self) -> tuple[int, Local]:
        return max(self.warmup, self.switch), replace(self, warmup=0, switch=0)

    def is_sync_step(self, steps: int) -> bool:
        """Return whether all workers hold the same parameters after ``steps`` steps."""
        first = max(self.warmup, self.switch)
        return steps <= first or ((steps - first) % self.every == 0 and not self.overlap)

    def traffic_for_shapes(self, shapes: Sequence[Shape], size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of parameter averaging: an all-reduce per synchronization, or what the
        compressor sends.
        """
        if self.overlap:
            return self._streaming_diloco.traffic_for_shapes(shapes, size, itemsize)
        sent_B, messages = self.compute_mean_traffic(shapes, size, itemsize)
        first = max(self.warmup, self.switch)
        later = Traffic(sent_B, messages, every=self.every, first=first + self.every)
        if not first:
            return later
        # Traffic has no last step, so that of the first steps is subtracted again from there on.
        return Traffic(sent_B, messages) + Traffic(-sent_B, -messages, first=first + 1) + later

    def exact(self, setting: PlanContext) -> bool:
        """Return whether training equals one worker on the combined batch: with every=1, a stateless optimizer, no
        clipping and lossless compression.
        """
        sums = self.every == 1 and setting.stateless and not setting.clip
        return setting.workers == 1 or (sums and self.compressor.lossless)

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that the optimizer's state can be averaged, element by element."""
        problems = super().problems(setting)
        if self.state != "average" or setting.elementwise or setting.workers == 1:
            return problems
        return [
            *problems,
            Problem(
                "local(state='average') with an optimizer that looks at whole tensors",
                "state can be averaged only if it is a number for each parameter element.",
                "Use state='local' or 'reset', or an optimizer such as sgd, adam, adamw, adagrad or rmsprop.",
            ),
        ]

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        if self.overlap:
            return StreamingWorker(replica, comm, self._streaming_diloco, keeps_progress=True)
        return LocalWorker(replica, comm, self)


class LocalWorker(IndependentWorker):
    """Trains alone, and averages parameters every few steps."""

    def __init__(self, replica: Replica, comm: Communicator, strategy: Local) -> None:
        super().__init__(replica, comm, get_compressor(strategy))
        self._strategy, self._survives = strategy, strategy.survives_worker_loss
        self._synchronous: ReplicatedWorker | None = None  # it watches the backward passes once it exists
        self._last_synchronized: list[Tensor] = []

    @property
    def derived_vectors(self) -> Mapping[str, str]:
        """With compression, the last synchronized parameters, from which changes are measured."""
        return {} if self.compressed_mean is None else {"agreed": "_last_synchronized"}

    def step(self, batch: Batch) -> Tensor:
        strategy = self._strategy
        if self.comm.size == 1:
            return self.local_step(batch)
        if self.compressed_mean is not None and not self._last_synchronized:
            self._last_synchronized = self.clone_parameters()
        if self.steps < strategy.switch:
            self.steps += 1
            self.is_synchronized = True
            self._synchronous = self._synchronous or ReplicatedWorker(self.replica, self.comm)
            return self._synchronous.step(batch)
        self.begin_step()
        loss = self.step_in_lockstep(batch) if strategy.lockstep else self.local_step(batch)
        if strategy.is_sync_step(self.steps):
            self._drop_lost_workers()
            self.average_parameters(self._last_synchronized)
            if self._last_synchronized:
                copy_all_(self._last_synchronized, self.flats)
            self.is_synchronized = True
        return loss

    def begin_step(self) -> None:
        if self.is_synchronized and self.steps > self._strategy.switch:
            self._renew_optimizer_state()
            self.is_synchronized = False

    def _drop_lost_workers(self) -> None:
        if self._survives:
            self.drop_failed_ranks()

    def regroup(self, comm: Communicator) -> None:
        super().regroup(comm)
        self._synchronous = None

    def _renew_optimizer_state(self) -> None:
        """Average or reset the optimizer's state after a synchronization; done when the next step begins.

        So a checkpoint at a synchronization holds the state from before it, and a resume repeats this.
        """
        if self._strategy.state == "average":
            self._drop_lost_workers()
            average_state(self.replica, self.comm, self.sample_weight)
        elif self._strategy.state == "reset":
            self.replica.load_optimizer_state([])
        self.samples = 0.0

    def consensus(self) -> Parameters:
        """Return the sample-weighted mean of the workers' parameters, as an uncompressed synchronization would now."""
        return self.compute_mean(self.sample_weight)


# -- moments -----------------------------------------------------------------------------------------------------------
# Averages the optimizers' state: momentum and moments become the workers' weighted mean, as parameters do.
#
#     m ← Σ_p n_p m_p / Σ_p n_p
#
# m_p is the momentum or a moment of worker p, and n_p its samples (or what the loss counts). State that a worker does
# not have yet is zero, as when torch creates it. Numbers that belong to a parameter as a whole (Adam's step count) are
# taken from the first worker that has any. deeplearning4j calls this ``saveUpdater``.
#
# Payload per rank: 2(P−1)/P elements for each element of state, counted under the purpose ``state``. The strategy
# cannot declare it, because it depends on the optimizer.


def average_state(replica: Replica, comm: Communicator, weight: float) -> None:
    """Replace the optimizer state of all workers that hold the same parameters by its weighted mean. Collective."""
    group = comm.get_axis_group(frozenset({"data"}).intersection(*(piece.replicated_over for piece in replica.pieces)))
    own_slices = replica.optimizer_state()
    with comm.count_as("state"):
        descriptions = all_gather_json([_describe_slice(s) for s in own_slices], group)
        vectors = _find_vector_state(descriptions)
        if not vectors:
            return
        local = {_get_state_key(s): s.values for s in own_slices if s.lo >= 0}
        averaged = []
        for dtype in dict.fromkeys(vectors.values()):
            places = [place for place, kind in vectors.items() if kind == dtype]
            averaged += _average(group, local, places, getattr(torch, dtype), weight, replica.pieces[0].flat.device)
    replica.load_optimizer_state([*_find_scalar_state(descriptions), *averaged])


StateKey = tuple[str, str, int, int]


def _average(
    group: Communicator,
    held: Mapping[StateKey, Tensor],
    places: Sequence[StateKey],
    dtype: torch.dtype,
    weight: float,
    device: torch.device,
) -> list[StateSlice]:
    """Average the listed optimizer state slices in one all-reduce; this worker contributes zeros for those it lacks."""
    lengths = [hi - lo for _, _, lo, hi in places]
    flat = torch.zeros(sum(lengths), dtype=dtype, device=device)
    parts = torch.split(flat, lengths)
    for place, part in zip(places, parts, strict=True):
        if place in held:
            part.copy_(held[place].reshape(-1))
    group.all_reduce(flat, weight=weight).wait()
    return [StateSlice(*place, part) for place, part in zip(places, parts, strict=True)]


def _get_state_key(s: StateSlice) -> StateKey:
    return s.parameter, s.key, s.lo, s.hi


def _describe_slice(s: StateSlice) -> list[Any]:
    """Describe a state slice for the other workers; per-parameter scalars include their value."""
    return [*_get_state_key(s), str(s.values.dtype).removeprefix("torch."), s.values.tolist() if s.lo < 0 else None]


def _find_vector_state(descriptions: Sequence[Sequence[Any]]) -> dict[StateKey, str]:
    """Return the key and dtype of every per-element optimizer state that any worker holds, in the same order on all."""
    return {
        (parameter, key, lo, hi): dtype
        for state in descriptions
        for parameter, key, lo, hi, dtype, _ in state
        if lo >= 0
    }


def _find_scalar_state(descriptions: Sequence[Sequence[Any]]) -> list[StateSlice]:
    """Return each parameter's scalar optimizer state, such as a step count, from the first worker that has any."""
    by_parameter: dict[str, list[StateSlice]] = {}
    for worker_state in descriptions:
        worker_numbers: dict[str, list[StateSlice]] = {}
        for parameter, key, lo, hi, dtype, value in worker_state:
            if lo < 0:
                values = torch.tensor(value, dtype=getattr(torch, dtype))
                worker_numbers.setdefault(parameter, []).append(StateSlice(parameter, key, lo, hi, values))
        by_parameter = worker_numbers | by_parameter
    return [s for numbers in by_parameter.values() for s in numbers]

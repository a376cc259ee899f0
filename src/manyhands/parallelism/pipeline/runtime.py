"""Runs any schedule: each rank works through its list of actions, and receives before and sends after each.

*Guarantee*: gradients, loss and count are those of one worker that takes the same micro-batches one after the other,
and so those of the whole batch up to summation order, whatever the schedule. Micro-batches may differ in size and are
weighted by their samples. BatchNorm normalises within a micro-batch, as on one worker.

With ``recompute`` a forward keeps only its inputs and is repeated before its backward (T. Chen, B. Xu, C. Zhang, C.
Guestrin, 2016, Training deep nets with sublinear memory cost, arXiv 1604.06174): a third more compute. Random numbers
and buffers are as in the first pass, so results are the same bit for bit. A forward whose backward follows at once is
not repeated.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat import tensor_version, tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, CommunicationError
from manyhands.interfaces import rows_of
from manyhands.models.loss_counts import counter, weight_of
from manyhands.parallelism.common.inspection import tensors_in
from manyhands.parallelism.pipeline.scheduling.schedule import Action, Schedule
from manyhands.parallelism.pipeline.split_backward import Later, inputs_first
from manyhands.parallelism.pipeline.stage_p2p import Form, Handover, device_of_stages, tensors_of
from manyhands.parallelism.pipeline.state_guard import generator_state, set_generator_state
from manyhands.replica.backward import backward, backward_from

_DOING = {"F": "forward", "B": "backward", "I": "backward (inputs)", "W": "backward (weights)"}
_NOTHING = contextlib.nullcontext()


@dataclass(frozen=True)
class Outcome:
    """The result of a batch, which the last stage knows.

    - ``loss``: the batch's mean (or sum), 0-dim.
    - ``count``: the weight with which the loss enters a mean over replicas.
    - ``divisor``: what all stages' gradients are still to be divided by. 1, unless the loss returns its own count,
      which is known only after the last micro-batch.
    """

    loss: Tensor
    count: float
    divisor: float


@dataclass
class Times:
    """Where the time of this rank's last batch went. The rest of ``batch_s`` is sending and receiving."""

    batch_s: float = 0.0
    compute_s: float = 0.0  # in forwards and backwards
    wait_s: float = 0.0  # for other stages


class Apart(Protocol):
    """Hooks for treating each micro-batch as a batch with its own mean and update, as PipeDream does."""

    def begin(self, order: Schedule) -> None:
        """Start a batch that follows the schedule ``order``."""

    def around(self, action: Action) -> AbstractContextManager[None]:
        """Return a context that is entered before an action of this rank and left after its results are sent."""

    def objective(self, micro_batch: int, mean: Tensor, weight: float) -> Tensor:
        """Return the value to differentiate, given a micro-batch's mean loss and its weight (samples, or the loss's
        count).
        """


def measured_bubble(times: Sequence[Times]) -> float:
    """Return the fraction of all ranks' time not spent computing; compare it with `schedule.bubble`."""
    total_s = len(times) * max(t.batch_s for t in times)
    return 1 - sum(t.compute_s for t in times) / total_s if total_s else 0.0


@dataclass
class _Held:
    """What a stage keeps of a micro-batch between forward and backward."""

    given: Any  # the module's argument, for repeating the forward
    inputs: list[Tensor]  # its tensors, in the order of the form
    form: Form | None  # of the inputs; None at the first stage
    outputs: list[Tensor] = field(default_factory=list)  # those that get a gradient; empty before a repetition
    rng: Tensor | None = None
    later: Later | None = None


class Pipeline:
    """Runs this rank's stages. All ranks of ``comm`` create one, with the same schedule and options.

    - ``stages``: this rank's modules by stage number. Each is called with the outputs of the one before, a tensor or a
      tuple of tensors.
    - ``loss``: needed where the last stage is.
    - ``shares``: into how many batches the replicas divide one; a loss that is a sum is scaled by it.
    - ``autocast``: entered around every forward.

    Gradients are added to the parameters' ``.grad``, in place where there is one.
    """

    def __init__(
        self,
        stages: Mapping[int, nn.Module],
        schedule: Schedule,
        comm: Communicator,
        loss: Callable[[Any, Any], Any] | None = None,
        *,
        recompute: bool = False,
        shares: int = 1,
        autocast: Callable[[], AbstractContextManager[Any]] = contextlib.nullcontext,
    ) -> None:
        _check(stages, schedule, comm, loss)
        self.stages = dict(stages)
        self.schedule = schedule.validate()
        self.loss = loss
        self._counter = None if loss is None else counter(loss, nn.Module())
        #: Set if micro-batches are batches of their own. None: their gradients add up to that of the batch.
        self.apart: Apart | None = None
        self.times = Times()
        #: Called after every action, with the times at which its computation began and ended.
        self.observe: Callable[[Action, float, float], None] | None = None
        #: The most (stage, micro-batch) pairs that were held at once so far.
        self.peak_in_flight = 0
        self._comm = comm
        self._recompute = recompute
        self._shares = shares
        self._autocast = autocast
        #: Passes outputs and gradients between stages; may be replaced before the first batch.
        self.handover = Handover(comm, schedule, keeps=schedule.splits_backward, device=device_of_stages(stages))
        self._last = schedule.stages - 1
        self._held: dict[tuple[int, int], _Held] = {}
        self._orders: dict[frozenset[int], Schedule] = {}  # by the micro-batches that have no samples
        self._backward_follows = _followed_at_once(schedule.rows[comm.rank])
        #: Whether a stage overwrites its inputs, which are leaves or needed again; found out in its first forward.
        self._overwrites: dict[int, bool] = {}
        self._batch = _Batch(inputs=None, target=None, bounds=[], count=0)

    def run(self, inputs: Any, target: Any, count: int, others: Collection[int] = ()) -> Outcome | None:
        """Run forward and backward over one batch; return the result on the last stage's rank, None elsewhere.

        - ``inputs``, ``target``: pytrees of tensors whose leading dim is the sample. Only the first stage reads the
          inputs and only the last the target; elsewhere they may be None.
        - ``count``: the number of samples, the same on all ranks; 0 is allowed.
        - ``others``: how many samples other replicas have. Only micro-batches that are empty for all replicas are left
          out, so that all do the same actions.

        All ranks must call it for every batch. The first batch with samples is collective over the group.
        """
        t0 = time.perf_counter()
        waited = self._comm.counters.wait_s
        self.times = Times()
        self._batch = _Batch(inputs, target, bounds=_divide(count, self.schedule.micro_batches), count=count)
        handlers = {"F": self._forward, "B": self._backward, "I": self._input_gradients, "W": self._weight_gradients}
        order = self._order_for({count, *others})
        self.handover.begin(order)
        if self.apart is not None:
            self.apart.begin(order)
        action: Action | None = None
        try:
            for done, action in enumerate(order.rows[self._comm.rank], 1):
                with _NOTHING if self.apart is None else self.apart.around(action):
                    handlers[action.kind](action.stage, action.micro_batch)
                    self.handover.did(done)
            action = None
            self.handover.finish(count)
        except CommunicationError as e:  # names the stage and the micro-batch
            e.args = (f"{e} (pipeline: {_where(action)})",)
            raise
        except Exception as e:
            e.add_note(f"pipeline: {_where(action)}")
            raise
        assert not self._held, "a validated schedule holds nothing at its end"
        self.times.wait_s = self._comm.counters.wait_s - waited
        self.times.batch_s = time.perf_counter() - t0
        return self._batch.outcome() if self._last in self.stages else None

    def _order_for(self, counts: set[int]) -> Schedule:
        """Return the schedule without the micro-batches that are empty for each of these ``counts`` of samples."""
        m = self.schedule.micro_batches
        if max(counts) >= m:
            return self.schedule
        empty = frozenset(i for i in range(m) if all(i * n // m == (i + 1) * n // m for n in counts))
        if empty not in self._orders:
            self._orders[empty] = self.schedule.of([i for i in range(m) if i not in empty])
        return self._orders[empty]

    # -- actions -------------------------------------------------------------------------------------------------------

    def _forward(self, stage: int, i: int) -> None:
        lo, hi = self._batch.bounds[i]
        if lo == hi:  # only another replica has samples
            return
        if stage == 0:
            saved = _Held(rows_of(self._batch.inputs, lo, hi), [], None)
        else:
            received, form = self.handover.receive(stage, i, hi - lo)
            saved = _Held(received[0] if form.alone else tuple(received), received, form)
        self._held[stage, i] = saved
        self.peak_in_flight = max(self.peak_in_flight, len(self._held))
        recomputes = self._recompute and (stage, i) not in self._backward_follows
        t0 = time.perf_counter()
        if recomputes:
            saved.rng = generator_state(saved.given)
        with torch.no_grad() if recomputes else _NOTHING:
            outputs, is_single_tensor = self._compute(stage, i, saved)
        self._record_time(Action("F", stage, i), t0)
        if not recomputes:
            saved.outputs = [x for x in outputs if x.requires_grad]
        if stage != self._last:
            needs = [self._needs_gradient(stage, saved, x) if recomputes else x.requires_grad for x in outputs]
            self.handover.send(stage, i, hi - lo, outputs, Form.of(outputs, needs, alone=is_single_tensor))

    def _record_time(self, action: Action, t0: float) -> None:
        now = time.perf_counter()
        self.times.compute_s += now - t0
        if self.observe is not None:
            self.observe(action, t0, now)

    def _compute(self, stage: int, i: int, saved: _Held) -> tuple[list[Tensor], bool]:
        """Run a stage; return its outputs (for the last stage, the objective) and whether they are a single tensor."""
        argument = saved.given
        copies = []
        if self._overwrites.get(stage, True):
            argument = tree_map_only(Tensor, Tensor.clone, argument)
            copies = [(t, tensor_version(t)) for t in tensors_in(argument)]
        with self._autocast():
            outputs = self.stages[stage](argument)
            if stage not in self._overwrites:
                self._overwrites[stage] = any(tensor_version(t) != version for t, version in copies)
            if stage == self._last:
                return [self._objective(i, outputs)], True
        return tensors_of(outputs, stage, self.stages[stage]), isinstance(outputs, Tensor)

    def _needs_gradient(self, stage: int, saved: _Held, x: Tensor) -> bool:
        """Return whether an output that was computed without a graph will need a gradient."""
        is_trainable = any(p.requires_grad for p in self.stages[stage].parameters())
        return (x.is_floating_point() or x.is_complex()) and (
            is_trainable or any(t.requires_grad for t in saved.inputs)
        )

    def _objective(self, i: int, outputs: Any) -> Tensor:
        """Return this micro-batch's share of the objective. Its first forward also accumulates loss and count."""
        batch = self._batch
        lo, hi = batch.bounds[i]
        assert self.loss is not None
        result = self.loss(outputs, rows_of(batch.target, lo, hi))
        first_pass = i not in batch.counted
        batch.counted.add(i)
        if isinstance(result, Tensor):
            weight = weight_of(self._counter, None, rows_of(batch.target, lo, hi), hi - lo)
            if weight == 0:  # the mean over nothing is NaN
                result = result.nan_to_num(0.0)
            objective = result * (weight / (weight_of(self._counter, None, batch.target, batch.count) or 1.0))
            if first_pass:
                batch.loss = batch.loss + objective.detach()
                batch.weight = batch.weight + weight
            return objective if self.apart is None else self.apart.objective(i, result, weight)
        total: Tensor = result[0]
        if result[1] is None:
            if getattr(self.loss, "reduction", "mean") != "sum":
                raise BadInput(
                    "the loss returned (total, None), a sum over samples, but it has no reduction='sum'. Give it that "
                    "attribute (my_loss.reduction = 'sum'), or return a mean or (total, count)."
                )
            objective = total * self._shares
            if first_pass:
                batch.loss = batch.loss + objective.detach()
                batch.weight = 1.0
            return objective if self.apart is None else self.apart.objective(i, objective, 1.0)
        counted = float(result[1])
        if first_pass:
            batch.counts_itself = True
            batch.loss = batch.loss + total.detach()
            batch.weight = batch.weight + counted
        return total if self.apart is None else self.apart.objective(i, total / (counted or 1.0), counted)

    def _backward(self, stage: int, i: int) -> None:
        if (stage, i) not in self._held:
            return
        saved, gradients = self._before_backward(stage, i)
        t0 = time.perf_counter()
        if saved.outputs:
            if stage == self._last:
                backward(saved.outputs[0])
            else:
                backward_from(tuple(saved.outputs), tuple(gradients))
        saved.outputs = []  # releases the graph
        self._record_time(Action("B", stage, i), t0)
        del self._held[stage, i]
        self._after_backward(stage, i, saved, [x.grad for x in saved.inputs])

    def _input_gradients(self, stage: int, i: int) -> None:
        saved, gradients = self._before_backward(stage, i)
        t0 = time.perf_counter()
        leaves = [x for x in saved.inputs if x.requires_grad]
        input_grads, saved.later = inputs_first(saved.outputs, gradients or [None] * len(saved.outputs), leaves)
        by_input = dict(zip(map(id, leaves), input_grads, strict=True))
        saved.outputs = []
        saved.given = None
        self._record_time(Action("I", stage, i), t0)
        self._after_backward(stage, i, saved, [by_input.get(id(x)) for x in saved.inputs])
        saved.inputs = []

    def _weight_gradients(self, stage: int, i: int) -> None:
        t0 = time.perf_counter()
        deferred = self._held.pop((stage, i)).later
        assert deferred is not None
        deferred.accumulate()
        self._record_time(Action("W", stage, i), t0)

    def _before_backward(self, stage: int, i: int) -> tuple[_Held, list[Tensor]]:
        """Return the micro-batch's saved forward, recomputed if necessary, and the gradients of its outputs."""
        saved = self._held[stage, i]
        if saved.rng is not None:
            t0 = time.perf_counter()
            outputs = self._repeat_forward(stage, i, saved)
            saved.outputs = [x for x in outputs if x.requires_grad]
            self._record_time(Action("F", stage, i), t0)
        lo, hi = self._batch.bounds[i]
        return saved, [] if stage == self._last else self.handover.receive_gradients(stage, i, hi - lo)

    def _after_backward(self, stage: int, i: int, saved: _Held, gradients: Sequence[Tensor | None]) -> None:
        if saved.form is not None:
            lo, hi = self._batch.bounds[i]
            self.handover.send_gradients(stage, i, hi - lo, gradients, saved.form)

    def _repeat_forward(self, stage: int, i: int, saved: _Held) -> list[Tensor]:
        """Repeat the forward to get its graph; random numbers and buffers are left as if it had not run."""
        present_state = generator_state(saved.given)
        buffers = [(b, b.clone()) for b in self.stages[stage].buffers()]
        assert saved.rng is not None
        set_generator_state(saved.rng, saved.given)
        try:
            outputs, _ = self._compute(stage, i, saved)
        finally:
            set_generator_state(present_state, saved.given)
        for buffer, before in buffers:
            buffer.data.copy_(before)  # .data, so that a graph that holds the buffer sees no change
        saved.rng = None
        return outputs


@dataclass
class _Batch:
    """The batch that is being processed."""

    inputs: Any
    target: Any
    bounds: list[tuple[int, int]]
    count: int
    loss: Tensor = field(default_factory=lambda: torch.zeros(()))
    weight: float = 0.0
    counts_itself: bool = False
    counted: set[int] = field(default_factory=set)

    def outcome(self) -> Outcome:
        if self.counts_itself:
            divisor = self.weight or 1.0
            return Outcome(self.loss / divisor, self.weight, divisor)
        return Outcome(self.loss, float(self.weight), 1.0)


def _check(
    stages: Mapping[int, nn.Module], schedule: Schedule, comm: Communicator, loss: Callable[[Any, Any], Any] | None
) -> None:
    if schedule.ranks != comm.size:
        raise BadInput(
            f"This pipeline schedule is for {schedule.ranks} ranks, and there are {comm.size}: it needs one row for "
            "each rank."
        )
    expected = list(schedule.stages_of(comm.rank))
    if sorted(stages) != expected:
        raise BadInput(
            f"Rank {comm.rank} of the pipeline was given stages {sorted(stages)}: of {schedule.stages} stages on "
            f"{schedule.ranks} ranks it must hold {expected}."
        )
    if loss is None and schedule.stages - 1 in stages:
        raise BadInput(
            "A pipeline without a loss: the last stage passes its outputs to a loss. A model that returns its own "
            "loss cannot be cut; give the loss to the task and let the model return outputs."
        )


def _where(action: Action | None) -> str:
    if action is None:
        return "at the end of a batch"
    return f"in the {_DOING[action.kind]} of stage {action.stage}, micro-batch {action.micro_batch}"


def _divide(count: int, micro_batches: int) -> list[tuple[int, int]]:
    """Split ``count`` samples into contiguous ranges that differ by at most one sample; some may be empty."""
    return [(k * count // micro_batches, (k + 1) * count // micro_batches) for k in range(micro_batches)]


def _followed_at_once(row: Sequence[Action]) -> set[tuple[int, int]]:
    """Return the (stage, micro-batch) pairs whose backward comes right after the forward."""
    return {a[1:] for a, b in itertools.pairwise(row) if a.kind == "F" and b.kind in "BI" and a[1:] == b[1:]}

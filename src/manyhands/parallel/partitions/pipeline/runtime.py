"""Runs a pipeline schedule: each rank executes its actions in order, receiving inputs and sending results for each.

*Guarantee*: gradients, loss and count are those of one worker that takes the same micro-batches one after the other,
and so those of the whole batch up to summation order, whatever the schedule. Micro-batches may differ in size and are
weighted by what the loss counts. BatchNorm normalizes within a micro-batch, as on one worker.

With ``recompute`` a forward keeps only its inputs and is repeated before its backward (T. Chen, B. Xu, C. Zhang, C.
Guestrin, 2016, Training deep nets with sublinear memory cost, arXiv 1604.06174): a third more compute. Random numbers
and buffers are as in the first pass, so results are the same bit for bit. A forward whose backward follows at once is
not repeated.
"""

import contextlib
import itertools
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, CommunicationError
from manyhands.parallel.interfaces import slice_samples
from manyhands.parallel.partitions.common.inspection import get_generator_state, set_generator_state
from manyhands.parallel.partitions.pipeline.kept_tensors import KeptTensorCheck
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineAction, PipelineSchedule
from manyhands.parallel.partitions.pipeline.split_backward import DeferredWeightGrads, backward_inputs_first
from manyhands.parallel.partitions.pipeline.splitting.replay import Handover, ReplayStage, get_replay_layout
from manyhands.parallel.partitions.pipeline.stage_p2p import (
    StageChannel,
    StageOutputSpec,
    get_stages_device,
    validate_stage_outputs,
)
from manyhands.parallel.partitions.pipeline.tied_weights import TiedWeights
from manyhands.parallel.replica.backward import backward, backward_from
from manyhands.parallel.replica.passes import check_loss_is_summed
from manyhands.tasks.models.loss_counts import LossWeightFn, compute_loss_weight, make_loss_weight_fn

_ACTION_NAMES = {"F": "forward", "B": "backward", "I": "backward (inputs)", "W": "backward (weights)"}
#: The number of forward passes that ask for their inputs ahead, each of which takes memory.
PREFETCHED = 3
_NULL_CONTEXT = contextlib.nullcontext()


@dataclass(frozen=True)
class PipelineBatchResult:
    """The loss of one batch and its weighting, available only on the last pipeline stage.

    - ``loss``: the batch's mean (or sum), 0-dim.
    - ``count``: the weight with which the loss enters a mean over replicas.
    - ``divisor``: what all stages' gradients are still to be divided by. 1, unless the loss returns its own count,
      which is known only after the last micro-batch.
    """

    loss: Tensor
    count: float
    divisor: float


@dataclass
class PipelineTimes:
    """This rank's total, compute and wait time for the last batch; the remainder is sending and receiving."""

    batch_s: float = 0.0
    compute_s: float = 0.0  # in forwards and backwards
    wait_s: float = 0.0  # for other stages


class MicroBatchHooks(Protocol):
    """Hooks for treating each micro-batch as a batch with its own mean loss and update, as PipeDream does."""

    def begin(self, order: PipelineSchedule) -> None:
        """Prepare for a new batch whose micro-batches run in the given pipeline schedule."""

    def wrap_action(self, action: PipelineAction) -> AbstractContextManager[None]:
        """Return a context that is entered before an action of this rank and left after its results are sent."""

    def scale_loss(self, micro_batch: int, mean: Tensor, weight: float) -> Tensor:
        """Return the scaled loss to call backward on, given a micro-batch's mean loss and its weight (its number of
        samples, or the count that the loss function returned).
        """


def compute_measured_bubble(times: Sequence[PipelineTimes]) -> float:
    """Return the fraction of all ranks' time not spent computing; compare with `schedule.compute_bubble_fraction`."""
    total_s = len(times) * max(t.batch_s for t in times)
    return 1 - sum(t.compute_s for t in times) / total_s if total_s else 0.0


@dataclass
class _SavedForward:
    """What a stage keeps of a micro-batch between forward and backward."""

    argument: Any  # the module's argument, for repeating the forward
    inputs: list[Tensor]  # its tensors, in the order of the form
    form: StageOutputSpec | None  # of the inputs; None at the first stage
    outputs: list[Tensor] = field(default_factory=list)  # those that get a gradient; empty before a repetition
    needs: list[bool] = field(default_factory=list)  # for each output that was sent, whether a gradient comes back
    rng: Tensor | None = None
    deferred_grads: DeferredWeightGrads | None = None

    @property
    def device_tensors(self) -> Any:
        """Tensors on the device whose random generator the stage uses."""
        return self.argument.context.arguments if isinstance(self.argument, Handover) else self.argument


class Pipeline:
    """Runs this rank's stages. All ranks of ``comm`` create one, with the same schedule and options.

    - ``stages``: this rank's modules by stage number. Each is called with the outputs of the one before, a tensor or a
      tuple of tensors; or all are `ReplayStage` objects.
    - ``loss``: needed where the last stage is.
    - ``shares``: into how many batches the replicas divide one; a loss that is a sum is scaled by it.
    - ``autocast``: entered around every forward.
    - ``counter``: the weight of a mean loss, by default as the loss defines it.
    - ``tied``: lends the parameters that stages on several ranks use.

    Gradients are added to the parameters' ``.grad``, in place where there is one.
    """

    def __init__(
        self,
        stages: Mapping[int, nn.Module],
        schedule: PipelineSchedule,
        comm: Communicator,
        loss: Callable[[Any, Any], Any] | None = None,
        *,
        recompute: bool = False,
        shares: int = 1,
        autocast: Callable[[], AbstractContextManager[Any]] = contextlib.nullcontext,
        counter: LossWeightFn | None = None,
        tied: TiedWeights | None = None,
    ) -> None:
        _validate_arguments(stages, schedule, comm, loss)
        self.stages = dict(stages)
        self.schedule = schedule.validate()
        self.loss = loss
        self._counter = counter or (None if loss is None else make_loss_weight_fn(loss, nn.Module()))
        self._tied = tied
        self._device = get_stages_device(stages)
        #: Set if micro-batches are batches of their own. None: their gradients add up to that of the batch.
        self.hooks: MicroBatchHooks | None = None
        self.times = PipelineTimes()
        #: Called after every action, with the times at which its computation began and ended.
        self.on_action: Callable[[PipelineAction, float, float], None] | None = None
        #: The most (stage, micro-batch) pairs that were held at once so far.
        self.peak_in_flight = 0
        #: Whether a backward pass is running that adds every gradient it computes to ``.grad``.
        self.is_accumulating = False
        #: Whether stages run native regions. All forwards then get copies of their inputs and build a graph, even those
        #: that will be repeated, so that they use the same programs and round alike.
        self.has_regions = False
        self._comm = comm
        self._recompute = recompute
        self._shares = shares
        self._autocast = autocast
        #: Passes outputs and gradients between stages; may be replaced before the first batch.
        self.channel = StageChannel(
            comm,
            schedule,
            keeps=schedule.splits_backward,
            device=self._device,
            varies=get_replay_layout(stages.values()) is not None,
        )
        self._last = schedule.stages - 1
        self._kept_checks: dict[int, KeptTensorCheck] = {}
        for stage, module in self.stages.items() if self._last else ():
            if isinstance(module, ReplayStage):
                module.check_kept_tensors()
            else:
                self._kept_checks[stage] = KeptTensorCheck(module.modules())
        self._held: dict[tuple[int, int], _SavedForward] = {}
        self._orders: dict[frozenset[int], PipelineSchedule] = {}  # by the micro-batches that have no samples
        self._backward_follows = _find_immediate_backwards(schedule.rows[comm.rank])
        #: Whether a stage overwrites its inputs, which are leaves or needed again; found out in its first forward.
        self._overwrites_inputs: dict[int, bool] = {}
        self._batch = _PipelineBatch(inputs=None, target=None, bounds=[], count=0)

    def run(self, inputs: Any, target: Any, count: int, others: Collection[int] = ()) -> PipelineBatchResult | None:
        """Run forward and backward over one batch; return the result on the last stage's rank, None elsewhere.

        - ``inputs``, ``target``: pytrees of tensors whose leading dim is the sample. Unless stages replay, only
          the first reads the inputs and only the last the target; elsewhere they may be None.
        - ``count``: the number of samples, the same on all ranks; 0 is allowed.
        - ``others``: how many samples other replicas have. Only micro-batches that are empty for all replicas are left
          out, so that all do the same actions.

        All ranks must call it for every batch. The first batch with samples is collective over the group.
        """
        t0 = time.perf_counter()
        waited = self._comm.counters.wait_s
        self.times = PipelineTimes()
        self._batch = _PipelineBatch(
            inputs, target, bounds=_split_batch(count, self.schedule.micro_batches), count=count
        )
        handlers = {"F": self._forward, "B": self._backward, "I": self._backward_inputs, "W": self._backward_weights}
        order = self._drop_empty_micro_batches({count, *others})
        self.channel.begin(order)
        if self.hooks is not None:
            self.hooks.begin(order)
        action: PipelineAction | None = None
        try:
            if self._tied is not None and count:
                self._tied.lend((inputs, target))
            coming = [x for x in order.rows[self._comm.rank] if x.kind == "F" and x.stage and self._comm.overlaps]
            for done, action in enumerate(order.rows[self._comm.rank], 1):
                for ahead in coming[:PREFETCHED]:
                    if samples := len(range(*self._batch.bounds[ahead.micro_batch])):
                        self.channel.prefetch(ahead.stage, ahead.micro_batch, samples)
                coming = coming[1:] if coming[:1] == [action] else coming
                with _NULL_CONTEXT if self.hooks is None else self.hooks.wrap_action(action):
                    handlers[action.kind](action.stage, action.micro_batch)
                    self.channel.post_progress(done)
            action = None
            if self._tied is not None and count:
                self._tied.return_gradients()
            self.channel.finish(count)
        except CommunicationError as e:  # names the stage and the micro-batch
            e.args = (f"{e} (pipeline: {_describe_action(action)})",)
            raise
        except Exception as e:
            e.add_note(f"pipeline: {_describe_action(action)}")
            raise
        assert not self._held, "a validated schedule holds nothing at its end"
        self.times.wait_s = self._comm.counters.wait_s - waited
        self.times.batch_s = time.perf_counter() - t0
        return self._batch.to_result() if self._last in self.stages else None

    def _drop_empty_micro_batches(self, counts: set[int]) -> PipelineSchedule:
        """Return the schedule without the micro-batches that are empty on every replica, given their batch sizes."""
        m = self.schedule.micro_batches
        if max(counts) >= m:
            return self.schedule
        empty = frozenset(i for i in range(m) if all(i * n // m == (i + 1) * n // m for n in counts))
        if empty not in self._orders:
            self._orders[empty] = self.schedule.select_micro_batches([i for i in range(m) if i not in empty])
        return self._orders[empty]

    # -- actions -------------------------------------------------------------------------------------------------------

    def _forward(self, stage: int, i: int) -> None:
        lo, hi = self._batch.bounds[i]
        if lo == hi:  # only another replica has samples
            return
        received, form = self.channel.receive(stage, i, hi - lo) if stage else ([], None)
        if isinstance(module := self.stages[stage], ReplayStage):
            argument: Any = Handover.unpack(module.get_arguments(*self._batch.slice(i)), received)
        elif form is None:
            argument = slice_samples(self._batch.inputs, lo, hi)
        else:
            argument = received[0] if form.is_single_tensor else tuple(received)
        saved = _SavedForward(argument, received, form)
        self._held[stage, i] = saved
        self.peak_in_flight = max(self.peak_in_flight, len(self._held))
        recomputes = self._recompute and (stage, i) not in self._backward_follows
        t0 = time.perf_counter()
        if recomputes:
            saved.rng = get_generator_state(saved.device_tensors)
        with torch.no_grad() if recomputes and not self.has_regions else _NULL_CONTEXT:
            outputs, is_single_tensor = self._run_stage(stage, i, saved)
        self._record_time(PipelineAction("F", stage, i), t0)
        if recomputes:
            outputs = [x.detach() for x in outputs]
        else:
            saved.outputs = [x for x in outputs if x.requires_grad]
        if stage != self._last:
            needs = saved.needs = [
                self._needs_gradient(stage, saved, x) if recomputes else x.requires_grad for x in outputs
            ]
            self.channel.send(
                stage, i, hi - lo, outputs, StageOutputSpec.from_tensors(outputs, needs, alone=is_single_tensor)
            )

    def _record_time(self, action: PipelineAction, t0: float) -> None:
        now = time.perf_counter()
        self.times.compute_s += now - t0
        if self.on_action is not None:
            self.on_action(action, t0, now)

    def _run_stage(self, stage: int, i: int, saved: _SavedForward) -> tuple[list[Tensor], bool]:
        """Run a stage's forward; return its outputs (on the last stage, the loss) and whether they are one tensor."""
        argument = saved.argument
        copies = []
        if self.has_regions or self._overwrites_inputs.get(stage, True):
            argument = tree_map_only(Tensor, Tensor.clone, argument)
            copies = [(t, tensor_version(t)) for t in list_tensors(argument)]
        with self._autocast():
            outputs = self.stages[stage](argument)
            if stage not in self._overwrites_inputs:
                self._overwrites_inputs[stage] = any(tensor_version(t) != version for t, version in copies)
            if stage == self._last:
                outputs = self._compute_objective(i, outputs)
        if isinstance(outputs, Handover):
            outputs = outputs.pack(self._device)
        tensors = [outputs] if stage == self._last else validate_stage_outputs(outputs, stage, self.stages[stage])
        if stage in self._kept_checks and torch.is_grad_enabled():
            self._kept_checks[stage].check(tensors)
        return tensors, isinstance(outputs, Tensor)

    def _needs_gradient(self, stage: int, saved: _SavedForward, x: Tensor) -> bool:
        """Return whether a stage output that was computed under ``no_grad`` will need a gradient once recomputed."""
        is_trainable = any(p.requires_grad for p in self.stages[stage].parameters())
        return (x.is_floating_point() or x.is_complex()) and (
            is_trainable or any(t.requires_grad for t in saved.inputs)
        )

    def _compute_objective(self, i: int, outputs: Any) -> Tensor:
        """Return a micro-batch's weighted loss for backward; the first call also adds it to the batch's totals."""
        batch = self._batch
        lo, hi = batch.bounds[i]
        assert self.loss is not None
        target = slice_samples(batch.target, lo, hi)
        result = self.loss(outputs, target)
        first_pass = i not in batch.counted
        batch.counted.add(i)
        if isinstance(result, Tensor):
            weight = compute_loss_weight(self._counter, batch.slice(i)[0] if target is None else None, target, hi - lo)
            if weight == 0:  # the mean over nothing is NaN
                result = result.nan_to_num(0.0)
            batch_weight = compute_loss_weight(self._counter, batch.inputs, batch.target, batch.count)
            objective = result * (weight / (batch_weight or 1.0))
            if first_pass:
                batch.loss = batch.loss + objective.detach()
                batch.weight = batch.weight + weight
            return objective if self.hooks is None else self.hooks.scale_loss(i, result, weight)
        total: Tensor = result[0]
        if result[1] is None:
            check_loss_is_summed(self.loss)
            objective = total * self._shares
            if first_pass:
                batch.loss = batch.loss + objective.detach()
                batch.weight = 1.0
            return objective if self.hooks is None else self.hooks.scale_loss(i, objective, 1.0)
        counted = float(result[1])
        if first_pass:
            batch.loss_returns_count = True
            batch.loss = batch.loss + total.detach()
            batch.weight = batch.weight + counted
        return total if self.hooks is None else self.hooks.scale_loss(i, total / (counted or 1.0), counted)

    def _backward(self, stage: int, i: int) -> None:
        if (stage, i) not in self._held:
            return
        saved, gradients = self._prepare_backward(stage, i)
        t0 = time.perf_counter()
        self.is_accumulating = True
        try:
            if stage == self._last and saved.outputs:
                backward(saved.outputs[0])
            elif saved.outputs:
                backward_from(tuple(saved.outputs), tuple(gradients))
        finally:
            self.is_accumulating = False
        saved.outputs = []  # releases the graph
        self._record_time(PipelineAction("B", stage, i), t0)
        del self._held[stage, i]
        self._send_input_gradients(stage, i, saved, [x.grad for x in saved.inputs])

    def _backward_inputs(self, stage: int, i: int) -> None:
        saved, gradients = self._prepare_backward(stage, i)
        t0 = time.perf_counter()
        leaves = [x for x in saved.inputs if x.requires_grad]
        input_grads, saved.deferred_grads = backward_inputs_first(
            saved.outputs, gradients or [None] * len(saved.outputs), leaves
        )
        by_input = dict(zip(map(id, leaves), input_grads, strict=True))
        saved.outputs = []
        saved.argument = None
        self._record_time(PipelineAction("I", stage, i), t0)
        self._send_input_gradients(stage, i, saved, [by_input.get(id(x)) for x in saved.inputs])
        saved.inputs = []

    def _backward_weights(self, stage: int, i: int) -> None:
        t0 = time.perf_counter()
        deferred = self._held.pop((stage, i)).deferred_grads
        assert deferred is not None
        deferred.accumulate()
        self._record_time(PipelineAction("W", stage, i), t0)

    def _prepare_backward(self, stage: int, i: int) -> tuple[_SavedForward, list[Tensor]]:
        """Return the micro-batch's saved forward, recomputed if necessary, and the gradients of its outputs."""
        saved = self._held[stage, i]
        repeated = None
        if saved.rng is not None:
            t0 = time.perf_counter()
            repeated = self._recompute_forward(stage, i, saved)
            saved.outputs = [x for x in repeated if x.requires_grad]
            self._record_time(PipelineAction("F", stage, i), t0)
        if stage == self._last:
            return saved, []
        lo, hi = self._batch.bounds[i]
        gradients = self.channel.receive_gradients(stage, i, hi - lo)
        if repeated is not None:  # the first pass, without a graph, also asked for the gradients of constants
            asked = itertools.compress(repeated, saved.needs)
            gradients = [g for g, x in zip(gradients, asked, strict=True) if x.requires_grad]
        return saved, gradients

    def _send_input_gradients(
        self, stage: int, i: int, saved: _SavedForward, gradients: Sequence[Tensor | None]
    ) -> None:
        if saved.form is not None:
            lo, hi = self._batch.bounds[i]
            self.channel.send_gradients(stage, i, hi - lo, gradients, saved.form)

    def _recompute_forward(self, stage: int, i: int, saved: _SavedForward) -> list[Tensor]:
        """Repeat a stage's forward to build its autograd graph, leaving the RNG state and buffers unchanged."""
        present_state = get_generator_state(saved.device_tensors)
        buffers = [(b, b.clone()) for b in self.stages[stage].buffers()]
        assert saved.rng is not None
        set_generator_state(saved.rng, saved.device_tensors)
        try:
            outputs, _ = self._run_stage(stage, i, saved)
        finally:
            set_generator_state(present_state, saved.device_tensors)
        for buffer, before in buffers:
            buffer.data.copy_(before)  # .data, so that a graph that holds the buffer sees no change
        saved.rng = None
        return outputs


@dataclass
class _PipelineBatch:
    """The batch in the pipeline: its inputs, targets, micro-batch bounds, and the loss accumulated so far."""

    inputs: Any
    target: Any
    bounds: list[tuple[int, int]]
    count: int
    loss: Tensor = field(default_factory=lambda: torch.zeros(()))
    weight: float = 0.0
    loss_returns_count: bool = False
    counted: set[int] = field(default_factory=set)

    def slice(self, i: int) -> tuple[Any, Any]:
        """Return the inputs and the target of micro-batch ``i``."""
        return slice_samples(self.inputs, *self.bounds[i]), slice_samples(self.target, *self.bounds[i])

    def to_result(self) -> PipelineBatchResult:
        if self.loss_returns_count:
            divisor = self.weight or 1.0
            return PipelineBatchResult(self.loss / divisor, self.weight, divisor)
        return PipelineBatchResult(self.loss, float(self.weight), 1.0)


def _validate_arguments(
    stages: Mapping[int, nn.Module],
    schedule: PipelineSchedule,
    comm: Communicator,
    loss: Callable[[Any, Any], Any] | None,
) -> None:
    if schedule.ranks != comm.size:
        raise BadInput(
            f"This pipeline schedule is for {schedule.ranks} ranks, and there are {comm.size}: it needs one row for "
            "each rank."
        )
    expected = list(schedule.get_rank_stages(comm.rank))
    if sorted(stages) != expected:
        raise BadInput(
            f"Rank {comm.rank} of the pipeline was given stages {sorted(stages)}: of {schedule.stages} stages on "
            f"{schedule.ranks} ranks it must hold {expected}."
        )
    if loss is None and schedule.stages - 1 in stages:
        raise BadInput("A pipeline without a loss: the last stage passes its outputs to a loss.")


def _describe_action(action: PipelineAction | None) -> str:
    if action is None:
        return "at the end of a batch"
    return f"in the {_ACTION_NAMES[action.kind]} of stage {action.stage}, micro-batch {action.micro_batch}"


def _split_batch(count: int, micro_batches: int) -> list[tuple[int, int]]:
    """Split ``count`` samples into contiguous ranges that differ by at most one sample; some may be empty."""
    return [(k * count // micro_batches, (k + 1) * count // micro_batches) for k in range(micro_batches)]


def _find_immediate_backwards(row: Sequence[PipelineAction]) -> set[tuple[int, int]]:
    """Return the (stage, micro-batch) pairs whose backward comes right after the forward."""
    return {a[1:] for a, b in itertools.pairwise(row) if a.kind == "F" and b.kind in "BI" and a[1:] == b[1:]}

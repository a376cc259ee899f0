"""A replica with sharded gradients (ZeRO stage 2) or also sharded parameters (stage 3), exchanged one unit at a time. A
unit is a few consecutive modules; see the package docstring.

Units are gathered and scattered in the same order on all ranks: in forward, the order of a recorded forward pass of one
sample; in backward, the reverse. A rank that skips units still exchanges them, so a branch that a batch does not take,
or a share without samples, never leaves other ranks waiting.

In backward a unit is needed when the first gradient reaches one of its parameters, or when autograd unpacks a parameter
that it has saved in forward; a `_SavedParameterView` is saved in its place. Autograd runs through a graph in the
reverse order of its creation, so all later units are finished by then.
"""

import contextlib
import functools
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.autograd import gradient_hooks
from manyhands.communication.autograd_collectives import all_gather_values
from manyhands.communication.communicator import Communicator
from manyhands.engine.blocks import NativeBlocks
from manyhands.engine.tape import Reason, interception
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import BUCKET_B, Batch, Piece, slice_samples
from manyhands.parallel.partitions.common.inspection import get_parameter_names
from manyhands.parallel.partitions.sharded.units import ShardUnits, compute_step_traffic_B, find_shard_units
from manyhands.parallel.partitions.sharded.vector import FlatParameter, GatherBuffer, GradientMemory
from manyhands.parallel.replica.backward import backward
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.replica.passes import LastPassHook, get_model_arguments
from manyhands.parallel.replica.updates.slice_update import ParameterSpan

#: Used in place of the index of an optimizer's parameter group.
_FROZEN = -1


@dataclass(frozen=True)
class _SavedParameterView:
    """A placeholder that autograd saves instead of a gathered parameter: its location in the flat buffer."""

    vector: FlatParameter
    shape: torch.Size
    strides: tuple[int, ...]
    offset: int


class ShardedReplica(DataReplica):
    """A `DataReplica` that holds this rank's slice of each parameter; all workers must take part in every step.

    - ``model`` has the same parameters on all ranks; each rank keeps its elements and frees the others' memory
    - ``stage``: 2 or 3
    - ``sample``: inputs and target of one sample, with which the order of the units is found, unless ``units`` is given
    - ``shards_frozen``: stage 3 also shards frozen weights (see `units`); other untrained parameters stay whole
    - ``engine``: with ``native``, blocks run as native regions, which end where another unit is gathered

    In shared memory there is one copy of the parameters, in which each rank updates its slice, so gathering moves no
    data. Every worker returns the loss of all.
    """

    has_fixed_storage = False

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        loss: Callable[..., Any] | None,
        comm: Communicator,
        *,
        stage: int,
        sample: tuple[Any, Any],
        unit_B: int = BUCKET_B,
        units: ShardUnits | None = None,
        shards_frozen: bool = True,
        engine: str = "eager",
        **options: Any,
    ) -> None:
        self._stage = stage
        self._group = comm.get_axis_group(frozenset({"data"}))
        self.units = units or find_shard_units(
            model,
            get_model_arguments(*sample, loss),
            evaluated=loss is not None,
            unit_B=unit_B,
            frozen=shards_frozen and stage == 3,
        )
        self._packs_saved_tensors = stage == 3 and not self._group.shares_memory
        #: By unit; the last are always kept.
        self._vectors: list[list[FlatParameter]] = [[] for _ in range(len(self.units.units) + 1)]
        self._phase = ""  # "forward", "backward", "evaluation", or empty between passes
        self._current = 0  # the unit that is gathered now
        #: The vectors that are gathered for a while, by the address of their memory.
        self._gathered_by_address: dict[int, FlatParameter] = {}
        self._unit_of: dict[Tensor, int] = {}  # by trained parameter
        if engine == "native":  # while the weights have their shapes
            self._native_blocks = NativeBlocks(model, self._find_gradient)
            self._native_blocks.hooks = self._pack, self._unpack
            self._native_blocks.attach_model(model)
        super().__init__(model, optimizer, loss, comm, **options)
        allocate = functools.partial(self._allocate, self._group, common=False)
        self._memory = GradientMemory(self._vectors[:-1], allocate, count=1 if stage == 3 else 2)
        model.register_forward_pre_hook(lambda *_: self._begin_evaluation() if not self._phase else None)
        model.register_forward_hook(lambda *_: self._end_evaluation() if self._phase == "evaluation" else None)
        modules = dict(model.named_modules())
        for k, unit in enumerate(self.units.units):
            for path in unit.modules:
                modules[path].register_forward_pre_hook(lambda *_, k=k: self._enter_unit(k))
        for p, k in self._unit_of.items():
            p.register_hook(functools.partial(self._on_gradient, k))  # type: ignore[no-untyped-call]

    def _build_flat_buffers(self, common: bool, sparse: Mapping[int, nn.Module]) -> None:
        names = get_parameter_names(self.model)
        unit_of = {name: k for k, unit in enumerate(self.units.units) for name in unit.parameters}
        last = len(self.units.units)
        axes = frozenset(self._comm.mesh) - {"data"}
        chunks: dict[tuple[int, int, torch.dtype, torch.device], list[nn.Parameter]] = {}
        for g, group in enumerate(self.optimizer.param_groups):
            for p in group["params"]:
                if p.requires_grad:
                    unit = self._unit_of[p] = unit_of.get(names.get(id(p), [""])[0], last)
                    chunks.setdefault((unit, g, p.dtype, p.device), []).append(p)
        for name, p in self.model.named_parameters():
            if name in unit_of and not p.requires_grad:
                chunks.setdefault((unit_of[name], _FROZEN, p.dtype, p.device), []).append(p)
        buffers: dict[object, GatherBuffer] = defaultdict(GatherBuffer)
        for (unit, g, dtype, device), parameters in sorted(chunks.items(), key=lambda item: item[0][:2]):
            whole_state = [self._get_initial_state(p) for p in parameters]
            vector = self._shard_parameters(unit, parameters, buffers[g, dtype, device, unit == last])
            for m in vector.members:
                self.blocks |= dict.fromkeys(names.get(id(m.parameter), ()), m.block)
            if g == _FROZEN:
                continue
            spans: list[ParameterSpan] = []
            for m, state in zip(vector.members, whole_state, strict=True):
                for key, value in state.items():
                    self.optimizer.state[m.parameter][key] = m.block.take(value)
                own = m.shard.numel()
                start = spans[-1].stop if spans else 0
                name = names.get(id(m.parameter), [f"group{g}.{len(spans)}"])[0]
                spans.append(ParameterSpan(name, m.parameter, start, start + own))
                self.blocks[name] = m.block
            self._index[id(vector.shard)] = len(self.pieces)
            piece_name = f"unit{unit}.group{g}.{str(dtype).removeprefix('torch.')}"
            bounds = [(s.start, s.stop) for s in spans]
            self.pieces.append(Piece(vector.shard, vector.grad, axes, name=piece_name, group=g, spans=bounds))
            self.spans.append(spans)

    def _shard_parameters(self, unit: int, parameters: list[nn.Parameter], buffer: GatherBuffer) -> FlatParameter:
        """Shard parameters of one unit, dtype and device into a new flat buffer. Collective."""
        first, is_kept = parameters[0], unit == len(self.units.units)
        numel = sum(p.numel() for p in parameters)
        allocate = functools.partial(self._allocate, self._group, numel, first.dtype, first.device)
        vector = FlatParameter(
            unit,
            parameters,
            self._group,
            home=allocate(common=True) if self._stage == 2 or self._group.shares_memory else None,
            held=self._stage == 2 or is_kept,
            buffer=buffer,
            gradient_home=allocate(common=False) if is_kept else None,
        )
        self._vectors[unit].append(vector)
        return vector

    def _get_initial_state(self, p: nn.Parameter) -> dict[str, Tensor]:
        """Return the elementwise optimizer state that a parameter has before the first step, as with Adagrad."""
        state = self.optimizer.state.get(p, {})
        return {k: v for k, v in state.items() if isinstance(v, Tensor) and v.shape == p.shape and v.dim()}

    def sent_B(self) -> int:
        """Return the bytes that this rank sends in a step; see `units.compute_step_traffic_B`."""
        *units, kept = self._vectors
        trained_B = [v.nbytes for unit in units for v in unit if v.is_trained]
        frozen_B = [v.nbytes for unit in units for v in unit if not v.is_trained]
        kept_B = [v.nbytes for v in kept]
        return compute_step_traffic_B(self._stage, trained_B, kept_B, self._group.size, self._micro_batches, frozen_B)

    # -- a step ----------------------------------------------------------------------------------------------------

    def _run_passes(self, batch: Batch, last_pass: LastPassHook) -> tuple[Tensor, float]:
        sums = torch.zeros(2, dtype=torch.float64)
        m = self._micro_batches
        self._begin_passes()
        try:
            with self._accumulate_kept_gradients():
                for k in range(m):  # as many on every rank
                    sums += self._run_micro_batch(batch, k * batch.count // m, (k + 1) * batch.count // m)
        finally:
            self._restore_shards()
        total, counted = all_gather_values(sums.tolist(), self._group).sum(0).tolist()
        if self._is_loss_summed():  # the strategy takes the mean over workers, which has to become the sum
            return torch.tensor(total / self._group.size, dtype=torch.float64), 1.0
        for piece in self.pieces:
            piece.grad.div_(counted or 1.0)
        return torch.tensor(total / (counted or 1.0), dtype=torch.float64), float(sums[1])

    def _run_micro_batch(self, batch: Batch, lo: int, hi: int) -> Tensor:
        """Run forward and backward on samples ``[lo, hi)``, possibly none; return their total loss and its count."""
        self._phase = "forward"
        self._current = -1
        sums = torch.zeros(2, dtype=torch.float64)
        objective = None
        if lo < hi:
            with torch.autograd.graph.saved_tensors_hooks(self._pack, self._unpack):
                inputs, target = slice_samples(batch.inputs, lo, hi), slice_samples(batch.target, lo, hi)
                objective, counted = self._compute_total_loss(self._forward(inputs, target), inputs, target, hi - lo)
            sums = torch.tensor([float(objective.detach()), counted], dtype=torch.float64)
        self._finish_forward()
        self._phase = "backward"
        if objective is not None:
            backward(objective)
            del objective  # frees what autograd has saved
        self._rewind_to(-1)
        return sums

    # -- passes that a user's loop runs; all are collective ----------------------------------------------------------

    def forward_pass(self, forward: Callable[[], Any]) -> Any:
        """Run a forward callback from the user's loop, gathering parameters as needed, and return its outputs. The
        parameters are then unavailable until `backward_pass` or `end_passes`.
        """
        self._begin_passes()
        with torch.autograd.graph.saved_tensors_hooks(self._pack, self._unpack):
            outputs = forward()
        self._finish_forward()
        self._phase = "backward"
        return outputs

    def backward_pass(self, run: Callable[[], None]) -> None:
        """Run a backward callback, and add the sum of all workers' gradients to this worker's gradient shards."""
        if self._phase != "backward":
            raise BadInput(
                f"shard={self._stage} with a backward pass that follows no call of the model: parameters are gathered "
                "for one call, model(…), and its one backward pass. Use shard=1 for such a loop."
            )
        try:
            with self._accumulate_kept_gradients():
                run()
                self._rewind_to(-1)
        finally:
            self._restore_shards()

    def end_passes(self) -> None:
        """Abandon a `forward_pass` that no backward pass has followed."""
        if self._phase:
            self._restore_shards()

    @contextlib.contextmanager
    def _accumulate_kept_gradients(self) -> Iterator[None]:
        """Accumulate the gradients of the parameters that stay gathered, and reduce-scatter them on exit."""
        self._memory.begin_unit(self._vectors[-1])
        yield
        self._memory.finish_unit(self._vectors[-1])

    def reached(self) -> dict[int, Tensor]:
        """Return the counts of which parameters received a gradient (`Replica.reached`), summed over workers, since
        several workers update each parameter. Collective.
        """
        counts = super().reached()
        with self._group.count_as("control"):
            for workers in counts.values():
                self._group.all_reduce(workers).wait()
        return counts

    # -- gathering and freeing units -------------------------------------------------------------------------------

    def _end_region(self) -> contextlib.AbstractContextManager[Any]:
        """Compute the deferred calls, and return the context in which their parameters may be freed."""
        return (
            contextlib.nullcontext()
            if self._native_blocks is None
            else interception.suspend(Reason("a unit is gathered"))
        )

    def _begin_passes(self) -> None:
        """Discard stale gathered parameters, and gather those needed throughout forward and backward. Collective."""
        for vectors in self._vectors:
            for v in vectors:
                v.begin()
        for v in self._vectors[-1]:
            v.gather()
        self._phase = "forward"
        self._current = -1

    def _begin_evaluation(self) -> None:
        """Prepare the sharded parameters for a model call outside a training step. Collective."""
        with self._end_region():
            self._begin_passes()
        self._phase = "evaluation"

    def _end_evaluation(self) -> None:
        with self._end_region():
            self._restore_shards()

    def _restore_shards(self) -> None:
        if self._phase == "evaluation":
            self._finish_forward()
        self._phase = ""
        self._gathered_by_address.clear()
        for vectors in self._vectors:
            for v in vectors:
                v.end()

    def _enter_unit(self, k: int) -> None:
        """Gather the parameters of the k-th shard unit when a forward pass, or a recomputation, enters its modules."""
        if self._phase == "backward":
            self._rewind_to(k)
        elif self._phase:
            if k < self._current:
                raise BadInput(
                    f"shard={self._stage}: {self.units.units[k].modules[0]} is called again after "
                    f"{self.units.units[self._current].modules[0]}, unlike for the first sample of the training set. "
                    "Parameters are gathered in a fixed order. Use shard=1 for a model whose order depends on the "
                    "data."
                )
            if k > self._current:
                with self._end_region():
                    self._advance_to(k)

    def _advance_to(self, k: int) -> None:
        while self._current < k:
            if self._current >= 0:
                self._release(self._current)
            self._current += 1
            if self._current < len(self.units.units):
                self._gather(self._current)

    def _finish_forward(self) -> None:
        """Gather and release the shard units that the forward pass has not reached, so that none stays gathered."""
        self._advance_to(len(self.units.units))
        for v in self._vectors[-1]:
            v.keep_writes()

    def _rewind_to(self, k: int) -> None:
        """Move the backward pass to the k-th shard unit: reduce-scatter the gradients of later units and release them,
        then gather unit k and assign its gradient buffers. With k = -1, finish all units.
        """
        while self._current > k:
            if self._current < len(self.units.units):
                self._memory.finish_unit(self._vectors[self._current])
                self._release(self._current)
            self._current -= 1
            if self._current >= 0:
                self._gather(self._current)
                self._memory.begin_unit(self._vectors[self._current])

    def _on_gradient(self, k: int, _: Tensor) -> None:
        """Move the backward pass to the k-th shard unit before a gradient is added to one of its parameters."""
        if self._phase == "backward" and k < len(self.units.units):
            if k > self._current:
                self._raise_out_of_order(k)
            self._rewind_to(k)

    def _find_gradient(self, p: Tensor) -> Tensor | None:
        """Return the memory to which backward may now add a gradient of ``p``; None if a user hook must see it."""
        if self._phase != "backward" or p not in self._unit_of or len(gradient_hooks(p)) > 1:
            return None
        self._on_gradient(self._unit_of[p], p)
        return p.grad

    def _raise_out_of_order(self, k: int) -> NoReturn:
        raise BadInput(
            f"shard={self._stage}: backward returns to {self.units.units[k].modules[0]} after modules before it "
            "already have their gradients. Gradients are summed in a fixed order. Use shard=1 for such a model."
        )

    def _gather(self, k: int) -> None:
        for v in self._vectors[k]:
            v.gather()
            if self._packs_saved_tensors and v.gathered is not None:
                self._gathered_by_address[v.gathered.untyped_storage().data_ptr()] = v

    def _release(self, k: int) -> None:
        for v in self._vectors[k]:
            v.release()
        self._gathered_by_address.clear()

    def _pack(self, x: Tensor) -> Tensor | _SavedParameterView:
        if self._native_blocks is not None:  # which exchange the contents of the very objects that they compute
            x = x.detach()
        if not self._gathered_by_address or x.layout is not torch.strided:
            return x
        vector = self._gathered_by_address.get(x.untyped_storage().data_ptr())
        if vector is None or x.dtype != vector.dtype:
            return x
        return _SavedParameterView(vector, x.shape, x.stride(), int(x.storage_offset()))

    def _unpack(self, saved: Tensor | _SavedParameterView) -> Tensor:
        if not isinstance(saved, _SavedParameterView):
            return saved
        v = saved.vector
        if self._phase == "backward":
            self._rewind_to(v.unit)
        if v.gathered is None:
            self._raise_out_of_order(v.unit)
        return v.gathered.as_strided(saved.shape, saved.strides, saved.offset)

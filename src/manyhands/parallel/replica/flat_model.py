"""A model whose parameters are concatenated in flat buffers, and their updates; a part of `interfaces.Replica`.

Parameters of one group and dtype that the same workers hold share a flat vector, and so do their gradients. The model's
parameters become views into it, so backward writes each gradient where the exchange needs it. Views keep the strides of
the parameters: a convolution in channels-last memory stays so.

This takes no memory beyond the model's; parameters in shared memory exist once for all workers.
"""

import contextlib
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.kernels import foreach_copy_
from manyhands._internal.torch_compat.modules import own_buffers
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import (
    RANK_RNG_BUFFER,
    Block,
    BufferRef,
    Piece,
    StateSlice,
    can_copy_into,
    find_buffer_refs,
    from_wire,
    to_wire,
)
from manyhands.parallel.interfaces.guard import LossScale, StepGuard
from manyhands.parallel.replica.backward import backward
from manyhands.parallel.replica.sparse_tables import (
    RowUpdate,
    find_sparse_tables,
    register_lookup_hook,
    supports_row_updates,
)
from manyhands.parallel.replica.updates.slice_update import ParameterSpan, view_as_parameter
from manyhands.parallel.replica.updates.slices import SliceOptimizers
from manyhands.tasks.models.pretrained import list_base_parameters

log = logging.getLogger(__name__)
#: A parameter, and the view of a flat vector that belongs to it.
View = tuple[Tensor, Tensor]


class FlatModel:
    """A worker's model and optimizer, with parameters and gradients in flat buffers that the communicator allocates.

    - ``common``: one copy of the parameters may serve all workers, as the strategy keeps them equal
    - ``l2``: factor of the L2 penalty, which is added to gradients and not to the loss
    - ``sparse``: tables with sparse gradients become separate flat buffers if the optimizer allows it (see
      `sparse_tables`)
    - ``blocks``: the model's tensors that are partitioned along a mesh axis, see `partitions.tensor`
    - ``divided``: axes of the mesh along which ranks have no parameter in common

    Collective: every worker starts with rank 0's parameters and buffers.

    Trainable parameters that the optimizer does not have stay as they are, and their gradients are dropped. A buffer
    whose elements share memory (``expand``) is replaced by a contiguous copy, because it cannot be written to.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        comm: Communicator,
        *,
        common: bool,
        l2: float = 0.0,
        sparse: bool = False,
        blocks: Mapping[str, Block] | None = None,
        divided: frozenset[str] = frozenset(),
    ) -> None:
        self.model, self.optimizer = model, optimizer
        self.blocks = dict(blocks or {})
        self.update_s = 0.0
        #: Called when a "compute" or an "update" has ended, with the time at which it began; for a trace.
        self.observe: Callable[[str, float], None] | None = None
        self.updated = 0  # number of elements that `apply` has updated so far
        self.pieces: list[Piece] = []
        self.watching = True
        self.loss_scale: LossScale | None = None  # used only under a guard, which takes it out again
        self._backward: Callable[[Tensor], None] = backward
        self._comm = comm
        self._divided = divided
        self._l2 = l2
        self._has_added_l2 = False  # whether this step's gradients include the L2 term already
        #: For each flat buffer, where its parameters lie.
        self.spans: list[list[ParameterSpan]] = []
        self._updates = SliceOptimizers(optimizer, self.pieces, self.spans)
        self._tables: dict[int, nn.Module] = {}  # for each sparse flat buffer, the module that looks up rows in it
        self._index: dict[int, int] = {}
        self._unoptimized: list[nn.Parameter] = []
        self._uses_eval_weights = False
        _materialize_expanded_buffers(model)
        #: References to all of the model's buffers, including those that are None.
        self.places: list[BufferRef] = find_buffer_refs(model)
        self._build_flat_buffers(common, find_sparse_tables(model) if sparse and not l2 else {})
        self._broadcast_other_tensors()
        if not self.pieces:
            raise BadInput("The optimizer has no trainable parameter; there is nothing to learn.")
        self._updates.begin()
        if comm.rank == 0:
            _warn_of_cudnn_copies(model, {id(s.parameter) for spans in self.spans for s in spans})

    @property
    def buffers(self) -> list[Tensor]:
        """The model's buffers, looked up at every call, as a forward pass may have replaced some."""
        return [x for b in self.places if (x := b.tensor) is not None]

    def set_buffers(self, buffers: Sequence[Tensor]) -> None:
        """Replace the values of all of the model's buffers, in order; the new tensors may have other shapes."""
        for b, value in zip([b for b in self.places if b.tensor is not None], buffers, strict=True):
            b.put(value)

    def _build_flat_buffers(self, common: bool, sparse: Mapping[int, nn.Module]) -> None:
        names = {id(p): name for name, p in self.model.named_parameters()}
        chunks: dict[tuple[int, torch.dtype, torch.device, frozenset[str], int], list[torch.nn.Parameter]] = {}
        for g, group in enumerate(self.optimizer.param_groups):
            by_rows = supports_row_updates(self.optimizer, g)
            for p in group["params"]:
                if p.requires_grad:
                    table = id(p) if by_rows and id(p) in sparse else 0
                    axes = self._get_replicated_axes(names.get(id(p), ""))
                    chunks.setdefault((g, p.dtype, p.device, axes, table), []).append(p)
        for (g, dtype, device, axes, table), parameters in chunks.items():
            numel = sum(p.numel() for p in parameters)
            holders = self._comm.get_axis_group(axes)
            flat = self._allocate(holders, numel, dtype, device, common=common)
            spans: list[ParameterSpan] = []
            start = 0
            writes = holders.rank == 0 or not holders.is_common(flat)
            for p in parameters:
                view = view_as_parameter(flat[start : start + p.numel()], p)
                if writes:
                    view.copy_(p.data)
                p.data = view
                spans.append(ParameterSpan(names.get(id(p), f"group{g}.{len(spans)}"), p, start, start + p.numel()))
                start += p.numel()
            # Only now, so that the gradients can take the memory that the parameters have left.
            grad = flat.new_empty(0) if table else self._allocate(holders, numel, dtype, device, common=False)
            for s in () if table else spans:
                s.parameter.grad = view_as_parameter(grad[s.start : s.stop], s.parameter)
            holders.broadcast(flat).wait()
            self._index[id(flat)] = len(self.pieces)
            name, bounds = f"group{g}.{str(dtype)[6:]}", [(s.start, s.stop) for s in spans]
            shapes = [tuple(p.shape) for p in parameters]
            piece = Piece(flat, grad, axes, name=name, group=g, spans=bounds, shapes=shapes)
            if table:
                piece.width = parameters[0].shape[1]
                self._tables[len(self.pieces)] = sparse[table]
                self._updates.rows[len(self.pieces)] = RowUpdate(self.optimizer, piece, spans[0].name)
            self.pieces.append(piece)
            self.spans.append(spans)

    def _get_replicated_axes(self, name: str) -> frozenset[str]:
        """Return the axes of the mesh along which workers hold the same part of the tensor ``name``."""
        partitioned = self._divided | ({self.blocks[name].axis} if name in self.blocks else set())
        return frozenset(a for a in self._comm.mesh if a not in partitioned)

    def _allocate(
        self, holders: Communicator, numel: int, dtype: torch.dtype, device: torch.device, *, common: bool
    ) -> Tensor:
        """Allocate memory on the model's device that collectives can work on."""
        if device.type == "cuda" and self._comm.size == 1:  # its transport would keep unused memory on the host
            return torch.zeros(numel, dtype=dtype, device=device)
        memory = holders.allocate(numel, dtype, common=common)
        if memory.device == device:
            return memory
        if self._comm.size > 1 and device.type not in get_transport(self._comm.transport).devices:
            advice = (
                'Move the model and its batches there with .to(worker.device), or use mh.join(device="cpu").'
                if memory.is_cuda
                else "Use device=cpu, or transport=nccl for CUDA devices."
                if device.type == "cuda"
                else "Leave the model and its batches on the CPU, or use one worker."
            )
            raise BadInput(
                f"A model on {device} with transport={self._comm.transport}: this transport exchanges tensors on "
                f"{memory.device}. {advice}"
            )
        return torch.zeros(numel, dtype=dtype, device=device)

    def _broadcast_other_tensors(self) -> None:
        """Broadcast from rank 0 what is in no flat buffer: module buffers, and parameters that are frozen or not
        optimized.
        """
        in_pieces = {id(s.parameter) for group in self.spans for s in group}
        others = [(name, p) for name, p in self.model.named_parameters() if id(p) not in in_pieces]
        self._unoptimized = [p for _, p in others if p.requires_grad]
        if self._unoptimized and self._comm.rank == 0:
            names = ", ".join(name for name, p in others if p.requires_grad)
            log.warning("trainable parameters that the optimizer does not have are not updated: %s", names)
        if self._comm.size == 1:
            return
        from_files = list_base_parameters(self.model)
        for name, tensor in itertools.chain(others, self.model.named_buffers()):
            if name in from_files or name.endswith(RANK_RNG_BUFFER):  # the latter: a rank's own random numbers
                continue
            shared = to_wire(tensor, f"{type(self.model).__name__}'s {name}")
            self._comm.get_axis_group(self._get_replicated_axes(name)).broadcast(shared).wait()
            tensor.data.copy_(from_wire(shared, tensor))

    def before_lookup(self, piece: int, tell: Callable[[Tensor], None]) -> None:
        register_lookup_hook(self._tables[piece], tell)

    # -- update ----------------------------------------------------------------------------------------------------

    def apply(self, piece: Piece, lo: int, hi: int) -> None:
        if lo >= hi:
            return
        t0 = time.perf_counter()
        i = self._index[id(piece.flat)]
        if self._l2 and not self._has_added_l2:
            self._add_l2(i, lo, hi)
        self._updates(i, lo, hi)
        self.updated += hi - lo
        self.update_s += time.perf_counter() - t0
        if self.observe is not None:
            self.observe("update", t0)

    def attach_guard(self, guard: StepGuard) -> bool:
        """Let a `StepGuard` control all steps; return whether `apply` then skips non-finite updates by itself."""
        if (scale := self.loss_scale) is not None:
            self._backward = lambda loss: backward(loss * scale.factor)
        return self._updates.fuse(guard.found_inf)

    def set_used(self, piece: int, used: Sequence[float]) -> None:
        """Restrict updates of a flat buffer to the parameters whose entry in ``used`` is not 0."""
        for span, is_used in zip(self.spans[piece], used, strict=True):
            span.unused = not is_used
        self._updates.refresh_unused(piece)

    def add_l2(self, bounds: Sequence[tuple[int, int]]) -> None:
        if self._l2 and not self._has_added_l2:
            for i, (lo, hi) in enumerate(bounds):
                self._add_l2(i, lo, hi)
            self._has_added_l2 = True

    def _add_l2(self, i: int, lo: int, hi: int) -> None:
        piece = self.pieces[i]
        # Parameters that are not updated must not count in the norm either.
        runs = [s.intersect(lo, hi) for s in self.spans[i] if not s.unused] if self.watching else [(lo, hi)]
        for start, stop in runs:
            if start < stop:
                piece.grad[start:stop].add_(piece.flat[start:stop], alpha=self._l2)
                piece.entries = None

    def norm(self, bounds: Sequence[tuple[int, int]]) -> Tensor:
        parts: dict[int, Tensor] = {}
        for piece, spans, (lo, hi) in zip(self.pieces, self.spans, bounds, strict=True):
            for s in spans:
                start, stop = s.intersect(lo, hi)
                if s.name in self.blocks:  # copied elements count only on the rank that owns them
                    stop = min(stop, s.start + self.blocks[s.name].owned_numel)
                # torch leaves out parameters without a gradient; another zero would change how the sum is rounded.
                if start < stop and not s.unused:
                    whole = s.parameter.grad if (start, stop) == (s.start, s.stop) else None
                    own = piece.grad if piece.width else piece.grad[start:stop]
                    parts[id(s.parameter)] = own if whole is None else whole
        ordered = [parts.pop(id(p)) for p in self.model.parameters() if id(p) in parts]
        ordered += parts.values()  # the optimizer's parameters that are not the model's, such as a loss's
        zero = self.pieces[0].flat.new_zeros(())
        return torch.nn.utils.get_total_norm(ordered) if ordered else zero

    def _get_replica_group(self) -> Communicator:
        """Return the ranks that hold parts of this replica."""
        return self._comm.get_axis_group(frozenset(self._comm.mesh) - {"data"})

    def own_norm(self) -> Tensor:
        bounds = [(0, piece.flat.numel()) for piece in self.pieces]
        group, mesh = self._get_replica_group(), self._comm.mesh
        if group.size == 1:
            return self.norm(bounds)
        square = self.pieces[0].flat.new_zeros(1, dtype=torch.float64)
        for i, piece in enumerate(self.pieces):
            holders = math.prod(mesh[a] for a in mesh if a in piece.replicated_over and a != "data")
            alone = [bound if k == i else (0, 0) for k, bound in enumerate(bounds)]
            square += self.norm(alone).to(torch.float64).square() / holders
        with group.count_as("control"):
            group.all_reduce(square).wait()
        return square.sqrt()[0]

    def any_of_us(self, flag: bool) -> bool:
        group = self._get_replica_group()
        if group.size == 1:
            return flag
        flags = torch.tensor([float(flag)])
        with group.count_as("control"):
            group.all_reduce(flags).wait()
        return bool(flags.item())

    def rest(self) -> None:
        if not self._uses_eval_weights and self._updates.use_eval_weights():
            self._uses_eval_weights = True
            self._barrier_if_shared()

    def _use_train_weights(self) -> None:
        self._updates.use_train_weights()
        self._uses_eval_weights = False
        self._barrier_if_shared()

    def _barrier_if_shared(self) -> None:
        """Wait until all workers have written their parameter slices, if the parameters lie in shared memory."""
        if any(self._comm.is_common(piece.flat) for piece in self.pieces):
            self._comm.barrier()

    def optimizer_state(self) -> list[StateSlice]:
        return self._updates.state()

    def load_optimizer_state(self, state: Sequence[StateSlice]) -> None:
        self._updates.load(state)

    # -- the model, for evaluation and export ----------------------------------------------------------------------

    @contextlib.contextmanager
    def use_parameters(self, parameters: Sequence[Tensor], buffers: Sequence[Tensor] = ()) -> Any:
        """Temporarily load other flat parameters (such as the workers' mean) and buffers into the
        model, and yield it.
        """
        places = [(b, b.tensor) for b in self.places]
        existing = [(b, x) for b, x in places if x is not None]
        pairs = [(p.flat, other) for p, other in zip(self.pieces, parameters, strict=True)]
        for (b, own), other in zip(existing, buffers or [x for _, x in existing], strict=True):
            if can_copy_into(own, other):
                pairs.append((own, other))
            else:
                b.holder[b.key] = other
        pairs = [(own, other) for own, other in pairs if own.data_ptr() != other.data_ptr()]
        saved = [own.detach().clone() for own, _ in pairs]
        with torch.no_grad():
            for own, other in pairs:
                own.copy_(other)
        homes = StorageTracker(s.parameter for spans in self.spans for s in spans)
        try:
            yield self.model
        finally:
            homes.restore_storage()
            for b, tensor in places:
                b.holder[b.key] = tensor
            with torch.no_grad():
                for (own, _), value in zip(pairs, saved, strict=True):
                    own.copy_(value)


def _warn_of_cudnn_copies(model: nn.Module, in_flat_buffers: set[int]) -> None:
    """Warn that cuDNN may copy RNN weights in flat buffers, and that torch's advice to flatten them does not apply.

    cuDNN wants them at the start of a storage, in an order that only cuDNN knows. Otherwise torch copies them in each
    call, with the same result.
    """
    names = [
        name or type(layer).__name__
        for name, layer in model.named_modules()
        if isinstance(layer, nn.RNNBase) and any(p.is_cuda and id(p) in in_flat_buffers for p in layer.parameters())
    ]
    if names and torch.backends.cudnn.enabled:
        log.warning(
            "the weights of %s lie in one buffer with the other parameters, so cuDNN may copy them in each call. The "
            "results are the same. If torch advises flatten_parameters(), ignore it: that only adds another copy",
            ", ".join(names),
        )


def _materialize_expanded_buffers(model: torch.nn.Module) -> None:
    """Replace buffers made by ``expand`` with contiguous copies, so that averages and restored values fit."""
    copies: dict[int, Tensor] = {}
    for module in model.modules():
        for name, b in own_buffers(module).items():
            if b is None or b.layout is not torch.strided:
                continue
            if any(st == 0 and n > 1 for st, n in zip(b.stride(), b.shape, strict=True)):
                own_buffers(module)[name] = copies.setdefault(id(b), b.contiguous())


class StorageTracker:
    """Tracks the storage of some parameters, to detect when they leave their flat buffer.

    A forward pass moves them by ``weight.data = …``, and on a GPU by an RNN's ``flatten_parameters()``. Updates would
    then go to a vector that the model does not read.
    """

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._parameters = list(parameters)
        self._homes = [p.data for p in self._parameters]
        self._addresses = [home.data_ptr() for home in self._homes]

    def restore_storage(self) -> None:
        """Copy each parameter that has moved back into its original storage, and point it there again.

        A parameter that has changed its dtype or device is left where it is.
        """
        if list(map(Tensor.data_ptr, self._parameters)) == self._addresses:
            return
        for parameter, home, address in zip(self._parameters, self._homes, self._addresses, strict=True):
            if parameter.data_ptr() != address and (parameter.dtype, parameter.device) == (home.dtype, home.device):
                parameter.data = home.copy_(parameter.data)

    def has_changed_layout(self) -> bool:
        """Return whether a parameter has another dtype, device or shape than its place in the flat vector."""
        pairs = zip(self._parameters, self._homes, strict=True)
        return any((p.dtype, p.device, p.shape) != (home.dtype, home.device, home.shape) for p, home in pairs)


@contextlib.contextmanager
def collect_gradients(grads: Sequence[View]) -> Iterator[list[Tensor]]:
    """Let backward passes in the block allocate their own gradients, then copy all into their views at once.

    Accumulating into zeroed views takes one kernel per parameter, which slows down small steps on a GPU. A recorded
    step writes into the views itself. Yields a list that afterwards holds the parameters without a gradient.
    """
    for parameter, _ in grads:
        parameter.grad = None
    unused: list[Tensor] = []
    try:
        yield unused
        views, values = list[Tensor](), list[Tensor]()
        for parameter, view in grads:
            grad = parameter.grad
            if grad is view:
                continue
            if grad is None:
                view.zero_()
                unused.append(parameter)
            elif grad.is_sparse:
                view.zero_().add_(grad)
            else:
                views.append(view)
                values.append(grad)
        if views:
            foreach_copy_(views, values)
    finally:
        for parameter, view in grads:
            parameter.grad = view

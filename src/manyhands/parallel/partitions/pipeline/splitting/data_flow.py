"""Records a model's data flow on a sample: its parts, what each costs, and what would have to cross each boundary.

A *part* begins with the call of a whole module (see `transcript`), and includes the code up to the next one. For
a module that is only *read*, such as a head whose weight the forward normalizes, it begins with the first use of its
tensors.

A boundary is *blocked* if a tensor would cross it unseen: kept in an attribute or a cache instead of being returned, or
changed in place under another name. So is one after random numbers that every stage would draw anew, and one inside a
region that backward recomputes. Costs are counted, not timed, so every process finds the same, also on the meta device.
"""

import contextlib
import inspect
import math
import random
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.utils.checkpoint
from torch import Tensor, nn
from torch.utils.flop_counter import flop_registry
from torch.utils.weak import WeakIdKeyDictionary

from manyhands._internal.probe import probe
from manyhands._internal.tensor_trees import list_output_tensors, list_tensors
from manyhands._internal.torch_compat.modes import EagerDispatchMode, without_function_modes
from manyhands._internal.torch_compat.operators import (
    CPU_FLASH_ATTENTION,
    TO_COPY,
    UNSAFE_VIEW,
    operator_name,
    operator_packet,
    returns_views,
    written_arguments,
)
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.errors import BadInput
from manyhands.parallel.partitions.common.inspection import VALUE_READS, allow_meta_parameters, get_path_prefixes
from manyhands.parallel.partitions.pipeline.splitting.transcript import (
    ForwardEvent,
    ForwardFollower,
    StructureCodec,
    ValueKey,
)
from manyhands.tasks.models.loss_counts import extract_loss

#: How many FLOPs of a matrix product take as long as writing one element of a result, roughly, on a CPU core.
FLOPS_PER_ELEMENT = 30
_OWN_LOSS_HINT = "With loss=None the model gets the target too. Give the loss to the task if the model returns none."


@dataclass
class ForwardPart:
    """The call of a whole module, and the code that follows it in open modules."""

    module: str
    flops: float = 0.0  # of its forward, with memory traffic converted by `FLOPS_PER_ELEMENT`


@dataclass
class ValueSpan:
    """The parts in which a value is made and last used."""

    key: ValueKey
    first: int
    last: int


@dataclass
class DataFlow:
    """What tracing has shown of a model's forward. Parameters and buffers go by their first name."""

    parts: list[ForwardPart] = field(default_factory=list)
    values: list[ValueSpan] = field(default_factory=list)
    #: The parts that use each parameter and buffer.
    users: dict[str, set[int]] = field(default_factory=dict)
    #: Those of them that do more with it than look up the rows that the batch names.
    dense_users: dict[str, set[int]] = field(default_factory=dict)
    #: Why no stage can begin with a part, by its index.
    blocked: dict[int, str] = field(default_factory=dict)
    #: How often open modules read activations into Python, which may then take another path for another batch.
    value_reads: int = 0

    def find_start(self, name: str) -> int | None:
        """Return the index of the first part that is, or lies in, the module ``name``."""
        return next((at for at, part in enumerate(self.parts) if f"{part.module}.".startswith(f"{name}.")), None)

    def list_read_modules(self) -> frozenset[str]:
        """Return the modules whose tensors are used, and which neither have nor lie in a part."""
        called, owners = {part.module for part in self.parts}, {name.rpartition(".")[0] for name in self.users}
        return frozenset(
            x for x in owners if x and self.find_start(x) is None and called.isdisjoint(get_path_prefixes(x))
        )


def record_data_flow(
    model: nn.Module,
    arguments: Sequence[Any],
    opened: Collection[str],
    codec: StructureCodec,
    *,
    training: bool,
    returns_loss: bool,
    read: Collection[str] = (),
) -> DataFlow:
    """Run ``model(*arguments)`` without changing the model, and return its data flow.

    ``opened``: the open modules. ``read``: those that begin a part although they are not called.
    """
    with probe(model) as model:
        whole = {name: module for name, module in model.named_modules() if name and name not in opened}
        state = dict(model.named_parameters()) | dict(model.named_buffers())
        arguments = tree_map_only(Tensor, Tensor.clone, arguments)
        recorder = _FlowRecorder(codec, state, arguments)
        try:
            with torch.no_grad(), allow_meta_parameters(model), OperatorWatcher(recorder.note_operator):
                model.train(training)
                outputs = recorder.follow(model, arguments, whole, list(state.values()), read)
                recorder.note_outputs(extract_loss(outputs) if returns_loss else outputs)
        except BadInput:
            raise
        except Exception as e:
            where = f" in {recorder.flow.parts[-1].module}" if recorder.flow.parts else ""
            hint = f". {_OWN_LOSS_HINT}" if returns_loss and not where else ""
            raise BadInput(f"{type(model).__name__} on a sample failed{where}: {type(e).__name__}: {e}{hint}") from e
        flow = recorder.finish()
    first_calls = {part.module: at for at, part in reversed(list(enumerate(flow.parts)))}
    for name in state.keys() - flow.users.keys():  # other batches may use it, as with the experts of a mixture
        if holders := [first_calls[prefix] for prefix in get_path_prefixes(name) if prefix in first_calls]:
            flow.users[name] = {holders[0]}
            flow.dense_users[name] = {holders[0]}
    return flow


class _StorageWrite(NamedTuple):
    """The latest in-place change of a storage by an event."""

    part: int
    tensor_id: int


class _FlowRecorder(ForwardFollower):
    """Builds a `DataFlow` from the events of a forward pass and from the operators inside them."""

    def __init__(self, codec: StructureCodec, state: dict[str, Tensor], arguments: Sequence[Any]) -> None:
        super().__init__(codec)
        self.flow = DataFlow()
        self._names = {id(x): name for name, x in state.items()}
        self._state_storages: Any = WeakIdKeyDictionary()  # the names of the parameters and buffers in each
        for name, x in state.items():
            if _is_dense(x):
                self._state_storages.setdefault(x.untyped_storage(), []).append(name)  # type: ignore[no-untyped-call]
        self._early_flops = 0.0  # before the first module
        self._made_in: Any = WeakIdKeyDictionary()  # the part of each tensor that was computed inside an event
        self._writes: Any = WeakIdKeyDictionary()  # by storage
        self._indices: Any = WeakIdKeyDictionary()  # storages that hold only integers of the batch
        self._blocked_from: dict[int, str] = {}  # parts from which on no stage can begin
        self._changed: set[str] = set()  # parameters and buffers
        self._generators = _get_python_generator_states()
        self._checkpoint: FrameType | None = None  # that encloses the latest event
        for x in list_tensors(arguments):
            if x.layout is torch.strided and not (x.is_floating_point() or x.dtype is torch.bool):
                self._indices[x.untyped_storage()] = True

    @property
    def _part(self) -> int:
        return max(len(self.flow.parts) - 1, 0)

    def handle(self, event: ForwardEvent) -> Any:
        checkpoint = _find_enclosing_checkpoint()
        if event.part is not None:
            if _get_python_generator_states() != self._generators:
                reason = f"the code before {event.part} draws random numbers of Python or NumPy, not of torch"
                self._blocked_from.setdefault(len(self.flow.parts), reason)
            if checkpoint is not None and checkpoint is self._checkpoint:
                self.flow.blocked[len(self.flow.parts)] = f"{event.part} lies inside an activation checkpoint"
            self.flow.parts.append(ForwardPart(event.part))
        if not event.is_module and (event.name in VALUE_READS or event.name == "nonzero"):
            self.flow.value_reads += 1
        self._checkpoint = checkpoint
        for x in list_tensors(event.arguments):
            self._note_use(x, is_in_open_module=True, is_dense=False)
        result = event.run()
        self.encode_result(event, result)
        if event.is_module:
            self._generators = _get_python_generator_states()
        return result

    def note_value(self, x: Tensor, number: int, key: ValueKey) -> None:
        self.flow.values.append(ValueSpan(key, self._part, self._part))

    def note_outputs(self, outputs: Any) -> None:
        """Record that the last part needs the model's ``outputs``."""
        self.codec.encode(outputs, lambda _: None)  # so that it can rebuild their classes
        for x in list_output_tensors(outputs):
            self._note_use(x, is_in_open_module=False, is_dense=True)

    def note_operator(self, func: Any, args: Any, kwargs: Any, result: Any) -> None:
        """Record the operands, results and cost of one of torch's operators."""
        name = operator_name(func)
        operands = list_tensors((args, kwargs))
        is_lookup = name == "embedding" and args[1].untyped_storage() in self._indices
        for x in operands:
            self._note_use(x, is_in_open_module=not self.is_in_event, is_dense=not is_lookup)
        written = [x for x in list_tensors(written_arguments(func, args, kwargs)) if _is_dense(x)]
        for x in written:
            self._indices.pop(x.untyped_storage(), None)
            if id(x) in self._names:
                self._changed.add(self._names[id(x)])
            else:  # through .data, or as an embedding with max_norm does
                self._changed.update(self._state_storages.get(x.untyped_storage(), ()))
            if self.is_in_event:
                self._writes[x.untyped_storage()] = _StorageWrite(self._part, id(x))
        is_copy = name in ("clone", TO_COPY) and _is_dense(args[0])
        if is_copy and args[0].untyped_storage() in self._indices and not result.is_floating_point():
            self._indices[result.untyped_storage()] = True
        if not self.is_in_event:
            return
        for x in list_tensors(result):
            if not any(x is operand for operand in operands):
                self._made_in[x] = self._part
        if self.flow.parts:
            self.flow.parts[-1].flops += _estimate_flops(func, args, kwargs, result)
        else:
            self._early_flops += _estimate_flops(func, args, kwargs, result)

    def _note_use(self, x: Tensor, *, is_in_open_module: bool, is_dense: bool) -> None:
        part = self._part
        if id(x) in self._names:
            self.flow.users.setdefault(self._names[id(x)], set()).add(part)
            if is_dense:
                self.flow.dense_users.setdefault(self._names[id(x)], set()).add(part)
            if x not in self.numbers:
                return
        write = self._writes.get(x.untyped_storage()) if _is_dense(x) else None
        if x in self.numbers:
            span = self.flow.values[self.numbers[x]]
            span.last = part
            if write is not None and write.tensor_id != id(x):
                self._block(span.first, write.part, "changes an earlier tensor in place, through a view", write.part)
        elif x in self._made_in:
            made_in = self._made_in[x]
            reason = "keeps a tensor for later code without returning it"
            self._block(made_in, part, reason, made_in)
            if is_in_open_module:  # which every later stage runs, without that tensor
                self._blocked_from.setdefault(made_in + 1, self._explain(made_in, reason))
        elif write is not None:
            reason = "writes into a tensor that later code reads"
            self._block(write.part, part, reason, write.part)
            if not self.is_in_event and is_in_open_module:
                self._blocked_from.setdefault(write.part + 1, self._explain(write.part, reason))

    def _block(self, first: int, last: int, reason: str, culprit: int) -> None:
        for part in range(first + 1, last + 1):
            self.flow.blocked.setdefault(part, self._explain(culprit, reason))

    def _explain(self, part: int, reason: str) -> str:
        return f"{self.flow.parts[part].module if self.flow.parts else 'the forward'} (or the code after it) {reason}"

    def finish(self) -> DataFlow:
        """Return the complete data flow."""
        for first, reason in self._blocked_from.items():
            for part in range(first, len(self.flow.parts)):
                self.flow.blocked.setdefault(part, reason)
        for name in self._changed & self.flow.users.keys():
            users = self.flow.users[name]
            self._block(
                min(users), max(users), f"shares {name}, which the forward changes, with later code", min(users)
            )
        if self.flow.parts:
            self.flow.parts[0].flops += self._early_flops
        self.flow.blocked.pop(0, None)
        self._checkpoint = None
        return self.flow


class OperatorWatcher(EagerDispatchMode):
    """Calls ``note(func, args, kwargs, result)`` after each of torch's operators."""

    def __init__(self, note: Callable[[Any, Any, Any, Any], None]) -> None:
        super().__init__()
        self._note = note

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with without_function_modes():
            result = func(*args, **(kwargs or {}))
            self._note(func, args, kwargs or {}, result)
        return result


def _get_python_generator_states() -> tuple[Any, ...]:
    """Return the states of the global generators of Python and NumPy, in a form that can be compared."""
    numpy_state: Any = np.random.get_state()
    return random.getstate(), *(x.tobytes() if isinstance(x, np.ndarray) else x for x in numpy_state)


def _find_enclosing_checkpoint() -> FrameType | None:
    """Return the outermost call of torch's activation checkpointing on the stack, which marks its region."""
    found = None
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_filename == torch.utils.checkpoint.__file__:
            found = frame
        frame = frame.f_back
    return found


def _is_dense(x: Tensor) -> bool:
    return x.layout is torch.strided and not x.is_nested


def _estimate_flops(func: Any, args: Any, kwargs: Any, result: Any) -> float:
    """Estimate an operator's time, in FLOPs of a matrix product."""
    name = operator_name(func)
    if returns_views(func) or name == UNSAFE_VIEW:
        return 0.0
    flops = FLOPS_PER_ELEMENT * sum(x.numel() for x in list_tensors(result))
    if name == CPU_FLASH_ATTENTION:
        query, key = args[:2]
        return float(flops + 4 * math.prod(query.shape) * key.shape[-2])
    with contextlib.suppress(KeyError):
        flops += flop_registry[operator_packet(func)](*args, **kwargs, out_val=result)
    return float(flops)

"""Records which blocks of memory exist at each moment of a training step, without running it.

Forward, loss, backward and evaluation are traced on fake tensors, as in `analytic.operations`. Each storage that an
operator allocates is a block. It is freed when the last tensor and the last reference by autograd are gone; views and
tensors changed in place are not blocks. Gradients are added to existing tensors, as in training, so an operator's
gradient of a parameter is a block only for a moment.

    (block, bytes)   positive: allocated, negative: freed; 0: the gradient of the parameter with this name is final

A model whose control flow depends on values cannot be traced. It is run once on its batch and recorded in the same way.
Approximation: a trace does not show what an operator allocates internally; the last section estimates it
for the largest cases.
"""

import contextlib
import itertools
import weakref
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.probe import map_state, probe
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.modes import TorchDispatchMode, make_fake_mode
from manyhands._internal.torch_compat.operators import operator_name
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.planning.prediction.analytic.operations import compute_total_loss

MemoryEvent = tuple[Hashable, int]
MemoryEvents = tuple[MemoryEvent, ...]
#: Maximum number of channels of an input that is read in place.
_MAX_IN_PLACE_CHANNELS = 3


def compute_peak_B(events: Iterable[MemoryEvent]) -> int:
    """Return the peak number of bytes allocated at once."""
    return max(itertools.accumulate(size for _, size in events), default=0)


def compute_remaining_B(events: Iterable[MemoryEvent]) -> int:
    """Return the bytes that are still allocated after ``events``."""
    return sum(size for _, size in events)


@dataclass(frozen=True)
class PassMemory:
    """The allocations and frees of one batch's forward and backward passes through a model or pipeline stage.
    ``backward`` may free memory that ``forward`` allocated.
    """

    forward: MemoryEvents
    backward: MemoryEvents = ()
    inputs_B: int = 0
    returned_B: int = 0  # gradients of the outputs, which the next stage sends
    #: Torch's names of the operators: they determine which kernels run.
    operators: frozenset[str] = frozenset()

    @property
    def kept_B(self) -> int:
        """The bytes held between forward and backward: the activations."""
        return compute_remaining_B(self.forward)


_RECORDING = ContextVar("recording", default=True)


def exclude_from_tracking(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``function`` so that the calling thread's `AllocationTracker` does not record its allocations."""

    def call(*args: Any) -> Any:
        token = _RECORDING.set(False)
        try:
            return function(*args)
        finally:
            _RECORDING.reset(token)

    return call


class AllocationTracker(TorchDispatchMode):
    """A dispatch mode that records when tensor storages are allocated and freed, and when gradients are accumulated.

    The storages of ``known`` tensors are ignored.
    """

    def __init__(self, known: Iterable[Tensor] = (), gradients: Mapping[str, Tensor] | None = None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.events: list[MemoryEvent] = []
        self.operators: set[str] = set()
        self._number = itertools.count()
        self._seen: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        for tensor in known:
            self._seen[tensor.untyped_storage()] = ""
        for name, tensor in (gradients or {}).items():
            self._seen[tensor.untyped_storage()] = name

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        self.operators.add(operator_name(func))
        for x in list_tensors(out):
            if x.layout is torch.strided:
                self._record(x)
        if taken_B := estimate_workspace_B(func, args, out):
            self.events += [(number := next(self._number), taken_B), (number, -taken_B)]
        if func is torch.ops.aten.add_.Tensor and (name := self._seen.get(args[0].untyped_storage(), "")):
            self.events.append((name, 0))
        return out

    def _record(self, x: Tensor) -> None:
        storage = x.untyped_storage()
        if storage in self._seen:
            return
        self._seen[storage] = ""
        if _RECORDING.get() and (size := storage.nbytes()):
            self.events.append((number := next(self._number), size))
            weakref.finalize(storage, self.events.append, (number, -size)).atexit = False

    def pop_events(self) -> MemoryEvents:
        """Return and clear the events recorded since the last call."""
        events = tuple(self.events)
        self.events.clear()
        return events


def trace_passes(
    stages: Sequence[nn.Module],
    inputs: Any,
    target: Any,
    loss: Callable[..., Any] | None,
    *,
    learning: bool = True,
    precision: str = "float32",
) -> list[PassMemory]:
    """Trace the allocations of a batch through consecutive pipeline stages and the loss; a whole model is one stage.

    ``loss``: None if the model returns its own. ``learning``: forward and backward, otherwise only forward, as in an
    evaluation. The modules are not changed.
    """
    fake = make_fake_mode()
    with contextlib.suppress(Exception):  # if its control flow depends on values, it has to run
        state = map_state(nn.ModuleList(stages), fake.from_tensor)
        with probe((stages, loss), state) as (fake_stages, fake_loss), fake:
            return _trace_stages(fake_stages, inputs, target, fake_loss, learning, precision, fake.from_tensor)
    with probe((stages, loss)) as (stages, loss):
        return _trace_stages(stages, inputs, target, loss, learning, precision, _clone_leaf)


def _clone_leaf(x: Tensor) -> Tensor:
    return x.detach().clone().requires_grad_(x.requires_grad)


def _trace_stages(
    stages: Sequence[nn.Module],
    inputs: Any,
    target: Any,
    loss: Callable[..., Any] | None,
    learning: bool,
    precision: str,
    take: Callable[[Tensor], Tensor],
) -> list[PassMemory]:
    value, labels = (tree_map_only(Tensor, take, x) for x in (inputs, target))
    mixed = precision in ("bfloat16", "float16") and learning  # both take two bytes
    by_stage = []
    for k, stage in enumerate(stages):
        last = k + 1 == len(stages)
        for module in stage.modules():
            module.training = learning
        state = dict([*stage.named_parameters(remove_duplicate=False), *stage.named_buffers()])
        for x in state.values():
            if x.requires_grad and x.grad is None:
                x.grad = torch.zeros_like(x)
        gradients = {name: x.grad for name, x in state.items() if x.grad is not None}
        watch = AllocationTracker(list_tensors((state, value, labels)), gradients)
        with watch, torch.set_grad_enabled(learning), torch.autocast("cpu", torch.bfloat16, enabled=mixed):
            out: Any = stage(*get_model_arguments(value, labels, loss))
            if last:
                out = compute_total_loss(out, labels, loss)
        forward = watch.pop_events()
        differentiable = [x for x in list_tensors(out) if x.requires_grad]
        next_inputs = tree_map_only(Tensor, _make_next_input, out)
        output_gradients = [torch.ones_like(x) for x in differentiable]
        inputs_B = count_tree_B(value)
        returned_B = 0 if last else count_tree_B(output_gradients)
        with watch:
            if differentiable:
                torch.autograd.backward(differentiable, output_gradients)
        del out, differentiable
        by_stage.append(PassMemory(forward, watch.pop_events(), inputs_B, returned_B, frozenset(watch.operators)))
        value = next_inputs
    return by_stage


def _make_next_input(x: Tensor) -> Tensor:
    """Return an input for the next stage, with its own memory and its own autograd graph."""
    return torch.empty_like(x).requires_grad_(x.requires_grad)


def count_tree_B(tree: Any) -> int:
    """Return the total bytes of all tensors in ``tree``."""
    return sum(x.nbytes for x in list_tensors(tree))


# -- temporaries -------------------------------------------------------------------------------------------------------
# Estimates the temporary memory that operators allocate internally, on CPU.
#
# Convolutions need most. oneDNN uses its own memory layouts: channels-last tensors are used as they are, others are
# copied into blocks of 16 channels (8, if there are no more) and back:
#
#     forward      the input, unless it has 3 channels or fewer; the output; the weights
#     backward     the output's gradient, the input or its gradient, the weights twice
#
# The backward of a maximum pool copies its result and its indices if its gradient has a different layout than its
# input.
#
# Measured with torch 2.13 and oneDNN 3 on AVX-512, for sixteen convolutions of 1 to 128 channels. With channels last,
# the error is below 0.1 MB; otherwise it is mostly within 5 %, and a few convolutions need one copy more or less. No
# other operator of the models here allocated more than 1 MB.


def estimate_workspace_B(func: Any, args: Any, out: Any) -> int:
    """Estimate the bytes that an operator allocates and frees internally."""
    name = operator_name(func)
    if name == "convolution":
        x, weight = args[:2]
        if _is_channels_last(out):
            return int(weight.nbytes)
        return (
            (0 if x.shape[1] <= _MAX_IN_PLACE_CHANNELS else _compute_blocked_B(x))
            + _compute_blocked_B(out)
            + int(weight.nbytes)
        )
    if name == "convolution_backward":
        gradient, x, weight = args[:3]
        if _is_channels_last(gradient) and _is_channels_last(x):
            return 2 * int(weight.nbytes)
        of_inputs = args[-1][0]
        copied_B = 0 if x.shape[1] <= _MAX_IN_PLACE_CHANNELS and not of_inputs else _compute_blocked_B(x)
        return _compute_blocked_B(gradient) + copied_B + 2 * int(weight.nbytes)
    if name == "max_pool2d_with_indices_backward" and _is_channels_last(out) and not _is_channels_last(args[0]):
        return int(out.nbytes + args[-1].nbytes)
    return 0


def _is_channels_last(x: Tensor) -> bool:
    # With one channel or one pixel, both layouts have the same memory, and torch treats it as channels-first.
    strides = x.stride()
    return x.dim() == 4 and x.shape[1] > 1 and strides[1] == 1 and strides[3] == x.shape[1]


def _compute_blocked_B(x: Tensor) -> int:
    """Return the bytes of ``x`` with its channels padded to whole oneDNN blocks."""
    channels = x.shape[1]
    block = 16 if channels > 8 or channels <= _MAX_IN_PLACE_CHANNELS else 8
    return int(x.nbytes * (-(-channels // block) * block) / max(channels, 1))

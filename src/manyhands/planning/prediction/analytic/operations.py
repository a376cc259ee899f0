"""Traces the FLOPs and memory traffic of a training step, operator by operator, without running it.

A model's forward, loss and backward are traced once on fake tensors, which have shapes but no contents (torch's
FakeTensorMode). This takes no memory, computes nothing and leaves the model unchanged, so even a model too large for
any machine here can be traced. Each operator that torch would run is recorded with its shapes, phase and module:

    operations   matrix products, convolutions, attention, recurrent layers: a multiplication and an addition count as
                 2, by torch's own formulas (torch.utils.flop_counter), masks not subtracted; other operators: one per
                 element of the largest operand; copies, views and lookups: none
    bytes        each operand once, each result once: the least that must move. A view moves nothing.

Only what leads to a gradient is counted: the first layer's input has none. The optimizer's part is
`make_update_operator`.

A model whose control flow depends on values (``if x.sum() > 0``, ``.item()``) cannot be traced. It is then run once on
its batch with hooks on its layers, and `StepTrace.untraced` says at which operator tracing ended. In that case only
layers known by name are counted, with backward as twice their forward.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from manyhands._internal.probe import map_state, probe
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.autograd import newest_node_number, running_node_number
from manyhands._internal.torch_compat.modes import TorchDispatchMode, make_fake_mode
from manyhands._internal.torch_compat.operators import (
    CPU_FLASH_ATTENTION,
    TO_COPY,
    UNSAFE_VIEW,
    operator_name,
    operator_packet,
    returns_views,
)
from manyhands._internal.torch_compat.tensors import storage_id
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.errors import BadInput
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.tasks.models.losses import get_model_loss

Phase = Literal["forward", "backward", "update"]
Shape = tuple[int, ...]
#: Operators that only allocate, or view memory differently.
_NO_WORK_OPERATORS = {
    "empty",
    "empty_like",
    "empty_strided",
    "new_empty",
    "new_empty_strided",
    UNSAFE_VIEW,
    "detach",
    "lift_fresh",
}
#: Operators that write their result without reading anything.
FILL_OPERATORS = {"zeros", "ones", "full", "zeros_like", "ones_like", "full_like", "new_zeros", "new_ones",
                  "new_full", "fill_", "zero_", "arange", "scalar_tensor"}  # fmt: skip
#: Operators that move data but compute nothing.
_COPY_OPERATORS = {"copy_", "clone", TO_COPY, "cat", "stack", "embedding", "index", "index_select", "gather",
                   "contiguous", "constant_pad_nd", "repeat", "roll", "flip", "tril", "triu", "slice_backward",
                   "select_backward"}  # fmt: skip

#: Attention operators that are missing in torch's own table.
_ATTENTION, _ATTENTION_BACKWARD = CPU_FLASH_ATTENTION, f"{CPU_FLASH_ATTENTION}_backward"


@dataclass(frozen=True)
class TracedOperator:
    """One torch operator call of a traced step, with its shapes, FLOPs and memory traffic."""

    name: str  # torch's name: addmm, convolution_backward …
    phase: Phase
    module: str  # name of the module in the user's model; in backward, the module whose gradient it is
    operands: tuple[Shape, ...]
    results: tuple[Shape, ...]
    dtype: str  # of the first result: float32 …
    flops: int
    read_B: int
    written_B: int
    #: Arguments that are not tensors, in torch's order: strides, paddings …
    options: tuple[Any, ...] = ()
    #: Parameters that it reads or, in backward, whose gradient it computes.
    parameters: tuple[str, ...] = ()
    #: The order of dims in memory of each operand and, after ``>``, of each result: ``0231`` is channels-last, an empty
    #: entry contiguous. Empty if all are contiguous.
    layout: str = ""

    @property
    def moved_B(self) -> int:
        """The total bytes that the operator reads and writes."""
        return self.read_B + self.written_B


@dataclass(frozen=True)
class StepTrace:
    """All operators of a step, in the order in which torch runs them."""

    operators: tuple[TracedOperator, ...]
    #: Bytes of each parameter by name.
    parameter_B: Mapping[str, int] = field(default_factory=dict)
    #: Where tracing ended and what was done instead; empty if everything was traced.
    untraced: str = ""
    #: Calls that run but move nothing: operators that return views, and calls of modules.
    views: int = 0
    calls: int = 0

    def __iter__(self) -> Iterator[TracedOperator]:
        return iter(self.operators)

    def __len__(self) -> int:
        return len(self.operators)

    def flops(self, phase: Phase | None = None) -> int:
        """Return the FLOPs of one phase, or of all phases."""
        return sum(x.flops for x in self.operators if phase in (None, x.phase))


def trace_step(model: nn.Module, inputs: Any, target: Any, loss: Callable[..., Any] | None = None) -> StepTrace:
    """Trace forward, loss and backward for one batch, and return their operators.

    ``inputs`` and ``target`` are a batch as data sets return it: any pytrees of tensors, on any device, including
    ``meta``. ``loss`` is as in a task: it may return a mean or ``(total, count)``; None if the model returns its own
    loss. The model is traced in its current mode (training or evaluation) and not changed.
    """
    if any(map(is_lazy, [*model.parameters(), *model.buffers()])):
        raise BadInput("the model has lazy modules, which have no shapes yet: pass a batch through it, then count.")
    recorder = OperatorRecorder()
    parameter_B = {name: p.numel() * p.element_size() for name, p in model.named_parameters()}
    try:
        _trace(model, inputs, target, loss, recorder)
    except Exception as e:
        why = _describe_trace_failure(e, recorder)
        note = (
            f"{why}, so only layers were counted, by hooks: their forward, and twice as much for their backward; "
            "functional operators and the loss are missing"
        )
        return StepTrace(_count_by_hooks(model, get_model_arguments(inputs, target, loss), why), parameter_B, note)
    return StepTrace(tuple(recorder.operations), parameter_B, views=recorder.views, calls=recorder.calls)


def make_update_operator(parameter_B: Mapping[str, int], *, state: int = 0, dtype: str = "float32") -> TracedOperator:
    """Describe an optimizer's update as a single operator.

    It reads parameters and gradients, writes parameters, and reads and writes ``state`` tensors: 0 for plain SGD, 1 for
    momentum, 2 for Adam. It counts two operations per element, and three for each tensor of state.
    """
    size_B = sum(parameter_B.values())
    itemsize = getattr(torch, dtype).itemsize
    shape = (size_B // itemsize,)
    read_B, written_B = (2 + state) * size_B, (1 + state) * size_B
    return TracedOperator(
        "update", "update", "", (shape,), (shape,), dtype, (2 + 3 * state) * shape[0], read_B, written_B
    )


# -- tracing -----------------------------------------------------------------------------------------------------------


def _trace(
    model: nn.Module, inputs: Any, target: Any, loss: Callable[..., Any] | None, recorder: OperatorRecorder
) -> None:
    fake = make_fake_mode()
    with probe((model, loss), map_state(model, fake.from_tensor)) as (model, loss), fake:
        batch, labels = tree_map_only(Tensor, fake.from_tensor, (inputs, target))
        recorder.parameters = {get_storage_key(p): name for name, p in model.named_parameters()}
        with torch.enable_grad(), recorder, track_modules(model, recorder):
            total = compute_total_loss(model(*get_model_arguments(batch, labels, loss)), labels, loss)
            recorder.phase = "backward"
            if total.requires_grad:
                total.backward()


def _describe_trace_failure(error: Exception, recorder: OperatorRecorder) -> str:
    culprit = getattr(error, "func", None)  # an operator that depends on values is named by the error
    operator = f"at {culprit}" if culprit is not None else f"after {recorder.last}"
    module = f" in module {recorder.current_module!r}" if recorder.current_module else ""
    first_line = str(error).strip().partition("\n")[0]
    return f"tracing ended {operator}{module} ({type(error).__name__}: {first_line})"


def compute_total_loss(outputs: Any, target: Any, loss: Callable[..., Any] | None) -> Any:
    """Compute the loss tensor at which backward starts; ``loss`` is as in `trace_step`."""
    returned = get_model_loss(outputs) if loss is None else loss(outputs, target)
    return returned[0] if isinstance(returned, tuple) else returned


class OperatorRecorder(TorchDispatchMode):
    """Records every operator below autograd, in forward and backward, on fake or real tensors."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.phase: Phase = "forward"
        self.operations: list[TracedOperator] = []
        self.parameters: dict[int, str] = {}
        self.last = "the first operator"
        self.modules = [""]
        self.views = self.calls = 0
        self._forward: dict[int, tuple[str, tuple[str, ...]]] = {}  # by autograd's sequence number of the operator

    @property
    def current_module(self) -> str:
        """The name of the innermost module whose forward is running."""
        return self.modules[-1]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = operator_name(func)
        if func.namespace != "prim":
            self.last = f"{func.namespace}.{name}"
        out = func(*args, **(kwargs or {}))
        if func.namespace == "prim" or is_view_or_allocation(func, name):
            self.views += func.namespace != "prim"
            return out
        self.record(func, name, args, kwargs or {}, out)
        return out

    def record(self, func: Any, name: str, args: Any, kwargs: Any, out: Any) -> None:
        """Append a `TracedOperator` for a finished operator call, unless the call returned no tensors."""
        operands = list_tensors((args, kwargs))
        results = list_tensors(out)
        if not results:
            return
        read = [] if name in FILL_OPERATORS else [x for x in operands if not (name == "copy_" and x is operands[0])]
        module, parameters = self._find_owner(operands)
        options = tuple(x for x in args if not list_tensors(x))
        self.operations.append(
            TracedOperator(
                name.rstrip("_"),
                self.phase,
                module,
                tuple(tuple(x.shape) for x in operands),
                tuple(tuple(x.shape) for x in results),
                str(results[0].dtype).removeprefix("torch."),
                count_flops(operator_packet(func), name, args, kwargs, out, operands, results),
                sum(map(count_stored_bytes, read)),
                sum(map(count_stored_bytes, results)),
                options,
                parameters,
                format_layout(operands, results),
            )
        )

    def _find_owner(self, operands: list[Tensor]) -> tuple[str, tuple[str, ...]]:
        """Return the module and parameters of the current operator; in backward, those of its forward operator."""
        number = _get_autograd_number(self.phase)
        if self.phase == "backward":
            return self._forward.get(number, ("", ()))
        read = tuple(
            dict.fromkeys(self.parameters[s] for x in operands if (s := get_storage_key(x)) in self.parameters)
        )
        # Autograd does not number some operators (batch norm's count of batches): they see the previous operator's
        # number.
        if read or number not in self._forward:
            self._forward[number] = self.current_module, read
        return self.current_module, read


@contextmanager
def track_modules(model: nn.Module, recorder: OperatorRecorder) -> Iterator[None]:
    """Install hooks that keep ``recorder`` informed of the name of the running module."""

    def enter(name: str, *_: Any) -> None:
        recorder.modules.append(name)
        recorder.calls += 1

    def leave(*_: Any) -> None:
        recorder.modules.pop()

    with ExitStack() as hooks:
        for name, module in model.named_modules():
            hooks.enter_context(module.register_forward_pre_hook(partial(enter, name)))
            hooks.enter_context(module.register_forward_hook(leave))
        yield


def _get_autograd_number(phase: Phase) -> int:
    """Return autograd's sequence number for the current operator: in forward it is the newest node's.

    Where torch does not report them, the two defaults differ, so that operators of backward belong to no module.
    """
    return newest_node_number(default=-1) if phase == "forward" else running_node_number(default=-2)


# -- hooks, where tracing ends -----------------------------------------------------------------------------------------


def _count_by_hooks(model: nn.Module, arguments: tuple[Any, ...], why_untraced: str) -> tuple[TracedOperator, ...]:
    """Run one real forward pass without gradients, and estimate each layer's work from its type."""
    forward: list[TracedOperator] = []

    def count_layer(name: str, module: nn.Module, args: tuple[Any, ...], out: Any) -> None:
        forward.append(_make_layer_operator(name, module, args, out))

    containers = nn.Sequential | nn.ModuleList | nn.ModuleDict | nn.Identity | nn.Flatten
    with probe(model) as model, torch.no_grad():
        for name, module in model.named_modules():
            if not list(module.children()) and not isinstance(module, containers):
                module.register_forward_hook(partial(count_layer, name))
        try:
            model(*arguments)
        except Exception as e:
            raise BadInput(
                f"the model's operations cannot be counted: {why_untraced}, and when the model runs on the batch, it "
                f"raises {type(e).__name__}: {e}. Give a batch that the model accepts."
            ) from e
    return (*forward, *map(_make_backward_operator, reversed(forward)))


def _make_layer_operator(name: str, module: nn.Module, args: tuple[Any, ...], out: Any) -> TracedOperator:
    operands = list_tensors(args)
    results = list_tensors(out)
    parameters = list(module.named_parameters(recurse=False))
    weights = [p for _, p in parameters]
    first = results[0] if results else operands[0]
    return TracedOperator(
        type(module).__name__.lower(),
        "forward",
        name,
        tuple(tuple(x.shape) for x in (*operands, *weights)),
        tuple(tuple(x.shape) for x in results),
        str(first.dtype).removeprefix("torch."),
        _count_layer_flops(module, operands, first),
        sum(map(count_stored_bytes, (*operands, *weights))),
        sum(map(count_stored_bytes, results)),
        (),
        tuple(f"{name}.{k}" if name else k for k, _ in parameters),
    )


def _count_layer_flops(module: nn.Module, operands: list[Tensor], out: Tensor) -> int:
    if isinstance(module, nn.Linear):
        return 2 * out.numel() * module.in_features
    if isinstance(module, nn.Conv1d | nn.Conv2d | nn.Conv3d):
        return 2 * out.numel() * module.in_channels // module.groups * math.prod(module.kernel_size)
    if isinstance(module, nn.RNNBase):
        features = operands[0].shape[-1]
        return 2 * operands[0].numel() // features * sum(p.numel() for p in module.parameters() if p.dim() == 2)
    if isinstance(module, nn.Embedding):
        return 0
    return max([x.numel() for x in operands] + [out.numel()])


def _make_backward_operator(x: TracedOperator) -> TracedOperator:
    return TracedOperator(
        f"{x.name}_backward", "backward", x.module, (*x.results, *x.operands), x.operands, x.dtype, 2 * x.flops,
        x.read_B + x.written_B, x.read_B, (), x.parameters,
    )  # fmt: skip


def is_view_or_allocation(func: Any, name: str) -> bool:
    """Return whether an operator only allocates memory or returns a view, so that it moves no data."""
    return name in _NO_WORK_OPERATORS or returns_views(func)


def count_flops(
    packet: Any, name: str, args: Any, kwargs: Any, out: Any, operands: list[Tensor], results: list[Tensor]
) -> int:
    """Count an operator's FLOPs; a multiply-add counts as two."""
    from torch.utils.flop_counter import flop_registry, sdpa_backward_flop_count, sdpa_flop_count  # loads Triton

    if packet in flop_registry:
        return int(flop_registry[packet](*args, **kwargs, out_val=out))
    if name == _ATTENTION:
        return int(sdpa_flop_count(*(x.shape for x in operands[:3])))  # type: ignore[no-untyped-call]
    if name == _ATTENTION_BACKWARD:
        return int(sdpa_backward_flop_count(*(x.shape for x in operands[:4])))  # type: ignore[no-untyped-call]
    if name in ("mkldnn_rnn_layer", "mkldnn_rnn_layer_backward"):
        steps, batch_size = operands[0].shape[:2]
        products = 2 * steps * batch_size * (operands[1].numel() + operands[2].numel())
        return products if name == "mkldnn_rnn_layer" else 2 * products
    if name in FILL_OPERATORS or name in _COPY_OPERATORS:
        return 0
    return max(x.numel() for x in (*operands, *results))


def count_stored_bytes(x: Tensor) -> int:
    """Return the bytes that ``x`` occupies; an expanded tensor counts as the one it was expanded from."""
    return min(x.numel() * x.element_size(), x.untyped_storage().nbytes()) if x.layout == torch.strided else 0


def format_layout(operands: list[Tensor], results: list[Tensor]) -> str:
    """Encode the memory order of each tensor's dims as text, see `TracedOperator.layout`."""
    layout = ">".join(",".join(map(_format_dim_order, tensors)) for tensors in (operands, results))
    return layout if layout.strip(",>") else ""


def _format_dim_order(x: Tensor) -> str:
    if x.layout != torch.strided or x.is_contiguous():
        return ""
    return "".join(map(str, sorted(range(x.dim()), key=lambda d: -x.stride()[d])))


def get_storage_key(x: Tensor) -> int:
    """Return a key that is equal for tensors that share a storage."""
    return storage_id(x) if x.layout == torch.strided else 0

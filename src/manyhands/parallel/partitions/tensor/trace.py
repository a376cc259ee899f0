"""Records the data flow of one forward pass: ATen operators, with the layers that can be split as single calls.

A model whose parameters have no values (on the meta device) runs on *hollow* tensors. They lie on the CPU, so the
model's code takes its usual branches, but their memory is never touched: an operator on them only computes shapes.
Whatever does not depend on a parameter, such as a mask, is still computed.

Gradients are enabled, as in training. Backward does not run, but the hooks of tensors are recorded at the end.
"""

import contextlib
import enum
import functools
import itertools
import sys
import weakref
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from types import CodeType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from manyhands._internal.call_stack import FRAMEWORKS, CodeOwner, get_module_name, get_owner
from manyhands._internal.tensor_trees import list_output_tensors, list_tensors, map_plain
from manyhands._internal.torch_compat.modes import EagerDispatchMode, without_dispatch_modes
from manyhands._internal.torch_compat.modules import own_buffers, own_parameters
from manyhands._internal.torch_compat.operators import (
    argument_defaults,
    operator_name,
    returns_views,
    written_arguments,
)
from manyhands._internal.torch_compat.tensors import has_storage
from manyhands.engine.operators.common.class_swap import restore
from manyhands.parallel.partitions.common.inspection import find_batch_norms

#: The name of a call that stands for a whole layer.
LAYER = "layer"


class TensorOrigin(enum.IntEnum):
    """What a tensor depends on; the result of an operator has the highest source among its operands."""

    CONSTANT = 0  # inputs, buffers and literals
    NOISE = 1
    LEARNED = 2  # parameters, so it may have a gradient


@dataclass(eq=False)
class TracedTensor:
    """A tensor between two calls. An in-place operator makes a new one."""

    shape: tuple[int, ...]
    source: TensorOrigin
    values: Tensor | None = None  # kept of constants and of integers
    parameter: str | None = None  # its name, if this is a parameter


@dataclass(eq=False)
class TracedCall:
    """One call of an operator or a layer."""

    name: str
    modules: tuple[str, ...]  # the paths of the running modules, the innermost last
    arguments: dict[str, Any]  # by name, with `TracedTensor` in place of tensors
    inputs: list[TracedTensor]
    outputs: list[TracedTensor] = field(default_factory=list)
    scalar: Any = None  # the result, if it is a Python number
    operator: Any = None
    is_random: bool = False
    site: CodeSite | None = None

    @property
    def module(self) -> str:
        """The path of the innermost running module; for a layer, its own."""
        return self.modules[-1]


class ForwardTrace(NamedTuple):
    """The calls of a forward pass, and the tensors that outlive it."""

    calls: list[TracedCall]
    outputs: list[TracedTensor]  # without the contents of key-value caches
    kept: dict[TracedTensor, str]  # tensors that modules keep, with the attributes' paths


class TraceError(Exception):
    """A forward pass has failed in the module ``path``."""

    def __init__(self, path: str, error: Exception) -> None:
        super().__init__(path)
        self.path = path
        self.error = f"{type(error).__name__}: {error}"


#: Sees each call and its result, and returns the result with which the model continues.
CallObserver = Callable[[TracedCall, Any], Any]


def has_values(tensor: Tensor) -> bool:
    """Return whether ``tensor`` is neither on the meta device nor fake."""
    return not has_storage(tensor) or tensor.untyped_storage().device.type != "meta"


def record_forward(
    model: nn.Module, arguments: tuple[Any, ...], layers: Collection[str] = (), observe: CallObserver | None = None
) -> ForwardTrace:
    """Record ``model(*arguments)`` in training mode; raise `TraceError` if it fails. ``model`` is a probe.

    The modules whose paths are in ``layers`` become single calls.
    """
    restore(model).train()  # native kernels do not go through the dispatcher
    find_batch_norms(model).eval()
    recorder = _OperatorTracer(observe)
    with without_dispatch_modes(), torch.enable_grad():
        arguments = recorder.adopt(model, arguments)
        for path, module in model.named_modules():
            if not isinstance(module, torch.jit.ScriptModule):
                recorder.watch(module, path, is_layer=path in layers)
        try:
            with recorder, recorder.drop_hollow_activations():
                with _TensorHooks() as hooks:
                    outputs = model(*arguments)
                hooks.call()
        except Exception as e:
            raise TraceError(recorder.modules[-1], e) from e
        kept = {
            recorder.look_up(x): f"{path}.{name}".lstrip(".")
            for path, module in model.named_modules()
            for name, value in [*vars(module).items(), *own_buffers(module).items()]
            for x in list_tensors(value)
        }
        return ForwardTrace(recorder.calls, [recorder.look_up(x) for x in list_output_tensors(outputs)], kept)


def is_random_call(operator: Any, arguments: Mapping[str, Any]) -> bool:
    """Return whether an operator draws random numbers when it is called with these named arguments."""
    return (
        torch.Tag.nondeterministic_seeded in operator.tags
        and arguments.get("dropout_p") != 0
        and arguments.get("train", arguments.get("training")) is not False
    )


def _get_memory(tensor: Tensor) -> object:
    return tensor.untyped_storage() if has_storage(tensor) else type(tensor)


class _TensorHooks(TorchFunctionMode):
    """Collects the hooks that a forward pass registers on its activations."""

    def __init__(self) -> None:
        super().__init__()
        self._hooks: list[tuple[Tensor, Callable[[Tensor], Tensor | None]]] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.register_hook and not args[0].is_leaf:
            self._hooks.append(args)
        return func(*args, **kwargs or {})

    def call(self) -> None:
        """Call each hook on its tensor in place of the gradient, which would be split in the same way."""
        for tensor, hook in reversed(self._hooks):
            with torch.no_grad(), contextlib.suppress(Exception):  # it may need something of the real backward pass
                gradient = tensor.clone()
                if (replacement := hook(gradient)) is not None:
                    gradient.copy_(replacement)  # shows a hook that reorders features


class _TensorLayout:
    """The shape, strides and dtype of a tensor."""

    def __init__(self, tensor: Tensor) -> None:
        self._fields = tuple(tensor.shape), tensor.stride(), tensor.dtype

    def __repr__(self) -> str:
        return repr(self._fields)

    def allocate(self, device: str) -> Tensor:
        """Return a tensor of this layout whose memory is not touched."""
        shape, strides, dtype = self._fields
        return torch.empty_strided(shape, strides, dtype=dtype, device=device)


class _HollowTensors:
    """Runs operators, and computes only shapes for those that read a tensor without values."""

    def __init__(self) -> None:
        self._memories: weakref.WeakSet[object] = weakref.WeakSet()
        self._results: dict[tuple[Any, str], Any] = {}  # meta kernels are slow, and layers repeat

    def __bool__(self) -> bool:
        return bool(self._memories)

    def __contains__(self, tensor: Tensor) -> bool:
        return bool(self) and _get_memory(tensor) in self._memories

    def replace(self, tensor: Tensor) -> Tensor:
        """Return a hollow tensor in place of one without values."""
        if has_values(tensor):
            return tensor
        hollow = torch.zeros((), dtype=tensor.dtype, device="cpu").expand(tensor.shape)
        self._memories.add(_get_memory(hollow))
        return hollow

    def run(self, operator: Any, args: Any, kwargs: Any, tensors: list[Tensor]) -> Any:
        """Call an operator on arguments that contain ``tensors``."""
        if not any(x in self for x in tensors) or returns_views(operator) or torch.Tag.inplace_view in operator.tags:
            return operator(*args, **kwargs)
        written = written_arguments(operator, args, kwargs)
        result = written[0] if len(written) == 1 else self._compute_shapes(operator, args, kwargs)
        self._memories.update(map(_get_memory, list_tensors(result)))
        return result

    def _compute_shapes(self, operator: Any, args: Any, kwargs: Any) -> Any:
        layouts = map_plain(_TensorLayout, Tensor, (args, kwargs))
        key = operator, repr(layouts)
        if key not in self._results:
            meta_args, meta_kwargs = map_plain(lambda x: x.allocate("meta"), _TensorLayout, layouts)
            meta_kwargs |= {"device": "meta"} if "device" in meta_kwargs else {}
            try:
                self._results[key] = map_plain(_TensorLayout, Tensor, operator(*meta_args, **meta_kwargs))
            except RuntimeError:  # it needs values, as item() does; a real error is raised again
                args, kwargs = map_plain(lambda x: torch.zeros_like(x) if x in self else x, Tensor, (args, kwargs))
                return operator(*args, **kwargs)
        return map_plain(lambda x: x.allocate("cpu"), _TensorLayout, self._results[key])


class _OperatorTracer(EagerDispatchMode):
    """The dispatch mode and the module hooks behind `record_forward`."""

    def __init__(self, observe: CallObserver | None) -> None:
        super().__init__()
        self.calls: list[TracedCall] = []
        self.modules: tuple[str, ...] = ("",)
        self._observe = observe
        self._layers: list[TracedCall] = []  # those that are running
        self._hollow = _HollowTensors()
        self._traced: Any = WeakIdKeyDictionary()
        # By memory, so that writing to a view counts for its base.
        self._sources: weakref.WeakKeyDictionary[object, TensorOrigin] = weakref.WeakKeyDictionary()

    def adopt(self, model: nn.Module, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        """Register the model's parameters, make tensors without values hollow, and return the new arguments."""
        parameters: dict[int, Tensor] = {}
        for name, p in model.named_parameters():
            new = parameters[id(p)] = p if has_values(p) else nn.Parameter(self._hollow.replace(p), p.requires_grad)
            self._register(new, TensorOrigin.LEARNED).parameter = name
        for module in model.modules():
            if not isinstance(module, torch.jit.ScriptModule):
                table: Any = own_parameters(module)
                table.update({name: parameters[id(p)] for name, p in table.items() if p is not None})
                own_buffers(module).update(map_plain(self._hollow.replace, Tensor, dict(own_buffers(module))))
        hollow: tuple[Any, ...] = map_plain(lambda x: self._hollow.replace(x.clone()), Tensor, arguments)
        for x in list_tensors(hollow):
            self._register(x, TensorOrigin.LEARNED if x.requires_grad else TensorOrigin.CONSTANT)
        return hollow

    def drop_hollow_activations(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context in which autograd keeps no hollow tensors, whose address space counts against a limit."""

        def pack(x: Tensor) -> Any:
            return (self._traced.get(x), x.shape, x.dtype) if x in self._hollow else x.detach()

        def unpack(packed: Any) -> Tensor:  # for a forward that calls autograd.grad
            if isinstance(packed, Tensor):
                return packed
            traced, shape, dtype = packed
            with without_dispatch_modes():
                x = self._hollow.replace(torch.empty(shape, dtype=dtype, device="meta"))
            own = self._register(x, TensorOrigin.LEARNED)
            self._traced[x] = traced or own
            return x

        return torch.autograd.graph.saved_tensors_hooks(pack, unpack) if self._hollow else contextlib.nullcontext()

    def watch(self, module: nn.Module, path: str, *, is_layer: bool) -> None:
        """Track when ``module`` runs."""
        module.register_forward_pre_hook(functools.partial(self._enter, path, is_layer), prepend=True, with_kwargs=True)
        module.register_forward_hook(functools.partial(self._leave, is_layer))

    def _enter(self, path: str, is_layer: bool, module: nn.Module, args: Any, kwargs: Any) -> None:
        self.modules += (path,)
        if is_layer:
            inputs = [self.look_up(x) for x in list_tensors((args, kwargs))]
            self._layers.append(TracedCall(LAYER, self.modules, {}, inputs))

    def _leave(self, is_layer: bool, module: nn.Module, args: Any, output: Any) -> None:
        if is_layer:
            call = self._layers.pop()
            if not self._layers:
                self._finish(call, output, TensorOrigin.LEARNED)
        self.modules = self.modules[:-1]

    def look_up(self, tensor: Tensor) -> TracedTensor:
        """Return the record of ``tensor``."""
        source = self._sources.get(_get_memory(tensor), TensorOrigin.CONSTANT)
        traced: TracedTensor = self._traced.get(tensor) or self._register(tensor, source)
        traced.source = max(traced.source, source)
        return traced

    def _register(self, tensor: Tensor, source: TensorOrigin) -> TracedTensor:
        if source > self._sources.get(memory := _get_memory(tensor), TensorOrigin.CONSTANT):
            self._sources[memory] = source
        is_kept = (source is TensorOrigin.CONSTANT or not tensor.is_floating_point()) and tensor not in self._hollow
        traced = self._traced[tensor] = TracedTensor(tuple(tensor.shape), source, tensor if is_kept else None)
        return traced

    def _finish(self, call: TracedCall, result: Any, source: TensorOrigin) -> Any:
        if self._observe is not None:
            result = self._observe(call, result)
        call.outputs = [self._register(x, source) for x in list_tensors(result)]
        call.scalar = result if isinstance(result, int | float) else None
        self.calls.append(call)
        return result

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        tensors = list_tensors((args, kwargs))
        if self._layers:
            return self._hollow.run(func, args, kwargs, tensors)
        name, defaults = operator_name(func), argument_defaults(func)
        arguments = {**defaults, **dict(zip(defaults, args, strict=False)), **kwargs}
        inputs = [] if name.startswith("new_") else [self.look_up(x) for x in tensors]  # these read only the dtype
        call = TracedCall(name, self.modules, map_plain(self.look_up, Tensor, arguments), inputs, operator=func)
        call.is_random = is_random_call(func, arguments)
        call.site = find_model_site()
        result = self._hollow.run(func, args, kwargs, tensors)
        if name in ("empty", "new_empty") and result not in self._hollow:
            with contextlib.suppress(RuntimeError):  # constants must be the same in each recording
                result.zero_()
        least = TensorOrigin.NOISE if call.is_random else TensorOrigin.CONSTANT
        return self._finish(call, result, max([least, *(x.source for x in inputs)]))


class CodeSite(NamedTuple):
    """An expression. Unlike an offset in the bytecode, this stays the same when Python specializes a call."""

    path: str
    position: tuple[int | None, ...]  # its first and last line, and its first and last column

    def __str__(self) -> str:
        return f"{self.path}:{self.position[0]}"


def find_model_site(*, skips_library: bool = True, depth: int = 1) -> CodeSite | None:
    """Return the innermost site in the user's code or in a layer of torch, from ``depth`` frames up.

    Without ``skips_library``, return None for a call that manyhands has made, and not only passed on.
    """
    frame = sys._getframe(depth)
    while frame.f_back is not None:
        module = get_module_name(frame)
        if frame.f_code.co_name not in ("__torch_function__", "handle_torch_function"):
            if module.startswith(("torch.nn.modules.", "manyhands.tasks.models.")):
                break
            if (owner := get_owner(frame)) not in FRAMEWORKS:
                break
            if owner is CodeOwner.MANYHANDS and not skips_library:
                return None
        frame = frame.f_back
    return CodeSite(frame.f_code.co_filename, _find_position(frame.f_code, frame.f_lasti))


@functools.lru_cache(maxsize=4096)
def _find_position(code: CodeType, offset: int) -> tuple[int | None, ...]:
    return next(itertools.islice(code.co_positions(), offset // 2, None))

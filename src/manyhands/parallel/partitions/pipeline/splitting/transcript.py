"""Follows a model's forward as a sequence of *events*, whose results one stage writes down and the next reads back.

Every stage runs the model's own Python. Modules that contain a stage boundary are *open*; the others are called whole.
An event is the call of a whole module, or an operation in an open module's forward that is random or involves a
parameter, a buffer or a *value*, which is a tensor that an event returned. All other code depends only on the batch,
such as the construction of masks and positions, and every stage repeats it.

A *transcript* has the result of each event as JSON: numbers and containers as they are, and tensors by shape and dtype.
So a stage takes the same branches as the stages before it, also where they depend on activations.
"""

import contextlib
import dataclasses
import functools
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from manyhands._internal.call_watch import get_function_name, list_modes_above, push_below
from manyhands._internal.torch_compat.modes import remove_function_mode, without_function_modes, without_modes
from manyhands._internal.torch_compat.modules import (
    CALL_OVERRIDE,
    backward_hooks,
    backward_pre_hooks,
    call_override,
    forward_hooks,
    forward_pre_hooks,
    plain_call,
)
from manyhands._internal.torch_compat.trees import tree_leaves
from manyhands.errors import BadInput
from manyhands.parallel.partitions.common.inspection import PARTITIONED_LAYER_PACKAGES

#: Functions and properties that read only what a transcript records of a tensor.
_METADATA = {
    *("shape", "size", "dim", "ndim", "numel", "nelement", "__len__", "__hash__", "dtype", "element_size", "layout"),
    *("is_floating_point", "is_complex", "device", "is_cuda", "is_cpu", "is_meta", "is_nested", "is_sparse"),
}
#: How the names of torch's random functions begin. Stages have different generators, so only one may draw.
_RANDOM_PREFIXES = (
    *("rand", "normal", "uniform", "bernoulli", "multinomial", "poisson", "binomial", "exponential", "geometric"),
    *("cauchy", "log_normal", "dropout", "alpha_dropout", "feature_alpha_dropout", "gumbel_softmax", "rrelu"),
)


def pack_bytes(data: bytes, device: torch.device | None = None) -> Tensor:
    """Return ``data`` as a tensor that can be sent."""
    return torch.frombuffer(bytearray(data), dtype=torch.uint8).to(device)


def _raise_absent(what: str) -> NoReturn:
    raise BadInput(
        f"pipeline: a stage uses {what}, which another stage has. The dry run did not use it here, so the forward "
        "takes another path for this batch. Split the model elsewhere (cut=), or use --shard 3 instead of a pipeline."
    )


class AbsentTensor(Tensor):
    """The shape, dtype and device of a tensor that another stage has. Any use of its elements raises `BadInput`."""

    origin = "a tensor"

    @classmethod
    def create(cls, shape: Sequence[int], dtype: torch.dtype, device: torch.device, origin: str) -> Any:
        """Create a placeholder, which takes no memory; ``origin`` names it in messages."""
        with without_modes():
            x = torch.zeros((), dtype=dtype, device=device).expand(tuple(shape)).as_subclass(cls)
        x.origin = origin
        return x

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return f"<absent: {self.origin}>"

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = get_function_name(func)
        if name not in _METADATA:
            origin = next((x.origin for x in tree_leaves((args, kwargs)) if isinstance(x, AbsentTensor)), cls.origin)
            _raise_absent(f"{origin} (in {name})")
        with without_function_modes():
            return func(*args, **(kwargs or {}))


class _AbsentObject:
    """An object that another stage has and a transcript cannot describe, such as a cache of keys and values."""

    def __init__(self, kind: str) -> None:
        self._kind = kind

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        _raise_absent(f"the attribute {name} of a {self._kind}")


class StructureCodec:
    """Converts nested results to JSON and back; callbacks convert the tensors and other objects in them.

    It rebuilds only classes that it has encoded before, while tracing, so a message cannot make it import anything.
    """

    def __init__(self) -> None:
        self._classes: dict[str, type] = {}

    def encode(self, x: Any, encode_leaf: Callable[[Any], list[Any] | None]) -> Any:
        """Encode ``x``. ``encode_leaf`` returns a list that begins with a tag of its own, or None to leave it out."""
        if x is None or isinstance(x, bool | int | float | str):
            return x
        if isinstance(x, torch.dtype):
            return ["dtype", str(x).removeprefix("torch.")]
        name = f"{type(x).__module__}.{type(x).__qualname__}"
        if isinstance(x, tuple | list):
            self._classes[name] = type(x)
            return ["sequence", name, [self.encode(item, encode_leaf) for item in x]]
        if (leaf := encode_leaf(x)) is not None:
            return leaf
        if isinstance(x, dict):
            items = list(x.items())
        elif dataclasses.is_dataclass(x) and not isinstance(x, type):
            items = [(field.name, getattr(x, field.name)) for field in dataclasses.fields(x) if field.init]
        else:
            return ["absent", type(x).__name__]
        self._classes[name] = type(x)
        return ["fields", name, [[self.encode(part, encode_leaf) for part in item] for item in items]]

    def decode(self, encoded: Any, decode_leaf: Callable[[list[Any]], Any]) -> Any:
        """Rebuild what `encode` returned."""
        if not isinstance(encoded, list):
            return encoded
        match encoded:
            case ["dtype", name]:
                return getattr(torch, name)
            case ["absent", kind]:
                return _AbsentObject(kind)
            case ["sequence", name, items]:
                kind = self._get_class(name)
                items = [self.decode(item, decode_leaf) for item in items]
                return kind(*items) if hasattr(kind, "_fields") else kind(items)
            case ["fields", name, items]:
                kind = self._get_class(name)
                fields = {self.decode(key, decode_leaf): self.decode(item, decode_leaf) for key, item in items}
                if hasattr(kind, "__dataclass_fields__"):
                    return kind(**fields)
                mapping = kind()
                mapping.update(fields)
                return mapping
        return decode_leaf(encoded)

    def _get_class(self, name: str) -> Any:
        known = self._classes | {f"{kind.__module__}.{kind.__name__}": kind for kind in (tuple, list, dict, torch.Size)}
        if name not in known:
            _raise_absent(f"a {name}")
        return known[name]


class ValueKey(NamedTuple):
    """Identifies a value in every batch, however much other code runs around the events."""

    module: str  # the latest whole module that was called; empty before the first
    call: int  # how often it has been called
    offset: int  # events since then
    ordinal: int  # among the new values of the event


class ForwardEvent(NamedTuple):
    """An event that is about to happen."""

    name: str  # of the module or function
    is_module: bool
    run: Callable[[], Any]
    arguments: list[Any]  # leaves
    part: str | None = None  # the module that it calls, or is the first to read. A stage can begin there


class ForwardFollower(TorchFunctionMode, ABC):
    """Runs a model and passes each event to `handle`. One instance follows one forward pass."""

    def __init__(self, codec: StructureCodec) -> None:
        super().__init__()
        self.codec = codec
        #: The number of each value, counted in the order of their first appearance.
        self.numbers: Any = WeakIdKeyDictionary()
        self.value_count = 0
        #: The arguments of whole modules into which these could put something.
        self.module_containers: list[Any] = []
        self.is_in_event = False
        self._state_ids: set[int] = set()
        self._unread: dict[str, set[int]] = {}
        self._calls: Counter[str] = Counter()
        self._position = ValueKey("", 0, 0, 0)

    @abstractmethod
    def handle(self, event: ForwardEvent) -> Any:
        """Return the result of an event."""

    @abstractmethod
    def note_value(self, x: Tensor, number: int, key: ValueKey) -> None:
        """Take note of a new value."""

    def follow(
        self,
        model: nn.Module,
        arguments: Sequence[Any],
        whole: Mapping[str, nn.Module],
        state: Sequence[Tensor],
        read: Collection[str] = (),
    ) -> Any:
        """Call ``model``. ``whole``: the modules that are not open; ``state``: all parameters and buffers.

        ``read``: modules that are never called, and begin a part when their tensors are first used.
        """
        for name in read:
            module = model.get_submodule(name)
            self._unread[name] = {id(x) for x in (*module.parameters(), *module.buffers())}
        self._state_ids = set(map(id, state))
        with contextlib.ExitStack() as stack:
            for name, module in whole.items():
                stack.enter_context(_intercept(module, functools.partial(self._call_module, name)))
            with self:
                return model(*arguments)

    def is_followed(self, x: Any) -> bool:
        """Return whether ``x`` is a value, a parameter or a buffer."""
        return isinstance(x, Tensor) and (id(x) in self._state_ids or x in self.numbers)

    def add_value(self, x: Tensor) -> None:
        """Give the next number to a tensor that the current event has returned."""
        self.numbers[x] = self.value_count
        self.note_value(x, self.value_count, self._position)
        self.value_count += 1
        self._position = self._position._replace(ordinal=self._position.ordinal + 1)

    def encode_result(self, event: ForwardEvent, result: Any) -> Any:
        """Return an event's result for the transcript, and number its new values."""
        positions = {id(x): at for at, x in enumerate(event.arguments)}

        def encode_leaf(x: Any) -> list[Any] | None:
            if id(x) in positions:
                return ["argument", positions[id(x)]]
            if not isinstance(x, Tensor):
                return None
            if x in self.numbers:
                return ["value", self.numbers[x]]
            self.add_value(x)
            return ["new", list(x.shape), str(x.dtype).removeprefix("torch."), x.device.type]

        return self.codec.encode(result, encode_leaf)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        run = functools.partial(func, *args, **(kwargs or {}))
        name = get_function_name(func)
        if name in _METADATA:
            return run()
        arguments = tree_leaves((args, kwargs))
        if not (any(map(self.is_followed, arguments)) or name.startswith(_RANDOM_PREFIXES)):
            return run()
        self._position = self._position._replace(offset=self._position.offset + 1, ordinal=0)
        part = min((x for x, ids in self._unread.items() if not ids.isdisjoint(map(id, arguments))), default=None)
        self._unread.pop(part or "", None)
        return self._enter_event(ForwardEvent(name, False, run, arguments, part))

    def _call_module(self, name: str, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self.is_in_event:
            return call(*args, **kwargs)
        self._calls[name] += 1
        self.module_containers += [x for x in (*args, *kwargs.values()) if not isinstance(x, Tensor | tuple)]
        self._position = ValueKey(name, self._calls[name], 0, 0)
        event = ForwardEvent(name, True, functools.partial(call, *args, **kwargs), tree_leaves((args, kwargs)), name)
        above = list_modes_above(self)
        remove_function_mode(self)  # so the module runs at full speed, with its fused paths
        try:
            return self._enter_event(event)
        finally:
            push_below(self, above)

    def _enter_event(self, event: ForwardEvent) -> Any:
        self.is_in_event = True
        try:
            return self.handle(event)
        finally:
            self.is_in_event = False


@contextlib.contextmanager
def _intercept(module: nn.Module, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Route a module's calls through ``wrapper(call, *args, **kwargs)``.

    Plain forward hooks stay outside, so that every stage runs those that collect hidden states. Other hooks prepare
    weights or communicate, and are skipped with the module.
    """
    hooks = forward_hooks(module).values()
    override = call_override(module)
    includes_hooks = (
        override is not None
        or forward_pre_hooks(module)
        or backward_hooks(module)
        or backward_pre_hooks(module)
        or any(str(getattr(h, "func", h).__module__).startswith(PARTITIONED_LAYER_PACKAGES) for h in hooks)
    )
    attribute = CALL_OVERRIDE if includes_hooks else "forward"
    call = (override or plain_call(module)) if includes_hooks else module.forward
    attributes = vars(module)
    before = {attribute: attributes[attribute]} if attribute in attributes else {}
    attributes[attribute] = functools.partial(wrapper, call)
    attributes[attribute].__wrapped__ = call  # callers may inspect the signature
    try:
        yield
    finally:
        del attributes[attribute]
        attributes.update(before)

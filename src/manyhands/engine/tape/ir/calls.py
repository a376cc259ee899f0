"""Data types for the logged torch calls of a training step, in which numbered slots stand for arguments and results."""

import contextlib
import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from types import FunctionType
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.draws import repeat_draws
from manyhands.engine.operators.half_precision import HALF_DTYPES
from manyhands.engine.tape.ir.switches import CPU as CPU
from manyhands.engine.tape.ir.switches import use_autocast, use_switches

#: The function of a transcript's last call: ``loss.backward()``, or the end of a region or of a checkpointed function.
END_OF_STEP: Any = "backward"
END_OF_REGION: Any = "end of the region"
END_OF_CHECKPOINT: Any = "end of the checkpoint"
#: These read a tensor's dispatch key or its memory themselves, so the engine wraps them.
LEGACY_METHODS = "new", "new_tensor", "apply_"
#: The methods that translate devices have nothing left to do when a mode calls them again.
_KNOWN_MODULES = "torch", "manyhands.scripts.cuda_as_cpu."
_AUGMENTED_ASSIGNMENTS = frozenset(
    f"__{name}__" for name in ("setitem", "iand", "ior", "ixor", "ilshift", "irshift", "ifloordiv", "imod", "ipow")
)


class SlotRole(Enum):
    """The kind of value in a slot of a logged call: parameter, input, Python number, constant or result."""

    PARAMETER = auto()  # the same object in every step of a tape, read where it lies
    INPUT = auto()  # any tensor of the slot's form, copied when a call first gets it and compared at later uses
    NUMBER = auto()  # any Python number, so that an annealed weight needs no new tape
    CONSTANT = auto()  # an equal value in every step, but for integers that follow the sizes
    RESULT = auto()  # a tensor that a call returns


class CallEffect(Enum):
    """How a logged torch call is replayed."""

    COMPUTES = auto()  # it is deferred
    RUNS = auto()  # it draws, changes an input, or has shapes or errors that depend on values, so it runs at once
    DESCRIBES = auto()  # it returns a shape or the like
    READS = auto()  # it hands values to Python
    EXPORTS = auto()  # it hands memory to NumPy
    ENDS = auto()  # it is the last one


class TensorMetadata(NamedTuple):
    """The metadata of a tensor: everything but its values."""

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: torch.dtype
    requires_grad: bool
    is_leaf: bool
    device: torch.device = CPU

    @staticmethod
    def of(x: Tensor) -> TensorMetadata:
        """Return the metadata of ``x``."""
        return TensorMetadata(x.shape, x.stride(), x.dtype, x.requires_grad, x.is_leaf, x.device)

    def allocate(self) -> Tensor:
        """Return an uninitialized tensor without gradients."""
        return torch.empty_strided(self.shape, self.stride, dtype=self.dtype, device=self.device)


class Slot(NamedTuple):
    """A numbered argument or result of a recorded call."""

    role: SlotRole
    #: The parameter or the constant; of other tensors, their `TensorMetadata`.
    value: Any = None
    #: The first slot with the same storage.
    base: int = -1


class NestedArgument(NamedTuple):
    """A list or tuple of tensors among a logged call's arguments or results, stored as slot numbers."""

    kind: type
    items: tuple[int | NestedArgument, ...]


class TranscriptCall(NamedTuple):
    """One logged call of a torch function. The values of the ``keywords`` are the last of the ``arguments``."""

    func: Callable[..., Any]
    arguments: tuple[int | NestedArgument, ...]
    keywords: tuple[str, ...]
    has_grad: bool
    #: The number of slots before it.
    first_slot: int
    effect: CallEffect = CallEffect.COMPUTES
    result: int | NestedArgument | None = None
    #: Whether it may draw random numbers.
    draws: bool = False
    #: The base slots of the earlier tensors that it changes in place.
    writes: tuple[int, ...] = ()
    #: Of those, the inputs whose version it increments, and those that it gives an autograd history.
    increments: tuple[int, ...] = ()
    gives_history: tuple[int, ...] = ()
    #: The `costs.estimate_operator` of each of its operators that is no view.
    estimates: tuple[tuple[float, float], ...] = ()
    #: The result of `read_switches` when it was made.
    switches: tuple[Any, ...] = ()
    #: Whether torch leaves its result uninitialized.
    allocates: bool = False
    #: The result of `read_autocast` when it was made.
    autocast: torch.dtype | None = None
    #: The device whose switches and autocast those are.
    device: torch.device = CPU

    @property
    def computes(self) -> bool:
        """Whether it returns or changes tensors."""
        return self.effect in (CallEffect.COMPUTES, CallEffect.RUNS)

    @property
    def pauses(self) -> bool:
        """Whether the program has to run up to this call before it returns."""
        return self.effect not in (CallEffect.COMPUTES, CallEffect.DESCRIBES)

    @property
    def ignores_inference(self) -> bool:
        """Whether it does the same inside inference mode, since it only copies, describes or views tensors."""
        is_idle = not (self.pauses or self.estimates or self.writes)
        return not self.has_grad and (is_idle or self.func is copy_results)

    def bind(self, values: Any) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and the keyword arguments, given the ``values`` of the slots."""
        arguments = [fill_slots(argument, values) for argument in self.arguments]
        split = len(arguments) - len(self.keywords)
        return arguments[:split], dict(zip(self.keywords, arguments[split:], strict=True))

    def restore_settings(self, *, may_cache: bool = False) -> contextlib.AbstractContextManager[Any]:
        """Restore its gradient mode, autocast and switches, until the end of the returned context."""
        if not (self.switches or self.autocast or torch.is_autocast_enabled(self.device.type)):
            return torch.set_grad_enabled(self.has_grad)
        stack = contextlib.ExitStack()
        stack.enter_context(use_autocast(self.autocast, self.device, may_cache=may_cache))
        stack.enter_context(use_switches(self.func, self.switches, self.device))
        stack.enter_context(torch.set_grad_enabled(self.has_grad))
        return stack

    def play(self, values: Any, *, may_cache: bool = False) -> Any:
        """Execute the logged call in torch with the given slot values, and return its result."""
        args, kwargs = self.bind(values)
        with self.restore_settings(may_cache=may_cache):
            return self.initialize(self.func(*args, **kwargs))

    def initialize(self, result: Any) -> Any:
        """Return its result, with zeros for undefined values, so that a log, a program and a check agree on them."""
        if self.allocates:
            result.detach().zero_()
        return result


@dataclass
class Transcript:
    """The logged torch calls of one training step or region, and their value slots."""

    calls: list[TranscriptCall] = field(default_factory=list)
    slots: list[Slot] = field(default_factory=list)
    #: For each call, a value that is equal in two transcripts if the calls up to there differ at most in integers.
    keys: list[tuple[Any, ...]] = field(default_factory=list)
    #: The inputs that calls change in place, such as running statistics.
    written: set[int] = field(default_factory=set)
    #: Those of them into which values with gradients are written.
    gaining_history: set[int] = field(default_factory=set)
    #: The results that Python still holds at the end.
    kept: set[int] = field(default_factory=set)
    device: torch.device = CPU
    #: On a GPU: the inputs that are BatchNorm's running statistics; by call, how far it advances the generator; and
    #: by call, the state from which cuDNN draws a recurrent layer's dropout.
    statistics: set[int] = field(default_factory=set)
    advances: dict[int, int] = field(default_factory=dict)
    dropout_states: dict[int, Tensor] = field(default_factory=dict)
    #: The parameters that have to stay in the storage that they share, as those of cuDNN's recurrent layers.
    packed: set[int] = field(default_factory=set)

    def find_slots(self, role: SlotRole) -> list[int]:
        """Return the numbers of the slots with this role."""
        return [number for number, slot in enumerate(self.slots) if slot.role is role]

    def find_bases(self, call: TranscriptCall) -> set[int]:
        """Return the base slots of the tensors whose values a call uses."""
        arguments = () if call.effect is CallEffect.DESCRIBES else call.arguments
        saved = range(call.first_slot) if call.func is torch.autograd.grad else ()  # it may read any earlier one
        return {self.slots[number].base for number in (*iter_slots(arguments), *saved)} - {-1}

    def is_alias(self, number: int) -> bool:
        """Return whether a tensor is a parameter, an input, or a view of one."""
        return self.slots[self.slots[number].base].role is not SlotRole.RESULT

    @property
    def has_history(self) -> bool:
        """Whether gradients flow on from an input into an earlier graph."""
        return any(slot.role is SlotRole.INPUT and not slot.value.is_leaf for slot in self.slots)

    @property
    def has_half(self) -> bool:
        """Whether any tensor is of half precision."""
        return any(slot.base >= 0 and slot.value.dtype in HALF_DTYPES for slot in self.slots)

    @property
    def has_autocast(self) -> bool:
        """Whether any call is made under autocast."""
        return any(call.autocast for call in self.calls)

    @property
    def loss(self) -> int:
        """The slot number of the loss, the tensor on which ``backward()`` is called."""
        return next(iter_slots(self.calls[-1].arguments))

    def iter_calls(self, values: dict[int, Any], kept: Collection[int]) -> Iterator[tuple[int, TranscriptCall]]:
        """Enumerate all calls but the last. Results leave ``values`` after their last use, unless they are ``kept``."""
        last_use = find_last_uses(self.calls)
        for index, call in enumerate(self.calls[:-1]):
            yield index, call
            for number in iter_slots((*call.arguments, call.result)):
                if last_use[number] == index and self.slots[number].role is SlotRole.RESULT and number not in kept:
                    values.pop(number, None)

    def play(
        self,
        values: dict[int, Any],
        states: Mapping[int, Any],
        kept: Collection[int],
        after_call: Callable[[int], None] = lambda _: None,
        *,
        positions: Collection[int] | None = None,
    ) -> None:
        """Compute the calls in torch, with the generator's ``states`` by call. ``values`` gets the ``kept`` results.

        With ``positions``, only those calls are computed.
        """
        for index, call in self.iter_calls(values, kept):
            if call.computes and (positions is None or index in positions):
                with repeat_draws(states.get(index)):
                    values.update(iter_results(call.result, call.play(values)))
                after_call(index)


def find_last_uses(calls: Sequence[TranscriptCall]) -> dict[int, int]:
    """Return the position of the last call that takes or returns each slot."""
    return {n: index for index, call in enumerate(calls) for n in iter_slots((*call.arguments, call.result))}


def fill_slots(pattern: int | NestedArgument | None, values: Any) -> Any:
    """Replace the slot numbers in a possibly nested argument or result by their values."""
    if isinstance(pattern, NestedArgument):
        return pattern.kind([fill_slots(item, values) for item in pattern.items])
    return None if pattern is None else values[pattern]


def iter_slots(patterns: Sequence[int | NestedArgument | None]) -> Iterator[int]:
    """Yield the slot numbers in possibly nested arguments or results."""
    for pattern in patterns:
        if isinstance(pattern, NestedArgument):
            yield from iter_slots(pattern.items)
        elif pattern is not None:
            yield pattern


def iter_results(pattern: int | NestedArgument | None, result: Any) -> Iterator[tuple[int, Tensor]]:
    """Yield each tensor of a call's ``result`` with its slot."""
    if isinstance(pattern, NestedArgument):
        for item, part in zip(pattern.items, result, strict=True):
            yield from iter_results(item, part)
    elif pattern is not None and isinstance(result, Tensor):
        yield pattern, result


def list_integers(x: Any) -> tuple[int, ...]:
    """Return the integers in a constant argument; of a tensor or its metadata, the shape and the strides."""
    kind = type(x)
    if kind is int:
        return (x,)
    if kind is TensorMetadata:
        return *x.shape, *x.stride
    if kind is Tensor:
        return (*x.shape, *x.stride()) if x.layout is torch.strided and not x.is_nested else ()
    items = (x.start, x.stop, x.step) if kind is slice else x if kind in (tuple, list, torch.Size) else ()
    return tuple(itertools.chain.from_iterable(map(list_integers, items)))


def replace_integers(x: Any, integers: Sequence[Any]) -> Any:
    """Return a constant or metadata like ``x`` with other `list_integers`."""
    kind = type(x)
    if kind is TensorMetadata:
        return TensorMetadata(tuple(integers[: len(x.shape)]), tuple(integers[len(x.shape) :]), *x[2:])
    return torch.Size(integers) if kind is torch.Size else _fill_integers(x, iter(integers))


def _fill_integers(x: Any, integers: Iterator[Any]) -> Any:
    kind = type(x)
    if kind is slice:
        return slice(*_fill_integers((x.start, x.stop, x.step), integers))
    if kind in (tuple, list, torch.Size):
        return kind([_fill_integers(item, integers) for item in x])
    return next(integers) if kind is int else x


def describe_structure(slot: Slot) -> Any:
    """Return a key that is equal for matching slots of different logged steps, whatever their sizes."""
    if slot.role is SlotRole.PARAMETER:
        return id(slot.value), slot.value.requires_grad
    if slot.role is SlotRole.CONSTANT:
        return repr(_fill_integers(slot.value, itertools.repeat(0)))
    return slot.value and (slot.role is SlotRole.INPUT, slot.base, len(slot.value.shape), *slot.value[2:])


def copy_values_(target: Tensor, source: Tensor) -> Tensor:
    """Copy into a tensor that may be expanded, which `Tensor.copy_` rejects; return ``target``."""
    if 0 in target.stride():
        index = tuple(slice(None) if stride else slice(1) for stride in target.stride())
        target[index].copy_(source[index])
        return target
    return target.copy_(source)


def copy_results(*results: Tensor) -> list[Tensor]:
    """Return leaves with the values and strides of some results. As a call of a step, this only reads."""
    with torch.inference_mode(False):
        return [copy_values_(TensorMetadata.of(x).allocate(), x.detach()) for x in results]


def is_foreign_function(func: Any) -> bool:
    """Return whether a function that a mode has got is written in Python outside torch."""
    is_foreign = isinstance(func, FunctionType) and not str(func.__globals__.get("__name__")).startswith(_KNOWN_MODULES)
    return (
        is_foreign
        and func is not copy_results
        and all(func is not getattr(Tensor, name) for name in ("numpy", *LEGACY_METHODS))
    )


def is_in_place(func: Any) -> bool:
    """Return whether the name of a function says that it changes its first argument."""
    name = getattr(func, "__name__", "")
    return name == "__set__" or (name.endswith("_") and not name.endswith("__"))


def has_side_effect(func: Any, kwargs: Mapping[str, Any]) -> bool:
    """Return whether a call changes an argument, judging by its name and keywords."""
    if kwargs.get("out") is not None or kwargs.get("generator") is not None or kwargs.get("inplace"):
        return True
    return is_in_place(func) or getattr(func, "__name__", "") in _AUGMENTED_ASSIGNMENTS

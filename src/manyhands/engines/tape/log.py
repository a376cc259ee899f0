"""Logs the torch calls of a training step while torch computes them, and rejects steps that cannot be replayed."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Mapping, Sequence
from types import FunctionType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat import (
    FOREACH_PREFIX,
    EagerDispatchMode,
    dispatch_mode_count,
    gradient_hooks,
    has_saved_tensors_hooks,
    has_storage,
    is_in_forward_ad,
    is_in_transform,
    is_jit_tracing,
    operator_name,
    operator_namespace,
    push_dispatch_mode,
    remove_dispatch_mode,
    storage_id,
    tensor_version,
    view_base,
    without_function_modes,
)
from manyhands.engines.tape.calls import (
    END_OF_STEP,
    CallEffect,
    NestedArgument,
    Slot,
    SlotRole,
    TensorMetadata,
    Transcript,
    TranscriptCall,
    copy_values_,
    get_function_name,
    iter_slots,
)
from manyhands.engines.tape.ir import UnrecordableStep, flatten
from manyhands.engines.tape.recorder import find_changed_arguments, has_dynamic_shape

GENERATOR = torch.default_generator
MAX_CALLS = 20_000
#: For other dtypes there are no kernels.
TRAINED_DTYPES = (torch.float32,)
DESCRIPTIONS = frozenset({
    "size", "dim", "ndimension", "numel", "nelement", "shape", "ndim", "dtype", "device", "layout", "stride", "type",
    "requires_grad", "is_contiguous", "is_floating_point", "is_complex", "is_nested", "is_cuda", "is_cpu", "is_meta",
    "is_sparse", "is_mps", "is_xpu", "is_xla", "is_quantized", "is_mkldnn", "element_size", "itemsize", "get_device",
    "result_type", "__len__", "is_leaf", "is_same_size",
})  # fmt: skip
READS = frozenset({
    "item", "tolist", "numpy", "__array__", "__bool__", "__float__", "__int__", "__index__", "allclose", "equal",
    "is_nonzero",
})  # fmt: skip
#: A Python number as the second argument of these becomes an input of the program.
ARITHMETIC = frozenset({"add", "sub", "mul", "div", "add_", "sub_", "mul_", "div_", "__rsub__", "__rdiv__"})
#: These address memory, or read the tensors in a list without any operator.
UNSEEN_ACCESSES = frozenset({"as_strided", "as_strided_", "tensor", "as_tensor", "asarray", "new_tensor"})
FOREIGN_DRAWS = "the generator is seeded or drawn from between the step's own random numbers"
NUMBERS = (int, float, np.float64)
_CONSTANTS = (
    *(bool, int, float, str, type(None), type(...), np.number, np.bool_),
    *(torch.Size, torch.dtype, torch.device, torch.layout, torch.memory_format),
)


def is_plain_input(x: Any) -> bool:
    """Return whether ``x`` is an ordinary dense tensor on the CPU."""
    is_dense = type(x) in (Tensor, nn.Parameter) and x.is_cpu and x.layout is torch.strided and not x.is_nested
    return is_dense and has_storage(x) and not x.is_inference()


def is_observed(x: Tensor) -> bool:
    """Return whether a tensor has a gradient hook or retains its gradient."""
    return bool(gradient_hooks(x)) or x.retains_grad


def call_or_undo_draws(func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Any, bool]:
    """Call a torch function, and restore the random generator if it drew numbers (except for in-place dropout or
    RReLU). Return the result and whether the draws were undone, in which case the call must be repeated.
    """
    before = GENERATOR.get_state()
    result = func(*args, **kwargs)
    if torch.equal(before, GENERATOR.get_state()):
        return result, False
    name = get_function_name(func)
    if kwargs.get("inplace") or (name.endswith("_") and ("dropout" in name or "rrelu" in name)):  # once is enough
        return result, False
    GENERATOR.set_state(before)
    return result, True


class CallLog(EagerDispatchMode):
    """Logs the torch calls of one training step. As a dispatch mode it also sees which tensors each call mutates, and
    operators that run outside any logged call.

    After a `reason` is set, the step cannot be recorded; torch's results are never affected.
    """

    def __init__(self) -> None:
        super().__init__()
        self.transcript = Transcript()
        self.reason = ""
        #: The tensors and numbers from outside, and a copy of each input as it was at first.
        self.given: dict[int, Any] = {}
        self.copies: dict[int, Tensor] = {}
        #: The generator's state before the first draw.
        self.generator_state: Tensor | None = None
        self._expected_state: Tensor | None = None
        self._tensors: dict[int, tuple[weakref.ref[Tensor], int]] = {}  # by id, with their slots
        self._storages: dict[int, tuple[weakref.ref[Any], int, int]] = {}  # with their first slots and its offset
        self._versions: dict[int, int] = {}
        self._parameter_storages: set[int] = set()
        self._written: set[int] = set()  # the storages of inputs
        # Results without gradients may be changed by other means than operators.
        self._checksums: dict[int, tuple[weakref.ref[Tensor], str]] = {}
        self._exposed: list[Tensor] = []  # those of which NumPy has got an array
        self._is_in_call = self._has_written = self._has_selected = False
        self._operands: set[int] = set()  # the storages that operators have got in this call
        push_dispatch_mode(self)

    def close(self) -> None:
        """Remove this log from torch's stack of dispatch modes."""
        remove_dispatch_mode(self)

    def find_results(self) -> dict[int, Tensor]:
        """Return the result tensors of logged calls that are still alive, by slot number."""
        slots = self.transcript.slots
        alive = ((number, reference()) for reference, number in self._tensors.values())
        return {number: x for number, x in alive if x is not None and slots[number].role is SlotRole.RESULT}

    @property
    def has_drawn(self) -> bool:
        """Whether the calls so far draw random numbers."""
        return self.generator_state is not None

    def depends_on_step(self, x: Tensor) -> bool:
        """Return whether the values of ``x`` are computed by the step."""
        number = self._find_slot(x)
        if number is not None and self.transcript.slots[number].role is SlotRole.RESULT:
            return True
        return bool(self._written) and is_plain_input(x) and storage_id(x) in self._written

    def is_shared_with_step(self, x: Tensor) -> bool:
        """Return whether ``x`` depends on the step, or shares memory with one of its parameters."""
        return self.depends_on_step(x) or (is_plain_input(x) and storage_id(x) in self._parameter_storages)

    def differentiates_by_parameters(self) -> bool:
        """Return whether the step calls `torch.autograd.grad` on parameters."""
        calls = [call for call in self.transcript.calls if call.func is torch.autograd.grad]
        slots = self.transcript.slots
        return any(slots[n].role is SlotRole.PARAMETER for call in calls for n in iter_slots(call.arguments))

    def run_other(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run a torch call that uses no tensor of the step. Log it only if it draws random numbers after the step has,
        to preserve the order of draws.
        """
        if self._expected_state is None:
            return func(*args, **kwargs)
        result, is_undone = call_or_undo_draws(func, args, kwargs)
        return self.run(func, args, kwargs) if is_undone else result

    def run(
        self,
        func: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        replace: Callable[[Any], Any] | None = None,
    ) -> Any:
        """Run and log a torch call; return its result, passed through ``replace`` if that is given."""
        call = self._attempt(self._begin_call, func, args, kwargs)
        before = GENERATOR.get_state()
        self._is_in_call = True
        self._has_written = self._has_selected = False
        self._operands.clear()
        try:
            result = func(*args, **kwargs)
        except BaseException:
            self.reason = self.reason or f"{get_function_name(func)} has raised an error"
            raise
        else:
            result = result if replace is None else replace(result)
            self._attempt(self._end_call, call, [*args, *kwargs.values()], result, before)
            return result
        finally:
            self._is_in_call = False

    def finish(self, loss: Tensor) -> None:
        """Complete the log with the ``backward()`` call, checking that inputs and results have not been changed."""
        self.close()
        call = self._attempt(self._begin_call, END_OF_STEP, [loss], {})
        if call is not None:
            self._attempt(self._check_generator, GENERATOR.get_state())
            for number in self.copies.keys() - self.transcript.written:
                self._attempt(self._check_unchanged, number)
            for storage in self._checksums:
                self._attempt(self._check_checksum, storage)
            self._append(call._replace(effect=CallEffect.BACKWARD))

    def _attempt(self, method: Callable[..., Any], *args: Any) -> Any:
        was_in_call, self._is_in_call = self._is_in_call, True
        try:
            return None if self.reason else method(*args)
        except UnrecordableStep as error:
            self.reason = str(error)
            return None
        finally:
            self._is_in_call = was_in_call

    # -- calls -----------------------------------------------------------------------------------------------------

    def _begin_call(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> TranscriptCall:
        name, slots = get_function_name(func), self.transcript.slots
        if len(self.transcript.calls) >= MAX_CALLS:
            raise UnrecordableStep(f"the step has more than {MAX_CALLS:,} calls")
        if torch.is_autocast_enabled("cpu"):
            raise UnrecordableStep("the step uses autocast")
        if has_saved_tensors_hooks():
            raise UnrecordableStep("the step uses activation checkpointing or other hooks for saved tensors")
        if is_in_transform() or is_in_forward_ad() or is_jit_tracing() or dispatch_mode_count() > 1:
            raise UnrecordableStep("the step is traced or transformed")
        is_foreign = isinstance(func, FunctionType) and not str(func.__globals__.get("__name__")).startswith("torch")
        if is_foreign or name in UNSEEN_ACCESSES or name == "__set__":
            raise UnrecordableStep(
                "the step sets an attribute of a tensor" if name == "__set__" else f"the step calls {name}"
            )
        for x in flatten([args, *kwargs.values()]) if self._checksums else ():
            if is_plain_input(x) and storage_id(x) in self._checksums:
                self._check_checksum(storage_id(x))
        first_slot = len(slots)
        if name in ARITHMETIC and not kwargs and len(args) == 2 and type(args[1]) in NUMBERS and _is_float32(args[0]):
            arguments = self._encode(args[0], name), self._add_slot(Slot(SlotRole.NUMBER), args[1])
        else:
            arguments = tuple(self._encode(x, name) for x in (*args, *kwargs.values()))  # type: ignore[assignment]
        return TranscriptCall(func, arguments, tuple(kwargs), torch.is_grad_enabled(), first_slot)

    def _end_call(self, call: TranscriptCall, arguments: Sequence[Any], result: Any, state_before: Tensor) -> None:
        name = get_function_name(call.func)
        has_tensors = any(isinstance(x, Tensor) for x in flatten(result))
        if name in READS or (name == "__format__" and not arguments[0].dim()):
            if isinstance(result, np.ndarray):
                self._exposed.append(alias := arguments[0].detach())
                self._checksums[storage_id(alias)] = weakref.ref(alias), _compute_checksum(alias)
            return self._append(call._replace(effect=CallEffect.READS))
        if name in DESCRIPTIONS and not has_tensors:
            return self._append(call._replace(effect=CallEffect.DESCRIBES, result=self._encode(result, name)))
        if not has_tensors and not (name == "__setitem__" or (name.startswith(FOREACH_PREFIX) and self._has_written)):
            raise UnrecordableStep(f"the step calls {name}")
        for x in flatten(arguments):
            if isinstance(x, Tensor):
                self._check_argument(x, name, result)
        state = GENERATOR.get_state()
        if not torch.equal(state, state_before):
            self._check_generator(state_before)
            self.generator_state = state_before if self.generator_state is None else self.generator_state
            self._expected_state = state
            call = call._replace(effect=CallEffect.DRAWS)
        if self._has_selected:
            if call.effect is CallEffect.DRAWS or self._has_written:
                raise UnrecordableStep(f"the shapes inside {name} depend on values")
            call = call._replace(effect=CallEffect.SELECTS)
        call = call._replace(result=self._encode(result, name, is_result=True))
        for x in flatten(result):
            if isinstance(x, Tensor) and not x.requires_grad and self.depends_on_step(x):
                self._checksums[storage_id(x)] = weakref.ref(x), _compute_checksum(x)
        return self._append(call)

    def _check_checksum(self, storage: int) -> None:
        reference, checksum = self._checksums[storage]
        if (x := reference()) is not None and _compute_checksum(x) != checksum:
            raise UnrecordableStep("NumPy or an extension changes a result of the step")

    def _check_argument(self, x: Tensor, name: str, result: Any) -> None:
        number = self._find_slot(x)
        assert number is not None
        slot = self.transcript.slots[number]
        if not x.is_floating_point() and x is not result and x.numel() and storage_id(x) not in self._operands:
            raise UnrecordableStep(f"{name} reads sizes from a tensor")
        if slot.role is SlotRole.PARAMETER and name.endswith("_") and not name.endswith("__") and x is result:
            raise UnrecordableStep(f"the step calls {name} on a parameter")
        if slot.role is SlotRole.INPUT and (form := TensorMetadata.of(x)) != slot.value:
            gains_history = number in self.transcript.written and form[:3] == slot.value[:3] and view_base(x) is None
            if not gains_history:
                raise UnrecordableStep(f"{name} changes a tensor from outside the step")

    def _check_generator(self, state: Tensor) -> None:
        if self._expected_state is not None and not torch.equal(state, self._expected_state):
            raise UnrecordableStep(FOREIGN_DRAWS)

    def _check_unchanged(self, number: int) -> None:
        x, original = self.given[number], self.copies[number]
        if tensor_version(x) != self._versions[number] or not bool(((x == original) | (x != x)).all()):
            raise UnrecordableStep("an input is changed in place before backward")

    def _append(self, call: TranscriptCall) -> None:
        transcript = self.transcript
        new = tuple(map(_describe, transcript.slots[call.first_slot :]))
        transcript.calls.append(call)
        transcript.keys.append((call.func, call.arguments, call.keywords, call.has_grad, new))

    # -- slots -----------------------------------------------------------------------------------------------------

    def _encode(self, x: Any, name: str, *, is_result: bool = False) -> int | NestedArgument:
        if isinstance(x, Tensor):
            return self._encode_tensor(x, is_result=is_result)
        if _is_constant(x):
            return self._add_slot(Slot(SlotRole.CONSTANT, copy.deepcopy(x) if isinstance(x, list | tuple) else x))
        if type(x) in (list, tuple) or type(x).__module__ == "torch.return_types":
            return NestedArgument(type(x), tuple(self._encode(item, name, is_result=is_result) for item in x))
        raise UnrecordableStep(f"{name} takes or returns a {type(x).__name__}")

    def _encode_tensor(self, x: Tensor, *, is_result: bool) -> int:
        number = self._find_slot(x)
        if number is not None:
            if number in self.copies and number not in self.transcript.written and not is_result:
                self._check_unchanged(number)
            return number
        if not is_plain_input(x):
            raise UnrecordableStep("a tensor is sparse, of a subclass, made in inference mode, or not on the CPU")
        number = len(self.transcript.slots)
        self._tensors[id(x)] = weakref.ref(x), number
        base = self._find_base(x)
        if is_result:
            base = base or self._add_storage(x, number)
            return self._add_slot(
                Slot(SlotRole.RESULT, TensorMetadata.of(x), base[0], int(x.storage_offset()) - base[1])
            )
        if base is not None and self.transcript.slots[base[0]].role is SlotRole.RESULT:
            raise UnrecordableStep("a result reaches the step again under another name")
        if storage_id(x) in self._written:
            raise UnrecordableStep("two inputs share memory that the step changes")
        if x.requires_grad and x.dtype not in TRAINED_DTYPES:
            raise UnrecordableStep(f"the step trains a tensor of {x.dtype}")
        if base is None:
            self._add_storage(x, number)
        if type(x) is nn.Parameter:
            self._parameter_storages.add(storage_id(x))
            return self._add_slot(Slot(SlotRole.PARAMETER, x, number), x)
        if is_observed(x):
            raise UnrecordableStep("an input has a hook, or retains its gradient")
        form = TensorMetadata.of(x)
        self.copies[number] = copy_values_(form.allocate(), x.detach())
        self._versions[number] = tensor_version(x)
        return self._add_slot(Slot(SlotRole.INPUT, form, number), x)

    def _add_slot(self, slot: Slot, given: Any = None) -> int:
        slots = self.transcript.slots
        if given is not None:
            self.given[len(slots)] = given
        slots.append(slot)
        return len(slots) - 1

    def _find_slot(self, x: Tensor) -> int | None:
        reference, number = self._tensors.get(id(x), (None, None))
        return number if reference is not None and reference() is x else None

    def _find_base(self, x: Tensor) -> tuple[int, int] | None:
        """Return the first slot with the storage of ``x``, and its offset."""
        entry = self._storages.get(storage_id(x))
        return None if entry is None or entry[0]() is None else entry[1:]

    def _add_storage(self, x: Tensor, number: int) -> tuple[int, int]:
        self._storages[storage_id(x)] = weakref.ref(x.untyped_storage()), number, int(x.storage_offset())
        return number, int(x.storage_offset())

    # -- operators -------------------------------------------------------------------------------------------------

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if operator_namespace(func) not in ("aten", "prim", "profiler") and self._is_in_call:
            self.reason = self.reason or f"{func} is not one of torch's own operators"
        with without_function_modes():
            if not self.reason:
                self._watch_operator(func, args, kwargs)
            return func(*args, **kwargs)

    def _watch_operator(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self._has_selected |= has_dynamic_shape(func, args)
        for x in filter(is_plain_input, flatten([args, *kwargs.values()])):
            self._operands.add(storage_id(x))
            if not self._is_in_call and self.depends_on_step(x):
                self.reason = f"TorchScript or an extension calls {operator_name(func)} on a result of the step"
        for x in filter(is_plain_input, find_changed_arguments(func, args, kwargs)):
            self._has_written = True
            self._checksums.pop(storage_id(x), None)
            owners = [n for n, y in self.given.items() if isinstance(y, Tensor) and storage_id(y) == storage_id(x)]
            if any(self.transcript.slots[number].role is SlotRole.PARAMETER for number in owners):
                self.reason = "the step changes a parameter before backward"
            elif owners and self._is_in_call:
                if len(owners) > 1 or self.transcript.slots[owners[0]].value.requires_grad:
                    self.reason = "the step changes an input that has gradients or shares its memory"
                is_exposed = x.is_shared() or not x.untyped_storage().resizable()
                if is_exposed and operator_name(func) != "native_batch_norm":
                    self.reason = "the step changes memory that NumPy or another process may read"
                self.transcript.written.add(owners[0])
                self._written.add(storage_id(x))


def _compute_checksum(x: Tensor) -> str:
    return repr(x.sum().item())  # as text, since NaN equals nothing


def _is_float32(x: Any) -> bool:
    return isinstance(x, Tensor) and x.dtype is torch.float32


def _is_constant(x: Any) -> bool:
    if type(x) is slice:
        return all(map(_is_constant, (x.start, x.stop, x.step)))
    return isinstance(x, _CONSTANTS) or (type(x) in (list, tuple) and all(map(_is_constant, x)))


def _describe(slot: Slot) -> Any:
    """Return a key for a slot that is equal for matching slots of different logged steps."""
    if slot.role is SlotRole.PARAMETER:
        return id(slot.value)
    return repr(slot.value) if slot.role is SlotRole.CONSTANT else slot

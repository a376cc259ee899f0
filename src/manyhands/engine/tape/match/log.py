"""Logs the torch calls of a training step while torch computes them, and rejects steps that cannot be replayed."""

import copy
import functools
import weakref
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.call_watch import ADAPTING, get_function_name
from manyhands._internal.draws import (
    advance_generator,
    call_operator,
    find_seeded_overload,
    fork_generator,
    get_generator,
    repeat_draws,
)
from manyhands._internal.graph_switch import are_graphs_on
from manyhands._internal.host.process_memory import HeapWatch, list_file_mappings
from manyhands._internal.signal_errors import unless_signaled
from manyhands._internal.tensor_trees import is_parameter_type
from manyhands._internal.torch_compat.modes import (
    EagerDispatchMode,
    push_dispatch_mode,
    remove_dispatch_mode,
    without_function_modes,
)
from manyhands._internal.torch_compat.operators import FOREACH_PREFIX, call_composite, is_composite, operator_name
from manyhands._internal.torch_compat.tensors import storage_id, swap_storages, view_base
from manyhands.engine.operators import half_precision
from manyhands.engine.tape.backends import find_backend
from manyhands.engine.tape.backends.backend import Backend
from manyhands.engine.tape.backends.graphs import GraphBackend
from manyhands.engine.tape.defer import surroundings
from manyhands.engine.tape.defer.bounds import DroppedInputs, LargeInput, StepBounds, UnfollowableStep
from manyhands.engine.tape.defer.costs import measure_results_B
from manyhands.engine.tape.defer.exports import CHANGED_RESULT
from manyhands.engine.tape.defer.inputs import CHANGED_INPUT, get_version, has_special_gradient, is_plain_tensor
from manyhands.engine.tape.defer.placeholders import FOREIGN_USE
from manyhands.engine.tape.defer.weights import (
    CHANGED_PARAMETER,
    MAX_COPIED_B,
    find_costly_copy,
    has_concurrent_writers,
    is_exported,
    is_exposed,
)
from manyhands.engine.tape.ir import deferrable
from manyhands.engine.tape.ir.calls import (
    CallEffect,
    NestedArgument,
    Slot,
    SlotRole,
    TensorMetadata,
    Transcript,
    TranscriptCall,
    copy_results,
    copy_values_,
    describe_structure,
    is_foreign_function,
    iter_slots,
)
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.memory import compute_checksum
from manyhands.engine.tape.ir.reasons import Cause, ConcurrentDraw, Reason, UnrecordableStep
from manyhands.engine.tape.ir.switches import read_autocast, read_switches
from manyhands.engine.tape.match.arguments import list_number_places
from manyhands.engine.tape.match.device_calls import DeviceCalls
from manyhands.engine.tape.match.thresholds import ThresholdWatch
from manyhands.engine.tape.trace.graph import iter_nodes
from manyhands.engine.tape.trace.recorder import find_changed_arguments

EARLIER_GRAPH = Reason(
    "a tensor with gradients is computed before the model is called, or by an earlier region", Cause.LATE_START
)
NOT_ON_CPU = Reason("the model is not on the CPU", Cause.DEVICE)
NO_GRAPHS = Reason("the model is on a GPU, and MANYHANDS_GRAPHS=1 has not turned on CUDA graphs", Cause.DEVICE)
DESCRIPTIONS = frozenset({
    "size", "dim", "ndimension", "numel", "nelement", "shape", "ndim", "dtype", "device", "layout", "stride", "type",
    "requires_grad", "is_contiguous", "is_floating_point", "is_complex", "is_nested", "is_cuda", "is_cpu", "is_meta",
    "is_sparse", "is_mps", "is_xpu", "is_xla", "is_quantized", "is_mkldnn", "element_size", "itemsize", "get_device",
    "result_type", "__len__", "is_leaf", "is_same_size",
})  # fmt: skip
READS = frozenset(
    {"item", "tolist", "__bool__", "__float__", "__int__", "__index__", "allclose", "equal", "is_nonzero"}
)
EXPORTS = frozenset({"numpy", "__array__"})
#: These read values too, and return as many indices as those say. Their results are inputs of later calls.
SEARCHES = frozenset({"nonzero", "argwhere"})
#: These may return uninitialized memory. Any other function that only allocates fills its result without an operator.
FACTORIES = deferrable.ALLOCATIONS | {"new"}
#: These address memory, read the tensors in a list without any operator, or skip a check of values under a mode.
UNSEEN_ACCESSES = frozenset(
    {"as_strided", "as_strided_", "tensor", "as_tensor", "asarray", "new_tensor", "quantile", "nanquantile"}
)
#: The use of a view checks its whole storage, unless that is this many times as large. Backward checks all.
MAX_CHECKED_RATIO = 8
MAX_CHECKSUMMED_B = 2**20
_CHANGE_REASONS = {
    SlotRole.PARAMETER: CHANGED_PARAMETER,
    SlotRole.INPUT: CHANGED_INPUT,
    SlotRole.RESULT: CHANGED_RESULT,
}
_CONSTANTS = (
    *(bool, int, float, str, type(None), type(...), np.number, np.bool_),
    *(torch.Size, torch.dtype, torch.device, torch.layout, torch.memory_format),
)


def explain_device(device: torch.device) -> Reason:
    """Return why a device has no backend."""
    return NO_GRAPHS if device.type == "cuda" and not are_graphs_on() else NOT_ON_CPU


def find_kind_obstacle(parameter: Tensor) -> Reason | None:
    """Return why no step of a parameter's model can be native, judging by its device and dtype; or None."""
    if (backend := find_backend(parameter.device)) is None:
        return explain_device(parameter.device)
    has_kernels = backend.trains(parameter.dtype) or not parameter.is_floating_point()
    return None if has_kernels else Reason(f"the step trains a tensor of {parameter.dtype}", Cause.DTYPE)


class _Fingerprint(NamedTuple):
    """Differs if anything has changed a tensor."""

    checksum: int
    version: int = 0
    layout: object = None


@dataclass
class _CallOperators:
    """What the operators of one call have done."""

    #: The base slots of the call's arguments, and those that may have changed since an earlier call.
    bases: set[int] = field(default_factory=set)
    unchecked: set[int] = field(default_factory=set)
    #: Those that compute values, and the storages that any have got.
    called: list[Any] = field(default_factory=list)
    operands: set[int] = field(default_factory=set)
    #: The base slots that they have written.
    writes: set[int] = field(default_factory=set)
    differentiates: bool = False
    are_deferrable: bool = True
    generator: torch.Generator | None = None
    estimates: list[tuple[float, float]] = field(default_factory=list)

    def only_allocate(self) -> bool:
        names = set(map(deferrable.get_name, self.called))
        return bool(names) and names <= deferrable.ALLOCATIONS and not self.writes


class CallLog(EagerDispatchMode):
    """Logs the torch calls of one training step. As a dispatch mode it also sees which tensors each call mutates, and
    operators that run outside any logged call.

    After a `reason` is set, the step cannot be recorded; torch's results are never affected.
    """

    #: The functions whose numbers have changed from step to step.
    changing: Container[Any] = ()
    affordable_calls = float("inf")

    def __init__(self, context: surroundings.Surroundings, backend: Backend) -> None:
        super().__init__()
        self.context = context
        self.backend = backend
        self.transcript = Transcript(device=backend.device)
        self.reason: Reason | None = None
        #: The position and function of the call that is to blame, if the calls before it could be a region.
        self.cut: tuple[int, Any] | None = None
        self.has_large_inputs = False
        #: The operators so far whose shapes depend on values.
        self.varying_shapes = 0
        self._func: Any = None
        self._heap = HeapWatch()
        #: The tensors and numbers from outside, and the first values of those that the step changes.
        self.given: dict[int, Any] = {}
        self.initial: dict[int, Tensor] = {}
        #: The generator's state before each call that may draw.
        self.states: dict[int, Any] = {}
        #: The storages of the results that NumPy has got, by base slot.
        self.exported: dict[int, torch.UntypedStorage] = {}
        self._tensors: dict[int, tuple[weakref.ref[Tensor], int]] = {}  # by id, with their slots
        self._bases: dict[int, weakref.ref[Any]] = {}  # the storage of each base slot
        self._storages: dict[int, list[int]] = {}  # the base slots in each storage
        self._fingerprints: dict[int, _Fingerprint] = {}  # by base slot
        self._list_files = functools.cache(list_file_mappings)
        self._products: set[Any] = set()
        self._bounds = StepBounds()
        self._thresholds = ThresholdWatch(self.transcript)
        self._operators = _CallOperators()
        self._device_calls = (
            DeviceCalls(backend, self.transcript, self.states) if isinstance(backend, GraphBackend) else None
        )
        self.is_in_call = self._is_checking = False
        push_dispatch_mode(self)

    def close(self) -> None:
        """Remove this log from this thread's stack of dispatch modes, if that is possible now."""
        # Leaving inference mode restores the dispatcher's state, and with it the keys of a mode that is gone.
        if torch.is_inference_mode_enabled() == self.context.is_inference:
            remove_dispatch_mode(self)

    def find_results(self) -> dict[int, Tensor]:
        """Return the result tensors of logged calls that are still alive, by slot number."""
        slots = self.transcript.slots
        alive = ((number, reference()) for reference, number in self._tensors.values())
        return {number: x for number, x in alive if x is not None and slots[number].role is SlotRole.RESULT}

    def is_result(self, x: Tensor) -> bool:
        """Return whether ``x`` is computed by the step, or has got its history there."""
        number = self._find_slot(x)
        if number is None:
            return False
        return self.transcript.slots[number].role is SlotRole.RESULT or number in self.transcript.gaining_history

    def has_seen(self, x: Tensor) -> bool:
        """Return whether a logged call has taken or returned ``x``."""
        return self._find_slot(x) is not None

    def is_shared_with_step(self, x: Tensor) -> bool:
        """Return whether ``x`` is a result of the step, or shares memory with a parameter or with what it writes."""
        slots, written = self.transcript.slots, self.transcript.written
        bases = self._find_bases(x) if is_plain_tensor(x) else ()
        return self.is_result(x) or any(n in written or slots[n].role is not SlotRole.INPUT for n in bases)

    def differentiates_by_parameters(self) -> bool:
        """Return whether the step calls `torch.autograd.grad` on parameters."""
        calls = [call for call in self.transcript.calls if call.func is torch.autograd.grad]
        slots = self.transcript.slots
        return any(slots[n].role is SlotRole.PARAMETER for call in calls for n in iter_slots(call.arguments))

    def run(
        self,
        func: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        replace: Callable[[Any], Any] | None = None,
        *,
        state: Any = None,
    ) -> Any:
        """Run and log a torch call; return its result, passed through ``replace`` if that is given.

        A call that has drawn before does so again from that ``state`` of the generator.
        """
        call = self._attempt(self._begin_call, func, args, kwargs)
        if call is None:
            self.close()
        else:
            bases = self.transcript.find_bases(call)
            self._operators = _CallOperators(bases, {base for base in bases if base < call.first_slot})
            self._operators.differentiates = func is torch.autograd.grad
        self.is_in_call = True
        try:
            with repeat_draws(state):
                result = func(*args, **kwargs)
        except BaseException:
            self.reason = self.reason or Reason(f"{get_function_name(func)} has raised an error")
            raise
        else:
            self._is_checking = True
            result = result if replace is None else replace(result)
            if type(result) in (bool, float) and replace is None:  # a repeated call comes from no place of the script
                self._attempt(self._thresholds.note_read, call, result)
            self._attempt(self._thresholds.note_call, func, args, result)
            self._attempt(self._end_call, call, [*args, *kwargs.values()], result)
            return result
        finally:
            self.is_in_call = self._is_checking = False

    def finish(self, ending: Any, args: Sequence[Tensor]) -> None:
        """Complete the log with its last call, checking that inputs and results have not been changed."""
        self.close()
        call = self._attempt(self._begin_call, ending, args, {})
        if call is not None:
            self._attempt(self._bounds.check_inputs)
            self._attempt(self._check_exposed)
            self._attempt(self._check_histories)
            for number in self._fingerprints:
                self._attempt(self._check_unchanged, number)
            self._append(call._replace(effect=CallEffect.ENDS))

    def _check_exposed(self) -> None:
        if not self.backend.is_host:
            if any(isinstance(x, Tensor) and is_exported(x) for x in self.given.values()):
                raise UnfollowableStep("another library can write to a tensor of the step", Cause.SHARED_MEMORY)
        elif (number := find_costly_copy(self.transcript, self._list_files)) is not None:
            raise LargeInput(number, "a parameter that NumPy or another process can write", Cause.SHARED_MEMORY)

    def _attempt(self, method: Callable[..., Any], *args: Any) -> Any:
        self._is_checking = True
        try:
            return None if self.reason else method(*args)
        except UnrecordableStep as error:
            self.reason = Reason.of(error)
            calls = self.transcript.calls
            is_inside = torch.is_inference_mode_enabled() != self.context.is_inference  # where no region can end
            if not (isinstance(error, UnfollowableStep) or is_inside) and callable(self._func):
                self.cut = len(calls), self._func
            self.has_large_inputs = isinstance(error, LargeInput | DroppedInputs)
            if isinstance(error, LargeInput):
                uses = ((i, x.func) for i, x in enumerate(calls) if error.slot in self.transcript.find_bases(x))
                self.cut = next(uses, self.cut)
            return None
        except unless_signaled(RuntimeError) as error:  # torch will not describe some views once their base has changed
            self.reason = Reason(f"a tensor cannot be inspected ({str(error).partition('.')[0]})")
            return None
        finally:
            self._is_checking = False

    # -- calls -----------------------------------------------------------------------------------------------------

    def _begin_call(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TranscriptCall:
        name, slots = get_function_name(func), self.transcript.slots
        self._func = func
        self._bounds.add_call(self.affordable_calls)
        context = self.context if isinstance(func, str) else self.context.admit_inference()
        if obstacle := surroundings.find_obstacle(context, own_modes=callable(func)):
            raise UnfollowableStep(obstacle)
        if name == "grad_fn":  # that of a region has other inputs than torch's
            raise UnfollowableStep("the step calls grad_fn", Cause.CALL)
        if name == "__set__":
            raise UnrecordableStep("the step sets an attribute of a tensor")
        if is_foreign_function(func) or name in UNSEEN_ACCESSES:
            raise UnrecordableStep(f"the step calls {name}", Cause.CALL)
        if kwargs.get("sparse") or kwargs.get("sparse_grad"):
            is_trained = any(isinstance(x, Tensor) and x.requires_grad for x in (*args, *kwargs.values()))
            if is_trained and torch.is_grad_enabled():
                raise UnrecordableStep(f"{name} has a sparse gradient", Cause.CALL)
        first_slot = len(slots)
        numbers = list_number_places(func, args, kwargs, self.changing, is_host=self.backend.is_host)
        arguments = tuple(
            self._add_slot(Slot(SlotRole.NUMBER), x) if place in numbers else self._encode(x, name)
            for place, x in enumerate((*args, *kwargs.values()))
        )
        if func is torch.autograd.grad and self.transcript.has_history:
            # It may pass through an earlier graph, which cannot be played again.
            raise (UnfollowableStep if kwargs.get("create_graph") else UnrecordableStep)(EARLIER_GRAPH)
        if context.hooks and not self.backend.is_native:
            raise UnfollowableStep(surroundings.CHECKPOINT)
        device = self.backend.device
        call = TranscriptCall(
            func,
            arguments,
            tuple(kwargs),
            torch.is_grad_enabled(),
            first_slot,
            switches=read_switches(func, device),
            autocast=read_autocast(device),
            device=device,
        )
        if self._device_calls is not None:
            self._device_calls.begin_call(call)
        return call

    def _end_call(self, call: TranscriptCall, arguments: Sequence[Any], result: Any) -> None:
        name, transcript, operators = get_function_name(call.func), self.transcript, self._operators
        has_tensors = any(isinstance(x, Tensor) for x in flatten(result))
        if name in EXPORTS:
            (base,) = transcript.find_bases(call)
            if transcript.is_alias(base):
                raise UnrecordableStep("the step hands memory of a parameter or an input to NumPy")
            if swap_storages is None:
                raise UnrecordableStep("this torch cannot replay a step that hands memory to NumPy")
            self.exported[base] = arguments[0].untyped_storage()
            return self._append(call._replace(effect=CallEffect.EXPORTS))
        if (
            name in READS
            or call.func is copy_results
            or (name in SEARCHES and "out" not in call.keywords)
            or (name == "__format__" and not arguments[0].dim())
        ):
            return self._append(call._replace(effect=CallEffect.READS))
        if name in DESCRIPTIONS and not has_tensors:
            return self._append(call._replace(effect=CallEffect.DESCRIBES, result=self._encode(result, name)))
        if not has_tensors and not (name == "__setitem__" or (name.startswith(FOREACH_PREFIX) and operators.writes)):
            raise UnrecordableStep(f"the step calls {name}", Cause.CALL)
        if self._device_calls is not None:
            self._device_calls.check_call()
        for operator in operators.called:
            self.backend.require_listed(operator)
        for x in flatten(arguments):
            if isinstance(x, Tensor):
                self._check_argument(x, name, result)
        inputs = sorted(operators.writes & transcript.written)
        call = call._replace(allocates=name in FACTORIES and operators.only_allocate())
        call = call._replace(
            effect=CallEffect.COMPUTES
            if operators.are_deferrable and transcript.statistics.issuperset(inputs)
            else CallEffect.RUNS,
            result=self._encode(call.initialize(result), name, is_result=True),
            draws=len(transcript.calls) in self.states,
            writes=tuple(operators.writes),
            estimates=tuple(operators.estimates),
            increments=tuple(n for n in inputs if get_version(self.given[n]) != self._fingerprints[n].version),
            gives_history=tuple(
                n for n in inputs if self.given[n].requires_grad and n not in transcript.gaining_history
            ),
        )
        if type(result) is Tensor:
            self._thresholds.note_result(call, result, operators.called)
        call = call._replace(effect=CallEffect.RUNS) if call.gives_history else call
        transcript.gaining_history.update(call.gives_history)
        self._fingerprints |= {number: self._take_fingerprint(number) for number in call.writes}
        return self._append(call)

    def _check_argument(self, x: Tensor, name: str, result: Any) -> None:
        number = self._find_slot(x)
        assert number is not None
        slot = self.transcript.slots[number]
        is_operand = storage_id(x) in self._operators.operands
        if not (x.is_floating_point() or x is result or is_operand or name in ADAPTING) and x.numel():
            raise UnrecordableStep(f"{name} reads sizes from a tensor", Cause.CALL)
        if slot.role is SlotRole.PARAMETER:
            if name.endswith("_") and not name.endswith("__") and x is result:
                raise UnrecordableStep(f"the step calls {name} on a parameter", Cause.CALL)
        elif (form := TensorMetadata.of(x))[:3] != slot.value[:3]:
            raise UnrecordableStep(f"{name} changes the shape of a tensor in place")
        elif slot.role is SlotRole.INPUT and form != slot.value:
            gains_history = number in self.transcript.written and not x.is_leaf and view_base(x) is None
            if not gains_history:
                raise UnrecordableStep(f"{name} changes a tensor from outside the step")

    def _check_histories(self) -> None:
        inputs = set(self.transcript.find_slots(SlotRole.INPUT)) - self.transcript.gaining_history
        if any(map(self._bounds.has_node, iter_nodes(self.given[number] for number in inputs))):
            raise UnrecordableStep(FOREIGN_USE)

    def _take_fingerprint(self, base: int) -> _Fingerprint:
        if (x := self.given.get(base)) is not None and not self.backend.is_host:
            return _Fingerprint(0, get_version(x), (x.data_ptr(), TensorMetadata.of(x)))
        if x is not None:
            # As in a replay, the version has to show changes of a large parameter that only torch can write.
            is_sampled = (
                is_parameter_type(type(x)) and x.nbytes > MAX_CHECKSUMMED_B and not is_exposed(x, self._list_files)
            )
            checksum = compute_checksum(x.detach()[0] if is_sampled else x)
            return _Fingerprint(checksum, get_version(x), (x.data_ptr(), TensorMetadata.of(x)))
        storage = self._bases[base]()
        return self._fingerprints[base] if storage is None else _Fingerprint(compute_checksum(storage))

    def _check_unchanged(self, base: int) -> None:
        if base in self._fingerprints and self._take_fingerprint(base) != self._fingerprints[base]:
            raise UnfollowableStep(_CHANGE_REASONS[self.transcript.slots[base].role])

    def _append(self, call: TranscriptCall) -> None:
        transcript = self.transcript
        new = tuple(map(describe_structure, transcript.slots[call.first_slot :]))
        if torch.is_inference_mode_enabled() > self.context.is_inference and not self.reason:
            has_new_memory = any(slot.base >= call.first_slot for slot in transcript.slots[call.first_slot :])
            if has_new_memory or not call.ignores_inference:
                raise UnfollowableStep(surroundings.INFERENCE)
        transcript.keys.append(
            (call.func, call.arguments, call.keywords, call.has_grad, call.switches, call.autocast, new)
        )
        transcript.calls.append(call if self._device_calls is None else self._device_calls.complete(call))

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
        if not is_plain_tensor(x) or x.device != self.backend.device:
            raise UnrecordableStep("a tensor is sparse, of a subclass, made in inference mode, or on another device")
        if (number := self._find_slot(x)) is not None:
            return number
        slots = self.transcript.slots
        number = len(slots)
        self._tensors[id(x)] = weakref.ref(x), number
        bases = self._find_bases(x)
        if is_result and bases:
            # The derivatives by the parts of a ``cat`` are views of one new tensor.
            is_sibling = self._operators.differentiates and len(bases) == 1
            if not is_sibling and len(bases := [base for base in bases if base in self._operators.bases]) != 1:
                raise UnrecordableStep("a call returns a view of one of several tensors that share memory")
            return self._add_slot(Slot(SlotRole.RESULT, TensorMetadata.of(x), bases[0]))
        if any(slots[base].role is SlotRole.RESULT for base in bases):
            raise UnrecordableStep("a result reaches the step again under another name")
        if not self.transcript.written.isdisjoint(bases):
            raise UnrecordableStep("two inputs share memory that the step changes")
        if not is_result:
            _check_given(x, self.backend)
        if x.is_cpu:
            half_precision.note_use(x.dtype)
        self._bases[number] = weakref.ref(x.untyped_storage())
        self._storages[storage_id(x)] = [*bases, number]
        if is_result:
            self._add_slot(Slot(SlotRole.RESULT, TensorMetadata.of(x), number))
            self._bounds.add_work(x)
        elif is_parameter_type(type(x)):
            self._add_slot(Slot(SlotRole.PARAMETER, x, number), x)
            self._bounds.add_work(x)
            if has_concurrent_writers(x):
                return number
        else:
            self._add_slot(Slot(SlotRole.INPUT, TensorMetadata.of(x), number), x)
            self._bounds.add_input(number, self.given)
        self._fingerprints[number] = self._take_fingerprint(number)
        return number

    def _add_slot(self, slot: Slot, given: Any = None) -> int:
        slots = self.transcript.slots
        if given is not None:
            self.given[len(slots)] = given
        slots.append(slot)
        return len(slots) - 1

    def _find_slot(self, x: Tensor) -> int | None:
        reference, number = self._tensors.get(id(x), (None, 0))
        is_known = reference is not None and reference() is x
        return number if is_known and number < len(self.transcript.slots) else None  # a rejected tensor has none

    def _find_bases(self, x: Tensor) -> list[int]:
        """Return the base slots with the storage of ``x``. Parameters in a flat buffer share one, as inputs may."""
        bases = self._storages.get(storage_id(x))
        return bases if bases and self._bases[bases[0]]() is not None else []

    # -- operators -------------------------------------------------------------------------------------------------

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with without_function_modes():
            if not self.reason and not self._is_checking:
                if torch.is_inference_mode_enabled() and self.is_in_call and is_composite(func):
                    with self:  # inference mode skips the layer that takes such operators apart
                        return call_composite(func, args, kwargs)
                operands = list(filter(is_plain_tensor, flatten([args, *kwargs.values()])))
                if self.is_in_call:
                    self._attempt(self._watch_operator, func, args, kwargs, operands)
                elif any(map(self.is_result, operands)):
                    self.reason = Reason(
                        f"TorchScript or an extension calls {operator_name(func)} on a result of the step",
                        Cause.COMPILED,
                    )
                elif self._device_calls is not None:
                    self._watch_outside(func, args, kwargs)
                result = self._run_operator(func, args, kwargs)
                if self.is_in_call and not self.reason and not deferrable.is_view(func):
                    time_s, saved_s = self.backend.estimate_operator(func, args, result)
                    self._operators.estimates.append((time_s, time_s if self._repeats(func, operands) else saved_s))
                    self._heap.note(measure_results_B(result) * self.backend.is_host)
                return result
            return func(*args, **kwargs)

    def _watch_outside(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Notice a write that no version counts, where no checksum would."""
        if any(map(self._find_bases, filter(is_plain_tensor, find_changed_arguments(func, args, kwargs)))):
            self.reason = CHANGED_INPUT

    def _run_operator(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        if not self.is_in_call or self.reason:
            return func(*args, **kwargs)
        if self._device_calls is not None:
            return self._device_calls.run_operator(func, args, kwargs, self._find_bases)
        return self._draw(func, args, kwargs) if find_seeded_overload(func) else func(*args, **kwargs)

    def _draw(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run a random operator so that it surely continues from the state that is logged for its call."""
        own = self._operators.generator or fork_generator(self.states[len(self.transcript.calls)])
        self._operators.generator, before = own, own.get_state()
        if func is not torch.ops.aten.rrelu_with_noise_.default:  # the one that reads what it overwrites
            result = call_operator(func, args, kwargs, own)
            if advance_generator(get_generator(), before, own.get_state()):
                return result
            self.reason, self.cut = ConcurrentDraw().reason, (len(self.transcript.calls), self._func)
        return func(*args, **kwargs)

    def _repeats(self, func: Any, operands: Sequence[Tensor]) -> bool:
        """Return whether an operator is a product that an earlier call seems to have computed."""
        if deferrable.get_name(func) not in deferrable.REUSED_PRODUCTS or not self.backend.is_native:
            return False
        key = func, *((*self._find_bases(x), x.storage_offset(), x.shape, get_version(x)) for x in operands)
        is_known = key in self._products and all(map(self._find_bases, operands))
        self._products.add(key)
        return is_known

    def _watch_operator(
        self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], operands: list[Tensor]
    ) -> None:
        operators = self._operators
        operators.operands.update(map(storage_id, operands))
        if deferrable.is_view(func):
            return
        operators.called.append(func)
        if not self.backend.is_deferrable(func, args):
            operators.are_deferrable = False
            self.varying_shapes += deferrable.has_varying_shape(func, operands)
            if torch.Tag.nondeterministic_seeded in func.tags:
                self.states.setdefault(len(self.transcript.calls), get_generator().get_state())
        for x in operands:
            for base in self._operators.unchecked.intersection(self._find_bases(x)):
                whole_B = self.given[base].nbytes if base in self.given else x.untyped_storage().nbytes()
                if whole_B <= max(MAX_CHECKED_RATIO * x.nbytes, MAX_COPIED_B):
                    self._operators.unchecked.remove(base)
                    self._check_unchanged(base)
        for x in filter(is_plain_tensor, find_changed_arguments(func, args, kwargs)):
            if (bases := self._find_bases(x)) and bases[0] not in operators.writes:
                self._watch_write(bases)

    def _watch_write(self, bases: Sequence[int]) -> None:
        base, slots = bases[0], self.transcript.slots
        if any(slots[number].role is SlotRole.PARAMETER for number in bases):
            raise UnrecordableStep(CHANGED_PARAMETER)
        if base in self.exported:
            raise UnrecordableStep("the step changes a result that NumPy may read")
        if slots[base].role is SlotRole.INPUT and base not in self.initial:
            if len(bases) > 1 or slots[base].value.requires_grad:
                raise UnrecordableStep("the step changes an input that has gradients or shares its memory")
            self._bounds.check_inputs()
            self.initial[base] = copy_values_(slots[base].value.allocate(), self.given[base].data)
            self.transcript.written.add(base)
        if base in self._operators.unchecked:
            self._operators.unchecked.remove(base)
            self._check_unchanged(base)
        self._operators.writes.add(base)


def _check_given(x: Tensor, backend: Backend) -> None:
    """Raise `UnrecordableStep` unless a step can take this parameter or input."""
    if x.requires_grad and not backend.trains(x.dtype):
        raise UnrecordableStep(f"the step trains a tensor of {x.dtype}", Cause.DTYPE)
    if is_parameter_type(type(x)) and x.is_inference():
        raise UnfollowableStep("a parameter was made in inference mode")
    if not is_parameter_type(type(x)) and has_special_gradient(x):
        raise UnrecordableStep("an input has a hook, retains its gradient, or is a view from under no_grad", Cause.HOOK)


def _is_constant(x: Any) -> bool:
    if type(x) is slice:
        return all(map(_is_constant, (x.start, x.stop, x.step)))
    return isinstance(x, _CONSTANTS) or (type(x) in (list, tuple) and all(map(_is_constant, x)))

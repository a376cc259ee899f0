"""Notices changes of parameters between a deferred call and the program, which reads them where they lie.

A torch call on the step's thread that changes one ends the deferral first, as does another thread's access to its
``data``. That leaves NumPy, other processes, and other threads' calls. So small parameters, and those that NumPy
or another process can write, are copied at the start of a step and compared at each use. Copying the others would take
three more passes over them; only their version and their first bytes are compared.
"""

import functools
import operator
import warnings
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.host.process_memory import FileMapping, list_file_mappings
from manyhands._internal.torch_compat.tensors import has_storage, make_layout_check, storage_id, tensor_version
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.defer.bounds import FREE_INPUTS_B
from manyhands.engine.tape.defer.costs import BYTE_S, StepCost
from manyhands.engine.tape.defer.recovery import Edit
from manyhands.engine.tape.ir import memory
from manyhands.engine.tape.ir.calls import CallEffect, SlotRole, Transcript
from manyhands.engine.tape.ir.memory import measure_span_B
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.ir.switches import use_autocast

CHANGED_PARAMETER = Reason("the step changes a parameter before backward", Cause.EARLY_EDIT)
LATE_READ = (
    "Another thread or an extension has changed a parameter between the model's call and backward(). This step's "
    "forward pass uses the new values, unlike PyTorch's. Change parameters between steps."
)
MAX_COPIED_B = 2**14
SAMPLE_B = 2**10
_requires_grad = operator.attrgetter("requires_grad")


@dataclass
class _Exposure:
    """Who can write to a storage of parameters without torch."""

    #: Whether somebody may, for as long as it lives.
    is_permanent: bool
    #: The tensors behind its live NumPy arrays, by `id`.
    arrays: dict[int, weakref.ref[Tensor]] = field(default_factory=dict)

    def make_permanent(self) -> None:
        if not self.is_permanent:
            self.is_permanent, _latest_change[0] = True, object()

    def add_array(self, x: Tensor) -> None:
        key = id(x)

        def remove(_: object) -> None:
            self.arrays.pop(key, None)
            _latest_change[0] = object()

        self.arrays[key], _latest_change[0] = weakref.ref(x, remove), object()

    def includes(self, start: int, size_B: int) -> bool:
        tensors = (x for reference in list(self.arrays.values()) if (x := reference()) is not None)
        return self.is_permanent or any(-measure_span_B(x) < x.data_ptr() - start < size_B for x in tensors)


_exposures: weakref.WeakKeyDictionary[torch.UntypedStorage, _Exposure] = weakref.WeakKeyDictionary()
_concurrent: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()
#: Has a new object after each change of any exposure.
_latest_change = [object()]
_get_state = operator.attrgetter("is_permanent", "arrays")


def allow_concurrent_writes(flat: Tensor) -> None:
    """Declare that other workers write to the parameters in this buffer at any time, and that any values will do."""
    _concurrent[id(flat)] = flat


def has_concurrent_writers(parameter: Tensor) -> bool:
    """Return whether a parameter lies in a buffer from `allow_concurrent_writes`."""
    return any(storage_id(x) == storage_id(parameter) for x in list(_concurrent.values()))


def note_private(parameter: Tensor) -> None:
    """Declare that only torch has the new storage of a parameter, although it is a slice that cannot be resized."""
    _exposures[parameter.untyped_storage()] = _Exposure(False)


def note_array(array: Any) -> None:
    """Note a result of `Tensor.numpy`, which may share the memory of parameters."""
    x = getattr(array, "base", None)
    if isinstance(x, Tensor) and (exposure := _exposures.get(x.untyped_storage())) is not None:
        exposure.add_array(x)


def note_export(x: Tensor) -> None:
    """Note that another library has got the memory of a tensor, for an unknown time."""
    if has_storage(x):
        _exposures.setdefault(x.untyped_storage(), _Exposure(True)).make_permanent()


def is_exposed(parameter: Tensor, list_files: Callable[[], list[FileMapping]]) -> bool:
    """Return whether NumPy or another process can write to a parameter, given the files that are mapped."""
    return _find_exposures([parameter], list_files)[0].includes(parameter.data_ptr(), measure_span_B(parameter))


def is_exported(x: Tensor) -> bool:
    """Return whether another library has the memory of a tensor on a GPU, because it has given or taken that."""
    return _find_exposures([x], list)[0].is_permanent


def find_costly_copy(transcript: Transcript, list_files: Callable[[], list[FileMapping]]) -> int | None:
    """Return the slot of the largest exposed parameter, if watching all of them takes more than a program gains."""
    parameters = {n: transcript.slots[n].value for n in transcript.find_slots(SlotRole.PARAMETER)}
    large = {n: p for n, p in parameters.items() if p.nbytes > MAX_COPIED_B and not has_concurrent_writers(p)}
    sizes_B = {n: p.nbytes for n, p in large.items() if is_exposed(p, list_files)}
    if sum(sizes_B.values()) <= FREE_INPUTS_B:
        return None
    calls = [call for call in transcript.calls if call.effect is not CallEffect.ENDS]
    # Each is copied at the start, and compared at each use and at the end.
    read_B = 2 * sum(sizes_B.values()) + sum(sizes_B.get(n, 0) for call in calls for n in transcript.find_bases(call))
    is_costly = BYTE_S * read_B > StepCost.of(Transcript(calls, transcript.slots)).gain_s
    return max(sizes_B, key=sizes_B.__getitem__) if is_costly else None


def _find_exposures(parameters: Iterable[Tensor], list_files: Callable[[], list[FileMapping]]) -> list[_Exposure]:
    storages = [parameter.untyped_storage() for parameter in parameters]
    for storage in storages:
        if storage not in _exposures:
            # Torch does not resize memory that came from NumPy or went there, nor checkpoints and our shared segments.
            address = storage.data_ptr()
            _exposures[storage] = _Exposure(
                not (storage.resizable() or any(address in x.addresses for x in list_files()))
            )
        if storage.is_shared() and storage.device.type == "cpu":
            _exposures[storage].make_permanent()
    return [_exposures[storage] for storage in storages]


def _get_layout(x: Tensor) -> object:
    """Return what a program assumes of a parameter at any address; FSDP frees one by resizing its storage."""
    return x.shape, x.stride(), x.dtype, x.device, x.untyped_storage().nbytes() > 0


class StepWeights:
    """The parameters of one recorded step."""

    def __init__(self, transcript: Transcript, arena: Arena, *, is_inference: bool) -> None:
        self._transcript = transcript
        self._numbers = transcript.find_slots(SlotRole.PARAMETER)
        self.parameters: list[Tensor] = [transcript.slots[number].value for number in self._numbers]
        self.storages: set[int] = set()
        self._aliases = [parameter.detach() for parameter in self.parameters]
        self._first_storages: list[Any] = list(map(Tensor.untyped_storage, self._aliases))
        self._layouts = list(map(_get_layout, self.parameters))
        self._on_move: Callable[[], None] | None = None
        self._requires_grad = list(map(_requires_grad, self.parameters))
        pairs = zip(self._numbers, self.parameters, strict=True)
        self._watched = {number: p for number, p in pairs if p.numel() and not has_concurrent_writers(p)}
        self._addresses: list[int] = []
        self._last_held: list[weakref.ref[torch.UntypedStorage]] = []
        self._locate()
        self._held: Collection[torch.UntypedStorage] = ()
        self._arena = arena
        self._copies: dict[int, torch.UntypedStorage] = {}  # by slot
        self._blocks: dict[int, bytes] = {}
        self._versions: list[int] | None = None  # since the step began
        #: For each call, the `memory` table of the parameters on which it depends.
        self.tables: list[bytes] = []
        #: Whether the step should be logged again, as when parameters have been exposed that cost much to watch.
        self.are_outdated = False
        #: Whether the program may read them after any later pause. It is set before the first step.
        self.are_read_late = False
        with torch.inference_mode(is_inference), use_autocast(transcript.calls[0].autocast, transcript.device):
            self._has_layouts = make_layout_check(self.parameters)
        self._watched_list = list(self._watched.values())
        self._has_addresses = w.yields(Tensor.data_ptr, self.parameters, self._addresses)
        self._are_unchanged = w.make_table("are_unchanged", ["weights"], self.plan_unchanged(w.argument(0)))

    def _locate(self) -> None:
        self.storages.clear()
        self.storages.update(map(storage_id, self.parameters))
        self._addresses[:] = map(Tensor.data_ptr, self.parameters)
        self._last_held[:] = map(weakref.ref, map(Tensor.untyped_storage, self.parameters))
        self._exposures = _find_exposures(self._watched.values(), functools.cache(list_file_mappings))
        self._distinct_exposures = list({id(x): x for x in self._exposures}.values())
        self._planned_for: object = None
        self._seen_change: object = None

    def allow_moves(self, on_move: Callable[[], None]) -> None:
        """Let the parameters change their memory between runs, and hold it only during one. ``on_move`` is called now,
        and before a run that finds them elsewhere.
        """
        self._on_move = on_move
        self._aliases = []
        self._first_storages[:] = [None] * len(self.parameters)  # earlier tables refer to this list
        on_move()

    @property
    def may_move(self) -> bool:
        """Whether `allow_moves` was called."""
        return self._on_move is not None

    def need_moves(self) -> bool:
        """Return whether only the lack of `allow_moves` keeps the parameters from fitting."""
        return self._on_move is None and self.have_moved() and list(map(_get_layout, self.parameters)) == self._layouts

    def have_moved(self) -> bool:
        """Return whether a parameter has another layout than it was recorded with, or other memory unless it may."""
        if self._on_move is not None:
            return list(map(_get_layout, self.parameters)) != self._layouts
        has_addresses = list(map(Tensor.data_ptr, self.parameters)) == self._addresses
        return not (has_addresses and all(map(Tensor.is_set_to, self.parameters, self._aliases)))

    def plan_current(self) -> WalkerRow:
        """Return whether the parameters still have their recorded memory, layout and ``requires_grad``."""
        # This is false under another autocast and the like, too.
        is_same = w.all_of(w.apply(self._has_layouts, tuple(self.parameters)), self._plan_same_memory())
        has_flags = w.yields(_requires_grad, self.parameters, self._requires_grad)
        return w.any_of(is_same, w.all_of(has_flags, w.not_(w.call(self.have_moved))))

    def _plan_same_memory(self) -> WalkerRow:
        if self._aliases:  # which hold the storages anyway
            return w.all_of(
                self._has_addresses, w.yields(Tensor.untyped_storage, self.parameters, self._first_storages)
            )
        storages = w.each(Tensor.untyped_storage, self.parameters)
        return w.all_of(self._has_addresses, w.yields(weakref.ref, storages, self._last_held))

    def plan_begin(self) -> Iterator[WalkerRow]:
        """Yield the rows that copy what is compared during a step."""
        if self._on_move is not None:
            yield w.set_(w.fields(self)._held, w.each(Tensor.untyped_storage, self.parameters))
            yield w.when(w.not_(self._plan_same_memory()), w.call(self._locate), w.call(self._on_move))
        states = w.each(_get_state, w.fields(self)._distinct_exposures)
        is_planned = w.equal(states, w.fields(self)._planned_for)
        latest = w.item(_latest_change, 0)
        compare = w.do(
            w.let(change := w.local("change"), latest),
            w.any_of(is_planned, w.call(self._plan)),
            w.set_(w.fields(self)._seen_change, change),
        )
        yield w.any_of(w.is_(w.fields(self)._seen_change, latest), compare)
        yield w.set_(w.fields(self)._versions, w.each(tensor_version, self._watched_list))
        yield w.copy_blocks(w.item(self.tables, -1))

    def _plan(self) -> None:
        states = [(x.is_permanent, dict(x.arrays)) for x in self._distinct_exposures]
        sizes_B = []
        for parameter, exposure in zip(self._watched.values(), self._exposures, strict=True):
            span_B = measure_span_B(parameter)
            sizes_B.append(
                span_B if span_B <= MAX_COPIED_B or exposure.includes(parameter.data_ptr(), span_B) else SAMPLE_B
            )
        if sum(sizes_B) > sum(copy.nbytes() for copy in self._copies.values()) + FREE_INPUTS_B:
            self.are_outdated = find_costly_copy(self._transcript, list_file_mappings) is not None
        self._copies = dict(zip(self._watched, self._arena.divide(sizes_B), strict=True))
        blocks = {
            number: memory.encode_block(self._watched[number].data_ptr(), copy.data_ptr(), copy.nbytes())
            for number, copy in self._copies.items()
        }
        if blocks != self._blocks or not self.tables:
            self.tables.clear()
            self._blocks = blocks
            self.tables[:] = [*map(self._encode, self._dependencies), self._encode(blocks)]
        self._planned_for = states  # last, so that a plan which a signal has interrupted is made again

    @functools.cached_property
    def _dependencies(self) -> list[tuple[int, ...]]:
        return list(map(tuple, self._iter_dependencies()))

    def _iter_dependencies(self) -> Iterable[set[int]]:
        """Yield the slots that each call before backward uses, and those of the deferred calls that it runs."""
        unrun: set[int] = set()
        unread: set[int] = set()
        for call in self._transcript.calls[:-1]:
            used = self._transcript.find_bases(call) & self._blocks.keys()
            unrun |= used
            unread |= used
            yield used if not call.pauses else unrun if call.effect is CallEffect.RUNS else unread
            if call.pauses and not (call.draws or self.are_read_late):  # a draw may leave them for later
                unrun = set()
                unread = unread if call.effect is CallEffect.RUNS else set()

    def _encode(self, numbers: Collection[int]) -> bytes:
        return b"".join(map(self._blocks.__getitem__, numbers)) + memory.END_OF_TABLE

    def plan_unchanged(self, weights: Any) -> WalkerRow:
        """Return whether no parameter has changed since the step began. ``weights`` is this object."""
        return w.all_of(
            self._has_addresses,
            w.yields(_requires_grad, self.parameters, self._requires_grad),
            w.equal(w.each(tensor_version, self._watched_list), w.fields(weights, StepWeights)._versions),
            w.same_blocks(w.item(self.tables, -1)),
        )

    def are_unchanged(self) -> bool:
        """Return what `plan_unchanged` would."""
        return bool(self._are_unchanged(self))

    def find_edits(self, used_slots: int) -> dict[int, Edit]:
        """Return the changes of the parameters among the first slots."""
        if self._versions is None or self.are_unchanged():
            return {}
        edits = {}
        for (number, p), version, exposure in zip(self._watched.items(), self._versions, self._exposures, strict=True):
            copy = self._copies[number]
            is_counted = tensor_version(p) != version
            is_changed = not memory.are_bytes_equal(p, copy, min(copy.nbytes(), measure_span_B(p)))
            is_copied = copy.nbytes() == measure_span_B(p)
            if number >= used_slots or not (is_changed or (is_counted and not is_copied)):
                continue
            earlier = memory.view_storage(copy, p, 0) if is_copied else None
            edits[number] = Edit(p, earlier, is_counted)
            exposure.make_permanent()
        return edits

    def plan_reset(self) -> WalkerRow:
        """Return the row that ends the step."""
        return w.do(w.set_(w.fields(self)._versions, None), w.set_(w.fields(self)._held, ()))


def warn_of_late_reads(edits: Iterable[Edit]) -> None:
    """Warn if the earlier values of an edited parameter are lost. From now on it is copied."""
    if any(edit.earlier is None for edit in edits):
        warnings.warn(LATE_READ, RuntimeWarning, stacklevel=2)

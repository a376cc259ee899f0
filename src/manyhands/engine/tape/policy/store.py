"""Records and caches the native programs of a `Follower`, and frees them."""

import collections
import operator
from collections.abc import Callable, Collection, Hashable, Iterator
from typing import Any, NamedTuple

import torch

from manyhands._internal.host import process_memory
from manyhands._internal.shortcuts import read_disabled
from manyhands._internal.signal_errors import unless_signaled
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.kernels import count_threads
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.backends.backend import Backend
from manyhands.engine.tape.backends.graph_program import OUT_OF_MEMORY
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.program import count_torch_calls
from manyhands.engine.tape.defer.costs import StepCost
from manyhands.engine.tape.defer.surroundings import Surroundings
from manyhands.engine.tape.ir.calls import (
    END_OF_CHECKPOINT,
    END_OF_STEP,
    SlotRole,
    TensorMetadata,
    Transcript,
    describe_structure,
    list_integers,
)
from manyhands.engine.tape.ir.reasons import Reason, UnrecordableStep
from manyhands.engine.tape.match.symbols import Symbols, solve_sizes
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.policy.backoff import MAX_FAILURES, MAX_SKIPPED_STEPS, TOO_SMALL
from manyhands.engine.tape.policy.decisions import (
    MAX_CONSTANT_PROGRAMS,
    MIN_LONG_STEP_S,
    RecordingPolicy,
    StepStartRecord,
)
from manyhands.engine.tape.policy.ledger import ReplayStatistics
from manyhands.engine.tape.policy.loops import NEXT_ROUND
from manyhands.engine.tape.policy.step_extent import EarlyStart, IdleCalls, SecondPasses
from manyhands.engine.tape.replay.gradients import GradientBuffers
from manyhands.engine.tape.replay.recording import Recording
from manyhands.engine.tape.replay.regions.recording import RegionRecording
from manyhands.engine.tape.replay.regions.replay import RegionReplay
from manyhands.engine.tape.replay.regions.segments import RegionTail, find_tail, partition
from manyhands.engine.tape.replay.step_policy import StepPolicy
from manyhands.engine.tape.replay.steps import MAX_IDLE_ARENA_B, ProgramReplay, TapeReplay

#: These bound memory: the programs of a follower, and its table of first calls.
MAX_PROGRAMS, MAX_STARTS = 256, 4096
#: Once this many programs in a row were outdated before they paid for their recording, a cut is better.
MAX_OUTDATED = 2
#: This many steps without an evaluation count as an epoch.
MIN_EPOCH_STEPS = 16
#: A step with less than this share of the native step's time needs little memory in torch.
SMALL_STEP_SHARE = 1 / 8
#: Programs share their arenas, but each has copies of some inputs. This limits those of all together.
MAX_INPUTS_B = 2**25
#: Idle programs may keep this many bytes of parameters alive that no module or optimizer holds, such as replaced ones.
MAX_ORPHANS_B = 2**23
#: A program is idle after this many steps without it.
RECENT_STEPS = 4
#: The programs of a model are freed once this many others have been trained since their last use.
MAX_IDLE_GENERATIONS = 4
#: A model counts as trained after this many steps.
MIN_GENERATION_STEPS = 4
#: The heap is trimmed before a new model if the process has grown by this much.
MAX_HOLES_B = 2**26
MAX_CODES = 32


class Arenas(NamedTuple):
    """The memory that the programs of one backend share."""

    #: These hold the copies of a step's inputs and parameters.
    inputs: Arena
    region_inputs: Arena
    weights: Arena
    forward: Arena
    #: That of regions' backward passes, which any thread may run.
    backward: Arena


class ProgramStore:
    """A cache of native programs, keyed by their first torch call. See `Follower` for the arguments."""

    def __init__(
        self, grad_buffers: GradientBuffers, policy: StepPolicy, *, list_owned: Callable[[], set[int]] | None
    ) -> None:
        self._list_owned = list_owned
        self.statistics = ReplayStatistics()
        self.policy = policy
        #: The shortcuts that are turned off, for code that asks in each step.
        self.disabled = read_disabled()
        self.early = EarlyStart()
        self.idle_calls = IdleCalls()
        #: The calls that a log has rejected but that need not divide a step, by function; see `side_calls`.
        self.side_calls: dict[Any, set[Hashable]] = {}
        self.second_passes = SecondPasses()
        #: The steps in a row that have begun with frozen layers and got no program. Those layers may get one alone.
        self.frozen_failures = 0
        #: Whether a program has made casts that autocast would have cached.
        self.has_autocast = False
        self.grad_buffers = grad_buffers
        self.decisions = RecordingPolicy(self.statistics, policy)
        self._starts: dict[Hashable, StepStartRecord] = {}
        #: The follower's tables: by program, by first function, and by the `id` of a stock module. They go whenever
        #: any program does.
        self.steady: dict[ProgramReplay, Any] = {}
        self.openers: dict[Any, list[Table]] = {}
        self.jumps: dict[int, Any] = {}
        self._uses = self._steps_at_evaluation = 0
        self._generation = self._steps_at_generation = 0
        self._trimmed_B = 0  # what was resident after the heap was last trimmed for a new model
        self._arenas: dict[Backend, Arenas] = {}
        self.clear()

    def clear(self) -> None:
        """Free all programs."""
        self._drop_tables()
        for start in self._starts.values():
            start.replays.clear()
        #: The program of the last native step.
        self.newest: TapeReplay | None = None
        self.grad_buffers.clear()
        self.codes = CodeCache()
        self._has_released_arena = False
        arenas, self._arenas = self._arenas, {}
        for own in arenas.values():
            own.forward.close()

    def get_arenas(self, backend: Backend) -> Arenas:
        """Return the arenas of a backend."""
        if backend not in self._arenas:
            self._arenas[backend] = Arenas(*(backend.make_arena() for _ in Arenas._fields))
        return self._arenas[backend]

    def _drop_tables(self) -> None:
        for tables in (self.openers, self.jumps, self.steady):
            tables.clear()

    def forget(self, parameters: Collection[int]) -> None:
        """Free all that refers to the parameters with these ids. The garbage collector may call this at any time."""
        starts = dict(self._starts)  # the table may be in use
        for key in [key for key, start in starts.items() if not start.used.isdisjoint(parameters)]:
            self._drop_tables()
            start = starts.pop(key)
            self._starts = starts
            self.early.is_needed &= not start.is_training
            for heads in self.decisions.loop_heads.values():
                for head in [head for head in list(heads) if not set(head.parameters).isdisjoint(parameters)]:
                    heads.pop(head, None)
            for sequence in start.sequences:
                self.decisions.variations.pop(sequence, None)
        if (newest := self.newest) is not None and any(id(p) in parameters for p in newest.tape.weights.parameters):
            self.newest = None
        if self.grad_buffers.forget(parameters) and not any(start.replays for start in starts.values()):
            self._arenas = {}

    def note_new_model(self) -> None:
        """Note that steps of another model may come."""
        self.early.reset()
        self.frozen_failures = 0
        if self.early.steps >= self._steps_at_generation + MIN_GENERATION_STEPS:
            self._generation, self._steps_at_generation = self._generation + 1, self.early.steps
            self._forget_idle()
        # A model's tables lie between the blocks that its log has freed, and keep those from being joined and reused.
        if self.early.steps and process_memory.get_resident_B() > self._trimmed_B + MAX_HOLES_B:
            process_memory.trim_heap()
            self._trimmed_B = process_memory.get_resident_B()

    def _forget_idle(self) -> None:
        """Free the programs of old models, which keep a model alive if one of its parameters refers to it."""
        starts = list(self._starts.values())
        recent = [start.used for start in starts if self._generation - start.generation <= MAX_IDLE_GENERATIONS]
        self.forget({key for start in starts for key in start.used}.difference(*recent))

    def find_start(self, key: Hashable, ids: Collection[int], *, is_training: bool) -> StepStartRecord:
        """Count a step that begins with the call ``key`` on the parameters among ``ids``; return its record."""
        start = self._starts.get(key)
        if start is None:
            if len(self._starts) > MAX_STARTS:
                self._starts = {key: start for key, start in self._starts.items() if start.replays}
            start = self._starts[key] = StepStartRecord(is_training=is_training, used=set(ids))
        start.hits += 1
        start.generation = self._generation
        return start

    def holds(self, start: StepStartRecord) -> bool:
        """Return whether a record has not been forgotten."""
        return any(x is start for x in list(self._starts.values()))

    def has_start(self, key: Hashable, start: StepStartRecord) -> bool:
        """Return whether `find_start` would return this record."""
        return self._starts.get(key) is start

    @staticmethod
    def plan_find(store: WalkerRow, start: StepStartRecord, replay: ProgramReplay) -> tuple[WalkerRow, WalkerRow]:
        """Return whether `find_replay` would simply return this program, and the row that counts as `find_start`."""
        is_first = start.replays, w.is_(w.item(start.replays, 0), replay)
        is_large = w.call(operator.gt, w.fields(replay.tape.program).arena_B, MAX_IDLE_ARENA_B)
        own = w.fields(store, ProgramStore)
        trims = w.all_of(own._has_released_arena, w.any_of(w.is_(own.newest, replay), is_large))
        count = w.do(w.add(w.fields(start).hits, 1), w.set_(w.fields(start).generation, own._generation))
        return w.all_of(*is_first, w.not_(trims), w.call(replay.fits, replay)), count

    def find_replay(self, start: StepStartRecord) -> ProgramReplay | None:
        """Return the last used program that is current, after dropping outdated ones."""
        for replay in start.replays[:]:
            if replay.is_current():
                if self._has_released_arena and (
                    replay is self.newest or replay.tape.program.arena_B > MAX_IDLE_ARENA_B
                ):
                    self._has_released_arena = False
                    process_memory.trim_heap()
                return replay
            if replay.flaw:
                self.drop(start, replay)
            elif replay.is_outdated():
                start.failures += 1
                self._drop_tables()
                start.replays.remove(replay)
                if isinstance(replay, TapeReplay):  # others would keep the old weights alive
                    self.clear()
                    break
        return None

    def count_outdated(self, start: StepStartRecord, replay: ProgramReplay) -> bool:
        """Note that a program no longer fits; return whether that keeps happening so soon that a cut is better."""
        start.outdated = 0 if replay.cost.pays_within(replay.uses) else start.outdated + 1
        return self.policy.adapts and start.outdated >= MAX_OUTDATED

    def reset_start(self, start: StepStartRecord) -> None:
        """Drop the programs and the failures of a region whose calls will be others from now on."""
        self._drop_tables()
        start.replays.clear()
        start.failures = start.skips = start.logs = start.recordings = start.new_sequences = start.misses = 0
        start.cost, start.failed_logs = StepCost(), 0
        start.cuts = {place: reason for place, reason in start.cuts.items() if reason != NEXT_ROUND}

    def release_arena_for(self, start: StepStartRecord) -> None:
        """Free a large arena before torch computes a large step as an exception, so that both do not add up."""
        if (
            (newest := self.newest)
            and not start.skips
            and not 0 < start.cost.eager_s < SMALL_STEP_SHARE * newest.cost.eager_s
        ):
            self._release_arena()

    def begin_evaluation(self) -> None:
        """Free a large arena after an epoch, since an evaluation needs less of it, and may need torch's memory."""
        if self.statistics.native_steps >= self._steps_at_evaluation + MIN_EPOCH_STEPS:
            self._release_arena()
        self._steps_at_evaluation = self.statistics.native_steps

    def _release_arena(self) -> None:
        if self.newest is not None and (arena := self.newest.tape.program.arena).peak_B > MAX_IDLE_ARENA_B:
            self._has_released_arena = self.newest.tape.backend.is_host
            arena.release()

    # -- recording -------------------------------------------------------------------------------------------------

    def record(self, start: StepStartRecord, tape: Tape, *, may_cut: bool) -> ProgramReplay:
        """Give a logged step or region a native program, and cache that. Raises `UnrecordableStep`."""
        transcript = tape.transcript
        if (variation := self.decisions.variations.get(hash(tuple(transcript.keys)))) is None:
            raise UnrecordableStep("its model is garbage")
        similar = [replay for replay in start.replays if replay.tape.transcript.keys == transcript.keys]
        for old in similar:
            transcript.kept |= old.tape.transcript.kept
        # A program of constant sizes binds nothing, so an epoch's short last batch gets one of its own.
        constant_programs = (
            MAX_CONSTANT_PROGRAMS if self.policy.may_resume else 1 + any(replay.uses > 1 for replay in similar)
        )
        varies = len(variation.samples) > constant_programs and not variation.needs_constants
        has_complex = any(slot.base >= 0 and slot.value.dtype.is_complex for slot in transcript.slots)
        guesses = (
            self.policy.adapts
            and tape.backend.is_native
            and start.cost.eager_s >= MIN_LONG_STEP_S
            and not (has_complex or start.is_light)
        )
        has_symbols = varies or (guesses and len(variation.samples) == 1)
        symbols = variation.make_symbols(transcript, may_cut=may_cut, guesses=guesses) if has_symbols else None
        for old in similar:
            keeps_more = transcript.kept != old.tape.transcript.kept
            if keeps_more or (symbols and not old.tape.program.sizes and old.uses <= 1):
                start.replays.remove(old)
                start.failures += keeps_more
        self._drop_tables()
        self._make_room()
        self._free_orphans(tape)
        try:
            replay = self._make_replay(start, tape, symbols)
        except UnrecordableStep as error:
            if symbols is not None and type(error) is UnrecordableStep:
                variation.needs_constants |= not symbols.guessed
                variation.may_guess = False
            variation.failure = Reason.of(error) if symbols is None and type(error) is UnrecordableStep else None
            raise
        start.replays.insert(0, replay)
        start.recorded_sizes.update([start.size] * bool(start.size_misses))
        self.has_autocast |= transcript.has_autocast
        if isinstance(replay, RegionReplay) and self.policy.adapts and tape.backend.is_host:
            self._keep_gradient_memory()
        start.misses = start.failed_logs = 0
        self._uses = replay.number = self._uses + 1
        replay.last_step = self._count_steps()
        return replay

    def _keep_gradient_memory(self) -> None:
        """Regions allocate their gradients in each step. Fresh pages for them take a sixth of a fine-tuning's time."""
        tapes = [replay.tape for start in list(self._starts.values()) for replay in start.replays]
        sizes_B = {id(p): p.nbytes for tape in tapes for p in tape.weights.parameters if p.requires_grad}
        process_memory.keep_free_heap(2 * sum(sizes_B.values()))

    def _make_replay(self, start: StepStartRecord, tape: Tape, symbols: Symbols | None) -> ProgramReplay:
        tape.inputs.rewind()
        try:
            if found := self.codes.find(tape, self.grad_buffers):
                self.decisions.gain_s -= start.cost.log_s
                return self._bind(tape, *found)
            # A GPU's libraries prepare their kernels for each thread, and this one will capture them.
            with torch.autograd.set_multithreading_enabled(False):
                recording = self._compile(start, tape, symbols)
            replay = self._bind(tape, recording, None)
        except torch.OutOfMemoryError as error:
            self.clear()
            raise UnrecordableStep(OUT_OF_MEMORY) from error
        except unless_signaled(RuntimeError, TypeError, ValueError, IndexError) as error:
            raise UnrecordableStep(f"recording it fails ({str(error).partition(chr(10))[0]})") from error
        self.statistics.programs += 1
        if not tape.backend.is_native:
            return replay
        if self.policy.adapts and "shared_code" not in self.disabled:
            self.codes.add(tape, recording)
        self.statistics.operators += recording.operator_count
        self.statistics.torch_operators += count_torch_calls(recording.code)
        return replay

    def _compile(self, start: StepStartRecord, tape: Tape, symbols: Symbols | None) -> Recording | RegionRecording:
        transcript = tape.transcript
        parts = None
        if (ending := transcript.calls[-1].func) is not END_OF_STEP:
            has_hooks = tape.context.hooks is not None or ending is END_OF_CHECKPOINT
            tail = find_tail(transcript, has_hooks=has_hooks) if self.policy.keeps_graph else RegionTail()
            parts = partition(transcript, tail)
            nodes = sum(transcript.slots[numbers[0]].value.requires_grad for numbers in parts.heads.values())
            if not self.decisions.pays_as_region(start, nodes):
                raise UnrecordableStep(TOO_SMALL)
        self.statistics.recordings += 1
        start.recordings += 1
        self.decisions.gain_s -= start.cost.record_s
        self.get_arenas(tape.backend).forward.release()
        if parts is None:
            return Recording(tape, symbols, grad_buffers=self.grad_buffers, policy=self.policy)
        process_memory.raise_mmap_threshold()  # or each step would get fresh pages for what the regions save
        return RegionRecording(tape, symbols, parts)

    def _bind(self, tape: Tape, recording: Recording | RegionRecording, sizes: list[int] | None) -> ProgramReplay:
        arenas = self.get_arenas(tape.backend)
        if isinstance(recording, Recording):
            return TapeReplay(tape, recording.bind(tape, sizes, arenas.forward, self.grad_buffers), self.grad_buffers)
        return RegionReplay(tape, recording.bind(tape, sizes, arenas.forward, arenas.backward))

    def _make_room(self) -> None:
        """Drop the programs that were not used for the longest time, until one more fits."""
        programs = [(replay, start) for start in self._starts.values() for replay in start.replays]
        programs.sort(key=lambda pair: -pair[0].last_use)
        while len(programs) >= MAX_PROGRAMS or sum(replay.tape.inputs.own_B for replay, _ in programs) > MAX_INPUTS_B:
            replay, start = programs.pop()
            start.replays.remove(replay)

    def _count_steps(self) -> int:
        return self.early.steps + self.statistics.native_evaluations

    def _free_orphans(self, tape: Tape) -> None:
        """Before ``tape`` is recorded, drop the oldest programs of parameters that nothing else seems to hold."""
        if self._list_owned is None:
            return
        programs = [(replay, start) for start in self._starts.values() for replay in start.replays]
        programs.sort(key=lambda pair: -pair[0].last_step)
        kept, kept_B = self._list_owned().union(map(id, tape.weights.parameters)), 0
        for replay, start in programs:
            sizes_B = {id(p): p.nbytes for p in replay.tape.weights.parameters if id(p) not in kept}
            is_idle = self._count_steps() - replay.last_step > RECENT_STEPS
            if is_idle and kept_B + sum(sizes_B.values()) > MAX_ORPHANS_B:
                start.replays.remove(replay)
                self.newest = None if replay is self.newest else self.newest
            else:
                kept.update(sizes_B)
                kept_B += is_idle * sum(sizes_B.values())
        self.grad_buffers.keep_only(kept)

    def drop(self, start: StepStartRecord, replay: ProgramReplay) -> None:
        """Discard a program. If it has a flaw, leave steps with the same first call to torch for a long time."""
        if replay in start.replays:
            self._drop_tables()
            start.replays.remove(replay)
        if replay.flaw:
            start.reason = replay.flaw
            start.failures += MAX_FAILURES
            start.skips = MAX_SKIPPED_STEPS

    # -- outcomes --------------------------------------------------------------------------------------------------

    def count_native(self, start: StepStartRecord, replay: ProgramReplay) -> None:
        """Note that a program has computed a step or a region."""
        if type(replay) is TapeReplay:
            self.newest = replay
            if start.is_in_loop:  # the next step is likelier to have further rounds
                start.replays.sort(key=lambda x: type(x) is TapeReplay)
        if len(start.replays) > 1 and self.policy.adapts and not start.is_in_loop:
            start.expect_next(replay)
        self._uses = replay.last_use = self._uses + 1
        replay.last_step = self._count_steps()
        replay.tape.program.arena.note_run(replay.tape.program.arena_B)
        self.statistics.keep_time(replay.torch_time, replay)
        replay.torch_time.note_size(replay.size)
        if replay.was_checked:
            self.statistics.checks += 1
            self.decisions.pay_for_check(replay.cost)
            self.statistics.note_slow_step()
        if replay.uses > 1:
            start.succeed()
            self.decisions.gain_s += replay.cost.gain_s if type(replay) is TapeReplay else replay.saved_s


# -- structures --------------------------------------------------------------------------------------------------------
# Keeps compiled code by the structure of its calls, so that other tensors can be bound to it.
#
# A copy of a model, the next fold, or another layer of the same kind is logged once. If only its tensors differ from
# those of an earlier log, nothing is traced or lowered. The code holds none of a model's memory, so it outlives that.


class _Entry(NamedTuple):
    recording: Recording | RegionRecording
    call_count: int
    structure: object
    #: Of each slot, as it was logged.
    integers: list[tuple[int, ...]]
    kept: frozenset[int]


class CodeCache:
    """The newest recordings of a follower, bound to no tape."""

    def __init__(self) -> None:
        self._entries: collections.deque[_Entry] = collections.deque(maxlen=MAX_CODES)

    def add(self, tape: Tape, recording: Recording | RegionRecording) -> None:
        """Keep the recording of a tape."""
        transcript = tape.transcript
        structure, kept = _describe(transcript, tape.context), frozenset(transcript.kept)
        self._entries.appendleft(_Entry(recording, len(transcript.calls), structure, _list_integers(transcript), kept))

    def has(self, transcript: Transcript, context: Surroundings) -> bool:
        """Return whether there is code for the calls and sizes of a complete log."""
        return any(self._iter_matches(transcript, context))

    def find(self, tape: Tape, grad_buffers: GradientBuffers) -> tuple[Recording | RegionRecording, list[int]] | None:
        """Return a recording to which a new tape can be bound, with the values of its symbols."""
        for (recording, *_, kept), sizes in self._iter_matches(tape.transcript, tape.context):
            if kept == tape.transcript.kept and (
                not isinstance(recording, Recording) or recording.fits(tape, grad_buffers)
            ):
                return recording, sizes
        return None

    def _iter_matches(self, transcript: Transcript, context: Surroundings) -> Iterator[tuple[_Entry, list[int]]]:
        entries = [x for x in self._entries if x.call_count == len(transcript.calls) and x.recording.usage.is_trusted]
        if entries:
            structure, integers = _describe(transcript, context), _list_integers(transcript)
            for entry in (x for x in entries if x.structure == structure):
                if (sizes := solve_sizes(transcript, entry.recording.symbols, entry.integers, integers)) is not None:
                    yield entry, sizes


def _describe(transcript: Transcript, context: Surroundings) -> object:
    """Return all on which the code of a log depends, but for integers and the results that are kept."""
    slots: list[Any] = [
        (slot.role, TensorMetadata.of(slot.value) if slot.role is SlotRole.PARAMETER else describe_structure(slot))
        for slot in transcript.slots
    ]
    calls = [call._replace(estimates=()) for call in transcript.calls]
    return count_threads(), context.is_inference, context.hooks is None, calls, slots


def _list_integers(transcript: Transcript) -> list[tuple[int, ...]]:
    return [list_integers(slot.value) for slot in transcript.slots]

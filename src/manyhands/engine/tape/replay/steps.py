"""Finishes a replayed step: runs the rest of its native program, periodically checks it against torch, delivers
results.
"""

import abc
import functools
import operator
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal import comparison
from manyhands._internal.host import cpus, process_memory
from manyhands._internal.torch_compat.modes import function_mode_count
from manyhands._internal.torch_times import TorchTime
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.kernels import count_threads
from manyhands.engine.kernels.bindings.table_verifier import format_table
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.defer import surroundings
from manyhands.engine.tape.defer.costs import StepCost
from manyhands.engine.tape.ir.calls import END_OF_STEP
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep, match_step_errors
from manyhands.engine.tape.match.arguments import plan_settings
from manyhands.engine.tape.match.tape import MISS, Tape
from manyhands.engine.tape.replay import check
from manyhands.engine.tape.replay.factors import GradientFactors
from manyhands.engine.tape.replay.gradients import (
    FactorListener,
    GradientBuffers,
    GradientDelivery,
    GradientSnapshot,
    ParameterHooks,
    find_factor_listener,
    is_awaited_early,
    run_torch_backward,
)
from manyhands.engine.tape.replay.outputs import KeptOutputs
from manyhands.engine.tape.replay.playback import RecordedCode
from manyhands.engine.tape.replay.recording import Recording
from manyhands.engine.tape.replay.retained import RetainedGraph, can_retain

#: Torch repeats this use of a program, and from there on each that doubles the count.
FIRST_CHECK = 1
#: For a step beyond `MAX_CHEAP_CHECK_S`, later checks begin at `FIRST_COSTLY_CHECK`, and the count grows faster.
MAX_CHEAP_CHECK_S, FIRST_COSTLY_CHECK, CHECK_FACTOR = 0.01, 64, 4
#: One step may have an unlucky maximum. After a failed check each use is checked, until this many in a row pass.
MIN_PASSED_CHECKS = 4
#: A program that fails this many checks before that is dropped.
MAX_FAILED_CHECKS = 3
#: Torch computes a step again for each result in a later pass. A program is dropped after more such passes than
#: `MAX_LATER_PASSES` and one for every `STEPS_PER_LATER_PASS` uses.
MAX_LATER_PASSES, STEPS_PER_LATER_PASS = 16, 4
#: A larger arena is given back to the system while torch computes, so that both do not add up.
MAX_IDLE_ARENA_B = 8 * 2**20


class ProgramReplay(abc.ABC):
    """Recorded calls (`Tape`) together with their native program. If it raises `UnrecordableStep`, `Tape.recover` can
    still fall back to torch.
    """

    #: Roughly how much of a step it is.
    share_of_step = 1.0

    def __init__(self, tape: Tape, recording: RecordedCode) -> None:
        self.tape = tape
        self.recording = recording
        cost = StepCost.of(tape.transcript)
        self.cost = cost._replace(following_s=cost.following_s + tape.estimate_binding_s())
        self._logged_saving_s, self._logged_B = self.cost.gain_s - self.cost.following_s, tape.program.varying_B
        self.uses = 0
        self.torch_time = TorchTime(recorded=(recording.operators_s, self.size))
        #: Tells it from the other programs of its follower, which sets this.
        self.number = 0
        #: How many programs the follower had run at its last use, and how many steps it had seen.
        self.last_use = self.last_step = 0
        #: Whether the last use was checked.
        self.was_checked = False
        #: Why it should not be used again.
        self.flaw: Reason | None = None
        # Of the models that share the code, the 1st, 2nd, 4th and so on are checked from their start.
        self._next_check = FIRST_CHECK * (1 if recording.usage.bindings.bit_count() == 1 else FIRST_COSTLY_CHECK)
        self._only_checked_sizes: list[int] | None = None
        self._failed_checks = self._passed_checks = 0
        assert recording.outcome is not None
        logged = comparison.StepResults({n: x for n, x in tape.logged_values.items() if n in recording.outputs}, {})
        recorded = comparison.StepResults(recording.outcome.values, {})
        tape.logged_values = {}
        if comparison.describe_difference(logged, recorded, rough_values=recording.rough_values):
            raise UnrecordableStep("its calls compute something else when they are played again")

    @property
    def size(self) -> int:
        """A measure of the work at the present sizes."""
        return int(self.tape.program.varying_B) or 1

    @property
    def saved_s(self) -> float:
        """What a use at the present sizes saves by estimate, after all that it adds."""
        growth = self.tape.program.varying_B / self._logged_B - 1 if self._logged_B else 0.0
        return self._logged_saving_s + growth * self.cost.bulk_s

    def _plan_current(self, *guards: WalkerRow) -> None:
        weights = self.tape.weights
        has_threads = w.equal(w.call(cpus.count_tasks, w.call(torch.get_num_threads)), self.tape.program.threads)
        is_sound = w.none_of(w.fields(w.argument(0), ProgramReplay).flaw, w.fields(weights).are_outdated)
        #: Given this object, returns what `is_current` does.
        self.fits = w.make_table(
            "is_current", ["replay"], w.all_of(weights.plan_current(), has_threads, is_sound, *guards)
        )

    def is_current(self) -> bool:
        """Return whether it fits the parameters, their gradients' buffers and the thread count."""
        return bool(self.fits(self))

    def is_outdated(self) -> bool:
        """Return whether it is unlikely to become current again, as it does when frozen layers are trained in turn."""
        return self.tape.weights.have_moved() or not self._is_usable()

    def _is_usable(self) -> bool:
        return self.tape.program.threads == count_threads() and not (self.flaw or self.tape.weights.are_outdated)

    @abc.abstractmethod
    def has_hooks(self) -> bool:
        """Return whether a parameter has a hook that the program would miss."""

    def run_forward(self) -> None:
        """Run the native program up to the start of the backward pass."""
        if self.recording.outcome is None:
            self.tape.finish_forward()
            return
        if self.tape.program.arena_B > MAX_IDLE_ARENA_B:
            process_memory.trim_heap()
        self.tape.catch_up()  # torch has computed the calls of the recorded step

    def discard_run(self) -> None:
        """Forget a run that will not be finished."""
        self.recording.outcome = None  # it belongs to the recorded step alone
        self.flaw = self.flaw or self.tape.program.flaw

    def skip_run(self) -> None:
        """Count the recorded calls as a use, but leave their results to torch. The next use has the first check."""
        self.discard_run()
        self.tape.reset()
        self.uses += 1
        self.torch_time.uses += 1

    def _is_check_due(self) -> bool:
        return self.uses + 1 >= self._next_check or self._only_checked_sizes not in (None, self.tape.program.sizes)

    def _plan_usual(self, replay: WalkerRow, context: Any) -> Iterator[WalkerRow]:
        """Yield the guards that the last call is next, and needs no decision or check. ``replay`` is this object."""
        tape = self.tape
        own = w.fields(replay, ProgramReplay)
        yield w.equal(w.fields(tape).position, len(tape.calls) - 1)
        yield from plan_settings(tape.transcript.calls[-1:])
        yield w.none_of(w.call(function_mode_count), w.call(surroundings.load_obstacle_check(), context))
        yield w.call(operator.lt, w.call(operator.add, own.uses, 1), own._next_check)
        if tape.program.sizes:
            yield w.contains(w.list_of(None, tape.sizes), own._only_checked_sizes)
        yield w.call(tape.placeholders.are_dropped)

    def _collect_values(self, real: Mapping[int, Tensor]) -> dict[Any, Tensor]:
        """Return what the loop gets by slot: the ``real`` results that it keeps, and its tensors that were written."""
        transcript = self.tape.transcript
        return {n: real[n].detach() for n in transcript.kept} | {
            n: self.tape.inputs.bound[n].detach() for n in transcript.written
        }

    def _compare(
        self,
        actual: comparison.StepResults,
        expected: comparison.StepResults,
        play: Callable[[dict[int, Any]], comparison.StepResults],
        rough_gradients: Collection[Any],
    ) -> None:
        """Raise `UnrecordableStep` if this use differs from torch's ``expected`` results, which ``play`` computes."""
        recording, tape = self.recording, self.tape
        # Views and what torch derives from the outputs are as rough as any of those.
        derived = tape.transcript.kept - recording.outputs.keys() if recording.rough_values else ()
        describe = functools.partial(
            comparison.describe_difference,
            actual,
            expected,
            rough_values=actual.values if tape.transcript.has_half else {*recording.rough_values, *derived},
            rough_gradients=rough_gradients,
        )
        if check.describe_forms(actual) != check.describe_forms(expected):
            difference = "its results have other shapes, dtypes or histories than torch's"
        elif difference := describe():
            nudged = play(check.nudge_parameters(tape.transcript, tape.collect_given()))
            difference = describe(nudged=nudged) and describe(
                nudged=nudged,
                precise=None if tape.transcript.has_half else check.play_precisely(play, tape.collect_given()),
            )
        if difference:
            check.distrust(tape.weights.parameters)
            recording.usage.is_trusted = False
            self._failed_checks += 1
            self._passed_checks = 0
            self._next_check = min(self._next_check, self.uses + 1)
            if self._failed_checks >= MAX_FAILED_CHECKS:
                self.flaw = Reason(difference)
            raise UnrecordableStep(difference)

    def measure_torch(self, play: Callable[[], comparison.StepResults]) -> comparison.StepResults:
        """Return the results of ``play``, and note its time as torch's."""
        synchronize = self.tape.backend.synchronize
        synchronize()
        return self.torch_time.measure(lambda: (play(), synchronize())[0], self.size)

    def _note_passed_check(self) -> None:
        """Put the next check off, unless a recent one has failed."""
        self._passed_checks += 1
        if self._failed_checks and self._passed_checks < MIN_PASSED_CHECKS:
            return
        self._failed_checks = 0
        tape, use = self.tape, self.uses + 1
        is_first_size = self._next_check == FIRST_CHECK or self._only_checked_sizes == tape.program.sizes
        self._only_checked_sizes = tape.program.sizes if is_first_size else None
        is_soon = self.cost.eager_s <= MAX_CHEAP_CHECK_S * self.share_of_step
        self._next_check = 2 * use if is_soon else max(FIRST_COSTLY_CHECK, CHECK_FACTOR * use)


class BackwardTables(NamedTuple):
    """Each takes a `TapeReplay` and its loss. Until ``hand_over``, the tape can recover from an error."""

    #: Whether ``finish_forward`` may run.
    is_usual: Table
    finish_forward: Table
    #: Whether the others may run, too: no parameter has a gradient or a hook, and no earlier graph follows.
    is_simple: Table
    compute: Table
    hand_over: Table
    #: What is left of ``is_simple`` and ``compute`` after ``finish_forward``.
    stays_simple: Table
    compute_gradients: Table


class TapeReplay(ProgramReplay):
    """A whole step, whose program writes the gradients of the parameters."""

    recording: Recording

    def __init__(self, tape: Tape, recording: Recording, grad_buffers: GradientBuffers) -> None:
        transcript = tape.transcript
        self._has_history = transcript.has_history
        self._differentiates = any(call.func is torch.autograd.grad for call in transcript.calls)
        super().__init__(tape, recording)
        self.delivery = GradientDelivery(grad_buffers, recording.gradients, tape.values)
        stages = [*recording.stages, recording.gradients.keys() - set().union(*recording.stages)]
        self._stages = [
            GradientDelivery(grad_buffers, {n: recording.gradients[n] for n in slots}, tape.values)
            for slots in (stages if recording.stages else ())
        ]
        self._outputs = KeptOutputs(tape, recording)
        self._take_results = w.make_table("take_results", [], *self._outputs.plan())
        self._hand_over = w.make_table("hand_over_results", ["real"], *self._outputs.plan_hand_over(w.argument(0)))
        #: Whether it can take a backward pass that retains the graph.
        self.can_retain = can_retain(transcript) and recording.history.retained_parents is not None
        self._later_passes = 0
        self._has_added = False
        self._listener: FactorListener | None = None
        clones = {n: tape.program.plan_clone(tape.program, view) for n, view in recording.input_gradients.items()}
        self._take_input_gradients = w.make_table("take_input_gradients", [], w.dict_of(clones))
        self._hooks = ParameterHooks(tape.weights.parameters)
        self._plan_guards()

    def _plan_guards(self) -> None:
        # The step may read a gradient before backward.
        self._plan_current(
            w.call(self.delivery.is_current), *[w.not_(w.call(self._hooks.has_foreign))] * self._differentiates
        )

    @functools.cached_property
    def backward(self) -> BackwardTables:
        """The tables for a ``backward()`` that needs no decision."""
        tape, recording, replay, loss = self.tape, self.recording, w.argument(0), w.argument(1)
        is_loss = w.is_(loss, w.item(tape.values, tape.transcript.loss))
        is_usual = w.all_of(is_loss, *self._plan_usual(replay, surroundings.PLAIN))
        forward = w.call(tape.calls[-1], tape, END_OF_STEP, w.list_of(loss), None), w.call(tape.finish_forward)
        may_be_simple = (
            not (recording.input_gradients or recording.history.repeated) and tape.transcript.calls[-1].has_grad
        )
        stays_simple = w.all_of(may_be_simple, self.delivery.plan_fresh(), self._hooks.plan_none())
        is_simple = w.all_of(stays_simple, is_usual)
        is_usual = w.all_of(
            is_usual,
            w.any_of(self._hooks.plan_none(), w.not_(w.call(TapeReplay.has_hooks, replay))),
            w.not_(w.call(self.delivery.is_referenced)),
        )
        compute_gradients = w.put(recording.factor, (), 1.0), recording.program.plan_run(-1)
        hand_over = (
            w.add(w.fields(replay, ProgramReplay).uses, 1),
            w.add(w.fields(self.torch_time).uses, 1),
            w.set_(w.fields(replay, ProgramReplay).was_checked, False),
            w.call(self._hand_over, w.call(self._take_results)),
            w.call(tape.finish, tape),
            w.call(self.delivery.hand_over),
        )
        compute = *forward, *compute_gradients
        parts = [is_usual], forward, [is_simple], compute, hand_over, [stays_simple], compute_gradients
        tables = zip(BackwardTables._fields, parts, strict=True)
        return BackwardTables(*(w.make_table(name, ["replay", "loss"], *rows) for name, rows in tables))

    def plan_whole(self, given: Mapping[int, WalkerRow]) -> tuple[WalkerRow, WalkerRow] | None:
        """Return a guard, and a row that writes the gradients for these inputs to their buffers and gives the loss."""
        recording, program, own = self.recording, self.tape.program, w.fields(self, ProgramReplay)
        forward, loss = self.tape.plan_forward(given), recording.outputs.get(self.tape.transcript.loss)
        if forward is None or loss is None or recording.input_gradients or recording.outcome is not None:
            return None
        is_usual = w.call(self.fits, self), self._hooks.plan_none(), w.not_(w.call(self._is_check_due))
        backward = w.put(recording.factor, (), 1.0), program.plan_run(-1), w.add(own.uses, 1)
        return w.all_of(*is_usual, forward[0]), w.do(forward[1], *backward, program.plan_clone(program, loss))

    def format_tables(self) -> str:
        """Return the tables of a step as text, in the order of their use."""
        tape = self.tape
        parts = {"slots": tape.values, "MISS": MISS, "bound": tape.inputs.bound, "weights": tape.weights.tables}
        names = {id(x): name for name, x in parts.items()} | {id(tape.weights.parameters): "parameters"}
        return "\n".join(format_table(table, names) for table in (self.fits, tape.begin, *tape.calls, *self.backward))

    def is_current(self) -> bool:
        """Return whether it fits. Watching for moves takes time, so that begins when a parameter has first moved."""
        if self.fits(self):
            return True
        if (
            self.recording.root is None
            and not self.flaw
            and self.tape.backend.is_native
            and self.tape.weights.need_moves()
        ):
            self.flaw = Reason("the step was interrupted")  # if a signal comes before all tables are made
            self.tape.allow_moves()
            self._plan_guards()
            self.flaw = None
        return bool(self.fits(self))

    def is_outdated(self) -> bool:
        """Return whether it is unlikely to become current again."""
        return super().is_outdated() or not self.delivery.is_current()

    def has_hooks(self) -> bool:
        """Return whether a parameter has a hook that only torch can call: a user's, or ours if two passes would."""
        return bool(self._hooks.find_kinds()) if self._has_history else self._hooks.has_foreign()

    def run_simple_backward(self, loss: Tensor) -> bool:
        """Deliver the gradients of the loss by tables alone; return False if that needs `run_backward`'s decisions."""
        is_usual = self.recording.outcome is None and not self._is_check_due() and torch.is_grad_enabled()
        if not (is_usual and (tables := self.backward).stays_simple(self, loss)):
            return False
        try:
            tables.compute_gradients(self, loss)
        except match_step_errors() as error:
            raise UnrecordableStep(Reason.of(error)) from error
        tables.hand_over(self, loss)
        return True

    def run_backward(self, factor: float, *, retains: bool = False) -> Callable[[], None]:
        """Accumulate the gradients of ``factor`` times the loss; return what calls the remaining hooks.

        If this raises `UnrecordableStep`, the tape can still recover.
        """
        recording, tape = self.recording, self.tape
        is_checked = self._is_check_due() and factor != 0
        # The regular checks might all fall on the first of a loop's micro-batches.
        is_first_sum = not self._has_added and self._passed_checks > 0 and factor != 0 and self.delivery.will_add()
        try:
            expected = self._compute_by_torch(factor) if is_checked else None
            snapshot = GradientSnapshot(self.delivery) if is_checked or is_first_sum else None
        except match_step_errors() as error:
            raise UnrecordableStep(Reason.of(error)) from error
        # A check may still take gradients back.
        is_staged = self._stages and snapshot is None and is_awaited_early(self._stages[0].parameters[0])
        *early, delivery = deliveries = self._stages if is_staged else [self.delivery]
        recording.factor[()] = factor
        recording.outcome = None
        has_sent = False
        packed = (
            self._offer_factors() if recording.factors and snapshot is None and not self.delivery.will_add() else {}
        )
        try:
            for stage in deliveries:  # which may run out of memory
                stage.save_earlier()
            try:
                for number, stage in enumerate(early):
                    recording.program.run_stage(number)
                    has_sent = True
                    _pack(packed, stage.numbers)
                    stage.accumulate()
                    stage.finish(())
                recording.program.run_stage(len(early)) if early else recording.program.run(-1)
                _pack(packed, delivery.numbers)
                gradients = self._take_input_gradients()
                real = self._make_results(retains=retains)
                if expected is None and snapshot is not None:
                    self._accumulate_and_check(snapshot)
                else:
                    delivery.accumulate()
                if expected is not None and snapshot is not None:
                    self._check(real, snapshot.find_added(expected.gradients) | gradients, expected, factor)
            except BaseException:
                for stage in deliveries:
                    stage.restore_earlier()
                if snapshot is not None:
                    snapshot.restore()
                raise
        except match_step_errors() as error:
            if has_sent:  # torch would hand the same gradients over again
                raise
            raise UnrecordableStep(Reason.of(error)) from error
        self.uses += 1
        self.torch_time.uses += 1
        self.was_checked = is_checked or is_first_sum
        self._has_added |= is_first_sum
        self._hand_over(real)
        inputs = [(tape.values[number], gradient) for number, gradient in gradients.items()]
        tape.finish(tape)
        return functools.partial(delivery.finish, inputs)

    def _offer_factors(self) -> dict[int, GradientFactors]:
        """Return the factors that the exchange needs in this pass, by slot."""
        factors, values = self.recording.factors, self.tape.values
        self._listener = find_factor_listener(values[next(iter(factors))])
        for offered in factors.values():
            offered.update()
        wanted = self._listener({id(values[n]): x for n, x in factors.items()}) if self._listener else ()
        return {n: x for n, x in factors.items() if x in wanted}

    def withdraw_factors(self) -> None:
        """End the offer of `run_backward`, since the gradients may change from now on."""
        if self._listener is not None:
            self._listener({})
            self._listener = None

    def _accumulate_and_check(self, snapshot: GradientSnapshot) -> None:
        """Check that ``.grad`` gains what the program has computed. That is the same whether it is added or not."""
        computed = comparison.StepResults({}, {n: x.clone() for n, x in self.recording.gradients.items()})
        self.delivery.accumulate()
        self._compare(
            comparison.StepResults({}, snapshot.find_added(computed.gradients)), computed, lambda _: computed, ()
        )

    def _make_results(self, *, retains: bool) -> Any:
        with torch.enable_grad():
            if not (retains or self.recording.history.repeated):
                return self._take_results()
            graph = RetainedGraph(self.tape, weakref.WeakMethod(self._count_pass), is_freed=not retains)
            return self._take_results_with_graph[retains](graph)

    def _check(
        self,
        real: Mapping[int, Tensor],
        gradients: Mapping[int, Tensor],
        expected: comparison.StepResults,
        factor: float,
    ) -> None:
        values = self._collect_values(real)
        if self._outputs.trained_views:
            given, leaves = check.make_leaves(self.tape.transcript, self.tape.collect_given())
            values |= self._differentiate_views(self._outputs.make_views(given), leaves)
        play = functools.partial(self._play, factor)
        self._compare(comparison.StepResults(values, gradients), expected, play, self.recording.rough_gradients)
        self._note_passed_check()

    def _differentiate_views(self, values: Mapping[int, Tensor], leaves: Mapping[int, Tensor]) -> dict[Any, Tensor]:
        """Return what a later backward pass would get from the kept views of leaves, as further values."""
        views = {number: values[number] for number in self._outputs.trained_views}
        return {("gradient", n): x for n, x in check.differentiate_results(views, leaves, retain=True).items()}

    @functools.cached_property
    def _take_results_with_graph(self) -> dict[bool, Table]:
        rows = {retains: self._outputs.plan(w.argument(0), retains=retains) for retains in (False, True)}
        return {retains: w.make_table("take_results", ["graph"], *own) for retains, own in rows.items()}

    def _count_pass(self) -> None:
        self._later_passes += 1
        if self._later_passes > MAX_LATER_PASSES + self.uses / STEPS_PER_LATER_PASS:
            self.flaw = Reason("the loop uses a graph again that comes from torch.autograd.grad", Cause.KEPT_RESULT)

    def _compute_by_torch(self, factor: float) -> comparison.StepResults:
        tape, recorded = self.tape, self.recording.outcome
        if recorded is not None and not self.recording.is_rewritten and not self._outputs.trained_views:
            gradients = recorded.gradients if factor == 1 else {n: g * factor for n, g in recorded.gradients.items()}
            return comparison.StepResults(recorded.values, gradients)
        is_large = tape.program.arena_B > MAX_IDLE_ARENA_B
        if is_large:
            tape.program.arena.release()
        results = self.measure_torch(functools.partial(self._play, factor, tape.collect_given()))
        if is_large:
            process_memory.trim_heap()
            tape.catch_up()
        return results

    def _play(self, factor: float, given: Mapping[int, Any]) -> comparison.StepResults:
        transcript = self.tape.transcript
        values, leaves = check.make_leaves(transcript, given)
        transcript.play(values, self.tape.states, transcript.kept)
        loss, later = values[transcript.loss], self._differentiate_views(values, leaves)
        gradients = check.differentiate([loss], leaves, [torch.full_like(loss, factor)], retain=False)
        return comparison.StepResults(
            {n: values[n].detach() for n in (*transcript.kept, *transcript.written)} | later, gradients
        )


def _pack(factors: Mapping[int, GradientFactors], slots: Collection[int]) -> None:
    for slot in factors.keys() & slots:
        factors[slot].pack()


class NativePass:
    """The pending native backward pass of a replayed training step whose forward pass has been computed."""

    def __init__(
        self, replay: TapeReplay, loss: Tensor, give_up: Callable[[Reason], None], finish: Callable[[], None]
    ) -> None:
        self._replay: TapeReplay | None = replay
        self._loss = loss
        self._give_up = give_up
        self._finish = finish
        #: A tensor with the graph of the loss, if the follower keeps graphs; otherwise the loss's placeholder.
        self.root = loss if (root := replay.recording.update_root()) is None else root
        #: The values of the symbols on which the shapes in that graph depend.
        self.sizes = replay.tape.program.sizes
        #: The parameters that get a gradient.
        self.parameters = replay.delivery.parameters

    def list_leaves(self) -> list[Tensor]:
        """Return the user's tensors that get a gradient."""
        assert self._replay is not None
        recording = self._replay.recording
        return [self._replay.tape.values[number] for number in (*recording.gradients, *recording.input_gradients)]

    def leave_to_torch(self, reason: Reason) -> Tensor:
        """Let torch compute the forward pass again, and later the backward pass; return the real loss."""
        if self._replay is not None:
            self._replay = None
            self._give_up(reason)
        return self._loss

    def run(self, factor: float, *, retains: bool = False) -> None:
        """Accumulate the gradients of ``factor`` times the loss; with ``retains``, keep its graph."""
        if (replay := self._replay) is not None:
            try:
                if factor == 1 and not retains and replay.run_simple_backward(self._loss):
                    return self._finish()
                call_hooks = replay.run_backward(factor, retains=retains)
            except UnrecordableStep as error:
                self.leave_to_torch(Reason.of(error))
            else:
                self._finish()
                return call_hooks()
            finally:
                replay.withdraw_factors()
        return run_torch_backward(
            self._loss, None if factor == 1 else torch.full_like(self._loss, factor), retains=retains
        )

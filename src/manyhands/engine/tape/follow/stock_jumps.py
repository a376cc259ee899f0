"""Jumps over the calls of a stock module in a replayed step or region, wherever they come."""

import collections
from collections.abc import Callable, Hashable
from threading import get_ident
from typing import Any

from torch import Tensor, nn

from manyhands._internal.patching import get_wrapped_call
from manyhands._internal.torch_compat.contexts import is_profiling
from manyhands._internal.torch_compat.modes import are_subclasses_enabled, is_only_function_mode, without_function_modes
from manyhands._internal.torch_compat.modules import has_call_hooks
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.defer import surroundings
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.steady import STEP, STORE
from manyhands.engine.tape.follow.step import CLOSED, REPLAYING, FollowedStep
from manyhands.engine.tape.follow.stock_guards import find_leading_flatten, plan_unchanged
from manyhands.engine.tape.ir.reasons import match_step_errors
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.policy.loops import NEXT_LAYER

#: A place whose jumps keep failing is planned ever more seldom, but after this many calls at the latest.
MAX_CALLS_BETWEEN_PLANS = 256
#: Of each module. It needs guards for each of its states, such as those of ``train()`` and ``eval()``.
MAX_PLACES, MAX_GUARDS = 1024, 4
#: The places of a call that begins a step, and of one that opens a region. Any other is a tape with a position.
_BEFORE_STEP, _BEFORE_REGION = "step", "region"
_MODULE, _X, _FOLLOWER = map(w.argument, range(3))


class _ModuleJumps:
    """The tables of one module. Each takes that, its argument and the follower, and returns the result or None."""

    def __init__(self) -> None:
        self.tables: dict[Hashable, dict[Tape, Table]] = {}
        #: By place, how often the module's Python has run in a steady program.
        self.misses: collections.Counter[Hashable] = collections.Counter()
        self._guards: list[Table] = []

    def is_due(self, place: Hashable) -> bool:
        count = self.misses[place]
        is_round = count.bit_count() == 1 or (count and not count % MAX_CALLS_BETWEEN_PLANS)
        return bool(is_round) and len(self.tables) < MAX_PLACES

    def find_guard(self, module: nn.Module) -> Table | None:
        guard = next((guard for guard in self._guards if guard(module)), None)
        if guard is None and (row := plan_unchanged(module, _MODULE)):
            guard = w.make_table("is_unchanged", ["module"], row)
            self._guards = [guard, *self._guards[: MAX_GUARDS - 1]]
        return guard


def call_in_step(follower: Follower, module: nn.Module, x: Tensor, call: Callable[[Tensor], Any] | None = None) -> Any:
    """Return ``module(x)``. A step has begun, or the call would begin one, unless another thread has come first.

    Without a jump, ``call`` runs the module's Python. By default its wrappers do.
    """
    with follower.lock:
        step, jumps = follower.step, follower.store.jumps.get(id(module))
        is_own = follower.thread_id == get_ident()
        if is_own and step is not None and step.start is not None and step.start.is_weightless:
            follower.cut(NEXT_LAYER)
        place = None if not is_own else _BEFORE_STEP if step is None else _find_place(step)
        for jump in jumps.tables[place].values() if jumps and place in jumps.tables else ():
            try:
                if step is None:
                    result = jump(module, x, follower)
                else:
                    with without_function_modes():
                        result = jump(module, x, follower)
            except match_step_errors() as error:
                if follower.step is not None:
                    with without_function_modes():
                        follower.step.fail(None, error)
                break  # the module's own Python meets the cause, and raises it in torch's words
            if result is not None:
                return result
    call = call or get_wrapped_call(module)
    return call(x) if place is None else _call_and_plan(follower, module, x, place, call)


def _find_place(step: FollowedStep) -> Hashable:
    if step.reason or step.has_casts or not (is_only_function_mode(step) and are_subclasses_enabled()):
        return None
    if step.state is REPLAYING and (tape := step.tape) is not None and tape.position:
        return tape, tape.position
    return _BEFORE_REGION if step.state is CLOSED else None


def _count_other_calls(step: FollowedStep | None) -> int:
    return 0 if step is None else step.passed_calls + step.native_calls + step.torch_calls


def _call_and_plan(follower: Follower, module: nn.Module, x: Tensor, place: Any, call: Callable[[Tensor], Any]) -> Any:
    store, before, guard, is_due = follower.store, follower.step, None, False
    if (jumps := store.jumps.get(id(module))) and jumps.tables and any(map(has_call_hooks, module.modules())):
        store.jumps.pop(id(module), None)  # whose guards would keep the hooks alive, and all that those refer to
    elif jumps and (is_due := jumps.is_due(place)):
        jumps.misses[place] += 1
        with without_function_modes():
            guard = jumps.find_guard(module)  # before the call, in which a hook may remove itself
    others = _count_other_calls(before)
    result = call(x)
    with follower.lock:
        step = follower.step
        if step is None or step.replay is None or step.replay not in store.steady or not follower.is_in_step:
            return result
        others = _count_other_calls(step) - others
        flatten = find_leading_flatten(module) if others == 1 and before is None else None
        if (others and flatten is None) or before not in (None, step):
            return result
        jumps = store.jumps.get(id(module)) or store.jumps.setdefault(id(module), _ModuleJumps())
        jumps.misses[place] += not is_due
        tape, first = place if type(place) is tuple else (step.replay.tape, 0)
        opening = store.steady.get(step.replay)
        if not (guard and tape is step.replay.tape and (first or opening)):
            return result
        if jump := _plan_flattened(tape, flatten, result) if flatten else tape.plan_jump(first, x, result, _X):
            row = _plan_table(follower, place, opening, w.all_of(jump[0], w.call(guard, _MODULE)), jump[1])
            jumps.tables.setdefault(place, {})[tape] = w.make_table("jump", ["module", "x", "follower"], row)
    return result


def _plan_flattened(tape: Tape, layer: nn.Flatten, result: Any) -> tuple[WalkerRow, WalkerRow] | None:
    """Plan the jump at the start of a step whose only input so far is the result of ``layer``."""
    flat, inputs = w.local("flat"), [tape.values[number] for number in tape.inputs.bound]
    if len(inputs) != 1 or not (jump := tape.plan_jump(0, inputs[0], result, flat)):
        return None
    return w.all_of(w.let(flat, w.call(Tensor.flatten, _X, layer.start_dim, layer.end_dim)), jump[0]), jump[1]


def _plan_table(follower: Follower, place: Hashable, opening: Any, fits: WalkerRow, calls: WalkerRow) -> WalkerRow:
    if place == _BEFORE_STEP:
        return follower.plan_entry(_FOLLOWER, opening, fits, calls)
    if place != _BEFORE_REGION:
        return w.when(w.all_of(w.not_(w.call(is_profiling)), fits), calls)
    load = w.let(STEP, w.fields(_FOLLOWER, Follower).step), w.let(STORE, w.fields(STEP, FollowedStep).store)
    is_plain = w.not_(w.call(surroundings.load_obstacle_check(), w.fields(STEP, FollowedStep).context))
    return w.when(w.all_of(*load, opening.fits_step, is_plain, fits, opening.is_due), opening.begin, calls)

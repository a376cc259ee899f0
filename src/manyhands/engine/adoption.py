"""Attaches models and optimizers to one `Follower`, whether they are named or appear, until they are garbage.

A model appears when it is first called, and an optimizer when it has taken its first step.
"""

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Collection, MutableMapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from manyhands._internal.patching import add_route_shortcut, route_method, watch_module_calls
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.compiler import is_under_compiler
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_compat.modules import own_children, own_parameters
from manyhands._internal.torch_compat.optimizers import AFTER_OPTIMIZER_STEP
from manyhands._internal.torch_patches import patch_torch
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.kernels import kernel_clock
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.operators import half_precision
from manyhands.engine.patches.clipping import use_native_clipping
from manyhands.engine.patches.compilation import CompiledCode
from manyhands.engine.patches.constraints import use_quick_constraints
from manyhands.engine.patches.default_device import skip_idle_device_mode
from manyhands.engine.patches.layers import use_native_layer
from manyhands.engine.patches.optimizer_step import NativeUpdate, can_be_wrapped
from manyhands.engine.patches.widening import use_widening
from manyhands.engine.tape.follow import interception
from manyhands.engine.tape.follow.attachment import (
    follow_module,
    follow_optimizer,
    is_compiled_in_place,
    iter_parameters,
)
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.single_calls.products import MIN_LINEAR_WEIGHTS
from manyhands.engine.tape.follow.stock_calls import skip_stock_python
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.match.log import find_kind_obstacle
from manyhands.engine.tape.policy.ledger import NATIVE, ReplayStatistics, TimeAccount
from manyhands.engine.tape.replay.step_policy import FASTEST

#: The most modules of one class that are followed although they have no parameters but those of known ones.
MAX_WRAPPERS = 16
#: Adopting an optimizer takes as long as this many small updates save. Beyond `MAX_NEW_OPTIMIZERS` that have not paid
#: for that, each has to take so many steps first.
PAYING_UPDATES, MAX_NEW_OPTIMIZERS = 32, 8
_open: weakref.WeakSet[Adopter] = weakref.WeakSet()


class Adopter:
    """Accelerates what is added to it and the optimizers of those models, or with ``takes_all`` whatever appears. It
    lives as long as any of them.

    With an owner's ``follower``, it takes only what is added, and only that owner closes it.
    """

    def __init__(self, follower: Follower | None = None, *, takes_all: bool = False) -> None:
        self._takes_all = takes_all
        self._has_models = takes_all
        #: By the `id` of each module and optimizer that has been seen, what releases it.
        self._releases: dict[int, weakref.finalize[..., Any]] = {}
        self.follower = follower or Follower(policy=FASTEST, list_owned=functools.partial(_list_owned, self._releases))
        self._foreign: weakref.WeakValueDictionary[int, Optimizer] = weakref.WeakValueDictionary()
        self._parameters: set[int] = set()  # of the modules
        self._wrappers: weakref.WeakKeyDictionary[type, int] = weakref.WeakKeyDictionary()
        self._optimizer_count = 0
        #: The steps that optimizers have taken while they wait for their adoption.
        self._waiting: MutableMapping[Optimizer, int] = WeakIdKeyDictionary()
        self._adopting = threading.Lock()
        patches = contextlib.ExitStack()
        patches.enter_context(use_native_clipping())
        if is_enabled("constraints"):
            patches.enter_context(use_quick_constraints())
        if is_enabled("default_device"):
            patches.enter_context(skip_idle_device_mode())
        if is_enabled("widening"):
            patches.enter_context(use_widening())
        self._compiled = CompiledCode(self.follower if follower is None and is_enabled("compile") else None)
        patches.callback(self._compiled.close)
        if takes_all:
            patches.enter_context(self._compiled.patch_compile())
            patches.enter_context(watch_module_calls(self._notice_module))
            interception.ownerless.append(self.follower)
            patches.callback(_note_owner, self.follower)
        self._unpatch = weakref.finalize(self, patches.close)
        if follower is None:
            patches.enter_context(patch_torch(Optimizer, AFTER_OPTIMIZER_STEP, _wrap_after_step))
            _open.add(self)

    def close(self) -> None:
        """Restore all models and optimizers, and free the programs."""
        _open.discard(self)
        self._unpatch()
        self.follower.close()
        for release in list(self._releases.values()):
            release()

    def _hold(self, x: object, undo: contextlib.ExitStack, parameters: Collection[int]) -> None:
        release = self._releases[id(x)] = weakref.finalize(x, self._release, id(x), undo, parameters)
        release.atexit = False

    def _release(self, key: int, undo: contextlib.ExitStack, parameters: Collection[int]) -> None:
        del self._releases[key]
        undo.close()
        self._parameters.difference_update(parameters)
        self.follower.forget(key, parameters)

    # -- models ----------------------------------------------------------------------------------------------------

    def add_model(self, model: nn.Module, *, has_appeared: bool = False) -> None:
        """Follow a model, and those of its modules that are new."""
        self._has_models = True
        waiting, count, modules = [model], len(self._parameters), 0
        skipped: set[int] = set()  # the parts of stock modules
        with without_function_modes():
            # One wrapper is enough to report on a model that cannot gain.
            is_whole = not (has_appeared and all(map(find_kind_obstacle, iter_parameters(model))))
            while waiting:
                if id(module := waiting.pop()) in self._releases:
                    continue
                waiting += [child for child in own_children(module).values() if child is not None]
                parameters = {id(p) for p in own_parameters(module).values() if p is not None} - self._parameters
                self._parameters |= parameters
                for dtype in {p.dtype for p in own_parameters(module).values() if p is not None and p.is_cpu}:
                    half_precision.note_use(dtype)
                self._compiled.route_module(module)
                self._hold(module, undo := contextlib.ExitStack(), parameters)
                self.follower.bypass.add_module(module, model)
                modules += 1
                if has_appeared and is_compiled_in_place(module):  # its wrapper would keep it alive
                    continue
                if is_whole or module is model:
                    if all(p is None or p.is_cpu for p in own_parameters(module).values()):
                        undo.enter_context(use_native_layer(module, on_native=self.follower.bypass.note_native_layer))
                    undo.enter_context(follow_module(self.follower, module))
                    if id(module) not in skipped and (shortcut := skip_stock_python(self.follower, module)):
                        undo.enter_context(shortcut)
                        skipped.update(map(id, module.modules()))
        if len(self._parameters) > count:
            _note_owner(self.follower)
            self.follower.note_new_model(modules)

    def _notice_module(self, module: nn.Module) -> None:
        if id(module) in self._releases or self._is_passing_wrapper(module):
            return
        if self.follower.bypass.passes_models:
            self.follower.bypass.pass_model(module, self._list_new_parts(module))
        elif self._adopting.acquire(blocking=False):  # or at its next call
            try:
                self.add_model(module, has_appeared=True)
            finally:
                self._adopting.release()

    def _list_new_parts(self, model: nn.Module) -> list[nn.Module]:
        waiting, parts = [model], {id(model): model}
        while waiting:
            for child in own_children(waiting.pop()).values():
                if child is not None and id(child) not in parts and id(child) not in self._releases:
                    parts[id(child)] = child
                    waiting.append(child)
        return list(parts.values())[1:]

    def _is_passing_wrapper(self, module: nn.Module) -> bool:
        """Return whether a module only wraps known ones, as many of its class have. A solver makes one in each step."""
        if own_parameters(module) or any(map(own_parameters, self._list_new_parts(module))):
            return False
        count = self._wrappers[type(module)] = self._wrappers.get(type(module), 0) + 1
        return count > MAX_WRAPPERS or self.follower.bypass.is_active

    # -- optimizers ------------------------------------------------------------------------------------------------

    def add_optimizer(
        self,
        optimizer: Optimizer,
        wrap_update: Callable[[], contextlib.ExitStack] = contextlib.ExitStack,
        idle_hooks: Collection[int] = (),
    ) -> None:
        """Follow an optimizer unless it is known. ``wrap_update`` may wrap its ``step`` in code that has to run between
        two followed steps, and returns what undoes that. For ``idle_hooks``, see `NativeUpdate`.
        """
        if id(optimizer) in self._releases:
            return
        _note_owner(self.follower)
        update = NativeUpdate(optimizer, idle_hooks, replays=self.follower.store.policy.adapts)
        if not update.has_kernel and any(
            p.is_cpu and p.numel() >= MIN_LINEAR_WEIGHTS for p in _list_parameters(optimizer)
        ):
            half_precision.note_use(torch.bfloat16)  # as Muon and its kind do, where no log sees it
        self.follower.statistics.keep_time(update.torch_time, update)
        rows = _plan_update(self.follower.statistics, update), update.plan_zero_grad(w.argument(0))
        finds_steps = self._has_models and self.follower.store.policy.adapts
        with update.install(functools.partial(_count_update, self.follower.statistics, update), route_method) as undo:
            add_route_shortcut(optimizer, "step", w.make_table("step", ["optimizer"], rows[0]))
            undo.enter_context(wrap_update())
            undo.enter_context(follow_optimizer(self.follower, optimizer, rows, finds_steps=finds_steps))
            loose = {*map(id, _list_parameters(optimizer))} - self._parameters
            self._hold(optimizer, undo.pop_all(), loose)
        if loose:
            self.follower.note_new_model()

    def notice_optimizer(self, optimizer: Optimizer) -> None:
        """Adopt an optimizer that has taken a step in torch, if it trains one of the models."""
        if id(optimizer) in self._foreign or any(id(optimizer) in adopter._releases for adopter in list(_open)):
            return
        is_ours = self._takes_all or not self._parameters.isdisjoint(map(id, _list_parameters(optimizer)))
        if not (is_ours and can_be_wrapped(optimizer)):
            self._foreign[id(optimizer)] = optimizer
            return
        statistics = self.follower.statistics
        if self._optimizer_count >= MAX_NEW_OPTIMIZERS + statistics.native_updates // PAYING_UPDATES:
            self._waiting[optimizer] = steps = self._waiting.get(optimizer, 0) + 1
            if steps < PAYING_UPDATES:
                statistics.torch_updates["the script keeps making new optimizers"] += 1
                return
        self._optimizer_count += 1
        statistics.torch_updates["an optimizer is found at its first step"] += 1
        self.add_optimizer(optimizer)


def close_adopters(ids: set[int]) -> None:
    """Close the adopters that hold any of the modules and optimizers with these ids."""
    for adopter in list(_open):
        if not ids.isdisjoint(adopter._releases.copy()):
            adopter.close()


def _note_owner(follower: Follower) -> None:
    if follower in interception.ownerless:
        interception.ownerless.remove(follower)


def _list_parameters(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _list_owned(releases: dict[int, "weakref.finalize[..., Any]"]) -> set[int]:
    owners = [entry[0] for release in list(releases.values()) if (entry := release.peek())]
    return {
        id(p) for x in owners for p in (own_parameters(x).values() if isinstance(x, nn.Module) else _list_parameters(x))
    }


def _wrap_after_step(original: Callable[[Optimizer], None]) -> Callable[[Optimizer], None]:
    @functools.wraps(original)
    def wrapper(optimizer: Optimizer) -> None:
        original(optimizer)
        if not is_under_compiler():
            for adopter in list(_open):
                adopter.notice_optimizer(optimizer)

    return wrapper


def _plan_update(statistics: ReplayStatistics, update: NativeUpdate) -> WalkerRow:
    optimizer, began_s = w.argument(0), w.local("began_s")
    count = w.add(w.fields(statistics).native_updates, 1), statistics.plan_charge(began_s)
    return w.all_of(
        w.let(began_s, statistics.plan_clock()),
        update.plan_step(optimizer),
        w.add(w.fields(update.torch_time).uses, 1),
        *count,
    )


def _count_update(statistics: ReplayStatistics, update: NativeUpdate, /, *args: Any, **kwargs: Any) -> Any:
    began_s, native_steps = statistics.read_clock(), update.native_steps
    kernels_s = kernel_clock.total_s
    result = update.step(*args, **kwargs)
    if update.native_steps > native_steps:
        statistics.native_updates += 1
        update.torch_time.uses += 1
        statistics.untimed_s += (kernel_clock.total_s - kernels_s) * (not update.has_kernel)
        statistics.charge(began_s, NATIVE)
    else:
        statistics.torch_updates[update.reason] += 1
        cause = Cause.OTHER if update.has_kernel else Cause.OPTIMIZER
        statistics.charge(began_s, TimeAccount(0.0, Reason(f"torch runs the optimizer: {update.reason}", cause)))
    return result

"""Runs the step of the user's own optimizer as one native call over all parameters.

The optimizer keeps its state, in torch's form, and each step reads the groups, gradients and state anew. So the user
may change any of them at any time. Results are those of torch's default step on the CPU (`bindings.updates`), except
that a large update's square roots are rounded correctly, as in its fused step: MKL's take as long as all the rest.
Any other optimizer runs its own step, whose calls `python_update` may replay. On a GPU, see `fused_update`.
"""

import contextlib
import functools
import inspect
import struct
import weakref
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain, compress
from operator import attrgetter, is_not, itemgetter, lt
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer, lr_scheduler

from manyhands._internal.arguments import are_defaults
from manyhands._internal.patching import is_route, wrap_method
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.tensor_trees import is_parameter_type
from manyhands._internal.torch_compat.contexts import is_profiling
from manyhands._internal.torch_compat.modes import function_mode_count, without_function_modes
from manyhands._internal.torch_compat.optimizers import (
    GLOBAL_STEP_HOOK_TABLES,
    STEP_HOOK_ATTRIBUTES,
    STEPPED_FLAG,
    list_step_hooks,
    mark_stepped,
)
from manyhands._internal.torch_compat.tensors import increment_versions
from manyhands._internal.torch_times import TorchTime
from manyhands.engine.kernels.bindings import library, updates
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.kernels import deferral, load_kernel
from manyhands.engine.kernels.bindings.tensor_list import (
    TensorList,
    count_threads,
    is_dense,
    is_intercepted,
    plan_intercepted,
)
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.patches.checks import CHECK_FACTOR, UpdateCheck
from manyhands.engine.patches.fused_update import FUSED_CLASSES, FusedUpdateCall
from manyhands.engine.patches.python_update.deferral import UpdateDeferral
from manyhands.engine.patches.python_update.reach import find_unseen_code
from manyhands.engine.patches.update_kernel import (
    MAX_OPTIONS,
    RULES,
    GroupLayout,
    OptimizerRule,
    UnsupportedUpdate,
    UpdateKernelCall,
    require_dense,
)
from manyhands.engine.tape.backends import find_gpu
from manyhands.engine.tape.backends.gpu import Gpu
from manyhands.engine.tape.policy.backoff import Backoff
from manyhands.tasks.optim.update_rules import adagrad_, has_unknown_options

#: The types of options with which torch computes in double precision. Tensors and ``np.float32`` round differently.
NUMBER_TYPES = frozenset({float, int, bool, np.float64})
_IMMUTABLE = NUMBER_TYPES | {tuple, str, type(None)}
#: Preparing a native update takes as long as torch's SGD takes for this many values of each parameter.
MIN_PREPARED_VALUES = 2**14
#: Failures that are at most this many native steps apart let an optimizer back off.
MAX_FAILURE_INTERVAL = 2
_get_grad = attrgetter("grad")


@contextlib.contextmanager
def use_native_update(optimizer: Optimizer) -> Iterator[NativeUpdate]:
    """Make ``optimizer.step()`` one native call inside the context, where possible.

    Enter it before other wrappers of ``step``.
    """
    update = NativeUpdate(optimizer)
    with update.install():
        yield update


class NativeUpdate:
    """Native replacements for one optimizer's ``step`` and ``zero_grad``, with counts of native and fallback steps.

    ``idle_hooks`` are the ids of the handles of global step hooks that ignore this optimizer, and so may be skipped.
    Unless it ``replays``, an optimizer without a kernel stays torch's, and a resumed run has the same bits.
    """

    def __init__(self, optimizer: Optimizer, idle_hooks: Collection[int] = (), *, replays: bool = False) -> None:
        self.native_steps = 0
        self.torch_steps = 0
        #: Why torch computed the latest of ``torch_steps``, or will compute all; empty if there is none.
        self.reason = _find_obstacle(optimizer, replays=replays)
        #: Whether there is a native update for its class.
        self.has_kernel = type(optimizer) in RULES
        self._reference = weakref.ref(optimizer)
        self._idle_hooks = frozenset(idle_hooks)
        self._rule = None if self.reason else RULES.get(type(optimizer))
        self._deferral = None if self.reason or self._rule else UpdateDeferral(f"update of {type(optimizer).__name__}")
        self.torch_time = TorchTime()
        self._own_step = _find_own_step(optimizer)
        self._class_step = type(optimizer).step
        self._call: UpdateKernelCall | FusedUpdateCall | None = None
        #: Given this object and the optimizer, takes a step like the last one; false if anything differs.
        self._table: Table | None = None
        self._options = b""
        self._gradients: TensorList | None = None
        #: The number of `native_steps` after which the next one is checked.
        self._unchecked_steps = 0
        self._backoff, self._failed_step = Backoff() if replays else None, 0

    @property
    def _optimizer(self) -> Optimizer:
        optimizer = self._reference()
        assert optimizer is not None
        return optimizer

    def install(
        self, step: Callable[..., Any] | None = None, wrap: Callable[..., contextlib.ExitStack] = wrap_method
    ) -> contextlib.ExitStack:
        """``wrap`` the optimizer's methods until the result is closed. ``step`` is called in the place of `step`."""
        undo = contextlib.ExitStack()
        if not self.reason and _is_torch_method(self._optimizer, "zero_grad"):
            undo.enter_context(wrap(self._optimizer, "zero_grad", self.zero_grad))
        undo.enter_context(wrap(self._optimizer, "step", step or self.step))
        return undo

    def zero_grad(self, method: Callable[..., None], /, set_to_none: bool = True, *args: Any, **kwargs: Any) -> None:
        """Reset the gradients as ``method``, torch's ``zero_grad``, would."""
        if is_profiling() or ((args or kwargs) and not are_defaults(method, args, kwargs)):
            return method(set_to_none, *args, **kwargs)
        if not set_to_none and self._fill_with_zeros():
            return None
        for group in self._optimizer.param_groups:
            if set_to_none and deferral.is_active and function_mode_count() == 1:
                with without_function_modes():  # that of the step, which would only pass these calls on
                    if _load_zero_grad()(group):
                        continue
            for parameter in group["params"]:
                if set_to_none:
                    parameter.grad = None
                elif (grad := parameter.grad) is not None:
                    (grad.requires_grad_(False) if grad.grad_fn is None else grad.detach_()).zero_()
        return None

    def _fill_with_zeros(self) -> bool:
        """Zero all gradients in one native call; return False if torch has to."""
        if torch.compiler.is_compiling() or is_intercepted():
            return False
        gradients = [x for group in self._optimizer.param_groups for p in group["params"] if (x := p.grad) is not None]
        if self._gradients is None or not self._gradients.bind(gradients):
            is_plain = gradients and all(is_dense(x) and not x.requires_grad for x in gradients)
            self._gradients = TensorList(gradients) if is_plain else None
            if self._gradients is None or not self._gradients.bind(gradients):
                return False
        layout = self._gradients
        load_kernel("mh_zero", "ppli")(layout.addresses, layout.sizes, layout.count, count_threads(layout.elements))
        increment_versions(gradients)
        return True

    def step(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Update the parameters as ``method``, torch's ``step``, would, including its hooks."""
        if (
            self._table
            and not (args or kwargs or torch.compiler.is_compiling())
            and self._table(self, self._reference())
        ):
            return None
        optimizer = self._optimizer
        if (self._rule or self._deferral) and type(optimizer).step is not self._class_step:
            self._class_step, self._table = type(optimizer).step, None
            is_same = (
                _is_torch_function(self._class_step) if self._rule else _find_own_step(optimizer) is self._own_step
            )
            if RULES.get(type(optimizer)) is not self._rule or not is_same:
                self._rule = self._deferral = None
                self.reason = "its step has been replaced"
        if self._deferral and (is_profiling() or is_intercepted() or torch.is_inference_mode_enabled()):
            self.reason = "a profiler or a mode of torch is active"
        elif self._backoff and self._backoff.skips:
            self._backoff.skips -= 1
        elif self._rule or self._deferral:
            return self._step_between_hooks(optimizer, *args, **kwargs)
        self.torch_steps += 1
        return method(*args, **kwargs)

    def _step_between_hooks(self, /, *args: Any, **kwargs: Any) -> Any:
        mark_stepped(optimizer := args[0])
        if self._deferral or is_profiling():  # a traceback has the same frames
            return Optimizer.profile_hook_step(self._replay if self._deferral else self._step)(*args, **kwargs)
        for hook in list_step_hooks(optimizer)[0]:
            if (changed := hook(optimizer, args, kwargs)) is not None:
                if not isinstance(changed, tuple) or len(changed) != 2:
                    raise RuntimeError(f"{hook} must return None or a tuple of (new_args, new_kwargs), not {changed}.")
                args, kwargs = changed
        loss = self._step(*args, **kwargs)
        for hook in list_step_hooks(optimizer)[1]:
            hook(optimizer, args, kwargs)
        return loss

    def plan_step(self, optimizer: WalkerRow) -> WalkerRow:
        """Return the row that does what `step` does without arguments, or is false if that needs Python."""
        table = w.fields(self)._table
        return w.all_of(table, w.call(table, self, optimizer))

    def plan_zero_grad(self, optimizer: WalkerRow) -> WalkerRow:
        """Return the same for `zero_grad`."""
        is_own = not self.reason and _is_torch_method(self._optimizer, "zero_grad")
        cleared = w.each(_load_zero_grad(), w.call(list, w.fields(optimizer, Optimizer).param_groups))
        return w.all_of(is_own, w.none_of(w.call(is_profiling), w.call(function_mode_count)), w.call(all, cleared))

    def _replay(self, /, *args: Any, **kwargs: Any) -> Any:
        deferral = self._deferral
        assert deferral is not None

        def enclose(x: Any) -> Any:
            return functools.partial(deferral.call_outside, x) if callable(x) else x

        others, named = map(enclose, args[1:]), {name: enclose(x) for name, x in kwargs.items()}
        loss = deferral.run(functools.partial(self._own_step, args[0], *others, **named))
        self.native_steps += 1
        if deferral.reason:
            self._deferral, self.reason = None, f"{type(args[0]).__name__} is not replayed: {deferral.reason}"
        return loss

    def _step(self, optimizer: Optimizer, closure: Callable[[], Any] | None = None, *args: Any, **kwargs: Any) -> Any:
        if not are_defaults(self._class_step, args, kwargs):
            return self._step_by_torch("step() has unknown arguments", closure, *args, **kwargs)
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
            if self._table and not torch.compiler.is_compiling() and self._table(self, self._optimizer):
                return loss
        try:
            self._update()
        except UnsupportedUpdate as error:
            reason = str(error)
        else:
            return loss
        self._back_off(reason)
        self._step_by_torch(reason)
        return loss

    def _back_off(self, reason: str) -> None:
        """Note an attempt that has cost more than it saved. If that keeps happening, the next ones come more rarely."""
        if self._backoff is not None:
            if self.native_steps > self._failed_step + MAX_FAILURE_INTERVAL:
                self._backoff = Backoff()
            self._backoff.fail(None)
            self._failed_step = self.native_steps
            self.reason = reason if self._backoff.skips else self.reason

    def _step_by_torch(self, reason: str, /, *args: Any, **kwargs: Any) -> Any:
        """Run torch's step without its hooks, which run around `_step`."""
        self.reason = reason
        self.torch_steps += 1
        with torch.set_grad_enabled(self._optimizer.defaults["differentiable"]):
            return inspect.unwrap(self._class_step)(self._optimizer, *args, **kwargs)

    def _update(self) -> None:
        """Update all parameters, or raise `UnsupportedUpdate` before anything has changed."""
        optimizer = self._optimizer
        if is_intercepted():
            raise UnsupportedUpdate("a function mode or dispatch mode of torch is active")
        if getattr(optimizer, "found_inf", None) is not None or getattr(optimizer, "grad_scale", None) is not None:
            raise UnsupportedUpdate("a GradScaler leaves the unscaling to the fused step")
        gpu = _find_gpu(optimizer)
        if gpu is not None and not (type(optimizer) in FUSED_CLASSES and gpu.is_on_default_stream()):
            raise UnsupportedUpdate("it has no fused kernel, or runs on a stream of the script's")
        options = self._pack_options()
        try:
            layout, tensors = self._gather(optimizer.state)
        except KeyError:
            if gpu is not None:
                raise UnsupportedUpdate("torch creates the state") from None
            return self._update_with_new_state(options)
        call = self._call
        if call is None or layout != call.layout or not call.tensors.bind(tensors):
            rule = self._require_rule()
            call = self._call = (
                FusedUpdateCall(gpu, layout, tensors) if gpu else UpdateKernelCall(rule, layout, tensors)
            )
            self._table = None
            is_small = not gpu and sum(map(Tensor.numel, tensors)) < MIN_PREPARED_VALUES * len(tensors)
            if type(optimizer) is torch.optim.SGD and is_small:  # torch's other steps take longer than preparing ours
                self._back_off("other parameters have gradients in each step")
        elif self._table is None:
            self._table = w.make_table("update", ["update", "optimizer"], w.all_of(*self._iter_rows(call)))
        check = self._begin_check()
        if not (check and self._table and self._table(self, optimizer)):  # which takes the steps between checks
            call.run(tensors, options)
            self.native_steps += 1
        return self._end_check(check)

    def _begin_check(self) -> UpdateCheck | None:
        if self.native_steps < self._unchecked_steps:
            return None
        self._unchecked_steps = CHECK_FACTOR * (self.native_steps + 1) - 1
        return UpdateCheck(self._optimizer)

    def _end_check(self, check: UpdateCheck | None) -> None:
        if check is None:
            return
        if check.agrees(self._class_step):
            if isinstance(self._call, FusedUpdateCall):
                return
            check.measure(self._class_step, self.torch_time)
        else:
            self._rule = self._table = None
            self.reason = "the native update differs from torch's"

    def _iter_rows(self, call: UpdateKernelCall | FusedUpdateCall) -> Iterator[WalkerRow]:
        """Yield the rows of a step without hooks. They keep nothing of the optimizer alive."""
        update, optimizer, groups, tensors = w.argument(0), w.argument(1), w.local("groups"), w.local("tensors")
        own_hooks = [w.get(optimizer, name) for name in STEP_HOOK_ATTRIBUTES]
        yield from (w.any_of(w.not_(x), w.call(self._idle_hooks.issuperset, x)) for x in GLOBAL_STEP_HOOK_TABLES)
        yield w.none_of(*own_hooks, w.call(is_profiling), plan_intercepted())
        if isinstance(call, FusedUpdateCall):
            yield w.call(call.gpu.is_on_default_stream)
        yield w.call(lt, w.fields(update, NativeUpdate).native_steps, w.fields(update, NativeUpdate)._unchecked_steps)
        yield w.is_(w.call(type, optimizer), type(self._optimizer))
        yield w.is_(w.fields(type(self._optimizer)).step, self._class_step)
        yield from (w.is_(w.call(getattr, optimizer, name, None), None) for name in ("found_inf", "grad_scale"))
        yield w.let(groups, w.call(list, w.fields(optimizer, Optimizer).param_groups))
        yield w.equal(w.call(len, groups), len(call.layout))
        numbers = [k for group in self._optimizer.param_groups for k, x in group.items() if type(x) in NUMBER_TYPES]
        names = list(dict.fromkeys([*self._optimizer.defaults, *numbers, "betas"]))
        options = w.list_of(*[w.each(w.fields(w.item(groups, n), dict).get, names) for n in range(len(call.layout))])
        known: list[Any] = []
        yield w.yields(type, groups, [dict] * len(call.layout))
        are_known = w.unless_written(groups, w.same(options, known))
        yield w.any_of(are_known, w.call(NativeUpdate._read_options, update, options, known))
        yield w.let(tensors, w.list_of())
        for number, (group, layout) in enumerate(zip(self._optimizer.param_groups, call.layout, strict=True)):
            has_all = layout.parameters == len(group["params"])
            yield from _plan_gather(
                w.item(groups, number), w.fields(optimizer, Optimizer).state, layout, tensors, has_all=has_all
            )
        yield w.call(call.tensors.binder, call.tensors, tensors)
        yield w.set_(w.get(optimizer, STEPPED_FLAG), True)
        yield w.do(
            w.call(call.run, tensors, w.fields(update, NativeUpdate)._options),
            w.add(w.fields(update, NativeUpdate).native_steps, 1),
        )

    def _read_options(self, options: list[list[Any]], known: list[Any]) -> bool:
        """Take options that differ from the ``known`` ones; return False if they need other tensors, or torch."""
        assert self._call is not None
        try:
            packed = self._pack_options()
        except UnsupportedUpdate:
            return False
        if [*map(self._require_rule().list_keys, self._optimizer.param_groups)] != [x.keys for x in self._call.layout]:
            return False
        self._options = packed
        # Other values, such as a list of betas, could change unnoticed.
        known[:] = options if _IMMUTABLE.issuperset(map(type, chain.from_iterable(options))) else ()
        return True

    def _require_rule(self) -> OptimizerRule:
        assert self._rule is not None
        return self._rule

    def _pack_options(self) -> bytes:
        read_options = self._require_rule().read_options
        packed = []
        for group in self._optimizer.param_groups:
            try:
                values = read_options(group)
            except KeyError as error:
                raise UnsupportedUpdate(f"a group lacks the option {error}") from None
            if len(values) > MAX_OPTIONS or not NUMBER_TYPES.issuperset(map(type, values)):
                raise UnsupportedUpdate("an option is not a Python number")
            if group.get("capturable") or group.get("differentiable"):
                raise UnsupportedUpdate("it is capturable or differentiable")
            if has_unknown_options(self._optimizer, group):
                raise UnsupportedUpdate("it has an option that the native update lacks")
            packed.append(struct.pack(f"{len(values)}d", *values).ljust(8 * MAX_OPTIONS, b"\0"))
        return b"".join(packed)

    def _gather(self, states: Mapping[Tensor, Any]) -> tuple[list[GroupLayout], list[Any]]:
        """Return each parameter group's layout, and a flat list of its parameters, gradients and state key by key.
        Raise KeyError if a parameter has no state yet.
        """
        list_keys = self._require_rule().list_keys
        layout = []
        tensors: list[Any] = []
        for group in self._optimizer.param_groups:
            parameters = group["params"]
            gradients = [grad for p in parameters if (grad := p.grad) is not None]
            if len(gradients) < len(parameters):
                parameters = [p for p in parameters if p.grad is not None]
            keys = list_keys(group)
            layout.append(GroupLayout(len(parameters), keys))
            tensors += parameters
            tensors += gradients
            if any(keys):
                own_states = list(map(states.__getitem__, parameters))
                for key in filter(None, keys):
                    tensors += map(itemgetter(key), own_states)
        return layout, tensors

    def _update_with_new_state(self, options: bytes) -> None:
        """Create the state of parameters that have none, as torch does, and update."""
        optimizer = self._optimizer
        rule = self._require_rule()
        if torch.get_default_dtype() == torch.float64:
            raise UnsupportedUpdate("the default dtype is float64")
        new = {}
        for group in optimizer.param_groups:
            for p in group["params"]:
                if p.grad is not None and any(keys := rule.list_keys(group)) and not optimizer.state[p]:
                    require_dense([p, p.grad])
                    start = optimizer.defaults["initial_accumulator_value"] if rule.apply is adagrad_ else 0.0
                    new[p] = {
                        key: torch.zeros((), dtype=torch.float32) if key == "step" else torch.full_like(p, start)
                        for key in filter(None, keys)
                    }
        try:
            layout, tensors = self._gather({**optimizer.state, **new})
        except KeyError as error:
            raise UnsupportedUpdate(f"the state of a parameter lacks {error}") from None
        call = UpdateKernelCall(rule, layout, tensors, new=frozenset(map(id, new)))
        check = self._begin_check()
        for p, state in new.items():
            optimizer.state[p].update(state)
        call.run(tensors, options)
        self.native_steps += 1
        self._end_check(check)


@functools.cache
def _load_zero_grad() -> Table:
    """Return the table that drops the gradients of a group; it is false unless all its tensors are plain parameters."""
    parameters, grad = w.local("parameters"), vars(Tensor.__mro__[1])["grad"]
    load = w.let(parameters, w.call(list, w.item(w.argument(0), "params")))
    are_plain = w.call(all, w.each(is_parameter_type, w.each(type, parameters)))
    return w.make_table("zero_grad", ["group"], load, w.when(are_plain, w.each(grad.__delete__, parameters), True))


def _plan_gather(
    group: WalkerRow, state: Any, layout: GroupLayout, tensors: WalkerRow, *, has_all: bool
) -> Iterator[WalkerRow]:
    """Yield the rows that append a group's part of `NativeUpdate._gather` to ``tensors``, with None for what lacks."""
    parameters, states, count = w.local("parameters"), w.local("states"), layout.parameters
    yield w.let(parameters, w.call(list, w.item(group, "params")))
    if not has_all:
        have_gradients = w.each(functools.partial(is_not, None), w.each(_get_grad, parameters))
        yield w.let(parameters, w.call(list, w.call(compress, parameters, have_gradients)))
    yield w.equal(w.call(len, parameters), count)
    if any(layout.keys):
        # Hashing a tensor runs Python, and the states usually have the order of the parameters.
        is_ordered = w.all_of(
            w.is_(w.call(type, state), defaultdict),
            w.fits(w.call(list, state), parameters, {n: n for n in range(count)}),
        )
        yield w.let(
            states,
            w.choose(
                is_ordered, w.call(list, w.call(dict.values, state)), w.each(w.fields(state, dict).get, parameters)
            ),
        )
        yield w.yields(type, states, [dict] * count)
    parts = (
        parameters,
        w.each(_get_grad, parameters),
        *(w.each(dict.get, states, [key] * count) for key in layout.keys if key),
    )
    yield w.do(*(w.call(list.extend, tensors, part) for part in parts), True)


def _find_obstacle(optimizer: Optimizer, *, replays: bool) -> str:
    """Return why no step of ``optimizer`` can be native; empty if there is no such reason."""
    rule = RULES.get(type(optimizer))
    if rule is None and not (replays and is_enabled("python_updates")):
        return f"{type(optimizer).__name__} has no native update"
    if not is_enabled("updates"):
        return "native updates are disabled"
    if not (_is_torch_method(optimizer, "step") if rule else can_be_wrapped(optimizer) and _find_own_step(optimizer)):
        return "its step has been replaced"
    if library.load() is None:
        return f"there is no native library: {library.explain_missing()}"
    if _find_gpu(optimizer) is not None:
        return "" if type(optimizer) in FUSED_CLASSES else f"{type(optimizer).__name__} has no fused kernel"
    if rule is None:
        unseen = find_unseen_code(optimizer, _find_own_step(optimizer))
        return unseen and f"{type(optimizer).__name__} is not replayed: it uses {unseen}"
    return "" if updates.is_usable(rule.apply) else "this build of torch rounds differently from the native update"


def _find_gpu(optimizer: Optimizer) -> Gpu | None:
    """Return the GPU of an optimizer's first parameter, if the engine serves that."""
    return next((find_gpu(p.device) for group in optimizer.param_groups for p in group["params"]), None)


def _find_own_step(optimizer: Optimizer) -> Any:
    """Return the function that torch calls between an optimizer's hooks; None if others have wrapped the whole."""
    step: Any = inspect.unwrap(type(optimizer).step, stop=lambda x: not is_route(x))
    return step.__wrapped__ if getattr(step, "__code__", None) is Optimizer.profile_hook_step(len).__code__ else None


def can_be_wrapped(optimizer: Optimizer) -> bool:
    """Return whether wrappers of an optimizer's methods would not keep it alive."""
    own = [vars(optimizer)[name] for name in ("step", "zero_grad") if name in vars(optimizer)]
    return all(map(_is_from_scheduler, own))


def _is_from_scheduler(wrapper: Any) -> bool:
    return inspect.isfunction(wrapper) and wrapper.__code__.co_filename == lr_scheduler.__file__


def _is_torch_method(optimizer: Optimizer, name: str) -> bool:
    """Return whether an optimizer's method is torch's own, wrapped at most by a learning rate scheduler."""
    function = getattr(type(optimizer), name)
    if name in vars(optimizer):
        wrapper = vars(optimizer)[name]
        if not (_is_from_scheduler(wrapper) and _is_torch_function(wrapper)):
            return False
    return _is_torch_function(function)


def _is_torch_function(function: Any) -> bool:
    """Return whether ``function`` and all that it wraps are defined in torch."""
    folder = Path(torch.__file__).parent
    while inspect.isfunction(function) and (
        is_route(function) or Path(function.__code__.co_filename).is_relative_to(folder)
    ):
        if not hasattr(function, "__wrapped__"):
            return True
        function = function.__wrapped__
    return False

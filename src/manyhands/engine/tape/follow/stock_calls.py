"""Skips the Python of a small `nn.Sequential` of torch's own layers, in evaluations and in replayed steps."""

from __future__ import annotations

import collections
import contextlib
import threading
import weakref
from collections.abc import Hashable
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.patching import add_shortcut, get_wrapped_call
from manyhands._internal.plain_types import is_parameter_type
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.contexts import is_jit_tracing
from manyhands._internal.torch_compat.modes import function_mode_count
from manyhands._internal.torch_compat.modules import has_call_hooks, plain_call
from manyhands._internal.torch_times import TorchTime
from manyhands.engine.operators.bindings import walker as w
from manyhands.engine.operators.bindings.walker import Table
from manyhands.engine.tape.defer import surroundings
from manyhands.engine.tape.defer.inputs import is_plain_input
from manyhands.engine.tape.follow import interception
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.stock_evaluation import StockEvaluation, record_evaluation
from manyhands.engine.tape.follow.stock_guards import is_stock_sequence, list_layers
from manyhands.engine.tape.follow.stock_jumps import call_in_step
from manyhands.engine.tape.ir.memory import MAX_SERIAL_COPY_B
from manyhands.engine.tape.policy.ledger import RECORDING, TimeAccount
from manyhands.engine.tape.replay.check import distrust, is_distrusted

#: Larger modules spend their time in kernels.
MAX_PARAMETERS_B = 2**22
#: Torch takes about as long for this many calls as a recording does. Each recording doubles the wait for the next.
FIRST_RECORDING = 128
MAX_EVALUATIONS, MAX_FORMS = 4, 256
_is_grad_enabled = torch.is_grad_enabled


def skip_stock_python(follower: Follower, module: nn.Module) -> contextlib.ExitStack | None:
    """Let tables take the calls of ``module`` until the result is closed; return None if it is of another kind."""
    parameters = list(module.parameters()) if is_stock_sequence(module) else []
    is_plain = all(is_parameter_type(type(p)) and is_plain_input(p) and p.dtype is torch.float32 for p in parameters)
    if not is_plain or not 0 < sum(p.nbytes for p in parameters) <= MAX_PARAMETERS_B:
        return None
    return add_shortcut(module, _StockCalls(follower, module).call)


class _StockCalls:
    def __init__(self, follower: Follower, module: nn.Module) -> None:
        self._follower, self._torch_time = follower, TorchTime()
        self._module: Any = weakref.ref(module)
        self._evaluations: list[StockEvaluation] = []
        self._misses: collections.Counter[Hashable] = collections.Counter()
        self._min_hits = FIRST_RECORDING
        self._jumps = is_enabled("stock_jumps")
        # A resumed run would record an evaluation at another call, and so round differently.
        self._is_distrusted = follower.store.policy.may_resume or not is_enabled("stock_evaluations")
        #: Given the arguments of a call, returns its result; None unless one of the evaluations fits.
        self._evaluate: Table | None = None

    def call(self, /, *args: Any, **kwargs: Any) -> Any:
        if self._evaluate and not kwargs and (result := self._evaluate(self, args)) is not None:
            return result
        module, follower = self._module(), self._follower
        is_plain = not kwargs and len(args) == 1 and type(args[0]) is Tensor
        if not is_plain or follower.thread_id != threading.get_ident() or follower.is_stopped:
            return get_wrapped_call(module)(*args, **kwargs)
        (x,) = args
        if _is_grad_enabled() and (follower.passing_thread or follower.is_left_to_torch):
            return get_wrapped_call(module)(x)
        if _is_grad_enabled() or follower.step is not None:
            return call_in_step(follower, module, x) if self._jumps else get_wrapped_call(module)(x)
        result = get_wrapped_call(module)(x)
        if not (self._is_distrusted or function_mode_count() or x.is_nested or is_jit_tracing()):
            self._count_miss(module, x)
        return result

    def _set_evaluations(self, evaluations: list[StockEvaluation]) -> None:
        calls, args, result, began_s = w.argument(0), w.argument(1), w.local("result"), w.local("began_s")
        statistics, x = self._follower.statistics, w.item(args, 0)
        attempts = [
            w.all_of(
                w.let(result, w.call(each.compute, w.call(self._module), x)),
                w.not_(w.is_(result, None)),
                w.add(w.fields(each).unchecked_uses, -1),
                w.any_of(w.fields(each).unchecked_uses, w.call(_StockCalls._check, calls, each, x, result)),
            )
            for each in evaluations
        ]
        is_native = w.all_of(
            w.none_of(w.call(_is_grad_enabled), w.call(function_mode_count), w.fields(self._follower).is_stopped),
            w.equal(w.call(len, args), 1),
            w.let(began_s, statistics.plan_clock()),
            w.any_of(*attempts),
        )
        counts = w.add(w.fields(statistics).native_evaluations, 1), w.add(w.fields(self._torch_time).uses, 1)
        row = w.when(is_native, *counts, statistics.plan_charge(began_s), result)
        self._evaluations = evaluations
        self._evaluate = w.make_table("evaluate", ["calls", "args"], row) if evaluations else None

    def _check(self, evaluation: StockEvaluation, x: Tensor, result: Tensor) -> bool:
        self._follower.statistics.keep_time(self._torch_time, self)
        if not evaluation.agrees(result, self._torch_time.measure(lambda: self._call_plainly(x))):
            self._is_distrusted = True
            self._set_evaluations([])
            distrust(self._module().parameters())
        return not self._is_distrusted

    def _count_miss(self, module: nn.Module, x: Tensor) -> None:
        if self._evaluations and any(map(has_call_hooks, module.modules())):
            self._set_evaluations([])  # whose guards would keep the hooks alive, and all that those refer to
        self._misses[form := (x.shape, module.training)] += 1
        if len(self._misses) > MAX_FORMS:
            self._misses.clear()
        if self._misses[form] < self._min_hits or threading.get_ident() in interception.followers:
            return
        del self._misses[form]
        self._min_hits *= 2
        if any(map(is_distrusted, module.parameters())):
            return
        context = surroundings.Surroundings(torch.is_inference_mode_enabled())
        if is_plain_input(x) and 0 < x.nbytes <= MAX_SERIAL_COPY_B and not surroundings.find_obstacle(context):
            statistics = self._follower.statistics
            began_s = statistics.read_clock()
            if evaluation := record_evaluation(module, x, self._call_plainly):
                self._set_evaluations([evaluation, *self._evaluations[: MAX_EVALUATIONS - 1]])
            statistics.charge(began_s, TimeAccount(0.0, RECORDING))

    def _call_plainly(self, x: Tensor) -> Any:
        """Run the layers' Python, without the engine's wrappers."""
        for layer in list_layers(self._module()):
            x = plain_call(layer)(x)
        return x

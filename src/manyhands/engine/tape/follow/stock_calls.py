"""Skips the Python of a small `nn.Sequential` of torch's own layers, in evaluations and in replayed steps."""

import collections
import contextlib
import threading
import weakref
from collections.abc import Callable, Hashable
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal import comparison
from manyhands._internal.patching import add_shortcut, get_wrapped_call
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.tensor_trees import is_parameter_type
from manyhands._internal.torch_compat.contexts import is_jit_tracing
from manyhands._internal.torch_compat.modes import function_mode_count
from manyhands._internal.torch_compat.modules import has_call_hooks, plain_call
from manyhands._internal.torch_compat.tensors import make_layout_check
from manyhands._internal.torch_times import TorchTime
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.backends import choose_backend
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.executable import Executable
from manyhands.engine.tape.defer import surroundings
from manyhands.engine.tape.defer.inputs import is_plain_input
from manyhands.engine.tape.follow import interception
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.step import Scope
from manyhands.engine.tape.follow.stock_guards import (
    find_leading_flatten,
    is_stock_sequence,
    list_layers,
    plan_unchanged,
)
from manyhands.engine.tape.follow.stock_jumps import call_in_step
from manyhands.engine.tape.ir.calls import SlotRole, TensorMetadata
from manyhands.engine.tape.ir.instructions import TorchCall
from manyhands.engine.tape.ir.memory import MAX_SERIAL_COPY_B
from manyhands.engine.tape.policy.ledger import RECORDING, TimeAccount
from manyhands.engine.tape.replay.check import distrust, is_distrusted
from manyhands.engine.tape.replay.regions.replay import RegionReplay
from manyhands.engine.tape.replay.step_policy import ANY_SIZE

#: Larger modules spend their time in kernels.
MAX_PARAMETERS_B = 2**22
#: Torch takes about as long for this many calls as a recording does. Each recording doubles the wait for the next.
FIRST_RECORDING = 128
MAX_EVALUATIONS, MAX_FORMS = 4, 256
_is_grad_enabled = torch.is_grad_enabled
#: Beyond this many bytes of activations, a region costs little beside its kernels, and shares its memory with others.
MAX_ARENA_B = 2**20
_MODULE, _X = w.argument(0), w.argument(1)


def is_small_stock_module(module: nn.Module) -> bool:
    """Return whether tables can take the calls of ``module``."""
    parameters = list(module.parameters()) if is_stock_sequence(module) else []
    is_plain = all(is_parameter_type(type(p)) and is_plain_input(p) and p.dtype is torch.float32 for p in parameters)
    is_plain &= choose_backend(parameters).is_native
    return is_plain and 0 < sum(p.nbytes for p in parameters) <= MAX_PARAMETERS_B


def skip_stock_python(follower: Follower, module: nn.Module) -> contextlib.ExitStack | None:
    """Let tables take the calls of ``module`` until the result is closed; return None if it is of another kind."""
    return add_shortcut(module, _StockCalls(follower, module).call) if is_small_stock_module(module) else None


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


# -- stock evaluation --------------------------------------------------------------------------------------------------
# Computes a small stock module without gradients by one table: guards, a copy, the kernels and the result.
#
# Nothing is deferred, so it needs no function mode and no placeholders, and pays for a policy that acts on one state.


class StockEvaluation:
    """The program of a module for inputs like ``x``. Only the thread that has made it uses it."""

    def __init__(self, replay: RegionReplay, x: Tensor, is_unchanged: WalkerRow) -> None:
        recording, tape = replay.recording, replay.tape
        (number,), ((result, output),) = tape.inputs.copies, recording.outputs.items()
        parameters, copy = tape.weights.parameters, TensorMetadata.of(x).allocate()
        # An alias keeps the memory, so that no other tensor can get its address.
        memory = {view.buffer: copy if n == number else tape.values[n].detach() for n, view in recording.given.items()}
        threads = recording.program.threads
        program = Executable(recording.program.code, Arena(), threads=threads, kept=[output.buffer], movable=memory)
        program.bind([])
        program.move(memory.items())
        fits = w.all_of(
            w.equal(w.call(threading.get_ident), threading.get_ident()),
            w.not_(surroundings.plan_evaluation_obstacle(is_inference=torch.is_inference_mode_enabled())),
            w.apply(make_layout_check([x, *parameters]), w.tuple_of(_X, *parameters)),
            is_unchanged,
            w.yields(Tensor.data_ptr, parameters, list(map(Tensor.data_ptr, parameters))),
            w.equal(w.call(torch.get_num_threads), torch.get_num_threads()),
            w.copy(copy.data_ptr(), w.call(Tensor.data_ptr, _X), x.nbytes),  # false if its storage was freed
        )
        #: Given the module and an input outside any function mode, returns the result; None if anything differs.
        self.compute = w.make_table(
            "evaluate", ["module", "x"], w.when(fits, program.plan_run(0), program.plan_clone(program, output))
        )
        #: The uses until the next comparison with torch.
        self.unchecked_uses = self._interval = 1
        self._rough = [0] * (result in recording.rough_values)

    def agrees(self, result: Tensor, expected: Tensor) -> bool:
        """Compare a result with torch's, and put the next check off."""
        self.unchecked_uses = self._interval = 4 * self._interval
        actual, wanted = (comparison.StepResults({0: x}, {}) for x in (result, expected))
        return not comparison.describe_difference(actual, wanted, rough_values=self._rough)


def record_evaluation(module: nn.Module, x: Tensor, call: Callable[[Tensor], Any]) -> StockEvaluation | None:
    """Record ``call``, a module's own Python, and drop its result; return None if one table cannot compute that."""
    is_unchanged = plan_unchanged(module, _MODULE)
    has_effects = any(type(m) is nn.Dropout and m.training and m.p for m in module.modules())
    reshapes = int(find_leading_flatten(module) is not None)
    first = next(iter(list_layers(module)[reshapes:]), module)  # it alone reads ``x``
    if is_unchanged is None or has_effects or next(first.parameters(), None) is None or not x.is_contiguous():
        return None
    context = surroundings.Surroundings(torch.is_inference_mode_enabled())
    with contextlib.closing(Follower(policy=ANY_SIZE)) as follower:
        with follower.suspend(), follower.follow_alone(Scope.CALL, context) as step:
            _result = call(x)
        if step.first is None or not step.native_calls or step.cause or step.passed_calls != reshapes:
            return None
        replay = step.first.replays[0]
        return (
            StockEvaluation(replay, x, is_unchanged)
            if isinstance(replay, RegionReplay) and _is_simple(replay)
            else None
        )


def _is_simple(replay: RegionReplay) -> bool:
    """Return whether a region is kernels alone, from one input to one result that has a storage of its own."""
    transcript, recording = replay.tape.transcript, replay.recording
    return (
        len(transcript.find_slots(SlotRole.INPUT)) == len(transcript.kept) == 1
        and transcript.kept == recording.outputs.keys()
        and all(view.is_dense(view.order) for view in recording.outputs.values())
        and not (replay.tape.numbers or any(call.pauses for call in transcript.calls[:-1]))
        and not any(isinstance(x, TorchCall) for x in recording.program.code)
        and recording.program.arena_B <= MAX_ARENA_B
    )

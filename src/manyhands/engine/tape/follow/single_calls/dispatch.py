"""Decides whether a single torch call runs natively. Torch computes any that no rule takes.

- Algorithms are chosen by the arguments alone, never by timing or counting, so a run repeats bit for bit.
- Torch computes both a checkpointed function and its recomputation, which have to save the same tensors. The one
  exception is `LargeProducts`, whose owner makes the same choice in both.
- Once a check has failed, whether here or in a program, no call on its parameters is native.
"""

import logging
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal import comparison
from manyhands._internal.call_watch import get_function_name
from manyhands._internal.draws import GENERATOR, repeat_draws
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.contexts import is_in_backward, is_in_custom_function, saved_tensors_hooks
from manyhands._internal.torch_compat.modes import function_mode_count
from manyhands._internal.torch_compat.placeholders import is_deferred_tensor
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.engine.kernels.bindings.kernels import can_compute
from manyhands.engine.tape.follow.single_calls import large_inputs, operators
from manyhands.engine.tape.follow.single_calls.native_call import CallRule, NativeCall
from manyhands.engine.tape.follow.single_calls.products import LargeProducts
from manyhands.engine.tape.lower.builder import takes_arguments
from manyhands.engine.tape.replay import check
from manyhands.engine.tape.replay.check import is_distrusted

log = logging.getLogger(__name__)

_TABLES = {"large_inputs": large_inputs.RULES, "single_layers": operators.RULES}
#: By torch function, and by the name of their shortcut. The first rule that takes a call has it.
RULES = {
    func: {name: table[func] for name, table in _TABLES.items() if func in table}
    for table in _TABLES.values()
    for func in table
}

#: A check of a convolution takes this many images, or one for each thread.
MIN_CHECKED_IMAGES = 2
#: Whether an algorithm has agreed with torch, by function, algorithm, gradient mode and the shape of a weight.
_verdicts: dict[Hashable, bool] = {}


def choose(
    func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], products: LargeProducts | None = None
) -> NativeCall | None:
    """Return the native form of a call that a function mode is handling, or None if torch should compute it."""
    if products is not None:
        rule = products.find_rule(func)
        call = None if rule is None else _apply(rule, args, kwargs)
        if call is not None or not products.is_native:
            return call
    if func not in RULES or function_mode_count() or _may_be_recomputed() or not can_compute():
        return None
    for name, rule in RULES[func].items():
        if (call := _apply(rule, args, kwargs)) is not None and is_enabled(name):
            shapes = [x.shape for x in list_tensors((*args[1:], *kwargs.values())) if x.dim() > 1]
            key = func, call.algorithm, torch.is_grad_enabled(), *shapes[-1:]
            if key not in _verdicts:
                _verdicts[key] = _matches_torch(func, rule, _shorten(call, rule, args, kwargs), kwargs)
                if not _verdicts[key]:
                    message = "engine=native: torch computes %s, since the results of %s differ"
                    log.warning(message, get_function_name(func), call.algorithm)
            return call if _verdicts[key] else None
    return None


def _may_be_recomputed() -> bool:
    return saved_tensors_hooks() is not None or is_in_backward() or is_in_custom_function()


def _apply(rule: CallRule, args: Sequence[Any], kwargs: Mapping[str, Any]) -> NativeCall | None:
    is_method = hasattr(rule, "__func__")  # the cache of signatures must not keep its object
    if not takes_arguments(getattr(rule, "__func__", rule), len(args) + is_method, *kwargs):
        return None
    if (call := rule(*args, **kwargs)) is None:
        return None
    tensors = list_tensors((*args, *kwargs.values()))
    return None if any(is_distrusted(x) or is_deferred_tensor(x) for x in tensors) else call


def _shorten(call: NativeCall, rule: CallRule, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Sequence[Any]:
    """Return the arguments of a convolution for its first images, if those take the same algorithm."""
    if rule is not operators.RULES[torch.conv2d] or not args or args[0].dim() != 4:
        return args
    fewer = args[0][: max(torch.get_num_threads(), MIN_CHECKED_IMAGES)], *args[1:]
    return fewer if (other := rule(*fewer, **kwargs)) is not None and other.algorithm == call.algorithm else args


def _matches_torch(func: Any, rule: CallRule, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Compare results and gradients on copies, which no hook sees and no other worker writes."""
    args, kwargs = tree_map_only(Tensor, lambda x: x.detach().clone().requires_grad_(x.requires_grad), (args, kwargs))
    leaves = dict(enumerate(x for x in list_tensors((args, kwargs)) if x.requires_grad))
    if (call := rule(*args, **kwargs)) is None:
        return False
    results = []
    state = GENERATOR.get_state() if call.draws else None
    for run in (call.run, lambda: func(*args, **kwargs)):
        with repeat_draws(state):
            y, *_ = outputs = list_tensors(run())
        gradients = check.differentiate([y], leaves, [y.detach()], retain=False) if y.requires_grad else {}
        results.append(comparison.StepResults(dict(enumerate(map(Tensor.detach, outputs))), gradients))
    actual, expected = results
    if not all(x.isfinite().all() for part in expected for x in part.values()):
        return True  # the order of a sum decides where it overflows
    rough = leaves if func is torch.rnn_relu else ()
    return not comparison.describe_difference(actual, expected, rough_gradients=rough)

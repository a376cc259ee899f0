"""Makes a backward pass that another will follow a part of its step, as for a gradient penalty with its own call.

The program computes `torch.autograd.grad` by all leaves, and torch adds copies of the results to ``.grad``.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands._internal.torch_compat.modes import is_only_function_mode, without_function_modes
from manyhands.engine.tape.follow.boundaries import find_site
from manyhands.engine.tape.follow.step import FollowedStep
from manyhands.engine.tape.ir.calls import SlotRole, copy_results
from manyhands.engine.tape.replay.gradients import ParameterHooks, run_accumulating_pass


def run_inner_pass(step: FollowedStep, loss: Tensor) -> bool:
    """Do what ``loss.backward(retain_graph=True)`` does; return False if the step should end with that instead."""
    if not (step.store.policy.adapts and is_only_function_mode(step)) or "second_passes" in step.store.disabled:
        return False
    with without_function_modes():
        if not (step.has_result(loss) and loss.requires_grad and loss.numel() == 1 and (leaves := _list_leaves(step))):
            return False
        if not step.store.second_passes.goes_on(site := find_site()) or ParameterHooks(leaves).find_kinds():
            return False
    step.retaining_site = site
    gradients: Sequence[Tensor | None] = torch.autograd.grad(loss, leaves, retain_graph=True, allow_unused=True)
    reached = [(x, gradient) for x, gradient in zip(leaves, gradients, strict=True) if gradient is not None]
    with without_function_modes():
        run_accumulating_pass(tuple(x for x, _ in reached), tuple(step.call(copy_results, *(x for _, x in reached))))
    return True


def _list_leaves(step: FollowedStep) -> list[Tensor]:
    """Return all tensors whose ``.grad`` the pass may change; none if those are unknown, or if regions would do."""
    if (tape := step.tape) is not None:
        calls = tape.transcript.calls[: tape.position]
        slots = tape.transcript.slots[: tape.transcript.calls[tape.position].first_slot]
        values = dict(enumerate(tape.values))
    else:
        assert step.log is not None
        calls, slots, values = step.log.transcript.calls, step.log.transcript.slots, step.log.given
    if not any(call.func is torch.autograd.grad for call in calls):
        return []
    trained = {n: slot for n, slot in enumerate(slots) if slot.base >= 0 and slot.value.requires_grad}
    if any(slot.value.is_leaf == (slot.role is SlotRole.RESULT) for slot in trained.values()):
        return []  # an input has a history, or the step has made a leaf
    if any(call.func is Tensor.requires_grad_ for call in calls):
        return []
    return [values[number] for number, slot in trained.items() if slot.role is not SlotRole.RESULT]

"""Skips the Python of a step whose model is a small stock module, for an owner who makes all calls of that step.

If the loss is a plain cross entropy, nobody can look at the step or edit its tensors before it ends. So one table
copies the batch and runs the whole program. The follower still takes the steps that need a decision or a check.
"""

from typing import Any

from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.channels_last import ChannelsLast
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.stock_guards import list_layers, plan_unchanged
from manyhands.engine.tape.follow.stock_jumps import call_in_step
from manyhands.engine.tape.ir.calls import SlotRole, iter_slots
from manyhands.engine.tape.policy.store import ProgramStore
from manyhands.engine.tape.replay.steps import TapeReplay

_MODULE, _X, _TARGET = map(w.argument, range(3))


class StockSteps:
    """The steps of ``model``, whose gradients the ``follower`` writes into tensors that stay."""

    def __init__(self, follower: Follower, model: nn.Module, *, has_plain_loss: bool) -> None:
        self._follower, self._model, self._has_plain_loss = follower, model, has_plain_loss
        self._table: Table | None = None
        self._misses = 0

    def begin_and_call(self, x: Tensor) -> Any:
        """Begin a step, and return the model's result."""
        return call_in_step(self._follower, self._model, x, self._begin_and_call)

    def _begin_and_call(self, x: Tensor) -> Any:
        self._follower.begin()
        return self._model(x)

    def repeat(self, x: Any, target: Any) -> Tensor | None:
        """Overwrite the gradients with those of a batch, and return its loss; None if the step has to be followed."""
        try:
            loss: Tensor | None = self._table and self._table(self._model, x, target)
        except IndexError:  # torch names the label
            self._follower.store.clear()
            return None
        self._misses = 0 if loss is not None else self._misses + 1
        return loss

    def note_replay(self) -> None:
        """After a followed step that one program has computed, let a table repeat that, at ever longer intervals."""
        replay, is_due = self._follower.newest, self._misses > 1 and self._misses.bit_count() == 1
        if is_due and self._has_plain_loss and replay is not None:
            self._table = self._plan(replay)

    def _plan(self, replay: TapeReplay) -> Table | None:
        model, follower, tape = self._model, self._follower, replay.tape
        is_unchanged, inputs = plan_unchanged(model, _MODULE), tape.transcript.find_slots(SlotRole.INPUT)
        if is_unchanged is None or len(inputs) != 2 or len(calls := tape.transcript.calls) < 3:
            return None
        layers = list_layers(model)
        reshapes = type(layers[0]) in (nn.Flatten, ChannelsLast)  # which is no part of the program
        weight = getattr(layers[reshapes], "weight", None)
        first = [tape.values[number] for number in iter_slots(calls[0].arguments)]
        if weight is None or not any(x is weight for x in first) or calls[-2].func is not F.cross_entropy:
            return None
        given = w.local("given")
        if (whole := replay.plan_whole(dict(zip(inputs, (given, _TARGET), strict=True)))) is None:
            return None
        fits = w.all_of(
            w.is_(w.fields(follower.store, ProgramStore).newest, replay),
            follower.plan_idle(follower),
            is_unchanged,
            w.is_(w.call(type, _X), Tensor),
            w.is_(w.call(type, _TARGET), Tensor),
            w.let(given, w.call(layers[0].forward, _X) if reshapes else _X),
            whole[0],
        )
        count = w.add(w.fields(follower.statistics).native_steps, 1)
        return w.make_table("step", ["module", "x", "target"], w.when(fits, count, whole[1]))

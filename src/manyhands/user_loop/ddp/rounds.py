"""Runs a strategy that averages parameters, such as `local` or `diloco`, on a script's `DistributedDataParallel`.

A step is a backward pass in which DDP would exchange gradients. All ranks take equally many, even if one of them skips
an update. The strategy's own step follows once optimizers have updated the module, or else before its next call.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.futures import Future
from torch.optim import Optimizer

from manyhands._internal.grouping import group_by
from manyhands.interfaces import Batch, Piece, Replica, StateSlice, Strategy
from manyhands.replica.updates.cloned_update import OptimizerState
from manyhands.replica.updates.slice_update import ParameterSpan
from manyhands.strategies.common.independent import IndependentWorker, copy_all_
from manyhands.user_loop.ddp.buckets import BucketExchange
from manyhands.user_loop.ddp.groups import ScriptGroups


class _CopiedReplica:
    """A `Replica` that is a flat copy of a module's parameters. Its update is to read what the script has made of them.

    The parameters themselves stay where they are, since DDP, optimizers and libraries hold on to their memory.
    """

    clip, watching, runs = None, False, 1

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self.pieces: list[Piece] = []
        self.optimizers: weakref.WeakKeyDictionary[Optimizer, None] = weakref.WeakKeyDictionary()
        self._spans: dict[Piece, list[ParameterSpan]] = {}
        self._views: dict[Piece, list[Tensor]] = {}
        for dtype, alike in group_by(parameters, lambda p: p.dtype).items():
            bounds = list(itertools.pairwise([0, *itertools.accumulate(p.numel() for p in alike)]))
            flat, shapes = torch.empty(bounds[-1][1], dtype=dtype, device="cpu"), [tuple(p.shape) for p in alike]
            self.pieces.append(piece := Piece(flat, flat[:0], frozenset({"data"}), spans=bounds, shapes=shapes))
            self._spans[piece] = [ParameterSpan(f"{dtype}{i}", p, *bounds[i]) for i, p in enumerate(alike)]
            self._views[piece] = [flat[lo:hi].view(shape) for (lo, hi), shape in zip(bounds, shapes, strict=True)]
            self.apply(piece, 0, len(flat))

    def gradients(self, batch: Batch) -> tuple[Tensor, float]:
        return torch.zeros((), device="cpu"), 1.0  # DDP gives all ranks the same weight

    def apply(self, piece: Piece, lo: int, hi: int) -> None:
        copy_all_(self._views[piece], [span.parameter.detach() for span in self._spans[piece]])

    def write_back(self) -> None:
        for piece, spans in self._spans.items():
            copy_all_([span.parameter for span in spans], self._views[piece])

    def coded(self, *_: object) -> None:
        return

    def optimizer_state(self) -> list[StateSlice]:
        return [part for state in self._list_states() for part in state.state()]

    def load_optimizer_state(self, state: Sequence[StateSlice]) -> None:
        for own in self._list_states():
            own.load(state)

    def _list_states(self) -> list[OptimizerState]:
        return [
            OptimizerState(optimizer, piece, own)
            for optimizer in self.optimizers
            for piece, spans in self._spans.items()
            if (own := [span for span in spans if span.parameter in optimizer.state])
        ]


class ParameterRounds(BucketExchange):
    """The hook of one module. It leaves each rank its own gradients."""

    def __init__(self, parallel: Any, groups: ScriptGroups, strategy: Strategy) -> None:
        super().__init__(parallel, groups, None)
        self._first_steps = getattr(strategy, "switch", 0)  # which average gradients
        self._strategy = strategy.split_warmup()[1] if self._first_steps else strategy
        self._reduced: set[int] = set()
        self._awaited: set[int] = set()  # the parameters of the open step that no optimizer has updated yet
        self._unowned: set[int] = set()  # those of the last step that none has updated at all
        self._open_steps = self._steps = 0
        self._replica: _CopiedReplica | None = None
        self._worker: IndependentWorker | None = None
        self._averaged_at = 0

    @property
    def is_between_rounds(self) -> bool:
        """Whether the ranks are training by themselves."""
        return bool(self._steps % (self._strategy.exchange.every or 1))

    def __call__(self, state: object, bucket: Any) -> Future[Tensor]:
        if self.count < self._first_steps:
            return super().__call__(state, bucket)
        if self._replica is None:
            self._reduced.update(map(id, bucket.parameters()))
        if bucket.is_last():
            parallel: Any = self._parallel()
            self._replica = self._replica or _CopiedReplica(
                [p for p in parallel.parameters() if id(p) in self._reduced]
            )
            self._awaited = set(self._reduced)
            self._open_steps += 1
            self._groups.own_steps = self._steps + self._open_steps - self._averaged_at
        result: Future[Tensor] = Future()
        result.set_result(bucket.buffer())
        return result

    def note_update(self, optimizer: Optimizer) -> None:
        """End the open step if this is the last of the module's optimizers."""
        updated = {id(p) for group in optimizer.param_groups for p in group["params"]}
        if self._replica is not None and not updated.isdisjoint(self._awaited):
            self._replica.optimizers[optimizer] = None
            self._awaited -= updated
            if self._awaited <= self._unowned:
                self.end_steps()

    def end_steps(self) -> None:
        """Let the strategy take the steps that the script has taken. Collective."""
        parallel = self._parallel()
        if self._open_steps and self._awaited != self._reduced:
            self._unowned = self._awaited
        while self._open_steps and self._replica is not None and parallel is not None:
            self._open_steps, self._steps = self._open_steps - 1, self._steps + 1
            with (
                torch.no_grad(),
                self._groups.communicate(parallel.process_group, self._first_steps + self._steps) as comm,
            ):
                self._worker = self._worker or cast(
                    IndependentWorker, self._strategy.start(cast(Replica, self._replica), comm)
                )
                self._worker.step(Batch(None, None, 1))
                is_streamed = self._strategy.exchange.is_streamed
                if self._worker.is_synchronized or is_streamed:
                    self._replica.write_back()
                if self._worker.is_synchronized or (is_streamed and not self.is_between_rounds):
                    self._groups.exchanges += 1
                    self._averaged_at, self._groups.own_steps = self._steps, self._open_steps
                self._worker.begin_step()  # before the script's next update, which this object only sees afterwards

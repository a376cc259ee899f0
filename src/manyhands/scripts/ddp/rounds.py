"""Runs a strategy that averages parameters, such as `local` or `diloco`, on a script's `DistributedDataParallel`.

A *pass* is a backward pass in which DDP would exchange gradients, so all ranks make equally many. It ends once the
module's optimizers have had their turn, or else before its next call. It is a step if any rank has updated the module.

Weights that all ranks load are no progress. The strategy starts anew from them, or `diloco` would extrapolate the jump.
"""

import contextlib
import itertools
import json
import time
import weakref
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.futures import Future
from torch.optim import Optimizer

from manyhands._internal.grouping import group_by
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.torch_distributed.rendezvous import dist
from manyhands.errors import OutOfStep, PeerLost
from manyhands.parallel.interfaces import Batch, Piece, Replica, StateSlice, Strategy
from manyhands.parallel.replica.updates.cloned_update import OptimizerState
from manyhands.parallel.replica.updates.slice_update import ParameterSpan
from manyhands.parallel.strategies.common.independent import IndependentWorker, copy_all_
from manyhands.parallel.strategies.common.step_sync import all_gather_weights
from manyhands.scripts.ddp.buckets import BucketExchange
from manyhands.scripts.ddp.groups import ScriptGroups
from manyhands.scripts.ddp.stops import StopWatcher

#: A rank that waits asks again after a twentieth of the time so far, within these bounds.
_MIN_PAUSE_S, _MAX_PAUSE_S = 0.001, 0.1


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
        self.read()

    def gradients(self, batch: Batch) -> tuple[Tensor, float]:
        return torch.zeros((), device="cpu"), 1.0  # DDP gives all ranks the same weight

    def apply(self, piece: Piece, lo: int, hi: int) -> None:
        copy_all_(self._views[piece], [span.parameter.detach() for span in self._spans[piece]])

    def read(self) -> None:
        for piece in self.pieces:
            self.apply(piece, 0, len(piece.flat))

    def has_changed(self) -> bool:
        """Return whether the parameters differ from this copy. An update through ``.data`` leaves no other trace."""
        pairs = (pair for piece, spans in self._spans.items() for pair in zip(spans, self._views[piece], strict=True))
        return not all(torch.equal(span.parameter.detach(), view) for span, view in pairs)

    def flatten_parameters(self) -> list[Tensor]:
        """Return the parameters themselves, in a new flat vector for each piece."""
        return [torch.cat([span.parameter.detach().flatten() for span in spans]) for spans in self._spans.values()]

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


def _compute_checksum(vectors: Sequence[Tensor]) -> str:
    return str([zlib.crc32(x.view(torch.uint8).numpy().data) for x in vectors])


class _Load(NamedTuple):
    """What `load_state_dict` has left, and whether the script had updated the parameters by hand before."""

    checksum: str
    follows_change: bool


class ParameterRounds(BucketExchange):
    """The hook of one module. It leaves each rank its own gradients."""

    def __init__(self, parallel: Any, groups: ScriptGroups, strategy: Strategy, watcher: StopWatcher) -> None:
        super().__init__(parallel, groups, None)
        self._first_steps = getattr(strategy, "switch", 0)  # which average gradients
        self._warmup_steps, later = strategy.split_warmup()
        self._strategy = later if self._first_steps else strategy
        self._watcher = watcher
        self._number = watcher.modules = watcher.modules + 1
        group = parallel.process_group
        self._tally = StepTally(groups.open_new_store(group), dist.get_rank(), dist.get_process_group_ranks(group))
        self._reduced: set[int] = set()
        self._awaited: set[int] = set()  # the parameters of the last pass that no optimizer has handled yet
        self._unowned: set[int] = set()  # those of an earlier pass that none has handled at all
        self._is_open = self._has_update = self._follows_optimizer = False
        self._steps = self._averaged_at = 0
        self._replica: _CopiedReplica | None = None
        self._worker: IndependentWorker | None = None
        self._load: _Load | None = None  # since the module's last call
        self._loaded: list[Tensor] = []  # until the next agreement, which tells whether all ranks have loaded these
        self._new_start: list[Tensor] = []  # from then until the next step

    def allow_buffers(self) -> bool:
        """Return whether DDP may send rank 0's buffers now, which it may not while the ranks train by themselves."""
        if self._steps >= self._first_steps and (self._is_open or self._tally.updates or self._count_round_steps()):
            return False
        self._watcher.advance(self._steps)
        return True

    def __call__(self, state: object, bucket: Any) -> Future[Tensor]:
        if self._replica is None:
            self._reduced.update(map(id, bucket.parameters()))
        if bucket.is_last():
            self._open_pass()
        if self._steps < self._first_steps:
            with self._watcher.exchange():
                return super().__call__(state, bucket)
        result: Future[Tensor] = Future()
        result.set_result(bucket.buffer())
        return result

    def _open_pass(self) -> None:
        parallel: Any = self._parallel()
        if self._replica is None:
            self._replica = _CopiedReplica([p for p in parallel.parameters() if id(p) in self._reduced])
        elif not self._is_open:
            self._replica.read()
        self._is_open, self._awaited = True, set(self._reduced)
        self._watcher.advance(self._steps + 1)
        if not self._follows_optimizer:  # the last update by hand is never seen
            self._groups.own_steps = self._steps + 1 - self._averaged_at

    def note_optimizer(self, optimizer: Optimizer, *, has_updated: bool) -> None:
        """Note an optimizer's step, or a scaler's skip of it. The last of the module's optimizers ends the pass."""
        handled = {id(p) for group in optimizer.param_groups for p in group["params"]}
        if self._replica is not None and not handled.isdisjoint(self._awaited):
            self._replica.optimizers[optimizer] = None
            is_first = self._awaited == self._reduced  # even if the pass has ended: the next one then counts
            self._has_update |= has_updated and (self._is_open or is_first)
            self._follows_optimizer = True
            self._awaited -= handled
            if self._awaited <= self._unowned:
                self._end_pass()

    @contextlib.contextmanager
    def watch_load(self, module: nn.Module) -> Iterator[None]:
        """Note that a module loads weights in the block. One rank may do so alone, and restore them afterwards."""
        if self._replica is None or self._reduced.isdisjoint(map(id, module.parameters())):
            yield
            return
        follows_change = self._load.follows_change if self._load else self._is_open and self._replica.has_changed()
        yield
        self._load = _Load(_compute_checksum(self._replica.flatten_parameters()), follows_change)

    def begin_call(self) -> None:
        """End the last pass before the module is called with gradients. Collective."""
        load, self._load = self._load, None
        if load is not None and self._replica is not None and self._replica.has_changed():
            weights = self._replica.flatten_parameters()
            if _compute_checksum(weights) == load.checksum:  # so the training goes on from them
                self._loaded = weights
                self._tally.note_load(load.checksum)
                return self._end_pass(may_have_changed=load.follows_change)
        return self._end_pass()

    def _end_pass(self, *, may_have_changed: bool = True) -> None:
        """Let the strategy take a step, if the open backward pass has led to one. Collective."""
        parallel = self._parallel()
        if not self._is_open or self._replica is None or parallel is None:
            return
        if self._awaited != self._reduced:
            self._unowned = self._awaited
        elif not self._has_update and may_have_changed and self._replica.has_changed():
            # One change between the steps of an optimizer is a perturbation.
            self._has_update, self._follows_optimizer = not self._follows_optimizer, False
        has_update = self._has_update
        self._tally.updates.append(has_update)
        self._is_open = self._has_update = False
        if len(self._tally.updates) >= self._count_steps_to_exchange():
            with self._watcher.exchange():
                steps, have_all_loaded = self._tally.agree(self._groups.get_timeout_s(parallel.process_group))
                self._new_start, self._loaded = self._loaded if have_all_loaded else self._new_start, []
                while self._steps < steps:
                    self._take_step(parallel, self._replica)
        elif has_update:
            self._take_step(parallel, self._replica)
        self._groups.own_steps = self._steps - self._averaged_at

    def _count_round_steps(self) -> int:
        """Return the steps of the present round on which the ranks have agreed."""
        return max(self._tally.steps - self._warmup_steps, 0) % (self._strategy.exchange.every or 1)

    def _count_steps_to_exchange(self) -> int:
        """Return how many steps after the last agreement the strategy may first communicate."""
        exchange = self._strategy.exchange
        if self._tally.steps <= self._warmup_steps or exchange.is_streamed:  # its first step connects the ranks
            return 1
        return (exchange.every or 1) - self._count_round_steps()

    def _take_step(self, parallel: Any, replica: _CopiedReplica) -> None:
        self._steps += 1
        new_start, self._new_start = self._new_start, []
        if self._steps <= self._first_steps:
            self._averaged_at = self._steps
            return
        with torch.no_grad(), self._groups.communicate(parallel.process_group, self._steps) as comm:
            self._worker = self._worker or cast(IndependentWorker, self._strategy.start(cast(Replica, replica), comm))
            if new_start:
                copy_all_(self._worker.flats, new_start)  # the step reads the parameters again
                self._worker.reset_derived_state()
            exchange = self._strategy.exchange
            ends_round = self._steps == self._tally.steps and not self._count_round_steps()
            if ends_round and self._watcher.modules > 1 and not exchange.is_streamed:
                self._check_same_module(comm)
            self._worker.step(Batch(None, None, 1))
            if lost := set(range(comm.size)).difference(self._worker.ranks):  # the strategy would go on without it
                raise PeerLost(comm.rank, min(lost), self._steps, "the averaging of parameters")
            if self._worker.is_synchronized or exchange.is_streamed:
                replica.write_back()
            if self._worker.is_synchronized or (exchange.is_streamed and ends_round):
                self._groups.exchanges += 1
                self._averaged_at = self._steps
            self._worker.begin_step()  # before the script's next update, which this object only sees afterwards
        self._groups.clock.end_step(self, comm, exchange.every or 1)

    def _end_step(self, comm: Communicator) -> None:
        """Leave out the first steps, which average gradients."""

    def _check_same_module(self, comm: Communicator) -> None:
        numbers = all_gather_weights(comm, self._number)
        if len(set(numbers)) > 1:
            raise OutOfStep(
                f"After step {self._steps}, rank {comm.rank} would average one of its models with another model of "
                "another rank. With --strategy, all ranks have to update their models in the same order. Decide on "
                "skipping an update together, with dist.all_reduce."
            )


# -- steps -------------------------------------------------------------------------------------------------------------
# Lets the ranks of a `DistributedDataParallel` agree on which backward passes were steps.
#
# A rank cannot tell an update that it alone has skipped from an evaluation or an accumulation, after which none
# updates. So before an exchange may be due, each publishes after which passes it has updated. Only one with a gap has
# to wait.


class _Updates(NamedTuple):
    """The passes and steps at a rank's last agreement, and for each pass since then whether it has updated."""

    passes: int
    steps: int
    updates: list[bool]


class StepTally:
    """The steps of one module. ``store`` is this object's own."""

    def __init__(self, store: Any, rank: int, ranks: Sequence[int]) -> None:
        self._store = store
        self._rank = rank
        self._ranks = ranks
        self._passes = 0
        #: The steps on which the ranks have agreed.
        self.steps = 0
        #: For each pass since then, whether this rank has updated.
        self.updates: list[bool] = []
        self._load = b""

    def note_load(self, checksum: str) -> None:
        """Publish that this rank has loaded other weights since the last agreement."""
        self._load = checksum.encode()
        self._store.set(f"load/{self._passes}/{self._rank}", checksum)

    def agree(self, timeout_s: float) -> tuple[int, bool]:
        """Return after how many passes some rank has updated, and whether all have just loaded the same weights.

        All ranks have to call this after the same passes.
        """
        self._store.set(str(self._rank), json.dumps(_Updates(self._passes, self.steps, self.updates)))
        self.steps = self._count_steps(timeout_s)
        have_all_loaded = bool(self._load) and all(self._has_same_load(rank, timeout_s) for rank in self._ranks)
        self._passes += len(self.updates)
        self.updates, self._load = [], b""
        return self.steps, have_all_loaded

    def _has_same_load(self, rank: int, timeout_s: float) -> bool:
        self._read(rank, timeout_s)
        key = f"load/{self._passes}/{rank}"
        return bool(self._store.check([key]) and self._store.get(key) == self._load)

    def _count_steps(self, timeout_s: float) -> int:
        updates, passes = self.updates, self._passes + len(self.updates)
        for rank in self._ranks:
            if rank != self._rank and not all(updates):
                other = self._read(rank, timeout_s)
                if other.passes >= passes:  # it has not waited for this rank since, so each later pass was a step
                    return other.steps - (other.passes - passes)
                updates = [a or b for a, b in zip(updates, other.updates, strict=True)]
        return self.steps + sum(updates)

    def _read(self, rank: int, timeout_s: float) -> _Updates:
        """Wait until a rank has come as far as this one. The store's own wait would block it for other threads."""
        start = time.monotonic()
        while (waited_s := time.monotonic() - start) < timeout_s:
            if self._store.check([str(rank)]):
                other = _Updates(*json.loads(self._store.get(str(rank))))
                if other.passes >= self._passes:
                    return other
            time.sleep(min(_MIN_PAUSE_S + waited_s / 20, _MAX_PAUSE_S))
        raise RuntimeError(
            f"Timed out: rank {self._rank} waited {timeout_s:g} s for rank {rank} after step {self.steps}."
        )

"""`LoopWorker`: the object that `mh.join` returns to a script with its own training loop."""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar, TypeVarTuple, overload

import torch
from torch import Tensor

from manyhands._internal.renamed import keep_old_names
from manyhands._internal.wrapping import wrap_for
from manyhands.communication.communicator import Communicator
from manyhands.engine.acceleration import yield_to_worker
from manyhands.engine.patches.clipping import use_native_clipping
from manyhands.engine.tape import BACKWARD_ARGUMENTS, interception
from manyhands.errors import BadInput, PeerLost
from manyhands.scripts.user_loop.coordination.async_coordinator import AsyncCoordinator
from manyhands.scripts.user_loop.coordination.messages import Event
from manyhands.scripts.user_loop.coordination.sync_coordinator import SyncCoordinator
from manyhands.scripts.user_loop.loading.prepared_loader import DividedLoader
from manyhands.scripts.user_loop.losses.terms import LossTerm
from manyhands.scripts.user_loop.partial_results import PartialResults
from manyhands.scripts.user_loop.prepare import PreparedObjects
from manyhands.scripts.user_loop.progress import LoopProgress
from manyhands.scripts.user_loop.step.torch_hooks import (
    BackwardCall,
    GradFn,
    describe_call,
    intercept_backward,
    intercept_grad,
    intercept_total_norm,
    intercept_value_clipping,
)
from manyhands.scripts.user_loop.step.unprepared import patch_update_bn
from manyhands.scripts.user_loop.survival import restart_for
from manyhands.scripts.user_loop.worker_records import WorkerRecords
from manyhands.training.plan import PlanEnvironment, ResolvedPlan

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


_PARTIAL_SUMS = (
    "each worker gets a part of the loader, so a sum over it covers only that part. worker.sum(total) gives the whole, "
    "and manyhands check finds such differences"
)


@keep_old_names(agree="synchronize", first="main_first", main="is_main", note="log", start_over="reset")
class LoopWorker(WorkerRecords):
    """The handle that `mh.join` returns, through which a script's own training loop works with the other workers. It
    closes when the script ends, or at the end of a ``with`` block. ``rank``, ``size``, ``is_main`` and ``device``
    identify this worker.

    All workers have to call the methods that are marked *collective*, equally often and in the same order. If they do
    not, all stop with an error that names each worker's call.
    """

    _has_mentioned_sums = False

    def __init__(
        self,
        plan: ResolvedPlan,
        facts: PlanEnvironment,
        comm: Communicator,
        closing: contextlib.ExitStack,
        *,
        device: str,
        out: Path | None,
        reduction: str,
    ) -> None:
        #: The plan, with every option resolved.
        self.plan = plan
        #: Whether this is worker 0, which should print, log and write files.
        self.is_main = comm.rank == 0
        #: Where this worker's model and batches belong.
        self.device = torch.device(device)
        self.closed = False
        self._comm = comm
        self._assigned: dict[str, int] = {}  # by a user's test that pretends to be another worker
        self._results = PartialResults()
        self._closing = closing
        self._facts = facts
        self._reduction = reduction
        closing.enter_context(yield_to_worker())
        self._hooks = closing.enter_context(contextlib.ExitStack())
        self._progress = LoopProgress(plan, comm, closing, device=device, out=out)
        self._start_training()

    def _start_training(self) -> None:
        plan, comm, closing = self.plan, self._comm, self._hooks
        comm.mesh, comm.step = plan.mesh, 0
        self.coordinator = (SyncCoordinator if plan.strategy.aggregates_gradients else AsyncCoordinator)(
            plan, comm, self._reduction
        )
        self._prepared = PreparedObjects(self.coordinator, self._facts, closing)
        self._progress.begin_training(self.coordinator, self._results)
        self._begin_records()
        closing.enter_context(intercept_backward(self.coordinator.backward))
        if plan.engine in ("auto", "native") and self._prepared.native is None:
            closing.enter_context(use_native_clipping())
        closing.enter_context(intercept_total_norm(self.coordinator.prepare_clipping))
        if comm.size > 1 and not self.coordinator.split:
            closing.enter_context(intercept_grad(self._run_grad))
        if comm.size > 1 and self.coordinator.exchanges_at_once:
            closing.enter_context(intercept_value_clipping(self.coordinator.prepare_clipping))
        if comm.size > 1:
            closing.enter_context(patch_update_bn())

    @property
    def rank(self) -> int:
        """This worker's rank, counted from 0. It never changes once the script has read it."""
        comm = self._comm
        restart_for(self._results.note_identity("rank", self.coordinator.loaders) * (not self.closed), comm)
        return self._assigned.get("rank", comm.rank - sum(rank < comm.rank for rank in comm.lost_ranks))

    @rank.setter
    def rank(self, value: int) -> None:
        self._assigned["rank"] = value

    @rank.deleter
    def rank(self) -> None:
        self._assigned.pop("rank", None)

    @property
    def size(self) -> int:
        """The number of workers. It never changes once the script has read it: a lost host then restarts the script."""
        comm = self._comm
        restart_for(self._results.note_identity("size", self.coordinator.loaders) * (not self.closed), comm)
        return self._assigned.get("size", comm.size - len(comm.lost_ranks))

    @size.setter
    def size(self, value: int) -> None:
        self._assigned["size"] = value

    @size.deleter
    def size(self) -> None:
        self._assigned.pop("size", None)

    def _run_grad(self, call: BackwardCall, run: GradFn) -> Sequence[Tensor | None]:
        return self.coordinator.local.run_grad(call, run, self.coordinator.get_batch_sizes())

    @overload
    def prepare(self, only: T, /, *, example: Any = None) -> T: ...

    @overload
    def prepare(self, *objects: *Ts, example: Any = None) -> tuple[*Ts]: ...

    def prepare(self, *objects: Any, example: Any = None) -> Any:  # type: ignore[misc]
        """Connect models, optimizers and loaders to the other workers; return them in the same order. Collective.

        - Models and optimizers come back as themselves, with worker 0's weights.
        - A loader comes back as one that yields this worker's part of each batch.
        - Schedulers, scalers and other objects with a ``state_dict`` are not changed; `save` and `load` include them.

        ``example`` is for plans that split the model: its arguments for one batch. By default that is the first entry
        of the first loader's first batch.
        """
        self._check_open("prepare")
        results = self._prepared.add(objects, example)
        if any(isinstance(x, DividedLoader) for x in results):
            self._mention_partial_sums(sys._getframe(1).f_globals.get("__name__", ""))
        return results[0] if len(results) == 1 else tuple(results)

    def _mention_partial_sums(self, caller: str) -> None:
        """Tell the user's own loop once. It is no warning, since nothing need be wrong."""
        is_divided = self.coordinator.replicas.size > 1 and not self.plan.strategy.uses_whole_batch
        if is_divided and self.is_main and not (self._has_mentioned_sums or caller.startswith("manyhands.")):
            self._has_mentioned_sums = True
            with contextlib.suppress(OSError, ValueError, AttributeError):
                sys.stderr.write(wrap_for(sys.__stderr__, f"manyhands: {_PARTIAL_SUMS}") + "\n")

    @property
    def step(self) -> int:
        """The number of steps that the first prepared optimizer has made, including those restored by `load`."""
        return self.coordinator.step

    @property
    def epoch(self) -> int:
        """The number of finished passes over the training loader: ``for epoch in range(worker.epoch, 10)``."""
        return self._count_epochs()

    def backward(
        self,
        loss: Tensor,
        *,
        count: float | Tensor | None = None,
        reduction: str | None = None,
        retain_graph: bool | None = None,
    ) -> None:
        """Call ``loss.backward()``, declaring how the loss combines over workers. Collective.

        - ``count``: the loss is a mean of so many values on this worker, such as ``mask.sum()``
        - ``reduction``: it is a ``sum`` over samples, or a ``mean`` over them

        Constant factors may be part of the loss. For terms that count differently, call this once for each, with
        ``retain_graph=True``; a penalty on the parameters is a ``mean``. Without either argument the loss is read from
        its graph, as for ``loss.backward()``.
        """
        self._check_open("backward")
        if loss.numel() != 1:
            raise BadInput("worker.backward() takes a loss that is a single number. Reduce it with sum() or mean().")
        self.coordinator.loaders.statistics_check.finish(loss)
        declared, native = _parse_declared_term(count, reduction), self._prepared.native
        if native is not None and not retain_graph and native.backward(loss, declared):
            return
        interception.settle(BACKWARD_ARGUMENTS)
        call = describe_call(loss, None, None, create_graph=False)

        def run(factor: float) -> None:
            torch.autograd.backward(loss, call.scale_gradients(factor)[0], retain_graph)

        self.coordinator.backward(call, run, declared)

    @contextlib.contextmanager
    def accumulate(self, enabled: bool = True) -> Iterator[None]:
        """Skip the gradient exchange inside the block, deferring it to the next backward pass, clipping by norm or
        optimizer step outside.

        This only saves time: a loop that accumulates gradients is right without it.
        """
        before, self.coordinator.accumulating = self.coordinator.accumulating, enabled
        try:
            yield
        finally:
            self.coordinator.accumulating = before

    # -- shutdown --------------------------------------------------------------------------------------------------

    def reset(self) -> None:
        """Synchronize the weights and release all prepared objects, to train something else. Collective."""
        if self._comm.servers is not None:
            raise BadInput(
                f"A second training under {self.plan.strategy} on {self.plan.transport}: its servers hold the "
                "parameters of a single one. Start the script again, or use a strategy such as synchronous or local."
            )
        self._announce(Event.PREPARE)
        self.coordinator.synchronize_now()
        self._comm.barrier()
        self._progress.end_training(self._count_epochs())
        self.coordinator.leave(failed=False)
        self._hooks.close()
        self._start_training()

    def forget(self, loader: Any) -> None:
        """Release a loader that `prepare` has returned, and with it its data. Collective."""
        self._announce(Event.PREPARE)
        self._prepared.forget(loader)

    def until_close(self, context: contextlib.AbstractContextManager[T]) -> T:
        """Enter ``context``, and leave it when the worker closes; for integrations."""
        return self._closing.enter_context(context)

    def close(self) -> None:
        """Wait for the other workers, synchronize the weights, and disconnect. Collective; safe to call twice."""
        self.__exit__(None, None, None)

    def __enter__(self) -> LoopWorker:
        return self

    def __exit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        if self.closed:
            return
        self.closed = True
        if error is not None and not (isinstance(error, SystemExit) and not error.code):
            self._abandon(error)
            return
        try:
            self.coordinator.alone = False
            self._progress.finish_steps()
            self.coordinator.announce(Event.END)
            self.coordinator.synchronize_now(at_end=True)
            # After a loss just now, a worker that has passed it would not come back to form a new group.
            with contextlib.suppress(*[PeerLost] * self._comm.outlasts_losses):
                self._comm.barrier()
        except BaseException as e:
            self._abandon(e)
            raise
        self._progress.end_training(self._count_epochs())
        self.coordinator.leave(failed=False)
        self._closing.close()

    def _abandon(self, error: BaseException) -> None:
        try:
            if isinstance(error, KeyboardInterrupt) and not self._save_interrupted():
                self._progress.warn_of_unsaved_steps()
            elif isinstance(error, PeerLost):
                self._progress.save_before_restart()
        finally:
            self.coordinator.leave(failed=True)
            self._closing.__exit__(type(error), error, error.__traceback__)


def _parse_declared_term(count: float | Tensor | None, reduction: str | None) -> LossTerm | None:
    """Validate the ``count`` and ``reduction`` of `LoopWorker.backward`, and return the loss term they declare."""
    if reduction not in (None, "mean", "sum"):
        raise BadInput(f"worker.backward(reduction={reduction!r}): a loss is a 'mean' or a 'sum' over samples.")
    if count is None:
        return None if reduction is None else LossTerm("sum" if reduction == "sum" else "samples")
    if reduction == "sum":
        raise BadInput("worker.backward() with count and reduction='sum': only a mean has a count. Give one of them.")
    try:
        size = float(count.detach() if isinstance(count, Tensor) else count)
    except (TypeError, ValueError, RuntimeError):
        size = math.nan
    if not 0 <= size < math.inf:
        raise BadInput(f"worker.backward(count={count!r}): it is the number of values in the mean, 0 or more.")
    return LossTerm("mean", size)

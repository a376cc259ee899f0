"""`LoopWorker`: the object that `mh.join` returns to a script with its own training loop."""

import contextlib
import math
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, cast, overload

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands._internal.wrapping import wrap_for
from manyhands.communication.communicator import Communicator
from manyhands.engine.acceleration import yield_to_worker
from manyhands.engine.patches.clipping import use_native_clipping
from manyhands.engine.tape import BACKWARD_ARGUMENTS, interception
from manyhands.errors import BadInput, PeerLost
from manyhands.launch.hosts.files.barrier import has_other_hosts, share_files
from manyhands.launch.transfer.messages import decode, encode
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.scripts.user_loop import checkpoints, signals
from manyhands.scripts.user_loop.checkpoints import save_interrupted
from manyhands.scripts.user_loop.coordination.async_coordinator import AsyncCoordinator
from manyhands.scripts.user_loop.coordination.messages import AnyMessage, Event, GatherMessage, ReduceMessage
from manyhands.scripts.user_loop.coordination.sync_coordinator import SyncCoordinator
from manyhands.scripts.user_loop.loading.batch_shares import join_rows
from manyhands.scripts.user_loop.loading.batch_tracker import FillerUsage
from manyhands.scripts.user_loop.loading.prepared_loader import DividedLoader
from manyhands.scripts.user_loop.losses.terms import LossTerm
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
from manyhands.scripts.user_loop.step_times import LoopReport
from manyhands.scripts.user_loop.survival import PartialResults, restart_for
from manyhands.training.json_collectives import all_gather_values
from manyhands.training.plan import PlanEnvironment, ResolvedPlan
from manyhands.training.plan.engines import FOLLOWING_ENGINES

_PARTIAL_SUMS = (
    "each worker gets a part of the loader, so a sum over it covers only that part. worker.sum(total) gives the whole, "
    "and manyhands check finds such differences"
)


class LoopWorker:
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
        others = self._prepared.others
        self._saves = checkpoints.SaveContext(self.coordinator, others, str(self.device), self._progress.out)
        is_saved = self._saves.out is not None
        self.coordinator.holds_interrupts = is_saved and self.coordinator.exchanges_at_once
        self._sent_before_B = self._count_sent_B()
        closing.enter_context(intercept_backward(self.coordinator.backward))
        if plan.engine in FOLLOWING_ENGINES and self._prepared.native is None:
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
    def prepare[T](self, only: T, /, *, example: Any = None) -> T: ...

    @overload
    def prepare[*Ts](self, *objects: *Ts, example: Any = None) -> tuple[*Ts]: ...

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

        - ``count``: the loss is a mean of this number of values on this worker, such as ``mask.sum()``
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

    # -- waiting for the other workers, and combining values with them ---------------------------------------------

    def barrier(self) -> None:
        """Wait for all workers. With ``--hosts``, each then sees the files that the others have written. Collective."""
        self._wait_and_share_files(Event.BARRIER)

    def _wait_and_share_files(self, event: Event) -> None:
        self._announce(event)
        comm = self._comm

        def gather(value: Any) -> list[Any]:
            with comm.count_as("control"):
                return [x for rank, x in enumerate(all_gather_json(value, comm)) if rank not in comm.lost_ranks]

        for warning in share_files(gather) if has_other_hosts() else ():
            self.coordinator.warn_main(warning, warning)

    @contextlib.contextmanager
    def main_first(self) -> Iterator[None]:
        """Run the block on worker 0 first, for instance to download data, and then on the others. Collective."""
        if self.coordinator.alone:
            yield
            return
        if not self.is_main:
            self._wait_and_share_files(Event.MAIN_FIRST)
        self.coordinator.alone = True
        try:
            yield
        finally:
            self.coordinator.alone = False
        if self.is_main:
            self._wait_and_share_files(Event.MAIN_FIRST)

    def any(self, flag: object) -> bool:
        """Return whether ``flag`` is true on any worker: ``if worker.any(loss < 0.1): break``. Collective."""
        return any(call.flag for call in self._gather_messages(Event.ANY, AnyMessage(bool(flag))))

    def mean[T](self, x: T) -> T:
        """Average a number or tensor over the workers, without a gradient. Collective.

        Within a pass over a prepared loader, each worker counts by its samples of the current batch. After a pass
        with unequal shares, it counts by its part of that pass.
        """
        return self._reduce(Event.MEAN, x, self.coordinator.loaders.weight_for_mean)

    def sum[T](self, x: T) -> T:
        """Sum a number or tensor over the workers: ``worker.sum(correct) / len(loader.dataset)``. Collective.

        If a batch has fewer samples than there are workers, some get a copy. A value about such copies alone is left
        out. A count that has added them to other samples cannot be corrected; then this warns, and `gather` is exact.
        """
        total = self._reduce(Event.SUM, x, None)
        self.coordinator.losses.note_total(total)
        return total

    def _reduce[T](self, event: Event, x: T, weight: float | None) -> T:
        loaders, group = self.coordinator.loaders, self.coordinator.replicas
        fillers = loaders.find_fillers() if weight is None else FillerUsage(only=False, mixed=False)
        value = torch.as_tensor(x, dtype=torch.float64).detach().to("cpu", copy=True).contiguous()
        message = ReduceMessage(
            numel=value.numel(),
            evaluation=loaders.identify_evaluation(),
            has_only_fillers=fillers.only,
            has_mixed_fillers=fillers.mixed,
        )
        calls = self._gather_messages(event, message)
        if len(sizes := {int(call.numel) for call in calls}) > 1:
            raise BadInput(f"The script {event!s} with {sorted(sizes)} numbers: all need as many. Use worker.gather().")
        if self.is_main:
            loaders.check_same_evaluation(call.evaluation for call in calls)
        if self.is_main and any(call.has_mixed_fillers for call in calls):
            self.coordinator.warn_once(
                "fillers",
                "worker.sum() after a batch with too few samples for all workers: some got a copy of another's "
                "samples, so a count over the pass is not exact. Collect one value for each sample and use "
                "worker.gather(values), which has each sample once, or leave that loader unprepared",
            )
        if self.is_main and loaders.current is None and any(call.has_only_fillers for call in calls):
            self.coordinator.warn_once(
                "only fillers",
                "every batch of the last pass had fewer samples than there are workers, so worker.sum() leaves out the "
                "workers that had only copies, until the next pass. For other sums use sum(worker.gather(value))",
            )
        repeats = fillers.only or (self.plan.strategy.uses_whole_batch and group.rank > 0)
        with group.count_as("consensus"):
            group.all_reduce(value.zero_() if repeats and weight is None else value, weight=weight).wait()
        restart_for(self._results.note_total(event.name.lower(), loaders), self._comm)
        result: Any = value.numpy() if isinstance(x, np.ndarray) else value.tolist()
        if isinstance(x, Tensor):
            whole = torch.int64 if weight is None else torch.get_default_dtype()
            result = value.to(x.device, x.dtype if x.is_floating_point() else whole)
        return cast(T, int(result) if isinstance(x, int) and weight is None else result)

    def gather(self, x: Any) -> Any:
        """Join the workers' tensors or lists, without gradients; tuples and dicts entry by entry. Collective.

        With one row for each sample of the current batch, or of the whole pass that has just ended, the result has each
        sample once, in the loader's order. Single values give a list or tensor with one entry a worker.
        """
        loaders, group = self.coordinator.loaders, self.coordinator.replicas
        calls = self._gather_messages(Event.GATHER, GatherMessage(loaders.identify_evaluation()))
        if self.is_main:
            loaders.check_same_evaluation(call.evaluation for call in calls)
        ended = loaders.newest is not None and not loaders.newest.running
        filler = not ended and loaders.current is not None and not loaders.current.own
        try:
            own = [decode(encode(tree_map_only(np.ndarray, torch.tensor, x))), loaders.list_row_counts(), filler]
        except TypeError as e:
            raise BadInput(f"worker.gather() of a {type(x).__name__}: {e}") from None
        everybody = [own] if self.plan.strategy.uses_whole_batch else all_gather_values(group, own)
        result = join_rows(*zip(*everybody, strict=True))
        restart_for(self._results.check_gathered(own[0], result, loaders), self._comm)
        device = next((leaf.device for leaf in list_tensors(x)), None)
        return tree_map_only(Tensor, lambda t: t.numpy() if device is None else t.to(device), result)

    def synchronize(self) -> None:
        """Give every worker's model the weights and buffers combined over all workers, to evaluate or save it.
        Collective.

        The end of a pass over a prepared loader does this by itself. Training continues as it would have without it.
        """
        self._check_open("synchronize")
        self.coordinator.synchronize()

    def _announce(self, event: Event) -> None:
        self._check_open(event.name.lower())
        self.coordinator.announce(event)

    def _gather_messages[MessageT: tuple[Any, ...]](self, event: Event, message: MessageT) -> list[MessageT]:
        self._check_open(event.name.lower())
        return [call for call in self.coordinator.announce(event, message=message) if call is not None]

    def _check_open(self, method: str) -> None:
        if self.closed:
            raise BadInput(f"worker.{method}() after the worker was closed. Call mh.join() again.")

    # -- checkpoints, metrics and times ----------------------------------------------------------------------------

    def save(self, folder: str | os.PathLike[str], /, *, keep: int | None = 3, **values: Any) -> Path:
        """Write a checkpoint of all that was prepared, the random states and the strategy's state. Collective.

        ``values`` are saved with it, and `load` returns them. The newest ``keep`` checkpoints stay in the folder (None:
        all). Gradients are not saved, so call it after a step. Returns the checkpoint's own folder.
        """
        self._check_open("save")
        return self._save(folder, values, keep)

    def _save(self, folder: str | os.PathLike[str], values: dict[str, Any], keep: int | None) -> Path:
        self._prepared.unprepared.check_saved()
        with self._progress.pause_for_save():
            resumed = bool(self._progress.resumed_step)
            path = checkpoints.save(
                self._saves, Path(folder), values, keep, resumed=resumed, is_requested=not self.closed
            )
        for passes in self.coordinator.loaders:
            passes.note_save()
        self._progress.note_save(os.fspath(folder), path)
        return path

    def load(self, folder: str | os.PathLike[str], *, missing_ok: bool = False) -> dict[str, Any]:
        """Continue from the newest checkpoint in ``folder``, on any number of workers; return its values. Collective.

        The next pass over a loader begins where the saved one stood. With ``missing_ok``, a folder without a checkpoint
        changes nothing. Of a checkpoint of `mh.train`, only the weights are loaded, and no values are returned.
        """
        self._check_open("load")
        self._prepared.unprepared.release_models()
        step_before = self.coordinator.step
        values = checkpoints.load(self._saves, Path(folder), missing_ok=missing_ok)
        self._sent_before_B = self._count_sent_B()
        has_changed_step = self.coordinator.step != step_before
        self._progress.note_load(
            os.fspath(folder), self._count_epochs(), has_changed_step=has_changed_step, missing_ok=missing_ok
        )
        return values

    def _save_interrupted(self) -> bool:
        return signals.interrupted.is_set() and save_interrupted(
            self._saves, self._progress.saved_step, lambda folder: self._save(folder, {}, None)
        )

    def log(self, **values: Any) -> None:
        """Log worker 0's metrics for this step to ``metrics.jsonl`` and TensorBoard, in `join`'s folder ``out``."""
        self._check_open("log")
        if not self.is_main:
            return
        plain: dict[str, Any] = {
            name: x.tolist() if isinstance(x, Tensor | np.generic | np.ndarray) else x for name, x in values.items()
        }
        self._progress.log_metrics(plain)

    def report(self) -> LoopReport:
        """Return a breakdown of this worker's step time, with advice: ``print(worker.report())``."""
        steps = self.coordinator.step - (self._progress.resumed_step or 0)
        sent_B = self._count_sent_B() - self._sent_before_B
        return LoopReport(
            strategy=str(self.plan.strategy),
            workers=self._comm.size - len(self._comm.lost_ranks),
            transport=self.plan.transport,
            steps=self.coordinator.step,
            global_batch=self.coordinator.global_batch,
            sent_B_per_step=sent_B / max(steps, 1),
            **self.coordinator.times.summarize(),
        )

    def _count_epochs(self) -> int:
        loaders = self.coordinator.loaders[self._prepared.first_loader :]
        return max((passes.epoch + passes.is_over for passes in loaders), default=0)

    def _count_sent_B(self) -> int:
        return sum(self._comm.counters.sent_B(purpose) for purpose in ("step", "cut"))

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

    def until_close[T](self, context: contextlib.AbstractContextManager[T]) -> T:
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
    except TypeError, ValueError, RuntimeError:
        size = math.nan
    if not 0 <= size < math.inf:
        raise BadInput(f"worker.backward(count={count!r}): it is the number of values in the mean, 0 or more.")
    return LossTerm("mean", size)

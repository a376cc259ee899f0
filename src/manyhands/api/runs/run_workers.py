"""Start the workers of a run or a trial, or join those that a launcher has started."""

import contextlib
import itertools
from collections.abc import Iterable, Iterator
from typing import Protocol

import torch
from torch import nn

from manyhands._internal.torch_compat.tensors import storage_use_count
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch.interruption import (
    halt_on_signal,
    interrupt_on_sigterm,
)
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.tasks.models.pretrained import is_pretrained
from manyhands.training.job import TRAIN_JOB, RequestTables, TrainRequest
from manyhands.training.plan import ResolvedPlan, count_server_ranks
from manyhands.training.results import HALTED, RunHandover, RunOutcome
from manyhands.training.run import RunOptions


class Supervisor(Protocol):
    """Monitors a worker group while it trains."""

    def poll(self, workers: WorkerGroup) -> None:
        """Check for external requests; called periodically, see `WorkerGroup.poll`."""

    def handle_report(self, workers: WorkerGroup, value: object) -> None:
        """Handle a report from worker 0."""


def launch_run(
    request: TrainRequest, options: RunOptions, model: nn.Module, *, supervisor: Supervisor | None = None
) -> RunOutcome | RunHandover:
    """Start workers here, train, stop them, and return worker 0's result. ``model`` will hold the trained weights.

    The result is a `RunHandover` only if the ``supervisor`` has paused the workers.
    """
    task, plan = request.task, request.plan
    tables = None
    if not get_transport(plan.transport).accepts_live_objects():
        tables = RequestTables(task=task.as_table(), plan=plan.as_table())
        parts = [
            k
            for k in ("model", "data", "optimizer", "loss", "schedule", "metrics")
            if str(tables.task.get(k, "")).startswith("<")
        ]
        if parts:
            raise BadInput(
                f"transport mpi with a live {' and '.join(parts)}: mpiexec starts processes that receive only text. "
                "Name them as my_pkg.module:factory, or use transport=shared or gloo."
            )
    with (
        interrupt_on_sigterm(),
        start_worker_group(
            plan.transport,
            plan.workers + count_server_ranks(plan),
            threads=plan.threads,
            timeout_s=plan.timeout_s,
            allocator=plan.allocator,  # type: ignore[arg-type]
            live=request if tables is None else None,
        ) as workers,
    ):
        # Worker 0 writes the folder. If the model is split, a worker may be the only one that holds its part.
        undivided = plan.mesh["data"] == plan.workers
        survives = plan.strategy.survives_worker_loss and undivided
        may_lose = range(1, plan.workers) if survives else ()
        halted: set[int] = set()
        spare = ReleasableModel(model)
        if undivided and not plan.shard and isinstance(task.model, str) and is_pretrained(model):
            spare.release(nn.Module())  # every worker reads the files, so nothing is shared
        if supervisor is not None:
            workers.poll = lambda: supervisor.poll(workers)

        def handle_report(rank: int, value: object) -> None:
            if isinstance(value, torch.nn.Module):
                spare.release(value)
            elif value == HALTED:
                halted.add(rank)
                if len(halted | workers.lost) == plan.workers:
                    arrived()
            elif supervisor is not None and rank == 0:
                supervisor.handle_report(workers, value)

        try:
            # A run without a folder has nothing to save, and ends at once.
            with contextlib.nullcontext(bool) if options.out is None else halt_on_signal(workers.halt) as arrived:
                outcome: RunOutcome | RunHandover = workers.run(
                    TRAIN_JOB, options, tables, report=handle_report, may_lose=may_lose
                )[0]
        except BaseException as e:
            if isinstance(e, WorkerFailed) and e.rank >= plan.workers:
                e.args = (f"server {e.rank - plan.workers} (rank {e.rank}) failed: {e.reason}",)
            with contextlib.suppress(RuntimeError, MemoryError):  # the run may have failed for lack of memory
                spare.restore()
            raise
        spare.restore()
        return outcome


def join_launcher(plan: ResolvedPlan) -> Communicator:
    """Join the process group that a launcher started, and return this rank's communicator."""
    return get_transport(plan.transport).join_launcher(timeout_s=plan.timeout_s)


class ReleasableModel:
    """Wraps the model that will receive the trained weights, to free its memory while this process trains another copy.

    Nobody reads its values between `release` and `restore`.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._released: list[tuple[torch.UntypedStorage, int]] = []

    def release(self, trained: nn.Module) -> None:
        """Free the storages in the model's ``state_dict``, except those shared with ``trained`` or other tensors.

        A factory may return the same module or tensors at every call, or make parameters of tensors that its user
        keeps.
        """
        spare = {storage.data_ptr() for storage in _iter_storages(self._model.state_dict().values())}
        spare.discard(0)  # released before
        spare -= {storage.data_ptr() for storage in _iter_storages(trained.parameters(), trained.buffers())}
        for storage in _iter_storages(self._model.parameters(), self._model.buffers()):
            if storage.data_ptr() in spare and storage.resizable() and _is_used_once(storage):
                self._released.append((storage, storage.nbytes()))
                storage.resize_(0)

    def restore(self) -> None:
        """Reallocate the storages that `release` freed, uninitialized; the caller must load values into them."""
        for storage, size_B in self._released:
            storage.resize_(size_B)
        self._released = []


def _is_used_once(storage: torch.UntypedStorage) -> bool:
    """Return whether only one tensor uses the storage; False if this torch version does not report it."""
    return storage_use_count(storage) == 2  # that tensor, and ``storage`` itself


def _iter_storages(*groups: Iterable[torch.Tensor]) -> Iterator[torch.UntypedStorage]:
    for tensor in itertools.chain(*groups):
        if tensor.layout is torch.strided and not tensor.is_meta and tensor.numel():
            yield tensor.untyped_storage()

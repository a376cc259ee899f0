"""Start the workers of a run, or join those that a launcher started; check and lock the run's folder."""

import contextlib
import dataclasses
import functools
import itertools
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Protocol

import torch
from torch import nn

from manyhands._internal.host.folder_lock import FolderLock, check_free
from manyhands._internal.own_files import find_files, is_foreign, reject_foreign
from manyhands._internal.torch_compat.tensors import storage_use_count
from manyhands.api.runs.stored_run import make_no_checkpoint_error
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch.hosts.events import is_supervised
from manyhands.launch.interruption import (
    NO_STEP_BEGUN,
    UNREACHABLE_STEP,
    HaltState,
    find_halt_step,
    halt_on_signal,
    interrupt_on_sigterm,
)
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.tasks.models.pretrained import is_pretrained
from manyhands.training.checkpoints.checkpoint import parse_step
from manyhands.training.checkpoints.host_folders import HostFolders, join_distinct, observe_folders, reject_together
from manyhands.training.checkpoints.model_record import MODEL_FILES
from manyhands.training.checkpoints.newest import fetch_newest
from manyhands.training.checkpoints.save_and_resume import LOG_FILES, PLAN_FILES
from manyhands.training.job import TRAIN_JOB, RequestTables, TrainRequest, run_job
from manyhands.training.json_collectives import decide_on_rank_zero
from manyhands.training.logging.run_log import EVENTS, METRICS, SUMMARY
from manyhands.training.logging.status_files import list_foreign_status
from manyhands.training.logging.trace import check_writable
from manyhands.training.logging.trackers import IDS_FILE
from manyhands.training.plan import ResolvedPlan, count_server_ranks
from manyhands.training.results import HALTED, RunHandover, RunOutcome
from manyhands.training.run import ResumePoint, RunOptions

#: Signals within this time count as one: when a launcher is interrupted in a terminal, its ranks get the terminal's
#: signal and the launcher's.
SIGNAL_MERGE_WINDOW_S = 1.0
#: The owner of the folder, for messages.
FOLDER_OWNER = "the run's"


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


def run_under_launcher(
    request: TrainRequest,
    options: RunOptions,
    *,
    compare: Callable[[Communicator], RunOptions],
    settle: Callable[[Communicator, RunOptions], tuple[ResolvedPlan, RunOptions]],
) -> RunOutcome | None:
    """Train as one rank of a run started by torchrun, mpirun or srun; return the outcome on rank 0, None elsewhere.

    ``compare`` comes before any exchange that depends on the request. It rejects ranks whose requests differ, and
    completes the options. ``settle`` then decides the final plan and options together with the other ranks.
    """
    from manyhands._internal.host.process_memory import use_allocator

    plan = request.plan
    torch.set_num_threads(plan.threads)
    comm = join_launcher(plan)
    locks = contextlib.ExitStack()
    try:
        allocator = locks.enter_context(use_allocator(plan.allocator))
        own_out, options, folders = options.out, compare(comm), None
        if options.trace is not None:
            decide_on_rank_zero(comm, functools.partial(check_writable, Path(options.trace)))
        if options.out is not None:
            folders = _lock_host_folders(comm, own_out, options.resume, locks)
        plan, options = settle(comm, options)
        if folders is not None and options.resume:
            options = dataclasses.replace(options, fetched=_fetch_checkpoint(folders, locks))
        torch.set_num_threads(plan.threads)
        member = WorkerContext(comm, dataclasses.replace(request, plan=plan, folders=folders), allocator=allocator)
        with contextlib.ExitStack() as signals:
            if options.out is not None:
                is_server = comm.rank >= plan.workers
                halt = functools.partial(halt_launched, comm, member.halt, is_server=is_server)
                arrived = signals.enter_context(halt_on_signal(halt, once_s=SIGNAL_MERGE_WINDOW_S))
                member.report = lambda _: arrived()
                if is_server:  # it takes no steps, and ends when the workers leave
                    arrived()
            outcome = run_job(member, options)
        assert not isinstance(outcome, RunHandover), "only a supervisor pauses a run"
        return outcome
    except BaseException:
        comm.fail()
        raise
    finally:
        locks.close()
        comm.close()


def _lock_host_folders(
    comm: Communicator, out: str | None, resume: bool, locks: contextlib.ExitStack
) -> HostFolders | None:
    """Lock each distinct folder that the ranks were given, until ``locks`` is closed; None if it is only rank 0's.

    Collective. A folder that is in use, or holds a run that is not resumed, is rejected on all ranks. One that cannot
    be written is left out with a warning, if another can.
    """
    folders = locks.enter_context(observe_folders(comm, None if out is None else Path(out)))
    if folders.is_shared or not folders.writers:
        decide_on_rank_zero(comm, lambda: locks.enter_context(lock_run_folder(folders.own, resume, None)))
        return None
    rejection = reason = ""
    try:
        if comm.rank in folders.writers:
            locks.enter_context(lock_run_folder(folders.own, resume, None))
    except BadInput as e:
        if isinstance(e.__cause__, OSError):
            reason = e.__cause__.strerror or str(e.__cause__)
        else:
            rejection = str(e)
    rejections = folders.gather_errors(rejection)
    folders.errors.update(folders.gather_errors(reason))
    if not folders.writers:
        rejections |= {
            rank: str(_make_unwritable_error(folders.paths[rank], why)) for rank, why in folders.errors.items()
        }
    if rejections:
        first = min(rejections)
        hosts = join_distinct(folders.hosts[rank] for rank, text in rejections.items() if text == rejections[first])
        with reject_together(comm):
            raise BadInput(f"On {hosts}: {rejections[first]}")
    folders.warn(folders.errors)
    return folders


def _fetch_checkpoint(folders: HostFolders, spares: contextlib.ExitStack) -> ResumePoint:
    """Give every rank the run's newest good checkpoint, and return where this rank finds it. Collective."""
    fetched = fetch_newest(folders, (*PLAN_FILES, *LOG_FILES), spares)
    if fetched is None:  # it was removed after `open_stored_run` had seen it
        raise make_no_checkpoint_error(folders.own, folders.hosts)
    return ResumePoint(parse_step(fetched.path), str(fetched.path), fetched.skipped)


def halt_launched(comm: Communicator, halt: HaltState, *, is_server: bool = False) -> bool:
    """Start agreeing on a stop step with the other ranks of an externally launched run; return False if impossible.

    Each rank calls this when it receives its own signal.
    """
    # A supervisor may ask for a checkpoint while some rank still fetches its first batch.
    is_too_early = halt.begun == NO_STEP_BEGUN and not (is_server or is_supervised())
    if is_too_early or not comm.supports_out_of_band_gather:
        return False

    def choose_stop_step() -> None:
        try:
            # Signals are handled between two operations, and an operation ends only while all ranks go on. So no rank
            # is asked, which stops it, before all have handled their signal.
            comm.gather_out_of_band(0, comm.timeout_s)
            halt.settle(find_halt_step(comm.gather_out_of_band(halt.ask(), comm.timeout_s)) or 0)
        except RuntimeError:  # a rank got no signal; after Ctrl-C, `halt_on_signal` has ended this one by now
            halt.settle(UNREACHABLE_STEP)

    threading.Thread(target=choose_stop_step, daemon=True, name="halt").start()
    return True


def join_launcher(plan: ResolvedPlan) -> Communicator:
    """Join the process group that a launcher started, and return this rank's communicator."""
    return get_transport(plan.transport).join_launcher(timeout_s=plan.timeout_s)


def check_folder(out: Path | None, resume: bool) -> None:
    """Reject a folder that is in use or unwritable, or where a run or a user's file would be lost. Changes nothing."""
    if out is not None:
        check_free(out, FOLDER_OWNER)
        _check_content(out, resume)


def _check_content(out: Path, resume: bool) -> None:
    try:
        with contextlib.suppress(FileNotFoundError):
            out.stat()  # raises if the path leads through a file
        exists = out.is_dir()
        saved = sorted(out.glob("checkpoints/step-*")) if exists and os.listdir(out) else []
        foreign = _list_foreign_files(out, resume) if exists else []
    except OSError as e:
        raise _make_unwritable_error(out, e.strerror or e) from e
    if resume and not exists:
        raise BadInput(
            f"There is no folder {out} to resume from. Name the folder of the run to continue, or leave out resume "
            "(--resume) to start a new run."
        )
    if saved and not resume:
        raise BadInput(
            f"{out} already holds a run ({saved[-1].name}). Continue it with resume=True (--resume), or choose another "
            "folder with out= (--out)."
        )
    reject_foreign(foreign, "run")


def _list_foreign_files(out: Path, resume: bool) -> list[Path]:
    """Return the user's files under names that a run writes. It writes its plan first, so without that all are."""
    plan, best = out / "plan.toml", out / "best"
    found = list_foreign_status(out)
    if not resume and (not plan.is_file() or is_foreign(plan, "task", "plan", "machine")):
        found += find_files(out, plan.name, *LOG_FILES, IDS_FILE, f"{MODEL_FILES}/*")
    keys = {METRICS: ["step"], EVENTS: ["time_s", "event"], SUMMARY: ["strategy", "workers"]}
    found += [out / name for name in keys if is_foreign(out / name, *keys[name], may_be_damaged=resume)]
    if not resume and (best.is_file() or (best.is_symlink() and not best.readlink().match("checkpoints/step-*"))):
        found.append(best)
    return found


@contextlib.contextmanager
def lock_run_folder(out: Path | None, resume: bool, trace: str | os.PathLike[str] | None) -> Iterator[None]:
    """Create and lock the run's folder for this context; reject a folder or trace file that cannot be written."""
    check_folder(out, resume)
    if trace is not None:
        check_writable(Path(trace))
    if out is None:
        yield
        return
    try:
        out.mkdir(parents=True, exist_ok=True)
        lock = FolderLock(out, FOLDER_OWNER)
    except OSError as e:
        raise _make_unwritable_error(out, e.strerror or e) from e
    try:
        _check_content(out, resume)  # another run may have come and gone since the first check
        yield
    finally:
        lock.release()


def _make_unwritable_error(out: object, reason: object) -> BadInput:
    return BadInput(f"{out} cannot be written ({reason}). Choose another folder with out= (--out).")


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

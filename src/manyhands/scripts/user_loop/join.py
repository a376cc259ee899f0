"""`join`: connect a script to the other workers that were started with it."""

import atexit
import contextlib
import dataclasses
import logging
import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.host import placement, process_memory
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.engine.kernels.bindings.kernels import limit_threads_to_quota
from manyhands.errors import BadInput, OutOfStep, PeerLost, WorkerFailed
from manyhands.launch.script.exit_status import ScriptExitHook, describe_exit, get_exit_status
from manyhands.launch.script.record import read_options, read_torchrun_settings
from manyhands.parallel.interfaces import Strategy
from manyhands.parallel.strategies.parameter_server.server import run_servers
from manyhands.scripts.user_loop.coordination.random_streams import broadcast_random_state as broadcast_random_state
from manyhands.scripts.user_loop.coordination.random_streams import check_early_draws
from manyhands.scripts.user_loop.plan import get_changed_options, resolve_loop_plan
from manyhands.scripts.user_loop.survival import leave_group, outlast_losses
from manyhands.scripts.user_loop.worker import LoopWorker
from manyhands.training.machine_facts import collect_machine_environment, equalize_threads
from manyhands.training.plan import Plan, PlanEnvironment, ResolvedPlan, count_server_ranks
from manyhands.training.plan.shares import get_default_shares
from manyhands.training.plan.validation import get_default_batch_norm
from manyhands.training.rank_checks.settings import check_same_settings, describe_plan, warn_of_hash_seeds
from manyhands.training.run import get_device

log = logging.getLogger(__name__)

#: After this long, a rank warns that it waits for others to join. A launcher does not report one that exits with 0.
JOIN_WARNING_DELAY_S = 20.0


@dataclass
class _JoinState:
    """The state of `join` in this process. It is global because a script calls `join` without arguments."""

    comm: Communicator | None = None  # of the worker group that runs the script
    options: Mapping[str, Any] = field(default_factory=dict)  # that the worker group was given
    worker: LoopWorker | None = None
    on_join: Callable[[], None] | None = None
    on_failure: Callable[[BaseException], None] | None = None
    is_managed: bool = False  # whoever runs the script closes its worker and reports errors
    failed: bool = False  # an error has closed one of several workers
    had_servers: bool = False  # ranks of the launcher have served, and so have left the script
    end: ScriptExitHook | None = None


_process = _JoinState()


def join(
    plan: Plan | Strategy | str | None = None,
    *,
    out: str | os.PathLike[str] | None = None,
    reduction: str = "auto",
    **options: Any,
) -> LoopWorker:
    """Join the other workers of this script, to run its training loop in parallel.

        worker = mh.join()
        model, optimizer, loader = worker.prepare(model, optimizer, loader)

    The script is started by ``manyhands run``, torchrun, mpirun or srun; under plain ``python`` it is the only worker.
    Call this before the script draws random numbers: from here until `prepare`, all workers draw the same ones.

    - ``plan``: a strategy such as ``"local(every=16)"``, or a `Plan`. ``options`` are further fields of a plan. Options
      of ``manyhands run`` replace both.
    - ``out``: the folder for `LoopWorker.log`
    - ``reduction``: whether the loss is a ``mean`` or a ``sum`` over samples; ``auto`` reads that from its graph

    With ``shares="2,1"`` or ``"auto"``, prepared loaders give faster workers more of each batch. They must have no
    `DistributedSampler`. ``auto`` stays equal, with a note, for zipped loaders, loops that read ahead, and streams with
    ``num_workers``.

    Ranks compare their plans, models, optimizers and data as under `train`, and also ``reduction``; ``out``, ``device``
    and ``engine`` may differ. Optimizers' options are compared at the first `prepare` that has an optimizer. Samples
    behind a `DistributedSampler` are not compared, and a loader prepared after the first step only warns.

    Models use the engine of `accelerate` until the worker closes; ``engine="native"`` logs the reason for each
    fallback, and ``"graph"`` turns on CUDA graphs. PyTorch also computes the steps of ``manyhands check``, and on
    several workers those with a partitioned model, `gather`, BatchNorm over the global batch, ``torch.autograd.grad``
    by parameters, or loss terms that need different weights (a masked mean plus a plain one).

    A prepared loader splits batches only in iteration and ``next()``; training on a loader rebuilt from it is rejected.
    Custom samplers are read 64 batches ahead, and a stream keeps its random state within a pass. Parameter servers skip
    global optimizer hooks, with a warning. On a GPU, parameters share one storage, which
    ``safetensors.torch.save_model`` rejects; save copies with ``save_file``.

    While a worker is open, a call without arguments returns it.
    """
    requested: dict[str, Any] = (
        get_changed_options(plan) if isinstance(plan, Plan) else {} if plan is None else {"strategy": plan}
    )
    if (worker := get_open_worker()) is not None:
        if requested or options or out is not None or reduction != "auto":
            raise BadInput("mh.join() with a plan, but this script has joined already. Call worker.close() first.")
        return worker
    if reduction not in ("auto", "mean", "sum"):
        raise BadInput(f"reduction={reduction!r}: it says how the loss joins samples, and is auto, mean or sum.")
    requested = {
        "shares": get_default_shares(),
        **requested,
        **options,
        "out": out,
        **(_process.options or read_options()),
    }
    out = requested.pop("out")
    if requested.keys().isdisjoint(("workers", "mesh")):
        requested.setdefault("batch_norm", get_default_batch_norm())
    _check_others_can_join()
    with contextlib.ExitStack() as closing:
        if _process.worker is not None and _process.worker.coordinator.comm.lost_ranks:  # a supervisor restarts it
            raise PeerLost(_process.worker.coordinator.comm.rank, None, None, "a second mh.join()")
        decided, facts, comm = (
            _connect(requested, closing) if _process.comm is None else _resolve_in_group(requested, _process.comm)
        )
        comm = outlast_losses(comm, decided, closing)
        closing.push(lambda _, error, __: None if error is None else _announce_failure(comm, error))
        if _process.on_join is not None:
            _process.on_join()
        if not _process.is_managed and comm.size > 1:
            _install_exit_hooks()
        # The script decides where it computes, and engines do not communicate.
        settings = describe_plan(decided, ignore=("device", "engine")) | {"reduction": reduction}
        check_same_settings(settings, comm, advice="All workers have to call mh.join() with the same plan.")
        if facts.launched:
            warn_of_hash_seeds(comm)
        if (rank := read_torchrun_settings()).get("port") and not (rank["may_join"] or has_joined()):
            check_early_draws(comm)
        workers = closing.enter_context(run_servers(comm, comm.size - decided.workers))
        if workers is not None:
            device, folder = get_device(decided, workers), None if out is None else Path(out)
            broadcast_random_state(workers, device)
            hooks = contextlib.ExitStack()
            hooks.enter_context(closing.pop_all())
            closing.push(hooks)
            worker = LoopWorker(decided, facts, workers, hooks, device=device, out=folder, reduction=reduction)
            closing.pop_all()
    if worker is None:
        raise SystemExit(0)  # this rank was a parameter server, and the workers are done
    _process.worker, _process.had_servers = worker, comm.size > worker.coordinator.comm.size
    if not _process.is_managed and comm.size == 1:
        atexit.unregister(_close_at_exit)
        atexit.register(_close_at_exit, os.getpid())
    return worker


def get_open_worker() -> LoopWorker | None:
    """Return this process's worker, or None if none is open."""
    return None if _process.worker is None or _process.worker.closed else _process.worker


@contextlib.contextmanager
def script_context(
    comm: Communicator | None,
    options: Mapping[str, Any] | None = None,
    *,
    on_join: Callable[[], None] | None = None,
    on_failure: Callable[[BaseException], None] | None = None,
) -> Iterator[None]:
    """Make `join` use the given communicator (None: the launcher's ranks) and options; close the worker on exit.

    ``on_join`` is called before `join` waits for the others, and ``on_failure`` with an error that closes the worker.
    """
    vars(_process).update(
        vars(_JoinState(comm, options or {}, None, on_join, on_failure, is_managed=True, end=_process.end))
    )
    try:
        with contextlib.ExitStack() as closing:
            closing.push(lambda *error: None if (worker := get_open_worker()) is None else worker.__exit__(*error))
            yield
    finally:
        vars(_process).update(vars(_JoinState(end=_process.end)))


def has_joined() -> bool:
    """Return whether the script has called `join`."""
    return _process.worker is not None


def _check_others_can_join() -> None:
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise BadInput(
            "mh.join() in a process that the script has spawned, for instance for a DataLoader: such a process runs "
            'the script again, and is no worker. Move the call under `if __name__ == "__main__":`.'
        )
    if _process.failed:
        raise BadInput(
            "mh.join() after an error has closed the worker: the others were made to stop. Catch the error inside "
            "`with mh.join()`, or start the script again."
        )
    if _process.had_servers:
        raise BadInput(
            "A second mh.join() after a strategy with servers: their ranks have ended with the first worker. Start "
            "the script once for each training, or with: manyhands run --strategy STRATEGY SCRIPT"
        )


def _resolve_in_group(
    requested: dict[str, Any], comm: Communicator
) -> tuple[ResolvedPlan, PlanEnvironment, Communicator]:
    """Resolve the plan for the ranks that `manyhands run` has started."""
    facts = dataclasses.replace(collect_machine_environment(), launched=None, launcher=None, memory_B=None)
    workers = _process.options.get("workers", comm.size)
    for name, started in (("workers", workers), ("transport", comm.transport)):
        if requested.get(name, started) not in (started, "auto", None):
            raise BadInput(
                f"mh.join() asks for {name}={requested[name]}, but the script was started with {started}. Leave it "
                f"out, or start the script with: manyhands run --{name} {requested[name]} SCRIPT"
            )
    plan = resolve_loop_plan(
        {"threads": torch.get_num_threads(), **requested, "workers": workers, "transport": comm.transport}, facts
    )
    if count_server_ranks(plan) != (comm.servers or comm).size - workers:
        raise BadInput(
            f"{plan.strategy} on {plan.transport} needs ranks as servers, which have to start with the workers. Name "
            f'the strategy on the command line: manyhands run --strategy "{plan.strategy}" SCRIPT'
        )
    placement.make_room(plan.threads)
    torch.set_num_threads(plan.threads)
    return plan, facts, comm


def _connect(
    requested: dict[str, Any], closing: contextlib.ExitStack
) -> tuple[ResolvedPlan, PlanEnvironment, Communicator]:
    """Resolve the plan and create the communicator, for a rank that a launcher has started or for a single worker."""
    facts = collect_machine_environment()
    if (facts.launched or 1) == 1:
        facts = dataclasses.replace(facts, launched=None, launcher=None)
        limit_threads_to_quota()
        plan = resolve_loop_plan(
            {"threads": torch.get_num_threads(), **({} if "mesh" in requested else {"workers": 1}), **requested}, facts
        )
        if plan.workers > 1:
            raise BadInput(
                f"mh.join() asks for {plan.workers} workers, but the script runs as a single process. Start it with: "
                f"manyhands run --workers {plan.workers} SCRIPT"
            )
        plan = resolve_loop_plan(vars(plan) | {"transport": "auto"}, facts)
        comm: Communicator = SingleCommunicator()
    else:
        plan = resolve_loop_plan(requested, facts)
        message = "manyhands: not all %d ranks have called mh.join() yet; waiting for up to %.0f s (timeout_s)"
        reminder = threading.Timer(JOIN_WARNING_DELAY_S, log.warning, (message, facts.launched, plan.timeout_s))
        reminder.start()
        try:
            comm = get_transport(plan.transport).join_launcher(timeout_s=plan.timeout_s)
        finally:
            reminder.cancel()
            reminder.join()
        closing.callback(comm.close)
        equal = equalize_threads(plan, comm, is_asked=bool(requested.get("threads")))
        plan = plan if requested.get("threads") else equal
    if plan.threads != torch.get_num_threads():
        placement.make_room(plan.threads)
        torch.set_num_threads(plan.threads)
    closing.enter_context(process_memory.use_allocator(plan.allocator))
    return plan, facts, comm


def _announce_failure(comm: Communicator, error: BaseException) -> None:
    """Report why this rank stops, then notify the others: when one of them exits, a launcher kills the rest."""
    _process.failed = comm.size > 1
    if _process.on_failure is not None:
        _process.on_failure(error)
    elif not _process.is_managed and comm.size > 1:
        step = None if _process.worker is None else _process.worker.step
        cause = (
            error if isinstance(error, PeerLost | OutOfStep) else WorkerFailed(comm.rank, step, describe_exit(error))
        )
        sys.stderr.write(f"manyhands: {cause}\n")
    leave_group(comm, error)


def _install_exit_hooks() -> None:
    """Close the worker at exit. A rank that has lost a peer prints only one line, so that the cause stands out."""

    def show(kind: type[BaseException], error: BaseException, traceback: Any) -> None:
        if not (isinstance(error, PeerLost) and (_process.failed or get_open_worker())):
            plain_show(kind, error, traceback)

    if _process.end is None:
        plain_show, sys.excepthook = sys.excepthook, show
        _process.end = ScriptExitHook(_leave_launcher)


def _leave_launcher(error: BaseException | None) -> int | None:
    """Close the worker at exit, without waiting for others after an error; return the exit status if it failed."""
    if (worker := get_open_worker()) is not None:
        try:
            worker.__exit__(type(error), error, None)
        except (Exception, KeyboardInterrupt) as e:
            error = error or e
    return get_exit_status(error) if _process.failed and error is not None else None


def _close_at_exit(pid: int) -> None:
    """Close the worker of a single-process script when the interpreter exits."""
    if (worker := get_open_worker()) is not None and pid == os.getpid():
        worker.close()

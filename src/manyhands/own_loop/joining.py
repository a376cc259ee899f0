"""`join`: a script finds the other workers that were started with it."""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from manyhands.communication import transport_named
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.consistency.parameter_server.server import serving
from manyhands.contract import Strategy
from manyhands.data import random_state
from manyhands.errors import BadInput, ManyhandsError
from manyhands.own_loop.loop_plan import decide, options_of
from manyhands.own_loop.worker import LoopWorker
from manyhands.plan import Decided, Facts, Plan, server_ranks
from manyhands.training import environment, memory
from manyhands.training.gather import from_first
from manyhands.training.preparation import check_same_strategy
from manyhands.verbs.deciding import machine_facts


@dataclass
class _Process:
    """What `join` has to know about this process; a script calls it without arguments, so this is global."""

    comm: Communicator | None = None  # of the team that has started the script
    options: Mapping[str, Any] = field(default_factory=dict)  # that the team was given
    worker: LoopWorker | None = None


_process = _Process()


def join(
    plan: Plan | Strategy | str | None = None,
    *,
    out: str | os.PathLike[str] | None = None,
    reduction: str = "auto",
    **options: Any,
) -> LoopWorker:
    """Join the other workers of this script, to train in its own loop.

        worker = mh.join()
        model, optimizer, loader = worker.prepare(model, optimizer, loader)

    The script is started by ``manyhands run``, torchrun, mpirun or srun; under plain ``python`` it is the only worker.
    Call this before the script draws random numbers: from here until `prepare`, all workers draw the same ones.

    - ``plan``: a strategy such as ``"local(every=16)"``, or a `Plan`. ``options`` are further fields of a plan. Options
      of ``manyhands run`` replace both.
    - ``out``: the folder for `LoopWorker.note`
    - ``reduction``: whether the loss is a ``mean`` or a ``sum`` over samples; ``auto`` reads that from its graph

    While a worker is open, a call without arguments returns it.
    """
    asked: dict[str, Any] = options_of(plan) if isinstance(plan, Plan) else {} if plan is None else {"strategy": plan}
    if (worker := joined()) is not None:
        if asked or options or out is not None or reduction != "auto":
            raise BadInput("mh.join() with a plan, but this script has joined already. Call worker.close() first.")
        return worker
    if reduction not in ("auto", "mean", "sum"):
        raise BadInput(f"reduction={reduction!r}: it says how the loss joins samples, and is auto, mean or sum.")
    asked = {**asked, **options, "out": out, **_process.options}
    out = asked.pop("out")
    with contextlib.ExitStack() as closing:
        decided, facts, comm = _connect(asked, closing) if _process.comm is None else _in_team(asked, _process.comm)
        closing.push(lambda _, error, __: None if error is None else comm.fail())
        check_same_strategy(decided.strategy, comm)
        workers = closing.enter_context(serving(comm, comm.size - decided.workers))
        if workers is not None:
            draw_alike(workers)
            device, folder = _device(decided, workers), None if out is None else Path(out)
            worker = LoopWorker(
                decided, facts, workers, closing.pop_all(), device=device, out=folder, reduction=reduction
            )
    if worker is None:
        raise SystemExit(0)  # this rank was a parameter server, and the workers are done
    _process.worker = worker
    if _process.comm is None:
        atexit.unregister(_close_at_exit)
        atexit.register(_close_at_exit, os.getpid())
    return worker


def joined() -> LoopWorker | None:
    """This process's worker, if one is open."""
    return None if _process.worker is None or _process.worker.closed else _process.worker


@contextlib.contextmanager
def seated(comm: Communicator | None, options: Mapping[str, Any] | None = None) -> Iterator[None]:
    """Inside, `join` joins the ranks of ``comm`` (None: a launcher's) with these options; then the worker is closed."""
    _process.comm, _process.options, _process.worker = comm, options or {}, None
    try:
        with contextlib.ExitStack() as closing:
            closing.push(lambda *error: None if (worker := joined()) is None else worker.__exit__(*error))
            yield
    finally:
        _process.comm, _process.options, _process.worker = None, {}, None


def has_joined() -> bool:
    """Whether the script has called `join`."""
    return _process.worker is not None


def draw_alike(comm: Communicator) -> None:
    """Give all ranks rank 0's random state, so that they split and shuffle data alike. Collective."""
    random_state.restore(from_first(comm, random_state.capture("cpu", own_process=True)), "cpu", own_process=True)


def _in_team(asked: dict[str, Any], comm: Communicator) -> tuple[Decided, Facts, Communicator]:
    """The plan for the ranks that `manyhands run` has started."""
    facts = dataclasses.replace(machine_facts(), launched=None, launcher=None, memory_B=None)
    workers = _process.options.get("workers", comm.size)
    for name, started in (("workers", workers), ("transport", comm.transport)):
        if asked.get(name, started) not in (started, "auto", None):
            raise BadInput(
                f"mh.join() asks for {name}={asked[name]}, but the script was started with {started}. Leave it out, or "
                f"start the script with: manyhands run --{name} {asked[name]} SCRIPT"
            )
    plan = decide({"threads": torch.get_num_threads(), **asked, "workers": workers, "transport": comm.transport}, facts)
    if server_ranks(plan) != (comm.servers or comm).size - workers:
        raise BadInput(
            f"{plan.strategy} on {plan.transport} needs ranks as servers, which have to start with the workers. Name "
            f'the strategy on the command line: manyhands run --strategy "{plan.strategy}" SCRIPT'
        )
    torch.set_num_threads(plan.threads)
    return plan, facts, comm


def _connect(asked: dict[str, Any], closing: contextlib.ExitStack) -> tuple[Decided, Facts, Communicator]:
    """The plan and the communicator of a rank that a launcher has started, or of the only worker."""
    facts = machine_facts()
    if (facts.launched or 1) == 1:
        facts = dataclasses.replace(facts, launched=None, launcher=None)
        plan = decide(
            {"threads": torch.get_num_threads(), **({} if "mesh" in asked else {"workers": 1}), **asked}, facts
        )
        if plan.workers > 1:
            raise BadInput(
                f"mh.join() asks for {plan.workers} workers, but the script runs as a single process. Start it with: "
                f"manyhands run --workers {plan.workers} SCRIPT"
            )
        plan = decide(vars(plan) | {"transport": "auto"}, facts)
        comm: Communicator = SingleCommunicator()
    else:
        plan = decide(asked, facts)
        comm = transport_named(plan.transport).join_launcher(timeout_s=plan.timeout_s)
        closing.callback(comm.close)
    if plan.threads != torch.get_num_threads():
        torch.set_num_threads(plan.threads)
    if plan.allocator == "tuned":
        memory.tune()
    return plan, facts, comm


def _device(plan: Decided, comm: Communicator) -> str:
    """This worker's device. A GPU becomes the current one, so that the script's ``.to("cuda")`` means it."""
    if plan.device != "cuda":
        return "cpu"
    launched = environment.launched()
    index = (comm.rank if launched is None else launched.local_rank) % torch.cuda.device_count()
    torch.cuda.set_device(index)
    return f"cuda:{index}"


def _close_at_exit(pid: int) -> None:
    """Close the worker when Python ends. After an error it does not wait: the others may never come."""
    worker = joined()
    if worker is None or pid != os.getpid():
        return
    error = None if worker.size == 1 else getattr(sys, "last_value", None)
    try:
        worker.__exit__(type(error), error, None)
    except ManyhandsError as e:
        error = e
    if error is not None:
        sys.stderr.write(f"manyhands: worker {worker.rank} failed at step {worker.step}: {error}\n")
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(getattr(error, "exit_code", 1))  # an exit handler cannot set the status, and MPI would wait for all

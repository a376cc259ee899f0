"""The job of each worker in a run of `manyhands check`. The process is killed afterwards, so patches are not undone."""

import contextlib
import logging
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, TypedDict

import torch
from torch import nn
from torch.optim import Optimizer

from manyhands._internal.torch_compat.compiler import COMPILER_MODULE, is_compiler_loaded
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.engine.tape import Follower
from manyhands.launch.script.hook.imports import ImportWatcher
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Strategy
from manyhands.parallel.strategies.parameter_server.server import run_servers
from manyhands.scripts.check.determinism import Neutralizer
from manyhands.scripts.check.draws import DrawAligner, DrawsBySite
from manyhands.scripts.check.output_recorder import OutputRecorder
from manyhands.scripts.check.patching import Call, list_callers, wrap
from manyhands.scripts.check.recorder import RecorderSettings, UpdateRecorder
from manyhands.scripts.check.trace import Trace
from manyhands.scripts.check.variations import speed_up_clocks
from manyhands.scripts.dry_run.job import hide_launcher, reject_exit
from manyhands.scripts.dry_run.seeding import seed_without_torch
from manyhands.scripts.run.job import defer_compiler
from manyhands.scripts.user_loop import join
from manyhands.scripts.user_loop.worker import LoopWorker
from manyhands.tasks.data.loaders import random_state


class CheckJob(TypedDict):
    """The settings of one run of `check`, as sent to its workers."""

    options: dict[str, Any]  # for `mh.join`
    seed: int
    is_plain: bool  # `worker.prepare` changes nothing
    aligns_draws: bool
    draws: list[DrawsBySite]  # of each worker, to be repeated
    settings: dict[str, Any]  # of the recorder


def is_exact(strategy: Strategy) -> bool:
    """Return whether ``strategy`` is meant to learn what one process would."""
    return strategy.averages_gradients and strategy.compressor_spec == "none"


@contextlib.contextmanager
def run_job(member: WorkerContext, job: CheckJob, weights_folder: str = "") -> Iterator[None]:
    """Enclose one worker's script and report its warnings and trace, or why it must restart with other settings.

    ``weights_folder`` replaces that of the job's settings on another host.
    """
    hide_launcher()
    comm = member.comm if member.comm.size > 1 else SingleCommunicator()
    trace = Trace(
        updates=[],
        features={},
        draws={},
        unaligned=[],
        batches=0,
        outputs=[],
        steps=job["settings"]["steps"],
        has_joined=False,
        keeps_own_buffers=False,
    )
    changes: dict[str, Any] = {"weights_folder": weights_folder} if weights_folder else {}
    settings = RecorderSettings(**job["settings"] | changes)
    recorder = UpdateRecorder(trace, settings, rank=comm.rank, on_complete=lambda done: member.report({"trace": done}))
    outputs = OutputRecorder(trace, recorder.get_phase)
    neutralizer = Neutralizer(trace["features"])
    draws = DrawAligner(
        trace,
        neutralizer,
        lambda: recorder.backward_passes,
        aligns=job["aligns_draws"] or settings.variation == "draws",
        of_workers=job["draws"],
        salt="varied" * (settings.variation == "draws"),
    )

    def create_worker(initialize: Call, worker: LoopWorker, /, *args: Any, **kwargs: Any) -> None:
        initialize(worker, *args, **kwargs)
        trace["has_joined"] = True
        if not is_exact(worker.plan.strategy):
            member.report({"inexact_strategy": str(worker.plan.strategy)})

    def prepare(original: Call, worker: LoopWorker, *objects: Any, **kwargs: Any) -> Any:
        for model in objects:
            if isinstance(model, nn.Module):
                neutralizer.adapt(model)
        with draws.suspend_for_prepare():
            result = original(worker, *objects, **kwargs)
            recorder.add(worker, objects)
        outputs.watch_tensorboard()
        return result

    if job["options"].get("engine") != "compiled":
        _turn_compiler_off()
    if job["is_plain"]:
        PlainReference(recorder.count_steps, lambda reason: member.report({"needs_prepare": reason})).install()
    # A recorded step would bypass the wrappers below. The engine compares such steps with torch by itself.
    wrap(Follower, "begin", lambda *_: None)
    wrap(Follower, "is_between_regions", lambda *_: False)
    wrap(LoopWorker, "__init__", create_worker)
    wrap(LoopWorker, "prepare", prepare)
    neutralizer.install()
    draws.install()
    recorder.install()
    outputs.install()
    if settings.variation == "clock":
        speed_up_clocks()
    logging.getLogger("manyhands").addHandler(_WarningReporter(member))
    seed_without_torch(job["seed"], comm.rank)
    random_state.seed_all(job["seed"])
    try:
        with run_servers(comm, 0) as group:
            assert group is not None
            options = {**job["options"], "workers": comm.size, "transport": comm.transport}
            with join.script_context(group, options), reject_exit(comm.rank):
                yield
    except BaseException:
        if recorder.extension.give_up_ending():  # the rest may need what a dry run cannot give
            return
        member.report({"partial_trace": trace})
        raise
    recorder.record_end()
    member.report({"trace": trace})


def _turn_compiler_off() -> None:
    """Make compiled functions run eagerly, without loading the compiler, which takes seconds."""
    if is_compiler_loaded():
        torch.compiler.set_stance("force_eager")
    else:
        sys.meta_path.insert(0, ImportWatcher(_EagerStance()))
        defer_compiler({})


class _EagerStance:
    def is_watched(self, name: str) -> bool:
        return name == COMPILER_MODULE

    def begin(self, module: ModuleType) -> None:
        return

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        if has_succeeded:
            module.set_stance("force_eager")


class _WarningReporter(logging.Handler):
    def __init__(self, member: WorkerContext) -> None:
        super().__init__(logging.WARNING)
        self._member = member

    def emit(self, record: logging.LogRecord) -> None:
        self._member.report({"warning": record.getMessage()})


class PlainReference:
    """Patches `LoopWorker` so that a script trains as plain PyTorch, as the reference for `manyhands check`.

    ``count_steps`` counts an optimizer's steps. ``give_up`` gets the reason if the script needs the real ``prepare``.
    """

    def __init__(self, count_steps: Callable[[Optimizer], int], give_up: Callable[[str], None]) -> None:
        self._count_steps = count_steps
        self._give_up = give_up
        self._first_optimizer: Optimizer | None = None
        self._has_saved = False

    def install(self) -> None:
        """Permanently replace the `LoopWorker` methods that prepare, save, load, release and count steps and epochs."""
        wrap(LoopWorker, "prepare", self._prepare)
        wrap(LoopWorker, "save", self._save)
        wrap(LoopWorker, "load", self._load)
        wrap(LoopWorker, "forget", lambda *_: None)
        wrap(LoopWorker, "reset", self._start_over)
        for name, getter in (("step", self._get_step), ("epoch", self._get_epoch)):
            setattr(LoopWorker, name, property(getter))

    def _prepare(self, _: Call, worker: LoopWorker, *objects: Any, example: Any = None) -> Any:
        if worker.plan.micro_batches > 1:
            self._give_up("it asks for micro_batches")
        if any(module.startswith("manyhands.integrations") for module in list_callers()):
            self._give_up("it trains through manyhands.integrations")
        if self._first_optimizer is None:
            self._first_optimizer = next((x for x in objects if isinstance(x, Optimizer)), None)
        return objects[0] if len(objects) == 1 else objects

    def _start_over(self, *_: object) -> None:
        self._first_optimizer = None

    def _get_step(self, _: LoopWorker) -> int:
        return 0 if self._first_optimizer is None else self._count_steps(self._first_optimizer)

    def _get_epoch(self, worker: LoopWorker) -> int:
        if worker.step:
            self._give_up("it reads worker.epoch while it trains")
        return 0

    def _save(self, _: Call, worker: LoopWorker, folder: str | os.PathLike[str], /, **values: Any) -> Path:
        self._has_saved = True
        return Path(folder)

    def _load(self, _: Call, worker: LoopWorker, folder: str | os.PathLike[str], *, missing_ok: bool = False) -> Any:
        if self._has_saved or not missing_ok or any(Path(folder).glob("*")):
            self._give_up("it resumes with worker.load()")
        return {}

"""The candidates of steps.py: a family's whole training step, in PyTorch at its best settings and in manyhands.

All candidates cycle through the same batches, which are ready in memory; a worker's shard is a view.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import multiprocessing
import os
import statistics
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import manyhands as mh
from benchmarks.harness import measure, rivals
from benchmarks.harness.measure import Burst
from benchmarks.harness.rivals import Step
from benchmarks.models.families import FAMILIES, Batch, Family, classification_loss
from manyhands._internal.host.process_memory import get_peak_B
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.scripts.user_loop.join import script_context

WORKERS = 2
DISTINCT_BATCHES = 32
#: The distinct batches repeat within an epoch, so that its end is as rare as with real data.
EPOCH_STEPS = 32 * DISTINCT_BATCHES
#: Enough for compilation, for DistributedDataParallel's new buckets, and for the engine's first three checks.
FIRST_STEPS = 5
TIMEOUT_S = 600


@dataclass
class Startup:
    """What a process measures in its first steps."""

    #: The slowest of these steps. The first includes the call of `prepare` or `accelerate`.
    #: None for `mh.train`, whose callbacks do not see when the first step begins.
    first_step_s: float | None
    peak_B: int
    losses: list[float]
    #: The engine's report, and its matrix products and convolutions in one step.
    engine: dict[str, Any] = field(default_factory=dict)


def run_first_steps(step: Step, began: float) -> Startup:
    """Run the first steps of a candidate whose preparation ``began`` at that time."""
    stamps = [began]
    losses = []
    for _ in range(FIRST_STEPS):
        losses.append(step().item())
        stamps.append(time.perf_counter())
    if not all(map(math.isfinite, losses)):
        raise ValueError(f"the first losses are {losses}")
    return Startup(max(b - a for a, b in itertools.pairwise(stamps)), get_peak_B(), losses)


def build_step(
    family: Family, loss_of: Callable[..., Tensor], optimizer: Any, loader: Iterable[Batch], **clipping: Any
) -> Step:
    """Build the body of the usual loop, which returns the loss."""
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def step() -> Tensor:
        batch = next(batches)
        optimizer.zero_grad()
        loss = loss_of(*batch)
        loss.backward()  # type: ignore[no-untyped-call]
        if family.max_grad_norm is not None:
            nn.utils.clip_grad_norm_(parameters, family.max_grad_norm, **clipping)
        optimizer.step()
        return loss

    return step


class WithLoss(nn.Module):
    """A model that returns its loss, for trainers that call only ``forward``."""

    def __init__(self, model: nn.Module, loss: Callable[..., Tensor]) -> None:
        super().__init__()
        self.model = model
        self.loss = loss

    def forward(self, inputs: Sequence[Tensor], target: Tensor) -> Tensor:
        return self.loss(self.model, *inputs, target)


# -- PyTorch -----------------------------------------------------------------------------------------------------------


def prepare_rival(family: Family, cores: Sequence[int], channels_last: bool) -> tuple[nn.Module, list[Batch]]:
    """Tune this process; return the model and the batches in the given layout."""
    torch.set_flush_denormal(True)  # threads that start later inherit it
    rivals.pin_process(cores)
    model: Any = family.build_model()
    batches = family.draw_batches(DISTINCT_BATCHES)
    if channels_last:
        model.to(memory_format=torch.channels_last)
        for images, _ in batches:
            images.data = images.contiguous(memory_format=torch.channels_last)
    return model, batches


def start_rival(family: Family, model: nn.Module, loss_of: Any, batches: list[Batch]) -> tuple[Step, Startup]:
    """Start a loop with the fused optimizer and clipping by ``foreach``."""
    step = build_step(family, loss_of, family.optimizer(model.parameters(), fused=True), batches, foreach=True)
    return step, run_first_steps(step, time.perf_counter())


def start_eager(rank: int, name: str, cores: Sequence[int], channels_last: bool) -> tuple[Step, Startup]:
    """Start eager PyTorch with a thread on each of the cores."""
    family = FAMILIES[name]
    model, batches = prepare_rival(family, cores, channels_last)
    return start_rival(family, model, partial(family.loss, model), batches)


def start_compiled(rank: int, name: str, cores: Sequence[int], channels_last: bool) -> tuple[Step, Startup]:
    """Start `torch.compile` on the model together with its loss."""
    os.environ["TORCHINDUCTOR_COMPILE_THREADS"] = "1"  # a daemonic process cannot start a pool
    family = FAMILIES[name]
    model, batches = prepare_rival(family, cores, channels_last)
    return start_rival(family, model, partial(torch.compile(family.loss), model), batches)


def start_distributed(
    rank: int, name: str, cores: Sequence[int], channels_last: bool, static_graph: bool, store: str
) -> tuple[Step, Startup]:
    """Start a rank of DistributedDataParallel over gloo, on a core of its own."""
    family = FAMILIES[name]
    model, batches = prepare_rival(family, [cores[rank % len(cores)]], channels_last)
    rivals.join_gloo(rank, WORKERS, store)
    parallel = rivals.wrap_ddp(WithLoss(model, family.loss), static_graph=static_graph)
    shards = [tuple(tensor.chunk(WORKERS)[rank] for tensor in batch) for batch in batches]
    return start_rival(family, model, lambda *batch: parallel(batch[:-1], batch[-1]), shards)


# -- manyhands ---------------------------------------------------------------------------------------------------------


def start_accelerated(rank: int, name: str, cores: Sequence[int]) -> tuple[Step, Startup]:
    """Start the plain loop after `mh.accelerate`, with a thread on each of the cores."""
    rivals.pin_process(cores)
    family = FAMILIES[name]
    model = family.build_model()
    optimizer = family.optimizer(model.parameters())
    step = build_step(family, partial(family.loss, model), optimizer, family.draw_batches(DISTINCT_BATCHES))
    began = time.perf_counter()
    acceleration = mh.accelerate(model, optimizer)
    startup = run_first_steps(step, began)
    profile = acceleration.profile()
    products = [(kernel.flops, seconds) for kernel, seconds in profile if getattr(kernel, "flops", 0)]
    startup.engine = {
        "report": str(acceleration.report()),
        "product_flops": sum(flops for flops, _ in products),
        "product_s": sum(seconds for _, seconds in products),
    }
    return step, startup


def start_replaced(rank: int, name: str, cores: Sequence[int]) -> tuple[Step, Startup]:
    """Start PyTorch's best loop with the layers of `mh.operators`."""
    family = FAMILIES[name]
    model, batches = prepare_rival(family, cores, channels_last=False)
    return start_rival(family, model, partial(family.loss, mh.operators.replace(model)), batches)


#: A worker's loop outlives the job that starts it.
_worker = contextlib.ExitStack()
_steps: list[Step] = []


def start_loop(member: WorkerContext, name: str, engine: str) -> dict[str, Any]:
    """Start the plain loop with `join` and `prepare` on a worker; return its `Startup`."""
    family = FAMILIES[name]
    _worker.enter_context(script_context(member.comm))
    worker = mh.join(engine=engine)
    model = family.build_model()
    optimizer = family.optimizer(model.parameters())
    loader = family.draw_batches(DISTINCT_BATCHES) * (EPOCH_STEPS // DISTINCT_BATCHES)
    worker.barrier()
    began = time.perf_counter()
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    _steps.append(build_step(family, partial(family.loss, model), optimizer, loader))
    return asdict(run_first_steps(_steps[-1], began))


def time_loop(member: WorkerContext, steps: int, warm: int, start_at: float) -> list[float]:
    """Time one burst on a worker."""
    return list(measure.burst(_steps[-1], steps, warm, start_at))


def end_loop(member: WorkerContext) -> None:
    """Close a worker."""
    _worker.close()


class OwnLoop:
    """A user's loop on two workers, with the interface of `measure.Group`."""

    def __init__(self, name: str, transport: str = "shared", engine: str = "auto") -> None:
        self._workers = start_worker_group(transport, WORKERS, threads=1, timeout_s=TIMEOUT_S)
        self.facts = [Startup(**startup) for startup in self._workers.run(f"{__name__}:start_loop", name, engine)]

    def __call__(self, steps: int, warm: int) -> list[Burst]:
        """Time one burst."""
        return measure.WorkerBursts(self._workers, f"{__name__}:time_loop")(steps, warm)

    def close(self) -> None:
        """End the workers."""
        with self._workers:
            self._workers.run(f"{__name__}:end_loop")


class BurstCallback:
    """Makes `mh.train` run in bursts: worker 0 blocks between them, and the other worker waits for it."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._losses: list[float] = []
        self._stamps: list[float] = []
        self._steps = 0
        self._warm = 0

    def on_step(self, moment: Any) -> bool:
        """Collect the first losses, and later the times of a burst; return whether the run ends."""
        if moment.step <= FIRST_STEPS:
            self._losses.append(moment.loss)
            return moment.step == FIRST_STEPS and self._reply(Startup(None, get_peak_B(), self._losses))
        self._stamps.append(time.perf_counter())
        if len(self._stamps) <= self._warm + self._steps:
            return False
        return self._reply([b - a for a, b in itertools.pairwise(self._stamps[self._warm :])])

    def _reply(self, result: object) -> bool:
        """Send a result and wait for the next request; return whether it is to end the run."""
        self._connection.send(result)
        request = self._connection.recv()
        if request is None:
            return True
        self._steps, self._warm = request
        self._stamps = [time.perf_counter()]
        return False


def collate_rows(family: Family, batches: Sequence[Batch], indices: Sequence[int]) -> tuple[Any, Tensor]:
    """Return consecutive samples of a ready batch as inputs and target."""
    number, first = divmod(indices[0], family.batch_size)
    *inputs, target = (tensor[first : first + len(indices)] for tensor in batches[number % len(batches)])
    return inputs[0] if family.loss is classification_loss else inputs, target


class Trainer:
    """`mh.train` on two workers, with the interface of `measure.Group`. A thread of this process launches it."""

    def __init__(self, name: str) -> None:
        self._error: Exception | None = None
        self._connection, worker_end = multiprocessing.Pipe()
        self._launcher = threading.Thread(target=self._train, args=(FAMILIES[name], worker_end), daemon=True)
        self._launcher.start()
        self.facts: list[Startup] = [self._receive()]

    def __call__(self, steps: int, warm: int) -> list[Burst]:
        """Time one burst."""
        self._connection.send((steps, warm))
        steps_s = self._receive()
        return [Burst(statistics.median(steps_s), statistics.fmean(steps_s))]

    def close(self) -> None:
        """End the run."""
        with self._connection, contextlib.suppress(BrokenPipeError):
            self._connection.send(None)
        self._launcher.join(TIMEOUT_S)

    def _receive(self) -> Any:
        if not self._connection.poll(TIMEOUT_S):
            raise TimeoutError(f"mh.train took more than {TIMEOUT_S} s for a burst")
        try:
            return self._connection.recv()
        except EOFError:
            raise RuntimeError(f"mh.train has ended: {self._error}") from self._error

    def _train(self, family: Family, worker_end: Connection) -> None:
        with worker_end:
            try:
                plan = mh.Plan(workers=WORKERS, threads=1, fetchers=0)
                callbacks = [BurstCallback(worker_end)]
                mh.train(build_task(family), plan, evaluate="never", progress=False, callbacks=callbacks)
            except Exception as error:
                self._error = error


def build_task(family: Family) -> mh.Task:
    """Describe a family as a task that runs until a callback ends it."""
    model = family.build_model()
    samples: Any = range(EPOCH_STEPS * family.batch_size)
    collate = partial(collate_rows, family, family.draw_batches(DISTINCT_BATCHES))
    is_classifier = family.loss is classification_loss
    return mh.Task(
        model=model if is_classifier else WithLoss(model, family.loss),
        data=DataLoader(samples, family.batch_size, collate_fn=collate),
        loss="cross_entropy" if is_classifier else None,
        optimizer=family.optimizer,
        clip=family.max_grad_norm,
        steps=10**9,
    )

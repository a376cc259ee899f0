"""Measures a worker process's baseline memory (everything but the task's tensors), once per kind of process.

A new group trains a small perceptron on the embedded digits for a few steps, and its first worker is measured. Then the
worker calls, one after the other, the kernels that a perceptron does not use, torch's optimizer and the native engine:
their code is loaded at the first call. The result does not depend on other load on the machine. Loading a data set is
measured in the same way, since only the set's own code determines what it decodes.

Results are kept in the user's cache, by versions and by the large libraries that the worker has imported.
"""

import contextlib
import dataclasses
import gc
import importlib
import importlib.util
import platform
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn import functional as F

from manyhands._internal.cache import Cache
from manyhands._internal.host import process_memory
from manyhands._internal.host.cpus import get_processor_name
from manyhands._internal.torch_compat.operators import CPU_FLASH_ATTENTION, MATH_ATTENTION
from manyhands.communication import get_transport
from manyhands.communication.topology import Mesh
from manyhands.communication.transports import choose_process_transport
from manyhands.engine.kernels.bindings import library
from manyhands.engine.native import NativeEngine
from manyhands.launch.groups import fork_server
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.planning.prediction.profiles.measure import run_measurement
from manyhands.tasks import data as data_sets
from manyhands.training.job import TrainRequest, run_job
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.engines import EAGER
from manyhands.training.run import RunOptions
from manyhands.training.summary import get_versions
from manyhands.training.task import Task

#: Kernels with code of their own, by the operators that call them.
KERNELS = {
    "convolution": ("convolution", "convolution_backward"),
    "normalisation": ("native_layer_norm", "native_batch_norm", "native_group_norm"),
    "attention": (CPU_FLASH_ATTENTION, MATH_ATTENTION),
    "recurrence": ("mkldnn_rnn_layer", "lstm_cell", "gru_cell"),
    "embedding": ("embedding",),
}
#: The optimizer's own ``step()``, used if there is no flat update rule for it. It loads torch's compiler.
_OWN_STEP = "optimizer's own step"
_PRODUCTS = "large products"
#: The code that records and replays a step.
_RECORDING = "recording"
#: torch's formulas for the work of operators, by which a pipeline is divided. They load Triton if it is installed.
_FORMULAS = "formulas of work"
#: Bytes of activations from which the library keeps buffers for matrix products.
LARGE_ACTIVATIONS_B = 8 * 2**20
#: Extra time allowed for loading data and code.
LOADING_S = 60.0


@dataclass(frozen=True)
class ProcessMemory:
    """The resident bytes of an idle worker, and the bytes that each kind of kernel adds."""

    idle_B: int
    kernels_B: Mapping[str, int]
    started_B: int = 0  # before it builds a model, when most code is not yet loaded; 0 if unknown

    def estimate_running_B(
        self,
        operators: Iterable[str],
        *,
        own_step: bool = False,
        large: bool = False,
        records: bool = False,
        pipelined: bool = False,
    ) -> int:
        """Estimate a worker's resident bytes once it has loaded the kernels of the given operators and, with
        ``own_step``, the code of ``optimizer.step()``.

        ``large``: include the buffers for large matrix products. ``records``, ``pipelined``: include the code of the
        native engine, and that which divides a pipeline.
        """
        called = set(operators)
        kinds = [kind for kind, names in KERNELS.items() if called.intersection(names)]
        kinds += [_OWN_STEP] * own_step + [_PRODUCTS] * large + [_RECORDING] * records
        kinds += [_FORMULAS] * (pipelined or own_step)  # the compiler imports them, too
        return self.idle_B + sum(self.kernels_B.get(kind, 0) for kind in kinds)


@dataclass(frozen=True)
class DatasetMemory:
    """The bytes that a loaded dataset occupies, and the peak while it was loading."""

    kept_B: int
    peak_B: int


_PROCESSES = Cache[ProcessMemory](
    "memory", encode=dataclasses.asdict, decode=lambda x: ProcessMemory(**x), in_memory=True
)
_DATA_SETS = Cache[DatasetMemory](
    "memory", encode=dataclasses.asdict, decode=lambda x: DatasetMemory(**x), in_memory=True
)


def get_process_memory(transport: str, workers: int, with_transformers: bool = False) -> ProcessMemory:
    """Return the memory of a worker process on this machine; the first call measures it, which takes a few seconds."""
    kind = get_transport(transport)
    if kind.runs_in_caller():  # workers run in this process
        measured = get_process_memory(choose_process_transport(), 1, with_transformers)
        resident_B = process_memory.get_resident_B()
        return ProcessMemory(resident_B, measured.kernels_B, resident_B)
    size = 1 if kind.shares_memory else min(workers, 2)
    inherits = kind.uses_fork_server() and fork_server.TRANSFORMERS_MODULE in fork_server.preloaded
    modules = fork_server.TRANSFORMERS_IMPORTS if with_transformers or inherits else ()
    has_triton = importlib.util.find_spec("triton") is not None
    name = f"process {transport} {size}, imports {modules}, inherits {inherits}, triton {has_triton}"
    return _load_or_measure(_PROCESSES, name, measure_idle_process, arguments=modules, transport=transport, size=size)


def get_dataset_memory(data: str, folder: str | None, fingerprint: str) -> DatasetMemory:
    """Return the memory that a worker needs to load the named dataset; ``fingerprint`` identifies its content."""
    where = "" if folder is None else str(Path(folder))
    name = f"data {data} {fingerprint}"
    return _load_or_measure(
        _DATA_SETS, name, measure_dataset_loading, arguments=(data, where), transport=choose_process_transport(), size=1
    )


def _load_or_measure[Result: (ProcessMemory, DatasetMemory)](
    cache: Cache[Result],
    name: str,
    job: Callable[..., Any],
    *,
    arguments: tuple[str, ...] = (),
    transport: str,
    size: int,
) -> Result:
    """Return the entry ``name`` of ``cache``; if it is missing, ``size`` new workers measure it with ``job``."""
    key = f"{name} | 6, {', '.join(get_versions().values())}, {platform.release()}, {get_processor_name()}"
    result = cache.load(key)
    if result is None:
        with start_worker_group(transport, size, threads=1) as workers:
            result = cache.decode(run_measurement(workers, job, *arguments, extra_s=LOADING_S)[0])
        cache.store(key, result)
    return result


# -- in a worker -------------------------------------------------------------------------------------------------------


def measure_idle_process(member: WorkerContext, *modules: str) -> dict[str, Any]:
    """Measure this worker's resident memory with ``modules`` imported, and what each kind of code adds. Collective."""
    data_sets.load("digits")
    started_B = _measure_resident_B()
    for module in modules:
        with contextlib.suppress(ImportError):  # an older release lacks it
            importlib.import_module(module)
    _train(member, "perceptron", EAGER)
    previous_B = idle_B = _measure_resident_B()
    runners = dict(_KERNEL_RUNNERS)
    if library.load() is not None:
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.LayerNorm(64), nn.GELU(), nn.Linear(64, 10))
        runners[_RECORDING] = lambda: _train(member, model, NativeEngine.name)
    kernels_B = {}
    for kind, step in runners.items():
        for _ in range(2):
            step()
        current_B = _measure_resident_B()
        kernels_B[kind], previous_B = max(current_B - previous_B, 0), current_B
    return {"idle_B": idle_B, "kernels_B": kernels_B, "started_B": started_B}


def _train(member: WorkerContext, model: str | nn.Module, engine: str) -> None:
    size = member.comm.size
    task = Task(model=model, data="digits", steps=3, batch_size=8 * size)
    plan = ResolvedPlan(
        strategy=Synchronous(update="replicated"),
        workers=size,
        mesh=Mesh(data=size),
        micro_batches=1,
        shard=0,
        transport=member.comm.transport,
        device=get_transport(member.comm.transport).devices[0],
        threads=1,
        engine=engine,
    )
    run_job(dataclasses.replace(member, live=TrainRequest(task, plan)), RunOptions(progress=False))


def measure_dataset_loading(member: WorkerContext, data: str, folder: str) -> dict[str, Any]:
    """Measure the memory that loading a dataset takes in this worker."""
    data_sets.load("digits")  # loads the code that all sets share, which counts as the process's own
    before_B = _measure_resident_B()
    process_memory.reset_peak()
    splits = data_sets.load(data, folder=Path(folder) if folder else None)
    peak_B = process_memory.get_peak_B() - before_B
    kept_B = _measure_resident_B() - before_B
    del splits
    return {"kept_B": max(kept_B, 0), "peak_B": max(peak_B, kept_B, 0)}


def _measure_resident_B() -> int:
    gc.collect()
    process_memory.trim_heap()
    return process_memory.get_resident_B()


def _run_backward(model: nn.Module, x: torch.Tensor) -> None:
    out = model(x)
    torch.autograd.backward((out[0] if isinstance(out, tuple) else out).sum())


def _run_attention() -> None:
    q = torch.randn(2, 2, 8, 8, requires_grad=True)
    torch.autograd.backward(F.gelu(F.scaled_dot_product_attention(q, q, q, is_causal=True), approximate="tanh").sum())


def _run_optimizer() -> None:
    p = nn.Parameter(torch.zeros(64))
    p.grad = torch.ones(64)
    torch.optim.Adam([p]).step()


_KERNEL_RUNNERS: dict[str, Callable[[], object]] = {
    "convolution": lambda: _run_backward(
        nn.Sequential(nn.Conv2d(4, 16, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(16, 16, 3)),
        torch.randn(8, 4, 16, 16),
    ),
    "normalisation": lambda: _run_backward(nn.LayerNorm(16), torch.randn(8, 16)),
    "attention": _run_attention,
    "recurrence": lambda: _run_backward(nn.LSTM(8, 8, batch_first=True), torch.randn(4, 4, 8)),
    "embedding": lambda: _run_backward(nn.Embedding(10, 8), torch.zeros(4, 4, dtype=torch.int64)),
    _FORMULAS: lambda: importlib.import_module("torch.utils.flop_counter"),
    _OWN_STEP: _run_optimizer,
    _PRODUCTS: lambda: _run_backward(nn.Linear(1024, 1024), torch.randn(512, 1024)),
}

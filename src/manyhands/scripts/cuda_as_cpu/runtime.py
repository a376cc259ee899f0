"""Stands for CUDA's streams, events and devices. The CPU computes in order, and its memory is the process's."""

import collections
import contextlib
import os
import shutil
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Self

import torch
from torch.compiler import is_compiling

from manyhands._internal.call_stack import FRAMEWORKS, CodeOwner, get_owner, iter_frames
from manyhands._internal.host.cpus import get_processor_name
from manyhands._internal.host.process_memory import get_peak_B, get_resident_B
from manyhands._internal.host.quota import get_usable_memory_B
from manyhands._internal.torch_compat.devices import has_gpu, mark_constant
from manyhands.scripts.cuda_as_cpu.callers import count, find_caller, is_script

#: That of the first GPUs with bfloat16.
CAPABILITY = 8, 0
#: Versions that go together, and with which scripts find all that they ask for.
CUDA_VERSION, CUDNN_VERSION, NCCL_VERSION = "12.8", 91002, (2, 27, 5)
#: The properties that mean nothing on a CPU. They are an A100's, which has that capability.
_LIMITS = {
    "L2_cache_size": 40 * 2**20,
    "clock_rate": 1_410_000,
    "max_threads_per_block": 1024,
    "memory_bus_width": 5120,
    "memory_clock_rate": 1_215_000,
    "regs_per_multiprocessor": 65_536,
    "shared_memory_per_block": 48 * 1024,
    "shared_memory_per_block_optin": 163 * 1024,
    "shared_memory_per_multiprocessor": 164 * 1024,
}
_NOTICE_VARIABLE = "MANYHANDS_GPU_UNUSED"


class CpuEvent:
    """A point in time."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        count("events")
        self._time_s: float | None = None

    def record(self, stream: Any = None) -> None:
        """Read the clock."""
        if not is_compiling():
            self._time_s = time.perf_counter()

    def elapsed_time(self, end_event: CpuEvent) -> float:
        """Return the milliseconds until another event."""
        if self._time_s is None or end_event._time_s is None:
            raise ValueError("Both events must be recorded before calculating elapsed time.")
        return 1000 * (end_event._time_s - self._time_s)

    def query(self) -> bool:
        """Return that all earlier work is done."""
        return True

    def wait(self, stream: Any = None) -> None:
        """Return at once."""

    synchronize = wait


class CpuStream:
    """A queue that is always empty."""

    cuda_stream = priority = device_index = 0
    device = torch.device("cuda", 0)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        count("streams")

    def __enter__(self) -> Self:
        self._choice = Choice("stream", self)
        self._choice.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._choice.__exit__()

    def record_event(self, event: CpuEvent | None = None) -> CpuEvent:
        """Record an event, by default a new one."""
        (event := event or CpuEvent()).record()
        return event

    def query(self) -> bool:
        """Return that all work is done."""
        return True

    def synchronize(self, *args: Any, **kwargs: Any) -> None:
        """Return at once."""

    wait_stream = wait_event = synchronize


class _Current(threading.local):
    """What a thread has chosen. Ranks tell each other apart by the device."""

    def __init__(self) -> None:
        self.index = 0
        self.stream: CpuStream | None = None


current = _Current()
DEFAULT_STREAM = object.__new__(CpuStream)  # which is not counted


class Choice(contextlib.ContextDecorator):
    """Chooses a device or a stream inside a context, unless that is None."""

    def __init__(self, name: str, value: Any) -> None:
        self._name = name
        self._value = value

    def __enter__(self) -> None:
        self._before = getattr(current, self._name)
        if self._value is not None:
            setattr(current, self._name, self._value)

    def __exit__(self, *error: object) -> None:
        if self._value is not None:
            setattr(current, self._name, self._before)


def choose_device(_: Any, /, device: Any) -> Choice:
    """Do what `torch.cuda.device` does."""
    return Choice("index", _get_index(device))


def choose_stream(_: Any, /, stream: CpuStream | None = None) -> Choice:
    """Do what `torch.cuda.stream` does."""
    return Choice("stream", stream)


def get_device(_: Any, /) -> int:
    """Do what `torch.cuda.current_device` does."""
    return current.index


def get_stream(_: Any, /, device: Any = None) -> CpuStream:
    """Do what `torch.cuda.current_stream` does."""
    return DEFAULT_STREAM if current.stream is None else current.stream


def _get_index(device: Any) -> int | None:
    index = torch.device(device).index if isinstance(device, (str, torch.device)) else device
    return None if index is None or index < 0 else int(index)


def set_device(_: Any, /, device: Any) -> None:
    """Do what `torch.cuda.set_device` does."""
    count("devices")
    if (index := _get_index(device)) is not None:
        current.index = index


def set_stream(_: Any, /, stream: CpuStream) -> None:
    """Do what `torch.cuda.set_stream` does."""
    current.stream = stream


def create_for_accelerator(kind: type, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Do what `torch.Event` or `torch.Stream` does. Torch makes streams of the CPU for itself."""
    return original(*args, **kwargs) if find_caller() in FRAMEWORKS else kind()


def is_instance(kind: type, original: Callable[[Any], bool], x: Any, /) -> bool:
    """Return whether an object is of such a class, or stands for one that is."""
    return original(x) or (type(x) is kind and find_caller() not in FRAMEWORKS)


def count_devices() -> int:
    """Return as many devices as a launcher has started workers here, or as the user has made visible."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").strip(",").split(",")
    return int(os.environ.get("LOCAL_WORLD_SIZE") or len(visible))


def get_properties(original: Any, /, device: Any = None) -> Any:
    """Do what `torch.cuda.get_device_properties` does. Torch's compiler expects the error that there is no GPU."""
    index = current.index if (given := _get_index(device)) is None else given
    return _describe_device(index) if is_script() or find_caller() not in FRAMEWORKS else original(device)


@mark_constant
def _describe_device(index: int) -> Any:
    count("queries")
    major, minor = CAPABILITY
    return SimpleNamespace(
        name=get_processor_name(),
        total_memory=measure_free_and_total_B()[1],
        major=major,
        minor=minor,
        multi_processor_count=torch.get_num_threads(),
        max_threads_per_multi_processor=1,
        warp_size=32,
        is_integrated=0,
        is_multi_gpu_board=0,
        gcnArchName=get_processor_name(),
        uuid=uuid.UUID(int=index),
        xcc_count=0,
        pci_domain_id=0,
        pci_bus_id=index,
        pci_device_id=0,
        **_LIMITS,
    )


def measure_free_and_total_B() -> tuple[int, int]:
    """Return a device's share of the machine's memory, less what this process uses and as a whole."""
    total_B = (get_usable_memory_B() or 0) // count_devices()
    return max(total_B - get_resident_B(), 0), total_B


def collect_memory_statistics() -> dict[str, int]:
    """Return what `torch.cuda.memory_stats` does. Other counters than these are zero."""
    sizes_B = {"current": get_resident_B(), "peak": get_peak_B()}
    kinds = "allocated", "reserved", "active", "requested"
    return collections.defaultdict(
        int, {f"{kind}_bytes.all.{name}": x for kind in kinds for name, x in sizes_B.items()}
    )


def nest_memory_statistics() -> dict[str, Any]:
    """Return what `torch.cuda.memory_stats_as_nested_dict` does."""
    nested: dict[str, Any] = {}
    for key, size_B in collect_memory_statistics().items():
        kind, pool, name = key.split(".")
        nested.setdefault(kind, {}).setdefault(pool, {})[name] = size_B
    return nested


def start_process(original: Callable[..., None], self: Any, /, args: Any, *others: Any, **options: Any) -> None:
    """Initialize a `subprocess.Popen`. A script that logs a bare ``nvidia-smi`` gets one line if that is missing."""
    if args in ("nvidia-smi", ["nvidia-smi"], ("nvidia-smi",)) and not shutil.which("nvidia-smi"):
        owners = map(get_owner, iter_frames(sys._getframe()))
        if next((x for x in owners if x not in (CodeOwner.MANYHANDS, CodeOwner.PYTHON)), None) is CodeOwner.USER:
            count("nvidia-smi")
            args = [sys.executable, "-ISc", "print('There is no GPU. manyhands runs this script on the CPU.')"]
            options["shell"] = False
    original(self, args, *others, **options)


@contextlib.contextmanager
def report_unused_gpu() -> Iterator[None]:
    """Say so if there is a real GPU, unless another rank or a parent process does. CUDA is not started for that."""
    is_first = os.environ.get("RANK", "0") == "0" and _NOTICE_VARIABLE not in os.environ
    if not (is_first and has_gpu()):
        yield
        return
    sys.stderr.write("manyhands: this machine has a GPU, which --cuda-as-cpu leaves unused. Omit it to train there.\n")
    os.environ[_NOTICE_VARIABLE] = "1"
    try:
        yield
    finally:
        os.environ.pop(_NOTICE_VARIABLE, None)

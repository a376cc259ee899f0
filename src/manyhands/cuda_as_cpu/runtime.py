"""Stands for CUDA's streams, events and devices. The CPU computes in order, and its memory is the process's."""

from __future__ import annotations

import collections
import contextlib
import os
import time
from types import SimpleNamespace
from typing import Any, Self

import torch

from manyhands._internal.call_stack import FRAMEWORKS
from manyhands._internal.host.process_memory import get_peak_B, get_resident_B
from manyhands._internal.host.processor import get_processor_name
from manyhands._internal.host.quota import get_usable_memory_B
from manyhands.cuda_as_cpu.callers import count, find_caller

#: That of the first GPUs with bfloat16.
CAPABILITY = 8, 0


class CpuEvent:
    """A point in time."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        count("events")
        self._time_s: float | None = None

    def record(self, stream: Any = None) -> None:
        """Read the clock."""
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
        return self

    def record_event(self, event: CpuEvent | None = None) -> CpuEvent:
        """Record an event, by default a new one."""
        (event := event or CpuEvent()).record()
        return event

    def query(self) -> bool:
        """Return that all work is done."""
        return True

    def synchronize(self, *args: Any, **kwargs: Any) -> None:
        """Return at once."""

    wait_stream = wait_event = __exit__ = synchronize


class IdleContext(contextlib.ContextDecorator):
    """Chooses a device or a stream, of which there is only one."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        pass

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        pass


class CurrentDevice:
    """The device that the script has chosen. Ranks tell each other apart by it."""

    index = 0


def set_device(_: Any, device: Any) -> None:
    """Do what `torch.cuda.set_device` does."""
    count("devices")
    index = torch.device(device).index if isinstance(device, str | torch.device) else device
    CurrentDevice.index = max(int(index or 0), 0)


def count_devices() -> int:
    """Return as many devices as a launcher has started workers here, or as the user has made visible."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").strip(",").split(",")
    return int(os.environ.get("LOCAL_WORLD_SIZE") or len(visible))


def describe_device(original: Any, /, device: Any = None) -> Any:
    """Return what `torch.cuda.get_device_properties` does. Torch's compiler expects the error that there is no GPU."""
    if find_caller() in FRAMEWORKS:
        return original(device)
    count("queries")
    major, minor = CAPABILITY
    return SimpleNamespace(
        name=get_processor_name(),
        total_memory=measure_free_and_total_B()[1],
        major=major,
        minor=minor,
        multi_processor_count=torch.get_num_threads(),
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

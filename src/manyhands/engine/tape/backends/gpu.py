"""All that the graphs' backend asks of CUDA. Tests without a GPU put a fake in the place of this one class."""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch

from manyhands._internal.torch_compat import cuda
from manyhands.engine.tape.backends.meter import GpuMeter
from manyhands.engine.tape.compile.arena import MAX_WAIT_S
from manyhands.engine.tape.ir.switches import list_device_switches

#: Upper bounds for one multiprocessor: its share of the memory's bandwidth, and its operations in float32.
MULTIPROCESSOR_BPS, MULTIPROCESSOR_FLOPS = 36e9, 5e11
#: How many times as fast the tensor cores are in half precision, by compute capability. TF32 gets half of that.
TENSOR_FACTORS = {(7, 0): 4, (8, 0): 8, (9, 0): 16, (10, 0): 32, (10, 3): 32}
OTHER_TENSOR_FACTOR = 4

#: A generator's state is shared by all threads, and torch allows one capture at a time.
_lock = threading.RLock()
#: Torch's allocators may still refer to a graph whose capture has failed.
_failed_graphs: list[Any] = []


class Gpu:
    """One NVIDIA GPU. Making this object does not start CUDA."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.meter = GpuMeter(self.record_event)

    @staticmethod
    def supports(device: torch.device) -> bool:
        """Return whether graphs can run on a device. With another allocator, a graph's memory would not be ours."""
        return device.type == "cuda" and not torch.version.hip and torch.cuda.get_allocator_backend() == "native"

    # -- random numbers --------------------------------------------------------------------------------------------

    @property
    def generator(self) -> Any:
        """A generator with the present state of the default one. Setting an offset on the default one itself would
        make cuDNN draw a new seed for the dropout of recurrent layers.
        """
        return torch.cuda.default_generators[self.device.index].graphsafe_get_state()

    def make_generator(self) -> Any:
        """Return a generator with a state of its own."""
        return torch.Generator(self.device)

    @contextlib.contextmanager
    def use_generator(self, generator: Any) -> Iterator[None]:
        """Let operators draw from another generator inside the context. Most take none as an argument."""
        if not _lock.acquire(True, MAX_WAIT_S):
            raise TimeoutError(f"Waited {MAX_WAIT_S:.0f} s for a step that another thread is capturing.")
        default = torch.cuda.default_generators[self.device.index]
        own = default.graphsafe_get_state()
        try:
            default.graphsafe_set_state(generator)
            yield
        finally:
            default.graphsafe_set_state(own)
            _lock.release()

    # -- graphs ----------------------------------------------------------------------------------------------------

    def is_on_default_stream(self) -> bool:
        """Return whether this thread's work goes to the default stream, as it never does in a script's own capture."""
        return not list_device_switches(self.device)[0].get()[0]

    def make_pool(self) -> Any:
        """Return the handle of a pool, whose memory stays reserved for as long as any of its graphs lives."""
        return torch.cuda.graph_pool_handle()

    @functools.cached_property
    def _stream(self) -> Any:
        return torch.cuda.Stream(self.device)  # type: ignore[no-untyped-call]

    @contextlib.contextmanager
    def prepare_captures(self, generator: Any) -> Iterator[None]:
        """Allow `capture` inside the context. Its graphs draw from ``generator``, so a failure cannot spoil the default
        one. A capture writes to that generator's tensors on another stream, hence the waits.
        """
        with self.use_generator(generator), torch.cuda.device(self.device), torch.cuda.stream(self._stream):
            self.synchronize()
            yield
            self.synchronize()

    def capture(self, run: Callable[[], None], pool: Any) -> Callable[[], None]:
        """Return a function that launches the kernels of ``run``, which allocates from ``pool``."""
        graph = torch.cuda.CUDAGraph()
        # Other threads may go on using the GPU, such as a loader's that pins memory, and NCCL's watchdog.
        graph.capture_begin(pool=pool, capture_error_mode="thread_local")
        failure: BaseException | None = None
        try:
            run()
        except BaseException as error:
            failure = error
        try:
            graph.capture_end()
        except RuntimeError as error:  # an operator has done what a capture forbids
            _failed_graphs.append(graph)
            cuda.abandon_capture(self.device.index, pool)
            raise failure or error from None
        if failure is not None:
            graph.reset()
            raise failure
        return cuda.bind_replay(graph)

    def borrow(self, storage: torch.UntypedStorage) -> torch.UntypedStorage:
        """Return a storage at the same address, which later captures may use again."""
        return storage if storage.device.type == "cpu" else cuda.borrow_storage(storage)

    # -- memory and time -------------------------------------------------------------------------------------------

    def synchronize(self) -> None:
        """Wait for all work on the device."""
        torch.cuda.synchronize(self.device)

    def empty_cache(self) -> None:
        """Return the memory that torch has cached, since pools cannot take it from there."""
        torch.cuda.empty_cache()

    def read_reserved_B(self) -> int:
        """Return the memory that torch has taken from the device."""
        return torch.cuda.memory_reserved(self.device)

    def read_peak_B(self) -> int:
        """Return the most that it has had."""
        return torch.cuda.max_memory_reserved(self.device)

    def read_available_B(self) -> int:
        """Return how much more this process may allocate, from the device or from torch's cache and pools."""
        free_B, total_B = torch.cuda.mem_get_info(self.device)
        limit_B = int(total_B * torch.cuda.get_per_process_memory_fraction(self.device))
        return min(free_B + self.read_reserved_B(), limit_B) - torch.cuda.memory_allocated(self.device)

    def record_event(self) -> Any:
        """Return an event that takes the time when the work so far has ended."""
        event = torch.Event(self.device, enable_timing=True)
        event.record(torch.accelerator.current_stream(self.device))
        return event

    def estimate_s(self, size_B: float, flops: float, dtype: torch.dtype, *, allows_tf32: bool) -> float:
        """Return the least time in which the device can move these bytes and compute these operations."""
        count, tensor_factor = self._rates
        factor = tensor_factor if dtype.itemsize < 4 else tensor_factor / 2 if allows_tf32 else 1
        return max(size_B / MULTIPROCESSOR_BPS, flops / (factor * MULTIPROCESSOR_FLOPS)) / count

    @functools.cached_property
    def _rates(self) -> tuple[int, int]:
        properties = torch.cuda.get_device_properties(self.device)
        capability = properties.major, properties.minor
        return properties.multi_processor_count, TENSOR_FACTORS.get(capability, OTHER_TENSOR_FACTOR)

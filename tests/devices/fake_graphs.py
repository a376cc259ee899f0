"""A fake for a script's own CUDA graphs and for the count of GPU memory, on top of `fake_cuda`. As in CUDA:

- A capture records operators with the memory that they use. It has no effect: what it wrote is put back, and its
  results are NaN until the first replay.
- A replay runs those operators on that memory, and neither Python nor the host's operators. It draws new numbers.
- Whatever makes the host wait is an error during a capture.

Streams and the sharing of memory between graphs are not simulated.
"""

import contextlib
from types import SimpleNamespace
from unittest import mock

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_map_only

from tests.devices.fake_cuda import CPU, GPUS, _device, _tensors

#: How many "captures" and "replays" this process has made.
MEMORY_B = 16 * 10**9


@contextlib.contextmanager
def _unobserved():
    with torch._C.DisableTorchFunction(), _disable_current_modes(), torch.no_grad():
        yield


def _storage(x):
    return x.untyped_storage()._cdata


class CUDAGraph:
    operators = None

    def pool(self):
        return id(self), 0

    def replay(self):
        if self.operators is None:
            raise RuntimeError("Called CUDAGraph::replay without a preceding successful capture.")
        with _unobserved(), torch.enable_grad():  # without gradients, the CPU's LSTM keeps nothing for backward
            for func, args, kwargs, results in self.operators:
                for kept, new in zip(results, _tensors(func(*args, **kwargs)), strict=True):
                    if _storage(kept) != _storage(new):
                        kept.copy_(new)


class _Recorder(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.operators, self.created, self.before = [], {}, {}

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        with _unobserved():
            frozen = tree_map_only(Tensor, lambda x: x.data, (args, kwargs or {}))
            for x in _tensors([*frozen[0], *frozen[1].values()]):
                if _storage(x) not in self.created and _storage(x) not in self.before and GPUS.places[x] != CPU:
                    self.before[_storage(x)] = x.untyped_storage(), x.untyped_storage().clone()
        with torch._C.DisableTorchFunction():
            result = func(*args, **(kwargs or {}))
        if not func.is_view and torch.Tag.inplace_view not in func.tags:
            with _unobserved():
                results = [x.data for x in _tensors(result)]
                self.created |= {_storage(x): x for x in results if _storage(x) not in self.before}
                self.operators.append((func, *frozen, results))
        return result

    def finish(self):
        """Undo the operators; return those of the GPU."""
        with _unobserved():
            for storage, before in self.before.values():
                storage.copy_(before)
            for x in self.created.values():
                if x.is_floating_point() and GPUS.places[x] != CPU:
                    x.fill_(torch.nan)
            return [call for call in self.operators if not call[-1] or GPUS.places[call[-1][0]] != CPU]


def _reject(what):
    raise RuntimeError(f"CUDA error: operation not permitted when stream is capturing ({what})")


def _one_hot(labels, num_classes):
    """As on a GPU: the CPU's version reads the labels to check them."""
    return labels.new_zeros(*labels.shape, num_classes).scatter_(-1, labels[..., None], 1)


@contextlib.contextmanager
def graph(cuda_graph, pool=None, stream=None, capture_error_mode="global"):
    with (
        torch.random.fork_rng(devices=[]),
        mock.patch.object(GPUS, "wait", _reject),
        mock.patch.object(F, "one_hot", _one_hot),
        mock.patch.object(torch.cuda, "is_current_stream_capturing", return_value=True),
        _Recorder() as recorder,
    ):
        yield
    cuda_graph.operators = recorder.finish()


def _allocated_B(device="cuda"):
    """The bytes on a GPU now, which are reported as the peak."""
    gpu = _device(device)
    references = [reference for reference, place in GPUS.places._of.values() if place == gpu]
    storages = (torch.UntypedStorage._new_with_weak_ptr(reference.cdata) for reference in references)
    return sum(storage.nbytes() for storage in storages if storage is not None)


def install():
    """Call it after `fake_cuda.install`; what that has replaced stays."""
    properties = torch.cuda.get_device_properties
    torch.cuda.get_device_properties = lambda gpu: SimpleNamespace(**{"total_memory": MEMORY_B} | vars(properties(gpu)))
    stand_ins = {
        "CUDAGraph": CUDAGraph,
        "graph": graph,
        "Stream": SimpleNamespace,
        "stream": contextlib.nullcontext,
        "max_memory_allocated": _allocated_B,
        "mem_get_info": lambda device="cuda": (MEMORY_B - _allocated_B(device), MEMORY_B),
        "get_device_capability": lambda device=None: (8, 0),
    }
    for name, stand_in in stand_ins.items():
        if getattr(torch.cuda, name).__module__.startswith("torch."):
            setattr(torch.cuda, name, stand_in)

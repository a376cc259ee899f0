"""Turns recorded calls into programs for one device. Nothing above this folder asks what kind of device that is.

backend       what the other folders ask of a device
native        the CPU: the library's kernels
interpreted   torch's own operators, one by one; tests run it on the CPU
graphs        an NVIDIA GPU: that interpreter, captured as CUDA graphs
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands._internal.graph_switch import are_graphs_on
from manyhands.engine.tape.backends.backend import Backend
from manyhands.engine.tape.backends.gpu import Gpu
from manyhands.engine.tape.backends.graphs import GraphBackend
from manyhands.engine.tape.backends.native import NativeBackend
from manyhands.engine.tape.ir.calls import CPU

#: Those that have been asked for.
by_device: dict[torch.device, Backend | None] = {CPU: NativeBackend()}


def find_backend(device: torch.device) -> Backend | None:
    """Return the backend of a device, or None if torch computes all of its steps."""
    if device.type == "cuda" and not are_graphs_on():
        return None
    if device not in by_device:
        by_device[device] = GraphBackend(Gpu(device)) if Gpu.supports(device) else None
    return by_device[device]


def find_gpu(device: torch.device) -> Gpu | None:
    """Return the GPU behind the backend of a device, if that launches graphs."""
    return backend.gpu if isinstance(backend := find_backend(device), GraphBackend) else None


def list_gpus() -> list[Gpu]:
    """Return the GPUs that steps have used."""
    return [backend.gpu for backend in list(by_device.values()) if isinstance(backend, GraphBackend)]


def choose_backend(tensors: Sequence[Tensor]) -> Backend:
    """Return the backend for a call's tensors. Its log rejects those that lie on any other device."""
    device = next((x.device for x in tensors if not x.is_cpu), CPU)
    backend = find_backend(device) or by_device[CPU]
    assert backend is not None
    return backend

"""What CUDA graphs need of torch. Most of these names exist only in a build for CUDA, so they are found on use."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import torch

from manyhands._internal.torch_lookup import require


def _bind(name: str, *args: Any) -> Callable[..., Any]:
    return functools.partial(require(torch._C, name), *args)


def list_kernel_switches(index: int) -> list[tuple[Callable[[], Any], Callable[[Any], object]]]:
    """Return the getter and the setter of each switch that a GPU's operators read as they run, the stream's first.

    The public properties take longer than following a call does.
    """
    warns_only = torch.is_deterministic_algorithms_warn_only_enabled
    precisions = ("cuda", "matmul"), ("cuda", "conv"), ("cuda", "rnn")
    return [
        (_bind("_cuda_getCurrentStream", index), _change_stream),
        *((_bind("_get_fp32_precision_getter", *x), _bind("_set_fp32_precision_setter", *x)) for x in precisions),
        *((_bind(f"_get_cudnn_{x}"), _bind(f"_set_cudnn_{x}")) for x in ("enabled", "benchmark", "deterministic")),
        (
            _bind("_get_deterministic_algorithms"),
            lambda value: _bind("_set_deterministic_algorithms")(value, warn_only=warns_only()),
        ),
    ]


def _change_stream(identity: tuple[int, int, int]) -> None:
    """Go on with another stream, after the work of the present one."""
    stream = torch.cuda.Stream(**dict(zip(("stream_id", "device_index", "device_type"), identity, strict=True)))  # type: ignore[no-untyped-call]
    stream.wait_stream(torch.cuda.current_stream(stream.device))
    torch.cuda.set_stream(stream)


def borrow_storage(storage: torch.UntypedStorage) -> torch.UntypedStorage:
    """Return a storage at the same address that does not keep the memory allocated."""
    borrowed: torch.UntypedStorage = _bind("_construct_storage_from_data_pointer")(
        storage.data_ptr(), storage.device, storage.nbytes()
    )
    return borrowed


def bind_replay(graph: Any) -> Callable[[], None]:
    """Return the launch of a `torch.cuda.CUDAGraph`, without the Python around it and so without our patch of that."""
    return functools.partial(require(torch._C, "_CUDAGraph").replay, graph)


def abandon_capture(index: int, pool: Any) -> None:
    """Do what torch omits when a capture cannot be ended. Its allocator would otherwise never free memory again."""
    with contextlib.suppress(RuntimeError):  # a torch that has ended it
        _bind("_cuda_endAllocateToPool")(index, pool)
        _bind("_cuda_releasePool")(index, pool)

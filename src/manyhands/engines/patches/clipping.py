"""Computes the two halves of `torch.nn.utils.clip_grad_norm_`, the 2-norm and the scaling, in one native call each.

The norm differs from torch's by rounding. For a given norm the scaled gradients are torch's, bit for bit.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import increment_version
from torch.nn.utils import clip_grad

from manyhands._internal.arguments import are_defaults
from manyhands._internal.torch_compat import CLIP_WITH_NORM, TOTAL_NORM
from manyhands._internal.torch_patches import patch_torch
from manyhands.operators.bindings import library
from manyhands.operators.bindings.kernels import load_kernel
from manyhands.operators.bindings.tensor_list import TensorList, count_threads, is_dense, is_intercepted

#: The number of different lists of gradients whose layout a thread remembers: one for each optimizer of a loop.
MAX_LAYOUTS = 4


@contextlib.contextmanager
def use_native_clipping() -> Iterator[None]:
    """Clip this thread's gradients natively inside the context, where possible. Contexts may exit in any order.

    Enter it before other wrappers of torch's two functions: one that is already wrapped stays as it is.
    """
    if library.load() is None:
        yield
        return
    thread = threading.get_ident()
    _PATCH.enter(thread)
    try:
        with (
            patch_torch(clip_grad, TOTAL_NORM, _PATCH.wrap_norm),
            patch_torch(clip_grad, CLIP_WITH_NORM, _PATCH.wrap_clip),
            patch_torch(torch.nn.utils, "get_total_norm", _PATCH.wrap_norm),
            patch_torch(torch.nn.utils, "clip_grads_with_norm_", _PATCH.wrap_clip),
        ):
            yield
    finally:
        _PATCH.leave(thread)


class _ClippingPatch:
    """The replacement of torch's two clipping functions, shared by all `use_native_clipping` contexts of a process."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector may end a context at any time
        self._entries: list[int] = []  # the thread of each
        self._layouts: dict[int, list[TensorList]] = {}  # by thread
        self._originals: dict[str, Callable[..., Any]] = {}

    def enter(self, thread: int) -> None:
        with self._lock:
            self._entries.append(thread)
            self._layouts.setdefault(thread, [])

    def leave(self, thread: int) -> None:
        with self._lock:
            self._entries.remove(thread)
            if thread not in self._entries:
                del self._layouts[thread]

    def wrap_norm(self, original: Callable[..., Any]) -> Callable[..., Any]:
        return self._replace(TOTAL_NORM, original, self._total_norm)

    def wrap_clip(self, original: Callable[..., Any]) -> Callable[..., Any]:
        return self._replace(CLIP_WITH_NORM, original, self._clip)

    def _replace(self, name: str, original: Callable[..., Any], native: Callable[..., Any]) -> Callable[..., Any]:
        if getattr(original, "__globals__", None) is not vars(clip_grad):
            return original
        self._originals[name] = original
        return native

    def _bind(self, gradients: list[Tensor]) -> TensorList | None:
        """Return the gradients as a `TensorList` for the native kernels; None if torch has to clip them."""
        layouts = self._layouts.get(threading.get_ident())
        if layouts is None or not gradients or is_intercepted():
            return None
        for layout in layouts:
            if layout.bind(gradients):
                return layout
        if not all(map(is_dense, gradients)):
            return None
        layout = TensorList(gradients)
        if not layout.bind(gradients):
            return None
        layouts[:] = [layout, *layouts[: MAX_LAYOUTS - 1]]
        return layout

    def _supports_call(self, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
        return not torch.compiler.is_compiling() and are_defaults(self._originals[name], args, kwargs)

    def _total_norm(
        self,
        tensors: Any,
        norm_type: float = 2.0,
        error_if_nonfinite: bool = False,
        foreach: bool | None = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        tensors = [tensors] if isinstance(tensors, Tensor) else list(tensors)
        if self._supports_call(TOTAL_NORM, args, kwargs) and float(norm_type) == 2 and (bound := self._bind(tensors)):
            threads = count_threads(bound.elements)
            norm = load_kernel("mh_total_norm", "ppli", "f")(bound.addresses, bound.sizes, bound.count, threads)
            if math.isfinite(norm) or not error_if_nonfinite:
                return torch.scalar_tensor(norm, dtype=torch.float32)
        return self._originals[TOTAL_NORM](tensors, norm_type, error_if_nonfinite, foreach, *args, **kwargs)

    def _clip(
        self,
        parameters: Any,
        max_norm: float,
        total_norm: Tensor,
        foreach: bool | None = None,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        if self._supports_call(CLIP_WITH_NORM, args, kwargs) and _is_plain_number(total_norm):
            gradients = [grad for p in parameters if (grad := p.grad) is not None]
            if bound := self._bind(gradients):
                threads = count_threads(bound.elements)
                load_kernel("mh_clip", "pplffi")(
                    bound.addresses, bound.sizes, bound.count, float(max_norm), total_norm.item(), threads
                )
                increment_version(gradients)
                return
        self._originals[CLIP_WITH_NORM](parameters, max_norm, total_norm, foreach, *args, **kwargs)


def _is_plain_number(norm: Any) -> bool:
    return type(norm) is Tensor and norm.dtype == torch.float32 and norm.is_cpu and not norm.dim()


_PATCH = _ClippingPatch()

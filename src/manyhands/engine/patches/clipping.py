"""Computes the two halves of `torch.nn.utils.clip_grad_norm_`, the 2-norm and the scaling, in one native call each.

The norm differs from torch's by rounding. For a given norm the scaled gradients are torch's, bit for bit. On a GPU
the calls go to `graph_clipping`.
"""

import collections
import contextlib
import ctypes
import functools
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import clip_grad

from manyhands._internal.arguments import are_defaults
from manyhands._internal.comparison import is_close
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.autograd import CLIP_WITH_NORM, TOTAL_NORM
from manyhands._internal.torch_compat.tensors import allocate_strided, increment_versions
from manyhands._internal.torch_patches import patch_torch
from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.kernels import load_kernel
from manyhands.engine.kernels.bindings.tensor_list import (
    TensorList,
    is_dense,
    is_dense_anywhere,
    is_intercepted,
    plan_intercepted,
    plan_threads,
)
from manyhands.engine.patches.checks import CHECK_FACTOR, ElementSample
from manyhands.engine.patches.graph_clipping import ClippingGraphs
from manyhands.engine.tape.backends import find_gpu

#: The number of different lists of gradients whose layout a thread remembers: one for each optimizer of a loop.
MAX_LAYOUTS = 4


@contextlib.contextmanager
def use_native_clipping() -> Iterator[None]:
    """Clip this thread's gradients natively inside the context, where possible. Contexts may exit in any order.

    Enter it before other wrappers of torch's two functions: one that is already wrapped stays as it is.
    """
    if library.load() is None or not is_enabled("clipping"):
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


class _ClippingTables:
    """The two halves for gradients of one layout. Each gives None for others, and if torch has to see them."""

    def __init__(self, layout: TensorList) -> None:
        gradients, max_norm, norm = map(w.argument, range(3))
        fits = w.all_of(w.not_(plan_intercepted()), w.call(layout.binder, layout, gradients))
        tensors, threads = (w.fields(layout).addresses, layout.sizes, layout.count), plan_threads(layout.elements)
        measure = w.call(load_kernel("mh_total_norm", "ppli", "f"), *tensors, threads)
        self.norm = w.make_table("total_norm", ["gradients"], w.when(fits, measure))
        scale = w.call(load_kernel("mh_clip", "pplffi"), *tensors, max_norm, w.call(Tensor.item, norm), threads)
        row = w.when(fits, scale, w.call(increment_versions, gradients), True)
        self.clip = w.make_table("clip", ["gradients", "max_norm", "norm"], row)


class _ClippingPatch:
    """The replacement of torch's two clipping functions, shared by all `use_native_clipping` contexts of a process."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector may end a context at any time
        self._entries: list[int] = []  # the thread of each
        self._layouts: dict[int, list[_ClippingTables]] = {}  # by thread
        self._graphs: dict[int, list[ClippingGraphs]] = {}  # likewise
        self._originals: dict[str, Callable[..., Any]] = {}
        #: The native calls of each half since the last context began, and after how many the next one is checked.
        self._calls: collections.Counter[str] = collections.Counter()
        self._unchecked_calls: collections.Counter[str] = collections.Counter()
        self._is_distrusted = False

    def enter(self, thread: int) -> None:
        with self._lock:
            self._entries.append(thread)
            self._calls.clear()
            self._unchecked_calls.clear()
            self._layouts.setdefault(thread, [])
            self._graphs.setdefault(thread, [])

    def leave(self, thread: int) -> None:
        with self._lock:
            self._entries.remove(thread)
            if thread not in self._entries:
                del self._layouts[thread]
                for graphs in self._graphs.pop(thread):
                    graphs.close()

    def wrap_norm(self, original: Callable[..., Any]) -> Callable[..., Any]:
        return self._replace(TOTAL_NORM, original, self._total_norm)

    def wrap_clip(self, original: Callable[..., Any]) -> Callable[..., Any]:
        return self._replace(CLIP_WITH_NORM, original, self._clip)

    def _replace(self, name: str, original: Callable[..., Any], native: Callable[..., Any]) -> Callable[..., Any]:
        if getattr(original, "__globals__", None) is not vars(clip_grad):
            return original
        self._originals[name] = original

        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return native(*args, **kwargs)

        return wrapper

    def _note_check(self, name: str, *, agrees: bool) -> None:
        self._unchecked_calls[name] = CHECK_FACTOR * self._calls[name] - 1
        self._is_distrusted |= not agrees

    def _check_norm(self, norm: Tensor, tensors: list[Tensor]) -> None:
        # Torch's own sum of millions of squares is further off than the tolerance, so it gets them in parts.
        parts = [part for x in tensors for part in torch.split(x.detach().as_strided([x.numel()], [1]), 2**16)]
        expected = self._originals[TOTAL_NORM](parts)
        # The order of a sum decides where its squares overflow or vanish.
        self._note_check(TOTAL_NORM, agrees=not expected.isfinite() or is_close(norm, expected, floor=1e-18))
        if self._is_distrusted:
            ElementSample([norm]).correct([(norm, expected)], "norm of gradients")

    def _clip_natively(self, gradients: list[Tensor], max_norm: float, norm: Tensor) -> bool:
        if self._calls[CLIP_WITH_NORM] >= self._unchecked_calls[CLIP_WITH_NORM]:
            return self._clip_and_check(gradients, max_norm, norm)
        is_clipped = bool(self._walk("clip", gradients, max_norm, norm))
        self._calls[CLIP_WITH_NORM] += is_clipped
        return is_clipped

    def _clip_and_check(self, gradients: list[Tensor], max_norm: float, norm: Tensor) -> bool:
        if threading.get_ident() not in self._layouts or is_intercepted() or not all(map(is_dense, gradients)):
            return False
        sample = ElementSample(gradients)
        owners: list[Any] = [sample.select(x).clone() for x in gradients]
        if not self._walk("clip", gradients, max_norm, norm):
            return False
        self._calls[CLIP_WITH_NORM] += 1
        for owner in owners:
            owner.grad = owner.clone()
        self._originals[CLIP_WITH_NORM](owners, max_norm, norm)
        pairs = [(x, owner.grad) for x, owner in zip(gradients, owners, strict=True)]
        self._note_check(CLIP_WITH_NORM, agrees=all(is_close(sample.select(x), expected) for x, expected in pairs))
        if self._is_distrusted:
            sample.correct(pairs, "clipping")
        return True

    def _walk(self, name: str, gradients: list[Tensor], *args: Any) -> Any:
        """Return the result of one of the `_ClippingTables` of these gradients; None if torch has to clip them."""
        layouts = self._layouts.get(threading.get_ident())
        if layouts is None or not gradients:
            return None
        for tables in layouts:
            if (result := getattr(tables, name)(gradients, *args)) is not None:
                return result
        if (
            is_intercepted()
            or find_gpu(gradients[0].device)
            or not all(map(is_dense, gradients))
            or not (layout := TensorList(gradients)).bind(gradients)
        ):
            return None
        layouts[:] = [_ClippingTables(layout), *layouts[: MAX_LAYOUTS - 1]]
        return getattr(layouts[0], name)(gradients, *args)

    def _find_graphs(self, gradients: list[Tensor]) -> ClippingGraphs | None:
        """Return the graphs to which these gradients are now bound, if they lie on a GPU that launches graphs."""
        known = self._graphs.get(threading.get_ident())
        if known is None or not gradients or is_intercepted() or (gpu := find_gpu(gradients[0].device)) is None:
            return None
        for graphs in known:
            if graphs.bind(gradients):
                return graphs
        if len(known) == MAX_LAYOUTS or not all(is_dense_anywhere(x) and x.device == gpu.device for x in gradients):
            return None
        if not (layout := TensorList(gradients)).bind(gradients):
            return None
        known.append(ClippingGraphs(gpu, layout))
        return known[-1]

    def _supports_call(self, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
        is_usable = not (torch.compiler.is_compiling() or self._is_distrusted)
        return is_usable and are_defaults(self._originals[name], args, kwargs)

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
        if self._supports_call(TOTAL_NORM, args, kwargs) and float(norm_type) == 2:
            norm = self._walk("norm", tensors)
            if norm is not None and (not error_if_nonfinite or math.isfinite(norm)):
                result = allocate_strided((), (), torch.float32)
                ctypes.c_float.from_address(result.data_ptr()).value = norm  # quicker than any operator
                self._calls[TOTAL_NORM] += 1
                if self._calls[TOTAL_NORM] > self._unchecked_calls[TOTAL_NORM]:
                    self._check_norm(result, tensors)
                return result
            if not error_if_nonfinite and foreach is None and (graphs := self._find_graphs(tensors)):
                on_device = graphs.measure(functools.partial(self._originals[TOTAL_NORM], tensors))
                if on_device is not None:
                    return on_device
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
            if total_norm.is_cpu and self._clip_natively(gradients, float(max_norm), total_norm):
                return
            if foreach is None and (graphs := self._find_graphs(gradients)):
                clip = functools.partial(self._originals[CLIP_WITH_NORM], parameters, max_norm)
                if graphs.scale(clip, gradients, float(max_norm), total_norm):
                    return
        self._originals[CLIP_WITH_NORM](parameters, max_norm, total_norm, foreach, *args, **kwargs)


def _is_plain_number(norm: Any) -> bool:
    return type(norm) is Tensor and norm.dtype == torch.float32 and not norm.dim()


_PATCH = _ClippingPatch()

"""Warns if a loss depends on a statistic of the batch that has no gradient, such as class weights or a median.

Each worker computes it from its own samples, and the loss's graph shows only a constant. So worker 0 follows the first
batch through the script's torch calls, up to the first backward pass. A module with parameters counts as one call.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands._internal.call_watch import CallWatcher, call_unwatched, count_active_modes
from manyhands._internal.torch_compat.compiler import COMPILED_CALL_ENTRY
from manyhands._internal.torch_compat.modes import push_function_mode, remove_function_mode
from manyhands._internal.torch_patches import intercept_torch
from manyhands.engine.tape import find_replaced_function
from manyhands.scripts.user_loop.call_sites import find_call_site, is_called_by_manyhands

#: For each statistic, the position of its argument ``dim``, and the dim that it takes without one; None for all.
_STATISTICS: dict[str, tuple[int | None, int | None]] = {
    **dict.fromkeys(("sum", "mean", "nanmean", "std", "var", "std_mean", "var_mean", "median", "nanmedian"), (1, None)),
    **dict.fromkeys(("max", "min", "amax", "amin"), (1, None)),
    **dict.fromkeys(("quantile", "nanquantile", "norm"), (2, None)),
    **dict.fromkeys(("bincount", "histc"), (None, None)),
    **dict.fromkeys(("topk", "kthvalue"), (2, -1)),
}
#: After these, dim 0 may no longer be that of the samples.
_REARRANGING = frozenset({"unbind", "transpose", "permute", "movedim", "stack", "t", "T"})


class _Dependence(NamedTuple):
    """What a tensor that was computed from the batch depends on."""

    has_rows: bool = False
    statistic: str = ""  # described for the user
    #: A sum over all samples. As a factor of the loss it is weighted rightly, so it matters only in class weights.
    total: str = ""


class BatchStatisticsCheck(CallWatcher[_Dependence]):
    """Watches the thread that has created it, from `watch` until `stop` or the first backward pass."""

    def __init__(self, warn_once: Callable[[str, str], None]) -> None:
        super().__init__()
        self._warn_once = warn_once
        self._thread = threading.get_ident()
        self._patches: contextlib.ExitStack | None = None
        self._is_done = False
        self._statistic = ""

    def watch(self, batch: Any) -> None:
        """Follow the tensors of a batch that the workers have divided."""
        if self._is_done or threading.get_ident() != self._thread or not torch.is_grad_enabled():
            return
        if self._patches is None:
            if count_active_modes() or find_replaced_function():
                return
            self._patches = patches = contextlib.ExitStack()
            patches.enter_context(intercept_torch(nn.Module, "__call__", self._call_module))
            patches.enter_context(intercept_torch(*COMPILED_CALL_ENTRY, self._call_compiled))
            for owner in (Tensor, torch.autograd):
                patches.enter_context(intercept_torch(owner, "backward", self._run_backward))
            push_function_mode(self)
        self.mark(batch, _Dependence(has_rows=True))

    def stop(self) -> None:
        """Stop watching. Inside a torch call or on another thread that has no effect."""
        if self._patches is not None and remove_function_mode(self):
            self._patches.close()
            self._patches = None
            self.clear_marks()

    def finish(self, losses: Any = ()) -> None:
        """Note whether ``losses`` depend on a statistic, and watch no further batch."""
        self._statistic = self._statistic or _merge(self.list_marks((losses,))).statistic
        self._is_done = True
        self.stop()

    def report(self) -> None:
        """Warn of what `finish` has found."""
        statistic, self._statistic = self._statistic, ""
        if statistic:
            self._warn_once(
                "batch statistic",
                f"the loss depends on {statistic}, which each worker computes from its own part of the batch, so "
                "training differs from that of one process. Compute it from all samples, as in worker.gather(x).mean()",
            )

    def _run_backward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self.finish((args, kwargs))
        return original(*args, **kwargs)

    def _call_compiled(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Leave before the compiler sees the mode or the patches, for which it would compile everything twice."""
        self.finish()
        if self._patches is not None:
            self._patches.close()
        return original(*args, **kwargs)

    def _call_module(self, original: Callable[..., Any], module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if next(module.parameters(), None) is None:
            return original(module, *args, **kwargs)
        try:
            return call_unwatched(module, functools.partial(original, module), *args, **kwargs)
        finally:
            if self._is_done:
                self.stop()

    def note_module(self, module: nn.Module, marks: list[_Dependence]) -> _Dependence | None:
        return _merge(marks) if marks else None

    def note_call(
        self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], marks: list[_Dependence]
    ) -> _Dependence | None:
        if name.endswith("_like") or is_called_by_manyhands():  # such as the rows of all workers
            return None
        merged = _merge(marks)
        if weighting := _merge(self.list_marks((kwargs.get("weight"), kwargs.get("pos_weight")))).total:
            return merged._replace(statistic=merged.statistic or weighting)
        if name in _REARRANGING or (name == "__getitem__" and _drops_rows(args[1])):
            return merged._replace(has_rows=False)
        if not (merged.has_rows and _reduces_rows(name, args, kwargs)):
            return merged
        merged = merged._replace(has_rows=False)
        is_length = name.endswith(("max", "min")) and not args[0].is_floating_point()
        if merged.statistic or is_length or (args[0].requires_grad and torch.is_grad_enabled()):
            return merged  # the loss's graph shows what has a gradient
        described = f"{name}() in {find_call_site()}"
        return merged._replace(total=described) if name == "sum" else merged._replace(statistic=described)


def _merge(marks: Sequence[_Dependence]) -> _Dependence:
    return _Dependence(*map(max, zip(*marks, strict=True)))


def _drops_rows(index: Any) -> bool:
    first = index[0] if isinstance(index, tuple) and index else index
    return first is None or isinstance(first, int)


def _reduces_rows(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether a call computes a statistic along dim 0."""
    if name not in _STATISTICS or not args or not args[0].dim() or "other" in kwargs:
        return False
    position, default = _STATISTICS[name]
    dim = (
        args[position]
        if position is not None and position < len(args)
        else kwargs.get("dim", kwargs.get("axis", default))
    )
    if dim is None or isinstance(dim, bool):  # the latter is ``unbiased``
        return True
    return any(type(d) is int and d % args[0].dim() == 0 for d in (dim if isinstance(dim, tuple | list) else (dim,)))

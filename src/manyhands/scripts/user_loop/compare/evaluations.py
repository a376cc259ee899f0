"""Samples a script's *evaluations* for ``--compare``: the outermost calls of its models that need no gradients.

Calls of one class on the same shapes form a *series*. Two runs are matched by series, step and position, so texts that
they generate with different lengths do not shift the other calls. Each sample says what the model was given, since
outputs for different inputs say nothing about the engine.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import heapq
import itertools
import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, TypedDict

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributions import Distribution

from manyhands._internal.torch_compat.compiler import get_frame_compiler
from manyhands._internal.torch_compat.contexts import is_in_backward, is_jit_tracing
from manyhands._internal.torch_compat.modes import without_dispatch_modes, without_function_modes
from manyhands._internal.torch_compat.placeholders import is_deferred_tensor
from manyhands._internal.torch_patches import patch_torch
from manyhands.engine.tape import iter_parameters
from manyhands.scripts.user_loop.check.patching import Call
from manyhands.scripts.user_loop.check.trace import sample_elements

#: The number of calls that are kept, the n-th of a series with a chance in proportion to 1 / n.
MAX_SAMPLES = 1024
#: Limits on the sample of a call's inputs, and on that of its outputs: its tensors, and their elements together.
MAX_TENSORS, MAX_ELEMENTS = 16, 1024
MAX_NESTING = 6
#: Shapes may differ in every call, so series share this many counters.
MAX_SERIES = 2**16


class EvaluationSample(TypedDict):
    """Samples of the inputs and outputs of one call."""

    model: str
    series: int
    step: int  # the number of steps before it
    position: int  # in its series since that step
    inputs: list[Tensor]  # the real ones
    history: list[int]  # a checksum of each integer input and its predecessors, which the model may have cached
    random_states: list[int]  # checksums of torch's generator before and after
    shapes: str  # of the outputs
    outputs: list[Tensor]  # the real ones
    choices: list[Tensor]  # of each integer output, a checksum for each sample of the batch


class EvaluationObserver:
    """Samples the evaluations on this thread, and calls ``prepare`` with the model before each."""

    def __init__(self, get_step: Callable[[], int], prepare: Callable[[nn.Module], None]) -> None:
        self.count = 0
        self.own_s = 0.0
        self._get_step = get_step
        self._prepare = prepare
        self._thread = threading.get_ident()
        self._is_in_call = False
        self._step = 0
        self._lengths: Counter[int] = Counter()
        self._positions: Counter[int] = Counter()
        self._histories: dict[int, int] = {}
        self._kept: list[tuple[float, int, EvaluationSample]] = []  # a heap by priority, with the call's number

    def install(self) -> contextlib.ExitStack:
        """Patch torch until the result is closed. A hook for all modules would change how the engine runs them."""

        def patch(original: Call) -> Call:
            @functools.wraps(original)
            def wrapper(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
                if torch.compiler.is_compiling() or self._is_in_call or get_frame_compiler() is not None:
                    return original(module, *args, **kwargs)
                return self._call(original, module, args, kwargs)

            return wrapper

        return patch_torch(nn.Module, "__call__", patch)

    def list_samples(self) -> list[EvaluationSample]:
        """Return the samples in the order of their calls."""
        return [sample for _, sample in sorted((number, sample) for _, number, sample in self._kept)]

    def _call(self, call: Call, module: nn.Module, args: Any, kwargs: Any) -> Any:
        if threading.get_ident() != self._thread or next(iter_parameters(module), None) is None:
            return call(module, *args, **kwargs)
        with without_function_modes():
            is_trained = torch.is_grad_enabled() and any(p.requires_grad for p in iter_parameters(module))
        sample = None
        if not (is_trained or is_in_backward() or is_jit_tracing()):
            with self._read_unnoticed():
                sample, batch_sizes = self._begin(module, _list_tensors((args, kwargs)))
        self._is_in_call = True
        try:
            result = call(module, *args, **kwargs)
        finally:
            self._is_in_call = False
        if sample is not None:
            with self._read_unnoticed():
                self._end(sample, _list_tensors(result), batch_sizes)
        return result

    @contextlib.contextmanager
    def _read_unnoticed(self) -> Iterator[None]:
        """Hide the block from the engine and the clock. Skip it at a tensor without plain values, as under ``vmap``."""
        began_s = time.perf_counter()
        with without_function_modes(), without_dispatch_modes(), contextlib.suppress(RuntimeError, TypeError):
            yield
        self.own_s += time.perf_counter() - began_s

    def _begin(self, module: nn.Module, inputs: list[Tensor]) -> tuple[EvaluationSample | None, set[int]]:
        self.count += 1
        self._prepare(module)
        if self._step != self._get_step():
            self._step = self._get_step()
            self._positions.clear()
            self._histories.clear()
        model = type(module).__name__
        series = _hash(model, module.training, [x.shape for x in inputs])
        self._lengths[series % MAX_SERIES] += 1
        self._positions[series % MAX_SERIES] += 1
        if any(map(is_deferred_tensor, inputs)):  # the call is a part of a step, which reading would divide
            return None, set()
        history = []
        for number, x in enumerate(itertools.filterfalse(_is_real, inputs)):
            key = _hash(model, number, x.shape) % MAX_SERIES
            self._histories[key] = zlib.crc32(x.numpy(force=True).tobytes(), self._histories.get(key, 0))
            history.append(self._histories[key])
        if len(self._kept) == MAX_SAMPLES and (self._compute_priority(series),) < self._kept[0]:
            return None, set()
        sample = EvaluationSample(
            model=model,
            series=series,
            step=self._step,
            position=self._positions[series % MAX_SERIES],
            inputs=_sample_reals(inputs),
            history=history,
            random_states=[_hash_random_state()],
            shapes="",
            outputs=[],
            choices=[],
        )
        return sample, {size for x in inputs for size in x.shape[:1]}

    def _end(self, sample: EvaluationSample, outputs: list[Tensor], batch_sizes: set[int]) -> None:
        if not outputs or any(map(is_deferred_tensor, outputs)):
            return
        sample["random_states"].append(_hash_random_state())
        sample["shapes"] = str([(*x.shape, x.dtype) for x in outputs])
        sample["outputs"] = _sample_reals(outputs)
        for x in itertools.filterfalse(_is_real, outputs):
            rows = (x if x.ndim and len(x) in batch_sizes else x[None]).numpy(force=True)
            stride = len(rows) * len(outputs) // MAX_ELEMENTS + 1
            sample["choices"].append(torch.tensor([zlib.crc32(row.tobytes()) for row in rows[::stride]]))
        push = heapq.heappushpop if len(self._kept) == MAX_SAMPLES else heapq.heappush
        push(self._kept, (self._compute_priority(sample["series"]), self.count, sample))

    def _compute_priority(self, series: int) -> float:
        """Return the priority of a series' present call, which is random but the same in each run."""
        counter = series % MAX_SERIES
        return -_hash(series, self._step, self._positions[counter]) * self._lengths[counter]


def _hash(*values: object) -> int:
    return zlib.crc32(repr(values).encode())


def _hash_random_state() -> int:
    return zlib.crc32(torch.get_rng_state().numpy().tobytes())


def _is_real(x: Tensor) -> bool:
    return x.is_floating_point() or x.is_complex()


def _sample_reals(tensors: list[Tensor]) -> list[Tensor]:
    for x in tensors:
        x.untyped_storage()  # raises unless it has plain values
    return [sample_elements(x, MAX_ELEMENTS // len(tensors)).double() for x in filter(_is_real, tensors)]


def _list_tensors(value: object) -> list[Tensor]:
    return list(itertools.islice(_iter_tensors(value, MAX_NESTING), MAX_TENSORS))


def _iter_tensors(value: object, depth: int) -> Iterator[Tensor]:
    """Yield the dense tensors, arrays and numbers in a structure. Other objects may hold uninitialized memory."""
    parts: Any = ()
    if isinstance(value, Tensor):
        if value.layout is torch.strided and not value.is_nested:
            yield value
    elif isinstance(value, int | float | np.ndarray | np.generic):
        if (array := np.array(value)).dtype.kind in "biuf" and array.dtype.isnative:
            yield torch.from_numpy(array)
    elif isinstance(value, list | tuple):
        parts = value
    elif isinstance(value, Mapping):
        parts = [value[key] for key in sorted(value, key=str)]
    elif isinstance(value, Distribution | SimpleNamespace):
        parts = vars(value).values()
    elif dataclasses.is_dataclass(value):
        parts = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    for part in parts if depth else ():
        yield from _iter_tensors(part, depth - 1)

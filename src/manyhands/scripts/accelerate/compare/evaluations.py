"""Samples and compares a script's *evaluations*: the outermost calls of its models that need no gradients.

Calls of one class on the same shapes form a *series*. Two runs are matched by series, step and position, so texts that
they generate with different lengths do not shift the other calls. Each sample says what the model was given, since
outputs for different inputs say nothing about the engine.
"""

import contextlib
import dataclasses
import functools
import heapq
import itertools
import math
import statistics
import threading
import time
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple, TypedDict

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
from manyhands.scripts.check.patching import Call
from manyhands.scripts.check.trace import sample_elements

#: The number of calls that are kept, the n-th of a series with a chance in proportion to 1 / n.
MAX_SAMPLES = 1024
#: Limits on the sample of a call's inputs, and on that of its outputs: its tensors, and their elements together.
MAX_TENSORS, MAX_ELEMENTS = 16, 1024
MAX_NESTING = 6
#: Shapes may differ in every call, so series share this many counters.
MAX_SERIES = 2**16
#: Real inputs may be another model's outputs. Beyond this difference they count as other inputs.
MAX_INPUT_DIFFERENCE = 1e-3
#: A value up to this that both runs have exactly is a mask, which would hide the errors of all others.
MAX_MASK = -1e4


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


def wait_for_gpu() -> None:
    """Let the GPU finish the script's work, or reading a tensor would count that as the time of observing."""
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.synchronize()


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
        wait_for_gpu()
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


# -- evaluation errors -------------------------------------------------------------------------------------------------
# Measures how the evaluations of two runs differ.
#
# Real outputs have a relative error. Integer outputs and shapes are *choices*, which rounding changes wholly or not at
# all, so their error is the share of a model's choices between two steps that differ.


class EvaluationError(NamedTuple):
    """The difference in one real output of a call, or in a number of ``choices``."""

    error: float
    step: int
    model: str
    output: int | None  # None for choices
    choices: int = 0
    #: The difference in the call's real inputs, as when rounding has moved the step of an adaptive solver.
    input_error: float = 0.0


def pair_evaluations(
    plain: Sequence[EvaluationSample], other: Sequence[EvaluationSample]
) -> Iterator[tuple[EvaluationSample, EvaluationSample]]:
    """Yield the calls that got the same inputs and random numbers in both runs, as did their series since its step."""
    others = {(y["series"], y["step"], y["position"]): y for y in other}
    diverged = set()
    for x in plain:
        series = x["series"], x["step"]
        if series in diverged or (y := others.get((*series, x["position"]))) is None:
            continue
        before, after = x["random_states"]
        if x["history"] != y["history"] or _measure_input_error(x, y) > MAX_INPUT_DIFFERENCE:
            diverged.add(series)
        elif before in (after, y["random_states"][0]):
            yield x, y


def list_evaluation_errors(
    plain: Sequence[EvaluationSample], other: Sequence[EvaluationSample]
) -> list[EvaluationError]:
    """Return the errors of the calls that can be compared, by step."""
    sizes = defaultdict(list)
    for x in plain:
        for number, output in enumerate(x["outputs"]):
            sizes[x["series"], number].append(_measure_size(output[output.isfinite() & (output > MAX_MASK)]))
    usual_sizes = {key: statistics.median(values) for key, values in sizes.items()}  # one output may be nearly zero
    errors = []
    changes: dict[tuple[int, str], list[bool]] = defaultdict(list)
    for x, y in pair_evaluations(plain, other):
        step, model = x["step"], x["model"]
        if x["shapes"] != y["shapes"]:
            changes[step, model].append(True)
            continue
        changed = [(a != b).tolist() for a, b in zip(x["choices"], y["choices"], strict=True)]
        changes[step, model] += [flag for flags in changed for flag in flags] or [False]
        # Another choice brings another probability or score, so the largest errors of such a call are left out.
        share = max(map(statistics.fmean, filter(None, changed)), default=0.0)
        for number, (a, b) in enumerate(zip(x["outputs"], y["outputs"], strict=True)):
            kept = (a - b).abs().argsort()[: max(int(len(a) * (1 - 2 * share)), 0)]
            error = _measure_error(a[kept], b[kept], usual_sizes[x["series"], number])
            errors.append(EvaluationError(error, step, model, number, input_error=_measure_input_error(x, y)))
    errors += [EvaluationError(statistics.fmean(flags), *key, None, len(flags)) for key, flags in changes.items()]
    return sorted(errors, key=lambda x: x.step)


def _measure_input_error(x: EvaluationSample, y: EvaluationSample) -> float:
    return max(map(_measure_error, x["inputs"], y["inputs"]), default=0.0)


def _measure_size(x: Tensor) -> float:
    return float(x.norm()) / math.sqrt(len(x) or 1)


def _measure_error(x: Tensor, y: Tensor, min_size: float = 0.0) -> float:
    """Return the relative error of ``y``. An infinity or NaN that only one has counts as an element off by 100 %."""
    is_same = torch.isclose(x, y, rtol=0, atol=0, equal_nan=True)
    is_finite = x.isfinite() & y.isfinite()
    counts = is_finite & ~(is_same & (x <= MAX_MASK))
    size = max(_measure_size(x[counts]), _measure_size(y[counts]), min_size)
    return _measure_size((x - y)[counts]) / (size or 1) + _measure_size((~is_same & ~is_finite).double())

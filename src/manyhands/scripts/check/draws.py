"""Gives each sample the same random numbers on several workers and in one process: noise, masks, mixing.

Workers draw different numbers by design. To compare such a script anyway, they run first, each call from a seed that
depends only on its line and count. The single process then repeats their calls:

    a call with the same shape               takes worker 0's seed
    a call for a whole batch                 gets the workers' results, concatenated
    more calls, as in a loop over samples    take the seeds of worker 0's calls, then those of worker 1's, …

No such call advances the shared generators, so torch's samplers, which draw as usual, shuffle equally in both runs. An
initializer's seed also depends on the worker's generator, since weights that differ between workers are a fault.
"""

import contextlib
import functools
import os
import random
import threading
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.scripts.check.determinism import Neutralizer
from manyhands.scripts.check.patching import Call, find_line, list_callers, wrap
from manyhands.scripts.check.trace import RandomDraw, Trace
from manyhands.tasks.data.loaders import random_state

_RANDOM_FUNCTIONS: tuple[tuple[Any, str], ...] = (
    (torch, "rand randn randint rand_like randn_like randint_like randperm bernoulli multinomial normal poisson"),
    (Tensor, "bernoulli multinomial bernoulli_ exponential_ normal_ random_ uniform_"),
    (torch.distributions.Dirichlet, "rsample"),
    (torch.distributions.Gamma, "rsample"),
    (np.random, "rand randn randint random random_sample uniform normal beta binomial choice permutation shuffle"),
    (random, "random randint randrange uniform gauss normalvariate betavariate choice choices sample shuffle"),
)
_PERMUTATIONS = "randperm", "permutation"

DrawsBySite = dict[str, list[RandomDraw]]


@dataclass(eq=False)
class DrawAligner:
    """Records where a script draws random numbers in training and, with ``aligns``, makes them match between runs.

    ``of_workers`` are the draws to repeat. Without them, this run's own are recorded. A ``salt`` changes them.
    """

    trace: Trace
    neutralizer: Neutralizer
    count_passes: Callable[[], int]
    aligns: bool
    of_workers: Sequence[DrawsBySite]
    salt: str

    def __post_init__(self) -> None:
        self._is_active = False  # until the first prepare, all workers draw the same numbers anyway
        self._script_seed: int | None = None  # the last one since then
        self._cursors: defaultdict[tuple[str, int], int] = defaultdict(int)  # by call site and rank
        self._owner = os.getpid(), threading.get_ident()
        self._is_drawing = False

    def install(self) -> None:
        """Patch the random functions of torch, NumPy and Python, permanently."""
        with torch.device("cpu"):  # torch lists the functions that take a default device at their first use
            torch.empty(0)
        for owner, names in _RANDOM_FUNCTIONS:
            for name in names.split():
                wrap(owner, name, functools.partial(self._draw, name))
        wrap(torch, "manual_seed", self._seed)

    @contextlib.contextmanager
    def suspend_for_prepare(self) -> Iterator[None]:
        """Leave random calls untouched during ``worker.prepare``, and start intercepting them after it."""
        self._is_active = False
        yield
        self._is_active = True
        self._script_seed = None

    def _seed(self, manual_seed: Call, seed: int, *args: Any, **kwargs: Any) -> Any:
        if not self._is_active or self.neutralizer.is_fetching or self._is_ours():
            return manual_seed(seed, *args, **kwargs)
        self.trace["draws"].setdefault(f"{find_line()} (manual_seed)", [])
        if not self.aligns:
            return manual_seed(seed, *args, **kwargs)
        self._script_seed = int(seed)  # a prepared loader's next order would not follow it, but a plain one's would
        return torch.default_generator

    def _is_ours(self) -> bool:
        return next(list_callers(), "").startswith(("manyhands", "torch.utils.data"))

    def _draw(self, name: str, function: Call, /, *args: Any, **kwargs: Any) -> Any:
        if not self._is_active or self._is_drawing or self._owner != (os.getpid(), threading.get_ident()):
            return function(*args, **kwargs)
        if self.neutralizer.is_fetching:
            self.trace["features"]["augmentation"] = ""
            return function(*args, **kwargs)
        if self._is_ours():
            return function(*args, **kwargs)
        # Worker 0 may evaluate alone, which must not shift the count of a line that also trains.
        site = f"{find_line()} ({name}){'' if torch.is_grad_enabled() else ' without gradients'}"
        calls = self.trace["draws"].setdefault(site, [])
        if not self.aligns:
            return function(*args, **kwargs)
        rank, count = self._find_call(site) if self.of_workers else (0, len(calls))
        key = f"{site} {count}{self.salt}"
        initializes = any(isinstance(x, nn.Parameter) for x in args[:1])
        if not initializes:
            kwargs.pop("generator", None)
        elif self._script_seed is None:
            key += f" {zlib.crc32(torch.get_rng_state().numpy().tobytes())}"
        self._is_drawing = True
        try:
            with random_state.SeededScope(seed := zlib.crc32(key.encode())), _fork_gpu():
                if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
                    torch.cuda.manual_seed(seed)
                result = function(*args, **kwargs)
        finally:
            self._is_drawing = False
        values = None if initializes else _as_tensor(result)
        if not self.of_workers:
            copy = None if values is None else values.to("cpu", copy=True)
            calls.append({"backward_passes": self.count_passes(), "values": copy})
        elif values is not None and rank == 0:
            parts = [call["values"] for own in self.of_workers for call in own.get(site, [])[count : count + 1]]
            if not fill_from_parts(values, [x for x in parts if x is not None], permutes=name in _PERMUTATIONS):
                self.trace["unaligned"].append(site)
        return result

    def _find_call(self, site: str) -> tuple[int, int]:
        """Return the rank and index of the workers' recorded random call that the next call at ``site`` replays."""
        now = self.count_passes()
        for rank, own in enumerate(self.of_workers):
            calls = own.get(site, [])
            count = self._cursors[site, rank]
            while rank and count < len(calls) and calls[count]["backward_passes"] < now:
                count += 1
            self._cursors[site, rank] = count
            if count < len(calls) and calls[count]["backward_passes"] <= now:
                break
        else:  # workers have drawn later, for instance because their loader does not read ahead
            rank = 0
        self._cursors[site, rank] += 1
        return rank, self._cursors[site, rank] - 1


def fill_from_parts(whole: Tensor, parts: Sequence[Tensor], *, permutes: bool = False) -> bool:
    """Fill a tensor in place with the workers' tensors, concatenated along the dim in which they partition it. Return
    whether the shapes fit.

    >>> whole = torch.zeros(2, 3)
    >>> fill_from_parts(whole, [torch.full((2, 2), 1), torch.full((2, 1), 2)]), whole[0].tolist()
    (True, [1.0, 1.0, 2.0])
    """
    if not parts or any(part.dim() != whole.dim() for part in parts):
        return False
    if parts[0].shape == whole.shape:
        return True
    smaller = [dim for dim, size in enumerate(whole.shape) if all(part.size(dim) < size for part in parts)]
    dim = next((dim for dim in smaller if sum(part.size(dim) for part in parts) >= whole.size(dim)), None)
    if dim is None:
        return False
    start = 0
    for part in parts:  # other dims may be shorter by padding; fillers lie beyond the end
        rest = whole.narrow(dim, start, whole.size(dim) - start)
        overlap = tuple(slice(min(a, b)) for a, b in zip(part.shape, rest.shape, strict=True))
        rest[overlap] = part[overlap] + start if permutes else part[overlap]
        start = min(start + part.size(dim), whole.size(dim))
    return True


def _as_tensor(result: Any) -> Tensor | None:
    """Return a tensor that shares the memory of a random function's result, if that is an array of numbers."""
    if isinstance(result, np.ndarray) and result.dtype.kind in "bif":
        return torch.from_numpy(result)
    return result.data if isinstance(result, Tensor) and not result.is_meta else None


def _fork_gpu() -> Any:
    is_used = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    return torch.random.fork_rng(devices=[torch.cuda.current_device()] if is_used else [], enabled=is_used)

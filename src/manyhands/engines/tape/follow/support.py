"""Checks whether training steps can be recorded. Recording uses private torch APIs, so untested versions get a
self-test.
"""

from __future__ import annotations

import functools
import threading
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.comparison import NEGLIGIBLE_VALUE, is_close
from manyhands._internal.torch_compat.contexts import find_checkpoint_entry
from manyhands._internal.torch_lookup import TESTED_VERSIONS, explain_missing
from manyhands.engines.tape.follow.follower import Follower
from manyhands.engines.tape.follow.interception import find_replaced_function
from manyhands.operators.bindings import library

TRIAL_STEPS = 6

_trial_lock = threading.Lock()  # workers may be threads, which share the generator that a trial seeds
_prohibitions: list[str] = []


def forbid_recording(reason: str) -> None:
    """Make `find_obstacle` return ``reason`` for the rest of this process."""
    _prohibitions.append(reason)


def find_obstacle() -> str:
    """Return why no step can be recorded in this process, or an empty string."""
    if _prohibitions:
        return _prohibitions[0]
    find_checkpoint_entry()  # the one name that is not looked up on import
    if missing := explain_missing():
        return missing
    if library.load() is None:
        return f"there is no native library: {library.explain_missing()}"
    if ".".join(torch.__version__.split(".")[:2]) in TESTED_VERSIONS:
        return ""
    with _trial_lock:
        # A replaced function would fail the trial, whose verdict is kept after it has been put back.
        name = "" if _run_isolated_trial.cache_info().currsize else find_replaced_function()
        problem = f"{name} was replaced" if name else _run_isolated_trial()
    return problem and f"the engine's self-test fails on torch {torch.__version__} ({problem})"


@functools.cache
def _run_isolated_trial() -> str:
    """Run the self-test without the caller's settings: they may be temporary, whereas the verdict is kept.

    A new thread has no modes, autocast, hooks or profiler. The default dtype and anomaly detection are global.
    """
    dtype = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with torch.autograd.set_detect_anomaly(False), ThreadPoolExecutor(1) as pool:
            return pool.submit(run_trial).result()
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    finally:
        torch.set_default_dtype(dtype)


def run_trial() -> str:
    """Train a small network with and without native replay; return what went wrong, or an empty string."""
    with torch.random.fork_rng(devices=[]):
        expected = _train(None)
        follower = Follower()
        try:
            actual = _train(follower)
        finally:
            follower.close()
    if follower.statistics.native_steps < TRIAL_STEPS - 1:
        return ", ".join(map(str, follower.statistics.torch_steps)) or "a step went unseen"
    is_same = all(is_close(x, y, floor=NEGLIGIBLE_VALUE) for x, y in zip(actual, expected, strict=True))
    return "" if is_same else "it learns something else than torch"


class _Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx: object, x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(ctx: object, gradient: Tensor) -> Tensor:
        return -gradient


def _train(follower: Follower | None) -> list[Tensor]:
    """Run the self-test's training steps and return the tensors to compare. The steps cover dropout, running
    statistics, ``item()``, a kept output, a branch and a late custom autograd function.
    """
    torch.default_generator.manual_seed(0)
    layers = nn.Linear(6, 9, bias=False), nn.BatchNorm1d(9), nn.Tanh(), nn.Dropout(0.25), nn.Linear(9, 3)
    model = nn.Sequential(*layers)
    kept = []
    for step in range(TRIAL_STEPS):
        x, target = torch.randn(8, 6), torch.randint(3, (8,))
        if follower is not None:
            follower.begin()
        y = model(x)
        y = y.sin() if step == 2 else _Reverse.apply(y) if step == 4 else y  # type: ignore[no-untyped-call]
        loss = F.cross_entropy(y, target) * (step + 1)
        kept += [y.detach(), torch.tensor(loss.item())]
        loss.backward()  # type: ignore[no-untyped-call]
    return [*kept, *model.buffers(), *(p.grad for p in model.parameters() if p.grad is not None), torch.rand(1)]

"""The shared random number generators: torch's, Python's ``random`` and NumPy's ``np.random``.

A user's sampler or stream must draw the same from them on every worker, or some samples would be used twice and others
never. A model's own draws must not depend on that. So samplers and streams draw inside `Apart`.

Workers that are threads share Python's and NumPy's generators. For those (``own_process`` false) only torch's is
seeded, captured and restored.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

#: Threads share these generators, so only one may use them inside `Apart` at a time.
_LOCK = threading.RLock()


def seed_all(seed: int, *, own_process: bool = True) -> None:
    """Seed all three generators, and those of the GPUs."""
    torch.manual_seed(seed)
    if own_process:
        seed_pythons(seed)


def seed_pythons(seed: int) -> None:
    """Seed Python's and NumPy's generators."""
    random.seed(seed)
    np.random.seed(seed % 2**32)


def capture(device: str, *, own_process: bool) -> dict[str, Any]:
    """The states of all generators, with that of the worker's GPU, in a form for checkpoints."""
    torchs, (_, words, gauss), numpys = states()
    state: dict[str, Any] = {"torch": torchs.view(torch.uint8)}
    if device != "cpu":
        state["cuda"] = torch.cuda.get_rng_state(device)
    if own_process:
        state["python"] = {"words": torch.tensor(words, dtype=torch.int64), "gauss": gauss}
        if numpys["bit_generator"] == "MT19937":  # a user may have replaced it
            state["numpy"] = {
                "words": torch.from_numpy(numpys["state"]["key"].astype(np.int64)),
                "position": int(numpys["state"]["pos"]),
                "has_gauss": int(numpys["has_gauss"]),
                "gauss": float(numpys["gauss"]),
            }
    return state


def restore(state: Mapping[str, Any], device: str, *, own_process: bool) -> None:
    """Restore the result of `capture`; generators that were not captured do not change."""
    torch.set_rng_state(state["torch"])
    if device != "cpu" and "cuda" in state:
        torch.cuda.set_rng_state(state["cuda"], device)
    if own_process and "python" in state:
        python = state["python"]
        random.setstate((3, tuple(python["words"].tolist()), python["gauss"]))
    if own_process and "numpy" in state:
        numpy_state = state["numpy"]
        words = numpy_state["words"].numpy().astype(np.uint32)
        np.random.set_state(("MT19937", words, numpy_state["position"], numpy_state["has_gauss"], numpy_state["gauss"]))


class Apart:
    """Inside ``with``, the shared generators have a separate state that begins with ``seed``."""

    def __init__(self, seed: int) -> None:
        self._seed: int | None = seed
        self._own: Any = None
        self._others: Any = None

    def __enter__(self) -> None:
        _LOCK.acquire()
        self._others = states()
        if self._seed is None:
            put_states(self._own)
        else:
            torch.default_generator.manual_seed(self._seed)  # `torch.manual_seed` would also seed the GPUs
            seed_pythons(self._seed)
            self._seed = None

    def __exit__(self, *_: object) -> None:
        self._own = states()
        put_states(self._others)
        _LOCK.release()


def states() -> tuple[torch.Tensor, Any, Any]:
    """The states in the generators' own form, which is faster than that of `capture`; it is needed for every batch."""
    return torch.get_rng_state(), random.getstate(), np.random.get_state(legacy=False)


def put_states(states: tuple[Any, ...]) -> None:
    """Restore the result of `states`."""
    torch.set_rng_state(states[0])
    random.setstate(states[1])
    np.random.set_state(states[2])

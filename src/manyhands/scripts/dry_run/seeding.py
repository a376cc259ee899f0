"""Seeds the generators of a dry run that exist before torch is imported."""

import functools
import itertools
import random
from typing import Any

import numpy as np


def seed_without_torch(seed: int, rank: int) -> None:
    """Seed Python and NumPy equally on all workers. An unseeded generator of NumPy differs by worker, as usual."""
    create, count, first = np.random.default_rng, itertools.count(), seed

    @functools.wraps(create)
    def create_generator(seed: Any = None) -> Any:
        return create([first, rank, next(count)] if seed is None else seed)

    random.seed(seed)
    np.random.seed(seed % 2**32)
    vars(np.random)["default_rng"] = create_generator

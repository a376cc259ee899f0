"""A generated classification set of any size and shape: Gaussian clusters.

    x = center_k + noise · z,   z ~ N(0, 1) for each element,   center_k a random direction of length 4

The centers are about 4√2 apart whatever the shape. So ``noise`` determines how well classes can be separated, and the
shape how many samples that takes. The best possible rule (the nearest center) is right for 98 % of samples at noise 1,
84 % at 1.5 and 67 % at 2, with ten classes of 8×8 (measured on 20,000).
"""

from collections.abc import Sequence
from math import prod

import numpy as np
import torch

from manyhands._internal.number_checks import check_integer, check_memory
from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays, Splits

_CENTER_NORM = (
    4.0  # of a center; at noise 1 two centers are 5.7 standard deviations apart, an error of 0.2 % for each pair
)


def synthetic(
    *,
    samples: int = 2000,
    inputs: Sequence[int] = (1, 8, 8),
    classes: int = 10,
    noise: float = 1.0,
    test: int | None = None,
    seed: int = 0,
) -> Splits:
    """Generate Gaussian clusters: ``samples`` training samples and ``test`` test samples (by default a quarter as
    many).

    The same arguments give the same numbers, drawn by NumPy's PCG64 from ``seed``, independently of torch's generators.
    Classes are as equal in size as possible, in random order.
    """
    if not isinstance(inputs, tuple | list) or not inputs:
        raise BadInput(f"data synthetic: inputs={inputs!r} is not the shape of a sample; e.g. inputs=(1, 8, 8).")
    check_integer("data synthetic: samples", samples)
    check_integer("data synthetic: classes", classes)
    check_integer("data synthetic: seed", seed, at_least=0, at_most=None)
    for i, n in enumerate(inputs):
        check_integer(f"data synthetic: inputs[{i}]", n)
    test = check_integer("data synthetic: test", max(1, samples // 4) if test is None else test)
    if type(noise) not in (int, float) or not 0 <= noise < float("inf"):
        raise BadInput(f"data synthetic: noise={noise!r}; it must be a finite number that is not negative.")
    shape = "×".join(map(str, inputs))
    size_B = (samples + test) * (4 * prod(inputs) + 8)
    check_memory(f"data synthetic: {samples:,} + {test:,} samples of {shape}", size_B, "Take fewer or smaller.")
    generator = np.random.default_rng(seed)
    occurring = min(classes, max(samples, test))  # centers of classes that do not occur could take most of the memory
    centers = generator.standard_normal((occurring, prod(inputs)), dtype=np.float32)
    centers *= np.float32(_CENTER_NORM) / np.linalg.norm(centers, axis=1, keepdims=True)

    def draw(n: int) -> Arrays:
        labels = generator.permutation(np.arange(n, dtype=np.int64) % classes)
        x = generator.standard_normal((n, prod(inputs)), dtype=np.float32)
        x *= np.float32(noise)
        x += centers[labels]
        return Arrays(torch.from_numpy(x).view(n, *inputs), torch.from_numpy(labels))

    train, held_out = draw(samples), draw(test)
    return Splits(
        train,
        held_out,
        inputs=tuple(inputs),
        classes=classes,
        name="synthetic",
        source=f"synthetic: {samples:,} + {test:,} samples of {shape} in {classes} Gaussian clusters, seed {seed}",
    )

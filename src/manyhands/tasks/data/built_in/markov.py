"""A generated text in which each character depends on the two before it, so the best possible loss is known.

    P(c_t = k | c_{t−2} = i, c_{t−1} = j) = softmax_k(2·z_ijk),   z ~ N(0, 1)

A model that knows this table has a loss of h nats per character, the mean of H(P(· | c_{t−2}, c_{t−1})) over the text,
and none is expected to do better. A model that sees only one character has a much higher loss. So does every model at
the first target of a window, which has only one character before it; longer windows make that matter less.
"""

from bisect import bisect

import numpy as np
import torch

from manyhands._internal.number_checks import check_integer, check_memory
from manyhands._internal.registry import Reference
from manyhands.tasks.data.dataset import Splits
from manyhands.tasks.data.text import split_text

#: For 16 characters h is then 1.64 nats, as for 5 equally likely ones; without any knowledge it is 2.77.
_LOGIT_SCALE = 2.0


def markov(
    *, characters: int = 100_000, length: int = 64, classes: int = 16, limit: int | None = None, seed: int = 0
) -> Splits:
    """Generate a text of ``characters`` characters from an alphabet of ``classes``; needs no file.

    Windows and split are those of ``tinyshakespeare``. The same arguments give the same text, drawn by NumPy's PCG64
    from ``seed``, independently of torch's generators. ``source`` has the lowest loss that can be expected.
    """
    check_integer("data markov: characters", characters, at_least=20)
    check_integer("data markov: classes", classes, at_least=2)
    check_integer("data markov: seed", seed, at_least=0, at_most=None)
    size_B = 56 * (characters + classes**3)  # `_generate_text` holds both as arrays and as lists
    check_memory(f"data markov: {characters:,} characters out of {classes:,}", size_B, "Take fewer.")
    generator = np.random.default_rng(seed)
    table = np.exp(_LOGIT_SCALE * generator.standard_normal((classes, classes, classes)))
    table /= table.sum(axis=2, keepdims=True)
    text = _generate_text(table, generator.random(characters))
    train, test = split_text("markov", torch.from_numpy(text), length=length, limit=limit)
    entropy = -(table * np.log(table)).sum(axis=2)[text[:-2], text[1:-1]].mean()
    return Splits(
        train,
        test,
        inputs=(length,),
        classes=classes,
        name="markov",
        source=f"markov: {len(train):,} + {len(test):,} windows of {length} characters out of {classes}, seed {seed}; "
        f"the lowest possible expected loss is {entropy:.3f}",
    )


vars(markov)["paper"] = Reference(
    "C. E. Shannon", "A mathematical theory of communication", 1948, "Bell System Technical Journal 27, 379-423"
)


def _generate_text(table: np.ndarray, uniform: np.ndarray) -> np.ndarray:
    """Sample int64 characters from a second-order Markov transition table, one per random number in ``uniform``. The
    loop uses lists, whose single elements are faster to access.
    """
    cumulative = table.cumsum(axis=2)
    cumulative[:, :, -1] = 1.0  # a sum of rounded probabilities may be less
    rows = cumulative.tolist()
    text = []
    before, last = 0, 0
    for u in uniform.tolist():
        before, last = last, bisect(rows[before][last], u)
        text.append(last)
    return np.array(text, dtype=np.int64)

"""Text as samples: windows of characters, whose targets are the next characters.

    inputs[i] = c[i·T … i·T + T − 1],   target[i] = c[i·T + 1 … i·T + T],   T = length

Windows do not overlap, so an epoch predicts every character once, except the first one and the last (n − 1) mod T of n,
which fill no window. A sample is a window. All windows have T targets, so a mean over samples is a mean over
characters, however they are divided among workers.
"""

from torch import Tensor

from manyhands._internal.number_checks import check_integer
from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays, apply_sample_limit


def make_windows(text: Tensor, length: int) -> Arrays:
    """Split ``text`` (int64, one dim) into windows; inputs and targets are ``(windows, length)``."""
    n = (len(text) - 1) // length
    return Arrays(text[: n * length].view(n, length), text[1 : n * length + 1].view(n, length))


def split_text(name: str, text: Tensor, *, length: int, limit: int | None = None) -> tuple[Arrays, Arrays]:
    """Return training windows from the first nine tenths of ``text``, and test windows from the rest.

    ``limit`` keeps only that many of the training windows. Raises `BadInput` if a part is shorter than a window.
    """
    train, test = text[: len(text) * 9 // 10], text[len(text) * 9 // 10 :]
    if check_integer(f"data {name}: length", length) >= len(test):
        raise BadInput(
            f"data {name}: length={length:,}; the text to test on has {len(test):,} characters, and a window and the "
            f"character after it must fit into it. E.g. length={max(1, min(64, len(test) - 1))}."
        )
    n_train = apply_sample_limit(name, limit, (len(train) - 1) // length)
    return make_windows(train[: n_train * length + 1], length), make_windows(test, length)

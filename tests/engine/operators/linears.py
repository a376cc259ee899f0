"""What the tests of both algorithms of the linear operator share."""

import contextlib

import pytest
import torch

from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators import linear

needs_library = pytest.mark.skipif(library.load() is None, reason=library.explain_missing())


def layer(inputs, outputs, algorithm, **options):
    torch.manual_seed(inputs + outputs)
    return linear.Linear(inputs, outputs, algorithm=algorithm, **options)


@contextlib.contextmanager
def on_threads(count):
    """Kernels use so many threads, however small their work is."""
    before = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(linear, "_MIN_WORK_PER_THREAD", 1)
            yield
    finally:
        torch.set_num_threads(before)

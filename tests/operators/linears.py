"""What the tests of both algorithms of the linear operator share."""

import contextlib

import pytest
import torch

from manyhands.operators import linear
from manyhands.operators.bindings import kernels, library
from tests.operators.test_chain import OTHER_BUILDS, SLOW

needs_library = pytest.mark.skipif(library.load() is None, reason=library.explain_missing())
BUILDS = ["own", *(pytest.param(name, marks=SLOW) for name in OTHER_BUILDS)]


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


@contextlib.contextmanager
def built(name, source, folder):
    """One of `BUILDS` in the library's place; only ``source`` is compiled."""
    if name == "own":
        yield
        return
    from manyhands.operators.native import build

    if library.get_instruction_set() == "neon" or build.compiler() is None:
        pytest.skip("needs a compiler for x86-64")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(build, "sources", lambda: [build.HERE / "abi.cpp", build.HERE / source])
        build.build(folder, sets=["avx2"], flags=OTHER_BUILDS[name])
        patch.setattr(library, "FOLDER", folder)
        _forget_library()
        try:
            yield
        finally:
            _forget_library()


def _forget_library():
    for cached in (library._search, kernels._load_library, kernels.load_kernel):
        cached.cache_clear()

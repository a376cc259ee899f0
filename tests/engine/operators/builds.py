"""Compile the native source as for other processors, and load the result in the library's place."""

import contextlib

import pytest

from manyhands.engine.kernels.bindings import kernels, library

#: Compiler flags for what any processor with AVX2 can run: vectors of 16 numbers as for AVX-512, and no intrinsics.
OTHER_BUILDS = {"16 wide": ("-DW=16",), "portable": ("-mno-avx", "-mno-avx2", "-mno-fma", "-mno-f16c")}
#: Compiling takes minutes.
SLOW = (pytest.mark.slow, pytest.mark.extra, pytest.mark.timeout(600))
BUILDS = ["own", *(pytest.param(name, marks=SLOW) for name in OTHER_BUILDS)]
PRODUCT_SOURCES = tuple(f"matmul/{x}.cpp" for x in ("instructions", "packed", "product", "matrix_unit"))
#: Every kernel with threads needs the scheduler.
RUNTIME_SOURCES = "runtime/abi.cpp", "runtime/program.cpp"


@contextlib.contextmanager
def use_build(name, config, *patterns):
    """Load one of `BUILDS`, compiled only from the sources that match ``patterns``.

    Objects are kept in pytest's cache under a hash of their text and flags, so only changed sources are compiled again.
    """
    if name == "own":
        yield
        return
    from manyhands.engine.kernels.native import build  # which is in a clone alone

    if library.get_instruction_set() == "neon" or build.compiler() is None:
        pytest.skip("needs a compiler for x86-64")
    sources = [path for path in build.sources() if any(map(path.match, (*RUNTIME_SOURCES, *patterns)))]
    folder = config.cache.mkdir(f"{sources[0].parent.name}-{sources[0].stem}-{name}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(build, "sources", lambda: sources)
        patch.setattr(build, "is_current", lambda _: False)  # file times say nothing about flags
        build.build(folder, sets=["avx2"], flags=OTHER_BUILDS[name], keep_current=True)
        patch.setattr(library, "FOLDER", folder)
        _forget_library()
        try:
            assert library.load() is not None, library.explain_missing()
            yield
        finally:
            _forget_library()


def _forget_library():
    loaders = kernels._load_library, kernels.load_kernel, kernels.load_timed_kernel
    for cached in (library._search, *loaders):
        cached.cache_clear()

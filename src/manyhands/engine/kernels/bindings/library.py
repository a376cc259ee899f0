"""The native library: compiled when the package is built, found here, called through ctypes.

There is one build for each instruction set; the best one that this processor can run is loaded. Without a build torch
computes everything, and `explain_missing` explains why there is none.

The interface is plain C, so one wheel serves all versions of Python and torch, and its users need no compiler.
"""

import ctypes
import functools
import importlib
import logging
import os
import sys
import threading
from dataclasses import dataclass

from manyhands._internal.host import system
from manyhands._internal.shortcuts import is_enabled

FOLDER = system.NATIVE_FOLDER
#: What ``mh_abi()`` must return. Raise both numbers with any change to an exported function's arguments or meaning.
ABI = 20
#: pip caches the wheels that it has built; without the last option it would install the same wheel without a library
#: again. The source is named because the name alone is another project on PyPI.
REINSTALL_HINT = "pip install again on the same clone or git URL, with --force-reinstall --no-deps --no-cache-dir"


@dataclass(frozen=True)
class LibrarySearchResult:
    """The loaded native library and its instruction set, or why loading failed and how to fix that."""

    library: ctypes.CDLL | None = None
    name: str = ""
    reason: str = ""
    cure: str = ""
    #: Whether large products run on the processor's matrix unit.
    has_matrix_unit: bool = False


def load() -> ctypes.CDLL | None:
    """Return the native library, or None. The first call opens it."""
    return search().library


def get_instruction_set() -> str:
    """Return the native library's instruction set: avx512, avx2 or neon; empty if no library is loaded."""
    return search().name


def explain_missing() -> str:
    """Return why there is no native library and how to get one; empty if there is one."""
    result = search()
    return f"{result.reason}; {result.cure}" if result.cure else result.reason


def search() -> LibrarySearchResult:
    """Find and load the native library, once per process."""
    with _lock:
        return _search()


_lock = threading.Lock()


@functools.cache
def _search() -> LibrarySearchResult:
    from manyhands._internal import torch_compat, torch_lookup  # noqa: F401 (the first makes the lookups)

    if missing := torch_lookup.explain_missing():
        return LibrarySearchResult(reason=f"it is disabled, as {missing}", cure=torch_lookup.INSTALL_HINT)
    if "t" in getattr(sys, "abiflags", "") or "free-threading" in sys.version:  # the walker borrows references
        return LibrarySearchResult(reason="it does not support free-threaded Python", cure="use a Python with the GIL")
    runnable = _list_runnable_builds()
    if not runnable:
        return LibrarySearchResult(
            reason="there is no build for this processor: builds are for x86-64 with AVX2 (not on macOS), and for Arm"
        )
    builds = {name: path for name in runnable if (path := FOLDER / system.get_library_name(name)).exists()}
    if not builds and any(FOLDER.glob(system.get_library_name("*"))):
        cure = f"install a released wheel, or set MANYHANDS_BUILD=all and run {REINSTALL_HINT}"
        return LibrarySearchResult(reason="it was compiled for another processor", cure=cure)
    if not builds:
        cure = f"install a released wheel, or unset MANYHANDS_BUILD and run {REINSTALL_HINT}"
        return LibrarySearchResult(reason="it was not compiled when manyhands was installed", cure=cure)
    reasons = []
    for name, path in builds.items():
        try:
            library = ctypes.CDLL(str(path))
            abi = library.mh_abi()
        except (OSError, AttributeError) as error:
            reasons.append(f"{path} is damaged ({error})")
            continue
        if abi == ABI:
            has_matrix_unit = False
            if hasattr(library, "mh_use_blas"):  # a build of only some kernels has no products
                library.mh_use_blas(find_blas())
                library.mh_skip_zero_rows(is_enabled("zero_rows"))
                has_matrix_unit = bool(library.mh_use_matrix_unit(system.has_matrix_unit()))
            return LibrarySearchResult(library, name, has_matrix_unit=has_matrix_unit)
        reasons.append(f"{path} belongs to another version of manyhands (its interface is {abi}, not {ABI})")
    return LibrarySearchResult(reason=reasons[0], cure=f"run {REINSTALL_HINT}, or make in a clone")


def find_blas() -> ctypes.Array[ctypes.c_void_p] | None:
    """Return the functions of torch's BLAS, if large products should go to it."""
    from manyhands._internal.torch_compat.kernels import EXTENSION_PATH

    if not (names := system.list_blas_functions()):
        return None
    try:
        scope = ctypes.CDLL(EXTENSION_PATH)
        return (ctypes.c_void_p * 2)(*(ctypes.cast(scope[name], ctypes.c_void_p) for name in names))
    except OSError, AttributeError:
        return None


def has_faster_products() -> bool:
    """Return whether large products are ours, and not those of torch's BLAS."""
    return search().has_matrix_unit or find_blas() is None


def uses_matrix_unit(rows: int, columns: int, depth: int) -> bool:
    """Return whether a product of these sizes runs on a matrix unit, by the limits of ``matmul/matrix_unit.cpp``."""
    return search().has_matrix_unit and min(rows, columns, depth) >= 48 and rows * columns * depth >= 2**20


def _list_runnable_builds() -> list[str]:
    importlib.import_module("torch")  # which knows the processor best
    runnable = system.list_instruction_sets()
    if runnable[1:] and os.environ.get("ATEN_CPU_CAPABILITY") == "avx2":
        if (FOLDER / system.get_library_name("avx2")).exists():
            return ["avx2"]
        logging.getLogger(__name__).warning(
            "ATEN_CPU_CAPABILITY=avx2 does not hold for the native library, which was not compiled for AVX2; install a "
            "released wheel, or set MANYHANDS_BUILD=all and run %s",
            REINSTALL_HINT,
        )
    return runnable

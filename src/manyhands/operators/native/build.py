"""Compile the native library: one shared object for each instruction set that is worth a build.

The package's build calls this (``hatch_build.py``), and so does ``make`` after a change of the source. By hand:

    python src/manyhands/operators/native/build.py [avx2]

A compiler is needed here and nowhere else: a wheel holds the result. Only the standard library is imported, since a
build's own environment has nothing more.

Before a change of the C++ source:

- Compile experiments with `FLAGS`, too: one of them avoids wrong results by GCC 12.
- New arguments or a new meaning of an exported function raise the number in ``abi.cpp`` and ``ABI`` in `library`.
- ``python -m tests.operators.spills LIBRARY.so`` lists the inner loops that ran out of vector registers.
"""

from __future__ import annotations

import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).parent
#: The folder in which a clone keeps object files, so that only changed sources are compiled again.
OBJECTS = "build"
#: By processor: the builds there are, best first, and the compiler flags of each.
BUILDS: dict[str, dict[str, tuple[str, ...]]] = {
    "x86_64": {
        "avx512": (
            *("-mavx512f", "-mavx512dq", "-mavx512bw", "-mavx512vl", "-mavx2", "-mfma"),
            "-mprefer-vector-width=512",
        ),
        "avx2": ("-mavx2", "-mfma"),
    },
    "aarch64": {"neon": ()},
}
FLAGS = (
    *("-std=c++17", "-O3", "-fPIC", "-shared", "-fvisibility=hidden", "-fno-exceptions", "-fno-rtti"),
    # Products and sums may be fused (as torch's own kernels do), but never reordered: results repeat bit for bit.
    *("-ffp-contract=fast", "-fno-math-errno", "-fno-trapping-math"),
    # Without this one GCC 12 drops calls of static functions that only write through a pointer. It turns an address in
    # nested loops into null + offset + index, later takes the store there for a store to null, which no right program
    # does, and concludes that the function has no effect.
    "-fno-delete-null-pointer-checks",
    *("-Wall", "-Wextra", "-Wno-psabi", "-Wno-unused-function"),
)


def compiler() -> list[str] | None:
    """Return the command that compiles C++: ``CXX``, else the first of the usual names; None where there is none."""
    command = os.environ.get("CXX", "").split()
    if command:
        return command if shutil.which(command[0]) else None
    return next(([name] for name in ("g++", "clang++", "c++") if shutil.which(name)), None)


def sources() -> list[Path]:
    """Return the files to compile; headers are not among them."""
    return sorted(HERE.glob("*.cpp"))


def targets() -> dict[str, tuple[str, ...]]:
    """Return the builds for this machine, best first; none where there is no source yet."""
    return BUILDS.get(platform.machine(), {}) if sys.platform == "linux" and sources() else {}


def is_current(library: Path) -> bool:
    """Return whether a library is at least as new as everything that it is compiled from."""
    newest = max(path.stat().st_mtime for path in (*sources(), *HERE.glob("*.h"), Path(__file__)))
    return library.exists() and library.stat().st_mtime >= newest


def build(
    folder: Path = HERE, *, sets: Sequence[str] | None = None, flags: Sequence[str] = (), keep_current: bool = False
) -> list[Path]:
    """Compile into ``folder`` and return the libraries: none where there is no source or no build for this processor.

    ``sets`` names the instruction sets, all by default. With ``keep_current`` a library that `is_current` stays.
    Raises `FileNotFoundError` without a compiler and `ChildProcessError` when it fails.
    """
    libraries = {
        folder / f"manyhands-{name}.so": target_flags
        for name, target_flags in targets().items()
        if not sets or name in sets
    }
    todo = [path for path in libraries if not (keep_current and is_current(path))]
    command = compiler()
    if todo and command is None:
        raise FileNotFoundError("there is no C++ compiler (g++, clang++ or what CXX names)")

    def compile_one(library: Path) -> None:
        command_line = [*(command or ()), *FLAGS, *libraries[library], *flags]
        start_time = time.time()
        with tempfile.TemporaryDirectory(dir=folder) as scratch_dir, ThreadPoolExecutor(os.cpu_count()) as pool:
            cache = folder / OBJECTS if keep_current else Path(scratch_dir)
            cache.mkdir(exist_ok=True)
            objects = list(pool.map(lambda source: _compile_object(command_line, source, cache, library), sources()))
            # The new library replaces the old one as a whole, so that a process which has that one open keeps it.
            new = Path(scratch_dir) / library.name
            _run([*command_line, *map(str, objects), "-o", str(new)], library)
            os.utime(new, (start_time, start_time))  # a source that was changed meanwhile is newer
            new.replace(library)

    for library in todo:
        compile_one(library)
    return list(libraries)


def _compile_object(command_line: Sequence[str], source: Path, cache: Path, library: Path) -> Path:
    """Compile one source file, unless ``cache`` has the result of this command for this text and these headers."""
    files = [source]
    for path in files:
        names = re.findall(r'^#include "(.+?)"', path.read_text(encoding="utf-8"), re.MULTILINE)
        files += [HERE / name for name in names if HERE / name not in files and (HERE / name).exists()]
    digest = hashlib.sha256(
        b"\0".join([" ".join(command_line).encode(), *(path.read_bytes() for path in files)])
    ).hexdigest()
    prefix = f"{library.stem}-{source.stem}-"
    result = cache / f"{prefix}{digest[:16]}.o"
    if not result.exists():
        for old in cache.glob(f"{prefix}*"):
            old.unlink()
        partial = result.with_suffix(".partial")
        _run([*(word for word in command_line if word != "-shared"), "-c", str(source), "-o", str(partial)], library)
        partial.replace(result)
    return result


def _run(command_line: Sequence[str], library: Path) -> None:
    if subprocess.run(command_line, check=False).returncode:
        raise ChildProcessError(f"{command_line[0]} could not compile {library.name}")


def main(arguments: Sequence[str]) -> int:
    """Compile what is older than its source. A machine without a compiler is no failure: torch computes there."""
    try:
        build(sets=arguments, keep_current=True)
    except OSError as error:
        sys.stderr.write(f"The native library was not compiled: {error}. manyhands works without it, more slowly.\n")
        return 0 if isinstance(error, FileNotFoundError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

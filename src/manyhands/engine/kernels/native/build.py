"""Compile the native library: one shared object for each instruction set that is worth a build.

This is the one recipe for all systems. The package's build calls it (``hatch_build.py``), and so does ``make`` after a
change of the source. By hand:

    python src/manyhands/engine/kernels/native/build.py [avx2]

By default only the best instruction set of this processor is compiled. ``MANYHANDS_BUILD=all`` compiles all, for an
installation that other machines use too, and ``MANYHANDS_BUILD=none`` nothing. ``MANYHANDS_BUILD=PLATFORM`` makes the
package's build cross-compile the wheel for one of `PLATFORMS`. That takes zig, and so does a machine whose own compiler
is missing or fails.

Only the standard library is imported, since a build's own environment has nothing more.

The source lies in these folders, and includes name their files from here:

    runtime     walks a program's instructions on torch's threads
    simd        vectors, and functions on them
    kernels     the instructions of programs, and the optimizers' updates
    matmul, conv, recurrent     products, convolutions and recurrent layers, as instructions and as single calls

Before a change of the C++ source:

- Compile experiments with `FLAGS`, too: one of them avoids wrong results by GCC 12.
- New arguments or a new meaning of an exported function raise the numbers in ``runtime/abi.cpp`` and in `library`.
- ``python -m tests.engine.operators.spills LIBRARY.so`` lists the inner loops that ran out of vector registers.
"""

import hashlib
import importlib.util
import os
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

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
        "avx2": ("-mavx2", "-mfma", "-mf16c"),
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


#: Further flags of single sources. Clang would ignore a pragma.
SOURCE_FLAGS = {"updates.cpp": ("-ffp-contract=off",)}
#: The sources that take longest go first, so that no core is left alone with one at the end.
_SLOWEST = ("winograd", "channelwise", "map")
#: The build dependency where no other compiler works.
ZIG = "ziglang>=0.17.1,<0.18"
#: The exit status on which ``make`` installs zig and tries again.
EXIT_NEEDS_ZIG = 3
OPT_OUT_HINT = "To install without the native engine, which makes training slower, set MANYHANDS_BUILD=none."
LOAD_TIMEOUT_S = 120


class WheelPlatform(NamedTuple):
    """A system and processor as Python names them, and the same as zig's target."""

    system: str
    machine: str
    target: str


#: By their tags, the platforms that get a wheel.
PLATFORMS = {
    "manylinux_2_28_x86_64": WheelPlatform("linux", "x86_64", "x86_64-linux-gnu.2.28"),
    "manylinux_2_28_aarch64": WheelPlatform("linux", "aarch64", "aarch64-linux-gnu.2.28"),
    "win_amd64": WheelPlatform("win32", "x86_64", "x86_64-windows-gnu"),
    "macosx_14_0_arm64": WheelPlatform("darwin", "aarch64", "aarch64-macos.14.0"),
}
_system = runpy.run_path(str(HERE.parents[2] / "_internal" / "host" / "system.py"))


def get_own_platform() -> WheelPlatform | None:
    """Return this machine's entry of `PLATFORMS`."""
    return next((x for x in PLATFORMS.values() if (x.system, x.machine) == (sys.platform, _system["MACHINE"])), None)


def compiler() -> list[str] | None:
    """Return the system's C++ compiler: ``CXX``, else on Linux the first of the usual names; None if there is none.

    Elsewhere those names mislead: macOS has them without a compiler, and MinGW's GCC misaligns vectors on the stack.
    """
    if command := os.environ.get("CXX", "").split():
        return command if shutil.which(command[0]) else None
    return next(([name] for name in ("g++", "clang++", "c++") if sys.platform == "linux" and shutil.which(name)), None)


def sources() -> list[Path]:
    """Return the files to compile; headers are not among them."""
    return sorted(HERE.rglob("*.cpp"))


def targets(platform: WheelPlatform | None = None) -> dict[str, tuple[str, ...]]:
    """Return the builds for a platform or this machine, best first; none where there is no source yet."""
    platform = platform or get_own_platform()
    return BUILDS[platform.machine] if platform is not None and sources() else {}


def list_needed_sets() -> list[str]:
    """Return the instruction sets that an installation on this machine needs."""
    wanted = os.environ.get("MANYHANDS_BUILD")
    if wanted == "none":
        return []
    if wanted and wanted != "all":
        raise ValueError(
            f"MANYHANDS_BUILD={wanted}: it is `all`, `none`, or for a wheel one of {', '.join(PLATFORMS)}."
        )
    return list(targets()) if wanted else [name for name in _system["list_instruction_sets"]() if name in targets()][:1]


def is_current(library: Path) -> bool:
    """Return whether a library is at least as new as everything that it is compiled from."""
    newest = max(path.stat().st_mtime for path in (*sources(), *HERE.rglob("*.h"), Path(__file__)))
    return library.exists() and library.stat().st_mtime >= newest


def build(
    folder: Path = HERE,
    *,
    sets: Sequence[str] | None = None,
    flags: Sequence[str] = (),
    keep_current: bool = False,
    platform: WheelPlatform | None = None,
) -> list[Path]:
    """Compile into ``folder`` and return the libraries: none where there is no source or no build for this processor.

    ``sets`` names the instruction sets, all by default. With ``keep_current`` a library that `is_current` stays.
    Raises `ModuleNotFoundError` if zig is needed but not installed, and `OSError` if it fails too.
    """
    names = [name for name in targets(platform) if sets is None or name in sets]
    system = sys.platform if platform is None else platform.system
    libraries = {name: folder / _system["get_library_name"](name, system) for name in names}
    command = compiler() if platform is None else None
    for name, library in libraries.items():
        if keep_current and is_current(library):
            continue
        options = [*FLAGS, *targets(platform)[name], *flags]
        runs_here = platform is None and name in _system["list_instruction_sets"]()
        if command is not None:
            try:
                _compile_library([*command, *options], [*command, *FLAGS, *flags], library, runs_here=runs_here)
                continue
            except OSError as error:
                sys.stderr.write(f"The system's compiler has failed ({error}). Trying zig.\n")
        compiling, linking = _find_zig(platform)
        # Without the instruction set, for each of which zig would compile Windows' C runtime anew.
        _compile_library([*compiling, *options], [*linking, *FLAGS, *flags], library, runs_here=runs_here)
    return list(libraries.values())


def _find_zig(platform: WheelPlatform | None) -> tuple[list[str], list[str]]:
    """Return the commands with which zig compiles and links."""
    target, spec = platform or get_own_platform(), importlib.util.find_spec("ziglang")
    if target is None or spec is None or spec.origin is None:
        raise ModuleNotFoundError(f"no C++ compiler works (g++, clang++, what CXX names, or pip install '{ZIG}')")
    zig, options = str(Path(spec.origin).with_name("zig")), ["-target", target.target, "-g0", "-w"]
    strict = ["-Wl,-z,defs"] * (target.system == "linux")
    return [zig, "c++", *options, "-DWITHOUT_CXX_RUNTIME"], [zig, "cc", *options, *strict]


def _compile_library(compiling: Sequence[str], linking: Sequence[str], library: Path, *, runs_here: bool) -> None:
    start_time = time.time()
    cache = library.parent / OBJECTS
    cache.mkdir(parents=True, exist_ok=True)
    ordered = sorted(sources(), key=lambda source: (*_SLOWEST, source.stem).index(source.stem))
    with tempfile.TemporaryDirectory(dir=library.parent) as scratch_dir, ThreadPoolExecutor(os.cpu_count()) as pool:
        objects = sorted(pool.map(lambda source: _compile_object(compiling, source, cache, library), ordered))
        # The new library replaces the old one as a whole, so that a process which has that one open keeps it.
        new = Path(scratch_dir) / library.name
        _run([*linking, *map(str, objects), "-o", str(new)], library)
        if runs_here:
            _check_loading(new)
        os.utime(new, (start_time, start_time))  # a source that was changed meanwhile is newer
        new.replace(library)


def _compile_object(command_line: Sequence[str], source: Path, cache: Path, library: Path) -> Path:
    """Compile one source file, unless ``cache`` has the result of this command for this text and these headers."""
    files, command_line = [source], [*command_line, *SOURCE_FLAGS.get(source.name, ())]
    for path in files:
        names = re.findall(r'^#include "(.+?)"', path.read_text(encoding="utf-8"), re.MULTILINE)
        files += [HERE / name for name in names if HERE / name not in files and (HERE / name).exists()]
    digest = hashlib.sha256(
        b"\0".join([" ".join(command_line).encode(), *(path.read_bytes() for path in files)])
    ).hexdigest()
    prefix = f"{library.stem}-{source.parent.name}-{source.stem}-"
    result = cache / f"{prefix}{digest[:16]}.o"
    if not result.exists():
        partial = result.with_suffix(".partial.o")
        _run(
            [*(word for word in command_line if word != "-shared"), f"-I{HERE}", "-c", str(source), "-o", str(partial)],
            library,
        )
        partial.replace(result)
        for old in set(cache.glob(f"{prefix}*")) - {result}:
            old.unlink()
    return result


def _run(command_line: Sequence[str], library: Path) -> None:
    if subprocess.run(command_line, check=False).returncode:
        raise ChildProcessError(f"{command_line[0]} could not compile {library.name}")


def _check_loading(library: Path) -> None:
    """Raise unless this Python can load ``library``. Conda's may have an older C++ runtime than the compiler."""
    if os.name == "posix" and os.statvfs(library).f_flag & getattr(os, "ST_NOEXEC", 0):
        return  # nothing loads from there, but pip will install it elsewhere
    line = [sys.executable, "-IS", "-c", "import ctypes, sys; ctypes.CDLL(sys.argv[1])", str(library.resolve())]
    try:
        subprocess.run(line, check=True, timeout=LOAD_TIMEOUT_S)
    except subprocess.SubprocessError:
        raise ChildProcessError(f"the new {library.name} cannot be loaded") from None


def explain_empty_build() -> str:
    """Return the warning for an installation for which `list_needed_sets` lists nothing."""
    cause = "MANYHANDS_BUILD is none" if os.environ.get("MANYHANDS_BUILD") == "none" else "no build fits this processor"
    return f"The native library was not compiled: {cause}. manyhands works without it, more slowly."


def main(arguments: Sequence[str]) -> int:
    """Compile what is older than its source, and return the exit status."""
    try:
        if not build(sets=arguments or list_needed_sets(), keep_current=True):
            sys.stderr.write(explain_empty_build() + "\n")
    except (OSError, ModuleNotFoundError) as error:
        sys.stderr.write(f"The native library was not compiled: {error}. {OPT_OUT_HINT}\n")
        return EXIT_NEEDS_ZIG if isinstance(error, ModuleNotFoundError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

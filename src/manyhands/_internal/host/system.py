"""Which system and processor this is, and which native libraries they run. Its counterpart is ``runtime/system.h``.

`pages`, `file_system` and `process_control` have what else differs between Linux, macOS and Windows.
This module imports only the standard library, since the package's build runs it too.
"""

import contextlib
import ctypes
import functools
import os
import platform
import struct
import sys
from pathlib import Path
from typing import Any, NamedTuple

IS_WINDOWS = sys.platform == "win32"
_MACHINE = ("x86_64" if "AMD64" in sys.version else "") if IS_WINDOWS else platform.machine()
#: ``x86_64``, ``aarch64``, or another processor's name.
MACHINE = "aarch64" if _MACHINE == "arm64" else _MACHINE
#: Whether a process that has imported torch may fork. On macOS torch loads Objective-C's runtime, which may abort the
#: child of a process that has ever had a second thread.
CAN_FORK = sys.platform not in ("win32", "darwin")
#: How multiprocessing starts workers.
START_METHOD = "forkserver" if CAN_FORK else "spawn"
#: Which of gloo's transports torch is built with (``GlooDeviceFactory.cpp``).
GLOO_USES_LIBUV = IS_WINDOWS or os.uname().sysname == "Darwin"


def call_windows(name: str, *arguments: Any, result: Any = ctypes.c_int) -> Any:
    """Call a function of kernel32. Integers are passed in whole registers, so they may be handles."""
    function = vars(ctypes)["windll"].kernel32[name]
    function.restype = result
    return function(*(ctypes.c_ssize_t(x) if isinstance(x, int) else x for x in arguments))


def _read_sysctl(name: str) -> bytes:
    """Return a setting of macOS; nothing if it has no such one."""
    value, size = ctypes.create_string_buffer(256), ctypes.c_size_t(256)
    read = getattr(ctypes.CDLL(None), "sysctlbyname", lambda *_: -1)
    return b"" if read(name.encode(), value, ctypes.byref(size), None, ctypes.c_size_t()) else value.raw[: size.value]


# -- the processor -----------------------------------------------------------------------------------------------------

#: An efficiency core's speed at products beside a performance core's, estimated from its vector units and its clock.
_APPLE_EFFICIENCY, _INTEL_EFFICIENCY = 0.3, 0.4
_DEVICES = Path("/sys/devices")


def read_processor_field(name: str) -> str:
    """Return a line of Linux's ``/proc/cpuinfo``; nothing if there is none."""
    with contextlib.suppress(OSError), open("/proc/cpuinfo", encoding="utf-8") as file:
        return next((line.partition(":")[2].strip() for line in file if line.startswith(name)), "")
    return ""


def read_processor_name() -> str:
    """Return the processor's name."""
    if sys.platform == "darwin":
        return _read_sysctl("machdep.cpu.brand_string").rstrip(b"\0").decode() or MACHINE
    return read_processor_field("model name") or platform.processor() or MACHINE


def list_instruction_sets() -> list[str]:
    """Return the builds of the native library that this processor can run, best first."""
    if MACHINE == "aarch64":
        return ["neon"]
    if IS_WINDOWS:  # older versions know neither feature, but torch asks the processor
        best = sys.modules["torch"].backends.cpu.get_cpu_capability() if "torch" in sys.modules else "AVX2"
        has_avx512 = best == "AVX512" or call_windows("IsProcessorFeaturePresent", 41)
        return ["avx512", "avx2"] if has_avx512 else ["avx2"] * (best == "AVX2")
    flags = set(read_processor_field("flags").split())
    needs = {"avx512": {"avx512f", "avx512dq", "avx512bw", "avx512vl", "avx2", "fma"}, "avx2": {"avx2", "fma", "f16c"}}
    return [name for name, needed in needs.items() if needed <= flags]


def has_matrix_unit() -> bool:
    """Return whether Linux lists Intel's matrix unit for bfloat16, and the user has not turned it off."""
    return os.environ.get("MANYHANDS_MATRIX_UNIT") != "0" and {"amx_tile", "amx_bf16"} <= set(
        read_processor_field("flags").split()
    )


@functools.cache
def list_core_speeds(allowed: frozenset[int]) -> tuple[float, ...]:
    """Return the relative speed of each physical core, fastest first; nothing if the cores are unknown.

    On Linux only cores with an ``allowed`` logical CPU count, and on Windows those in the process's affinity mask.
    """
    speeds: list[float] = []
    with contextlib.suppress(OSError, ValueError):
        if sys.platform == "darwin":
            fast, slow = (int.from_bytes(_read_sysctl(f"hw.perflevel{n}.physicalcpu"), "little") for n in (0, 1))
            speeds = [1.0] * fast + [_APPLE_EFFICIENCY] * slow
        else:
            speeds = _list_windows_speeds() if IS_WINDOWS else [core.speed for core in list_linux_cores(allowed)]
    return tuple(sorted(speeds, reverse=True))


class Core(NamedTuple):
    """A physical core."""

    cpus: tuple[int, ...]  # logical ones
    speed: float = 1.0
    node: int = 0  # of NUMA


def list_linux_cores(allowed: frozenset[int]) -> list[Core]:
    """Return the cores of some logical CPUs. Where the topology is hidden, each CPU counts as one."""
    try:
        return _read_linux_cores(allowed)
    except OSError, ValueError:
        return [Core((cpu,)) for cpu in sorted(allowed)]


def count_node_cores(allowed: frozenset[int]) -> int | None:
    """Return the most cores of some logical CPUs that share a NUMA node; None unless Linux shows several nodes."""
    nodes = [core.node for core in list_linux_cores(allowed)] if (_DEVICES / "system/node/node1").exists() else []
    return max(map(nodes.count, set(nodes))) if len(set(nodes)) > 1 else None


def _read_linux_cores(allowed: frozenset[int]) -> list[Core]:
    slow: set[int] = set()
    with contextlib.suppress(FileNotFoundError, ValueError):  # it is empty if those cores are turned off
        for part in (_DEVICES / "cpu_atom/cpus").read_bytes().split(b","):
            slow.update(range(int(part.split(b"-")[0]), int(part.split(b"-")[-1]) + 1))
    cores: dict[bytes, Core] = {}
    for cpu in sorted(allowed):
        folder = _DEVICES / f"system/cpu/cpu{cpu}"
        capacity = float((folder / "cpu_capacity").read_bytes()) if MACHINE == "aarch64" else 1.0
        node = next((int(link.name.removeprefix("node")) for link in folder.glob("node[0-9]*")), 0)
        siblings = (folder / "topology/thread_siblings").read_bytes()
        cpus = (*cores.get(siblings, Core(())).cpus, cpu)
        cores[siblings] = Core(cpus, _INTEL_EFFICIENCY if cpu in slow else capacity, node)
    return list(cores.values())


def _list_windows_speeds() -> list[float]:
    records, size = ctypes.create_string_buffer(2**16), ctypes.c_uint32(2**16)
    allowed, present = ctypes.c_uint64(), ctypes.c_uint64()
    call_windows("GetProcessAffinityMask", -1, ctypes.byref(allowed), ctypes.byref(present))
    classes, at = [], 0
    is_known = call_windows("GetLogicalProcessorInformationEx", 0, records, ctypes.byref(size))  # of each core
    while is_known and at < size.value:
        length, efficiency_class, mask, group = struct.unpack_from("4xIxB22xQH", records, at)
        if allowed.value == present.value or (mask & allowed.value and not group):  # a mask covers one group of 64
            classes.append(efficiency_class)
        at += length
    return [1.0 if own == max(classes) else _INTEL_EFFICIENCY for own in classes]


# -- native code -------------------------------------------------------------------------------------------------------

NATIVE_FOLDER = Path(__file__).parents[2] / "engine" / "kernels" / "native"
#: The fields of ``OpenMP`` in ``native/runtime/system.h``.
OPENMP_FUNCTIONS = (
    "GOMP_parallel" if sys.platform == "linux" else "__kmpc_fork_call",
    *("omp_get_thread_num", "omp_get_num_threads"),
)


def get_library_name(instruction_set: str, system: str = sys.platform) -> str:
    """Return the name of the file with one build of the native library."""
    suffix = {"win32": "dll", "darwin": "dylib"}.get(system, "so")
    return f"manyhands-{instruction_set}.{suffix}"


def list_openmp_scopes(torch_extension: str) -> list[str | None]:
    """Return the libraries in which torch finds its OpenMP runtime, in order; on Linux ``LD_PRELOAD`` comes first."""
    if IS_WINDOWS:  # which does not search a library's dependencies
        return [
            x for x in ("libiomp5md.dll", "libomp.dll") if call_windows("GetModuleHandleW", x, result=ctypes.c_void_p)
        ]
    return [None, torch_extension] if sys.platform == "linux" else [torch_extension]


def remove_openmp_file(pid: int) -> None:
    """Remove the file that LLVM's OpenMP, as in conda's torch, leaves if a process is killed or calls `os._exit`."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            os.unlink(f"/dev/shm/__KMP_REGISTERED_LIB_{pid}_{os.getuid()}")


def list_blas_functions() -> tuple[str, ...]:
    """Return the fields of ``Blas`` in ``native/matmul/blas.h``, where torch's BLAS can beat our products.

    On AMD's processors MKL is slower, and on Windows torch does not export it.
    """
    if sys.platform == "darwin":
        return ("sgemm_",)
    return ("sgemm", "MKL_Set_Num_Threads_Local") if read_processor_field("vendor_id") == "GenuineIntel" else ()

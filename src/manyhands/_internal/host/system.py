"""What differs between Linux, macOS and Windows, and between processors. Its counterpart is ``runtime/system.h``.

Features that only Linux has, such as futexes and Landlock, have modules of their own. This one imports only the
standard library, since the package's build runs it too.
"""

import contextlib
import ctypes
import errno
import functools
import mmap
import os
import platform
import selectors
import signal
import struct
import subprocess
import sys
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

IS_WINDOWS = sys.platform == "win32"
_MACHINE = ("x86_64" if "AMD64" in sys.version else "") if IS_WINDOWS else platform.machine()
#: ``x86_64``, ``aarch64``, or another processor's name.
MACHINE = "aarch64" if _MACHINE == "arm64" else _MACHINE


def _call_windows(name: str, *arguments: Any, result: Any = ctypes.c_int) -> Any:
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
        has_avx512 = best == "AVX512" or _call_windows("IsProcessorFeaturePresent", 41)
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
    _call_windows("GetProcessAffinityMask", -1, ctypes.byref(allowed), ctypes.byref(present))
    classes, at = [], 0
    is_known = _call_windows("GetLogicalProcessorInformationEx", 0, records, ctypes.byref(size))  # of each core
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
            x for x in ("libiomp5md.dll", "libomp.dll") if _call_windows("GetModuleHandleW", x, result=ctypes.c_void_p)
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


# -- memory ------------------------------------------------------------------------------------------------------------


def reserve_memory(size_B: int) -> Any:
    """Return a block of addresses that costs no memory. Only what `commit_pages` returns of it may be used."""
    if not IS_WINDOWS:
        return mmap.mmap(-1, size_B, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    # A mapping would count against the commit limit as a whole, touched or not.
    if not (address := _call_windows("VirtualAlloc", None, size_B, 0x2000, 4, result=ctypes.c_void_p)):  # MEM_RESERVE
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
    block = (ctypes.c_char * size_B).from_address(address)
    weakref.finalize(block, _call_windows, "VirtualFree", address, 0, 0x8000).atexit = False  # MEM_RELEASE
    return block


def commit_pages(block: Any, size_B: int) -> Any:
    """Return a buffer with the first ``size_B`` bytes of a block, or all of it where untouched pages cost nothing."""
    if not IS_WINDOWS:
        return block
    pages = memoryview(block)[:size_B]
    if not _call_windows("VirtualAlloc", block, len(pages), 0x1000, 4, result=ctypes.c_void_p):  # MEM_COMMIT
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
    return pages


def request_huge_pages(block: Any) -> None:
    """Ask for fewer and larger pages, where the system has them."""
    with contextlib.suppress(OSError, AttributeError):
        block.madvise(mmap.MADV_HUGEPAGE)


def discard_pages(block: Any) -> None:
    """Give the memory of a result of `commit_pages` back to the system. It stays usable, with undefined contents."""
    if IS_WINDOWS:
        address = ctypes.addressof(ctypes.c_char.from_buffer(block))
        _call_windows("VirtualAlloc", address, len(block), 0x80000, 4)  # MEM_RESET
        _call_windows("VirtualUnlock", address, len(block))  # takes pages that are not locked out of the working set
    else:
        block.madvise(mmap.MADV_DONTNEED if sys.platform == "linux" else mmap.MADV_FREE)


def read_physical_memory_B() -> int:
    """Return the machine's memory."""
    if not IS_WINDOWS:
        return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    status = (ctypes.c_uint64 * 8)(64)  # MEMORYSTATUSEX: its length, the total, and six other sizes
    _call_windows("GlobalMemoryStatusEx", status)
    return int(status[1])


def read_peak_memory_B(*, of_children: bool = False) -> int:
    """Return the largest resident set of this process, or, except on Windows, of its children that have ended."""
    if IS_WINDOWS:
        counters = (ctypes.c_uint64 * 9)()  # PROCESS_MEMORY_COUNTERS: two short fields, the peak, and seven other sizes
        _call_windows("K32GetProcessMemoryInfo", -1, counters, ctypes.sizeof(counters))
        return int(counters[1])
    import resource

    usage = resource.getrusage(resource.RUSAGE_CHILDREN if of_children else resource.RUSAGE_SELF)
    return usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def create_memory_file(label: str) -> int:
    """Return a descriptor from ``memfd_create``. Raises OSError, or AttributeError without Linux."""
    if hasattr(os, "memfd_create") or sys.platform != "linux":
        return os.memfd_create(label)
    # conda's Python is built for a C library that lacks the function.
    if (descriptor := int(ctypes.CDLL(None, use_errno=True).memfd_create(label.encode(), 1))) < 0:  # MFD_CLOEXEC
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


# -- files -------------------------------------------------------------------------------------------------------------

#: The errors of a lock that another process holds; any other error comes from a file system without locks.
_HELD_ERRORS = (errno.EWOULDBLOCK, errno.EACCES)
_LOCK_POLL_S = 0.05
#: Windows lets no other process read a locked byte, so this one lies beyond any content.
_LOCKED_BYTE = 2**30
#: How long a reader such as ``manyhands watch`` or a virus scanner may keep Windows from renaming a file.
RENAME_TIMEOUT_S = 5.0


def lock_file(fd: int, *, shared: bool = False, timeout_s: float = 0.0) -> bool:
    """Lock an open file until it is closed; return False if another holds it for longer than ``timeout_s``.

    Raises OSError on a file system without locks. On Windows a shared lock is exclusive, too. This is not filelock's
    `FileLock`, because that installs an audit hook, which slows every ``id()`` of the process that trains.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            _lock_at_once(fd, shared)
            return True
        except OSError as e:
            if e.errno not in _HELD_ERRORS:
                raise
        if time.monotonic() >= deadline:
            return False
        time.sleep(_LOCK_POLL_S)


def _lock_at_once(fd: int, shared: bool) -> None:
    if sys.platform == "win32":
        import msvcrt

        os.lseek(fd, _LOCKED_BYTE, os.SEEK_SET)
        try:
            msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)
        finally:
            os.lseek(fd, 0, os.SEEK_SET)
    else:
        import fcntl

        fcntl.flock(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


def open_locked(path: Path) -> int | None:
    """Create or open a file and lock it, if its file system can. Return the descriptor; None if another holds it."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    with contextlib.suppress(OSError):
        if not lock_file(fd):
            os.close(fd)
            return None
    return fd


def retry_while_open(rename: Callable[[Path], object], target: Path) -> None:
    """Call a path's ``rename`` or ``replace``. Windows rejects that while either is open, so there it is repeated."""
    deadline = time.monotonic() + RENAME_TIMEOUT_S
    while IS_WINDOWS and time.monotonic() < deadline:
        with contextlib.suppress(PermissionError):
            rename(target)
            return
        time.sleep(0.02)
    rename(target)


def replace_link(link: str, folder: str) -> None:
    """Move a folder to the place of a link. On Linux no other process sees that place empty."""
    exchange = getattr(ctypes.CDLL(None), "renameat2", lambda *_: -1)
    if exchange(-100, os.fsencode(link), -100, os.fsencode(folder), 2) == 0:  # AT_FDCWD, RENAME_EXCHANGE
        os.unlink(folder)
    else:
        os.unlink(link)
        os.rename(folder, link)


def link_folder(link: Path, folder: Path) -> None:
    """Make or replace a link to a folder below the link's own. Windows lets every user make only a junction."""
    if sys.platform == "win32":
        import _winapi

        with contextlib.suppress(FileNotFoundError):
            link.rmdir()
        _winapi.CreateJunction(str(folder.absolute()), str(link))
    else:
        new_link = link.with_name(f".{link.name}-new")
        new_link.unlink(missing_ok=True)
        new_link.symlink_to(folder.relative_to(link.parent), target_is_directory=True)
        new_link.replace(link)


def encode_for_c(path: Path) -> bytes:
    """Return a path as C's ``open`` needs it. On Windows that is the ANSI code page, or the folder's short name."""
    if not IS_WINDOWS:
        return os.fsencode(path)
    short = ctypes.create_unicode_buffer(2**15)
    _call_windows("GetShortPathNameW", str(path.parent), short, len(short))
    return os.path.join(short.value or path.parent, path.name).encode("mbcs")


def read_descriptor_path(fd: int) -> str:
    """Return the path of an open file or folder, on Linux and macOS."""
    if sys.platform == "darwin":
        import fcntl

        return os.fsdecode(fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(1024)).partition(b"\0")[0])
    else:
        return os.readlink(f"/proc/self/fd/{fd}")


def read_at(fd: int, into: memoryview, offset: int) -> None:
    """Fill a buffer from a file, without using the position that other processes share."""
    if IS_WINDOWS:
        with mmap.mmap(fd, 0, access=mmap.ACCESS_READ) as pages:
            into[:] = memoryview(pages)[offset : offset + len(into)]
        return
    while into:
        count = os.preadv(fd, [into], offset)
        into, offset = into[count:], offset + count


# -- processes ---------------------------------------------------------------------------------------------------------

#: Whether a process that has imported torch may fork. On macOS torch loads Objective-C's runtime, which may abort the
#: child of a process that has ever had a second thread.
CAN_FORK = sys.platform not in ("win32", "darwin")
#: How multiprocessing starts workers.
START_METHOD = "forkserver" if CAN_FORK else "spawn"
#: Which of gloo's transports torch is built with (``GlooDeviceFactory.cpp``).
GLOO_USES_LIBUV = IS_WINDOWS or os.uname().sysname == "Darwin"


def export_descriptor(fd: int) -> Any:
    """Return what a starting process gives to `import_descriptor`. Call it while that process is being pickled."""
    from multiprocessing import reduction

    if sys.platform == "win32":
        import msvcrt

        return reduction.DupHandle(msvcrt.get_osfhandle(fd), 0x120089)  # FILE_GENERIC_READ
    else:
        return reduction.DupFd(fd)


def import_descriptor(exported: Any) -> int:
    """Return this process's descriptor of a file from `export_descriptor`."""
    if sys.platform == "win32":
        import msvcrt

        return msvcrt.open_osfhandle(exported.detach(), os.O_RDONLY)
    else:
        return int(exported.detach())


class _PipeSelector(selectors.SelectSelector):
    """Waits for the pipes of multiprocessing on Windows, whose ``select`` takes only sockets."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        from multiprocessing.connection import wait

        keys: dict[Any, selectors.SelectorKey] = {key.fileobj: key for key in self.get_map().values()}
        try:
            return [(keys[pipe], selectors.EVENT_READ) for pipe in wait(list(keys), timeout)] if keys else []
        except InterruptedError:  # by a Ctrl-C whose handler has returned
            return []


def make_pipe_selector() -> selectors.BaseSelector:
    """Return a selector for the connections of multiprocessing."""
    return _PipeSelector() if IS_WINDOWS else selectors.DefaultSelector()


def tie_to_this_process(pid: int) -> contextlib.ExitStack:
    """On Windows, end a process and its later children when the result is closed or this process ends in any way."""
    tie = contextlib.ExitStack()
    if IS_WINDOWS and (job := _call_windows("CreateJobObjectW", None, None, result=ctypes.c_void_p)):
        tie.callback(_call_windows, "CloseHandle", job)
        limits = (ctypes.c_uint64 * 18)(0, 0, 0x2800)  # KILL_ON_JOB_CLOSE, and BREAKAWAY_OK for those that ask
        _call_windows("SetInformationJobObject", job, 9, limits, ctypes.sizeof(limits))
        process = _call_windows("OpenProcess", 0x101, 0, pid, result=ctypes.c_void_p)
        _call_windows("AssignProcessToJobObject", job, process)
        _call_windows("CloseHandle", process)
    return tie


def replace_process(words: Sequence[str], variables: Mapping[str, str]) -> int:
    """Become another program. Windows cannot, so there this waits for the program and returns its exit status."""
    if not IS_WINDOWS:
        os.execve(words[0], list(words), variables)
    return run_in_foreground(words, variables)


def run_in_foreground(words: Sequence[str], variables: Mapping[str, str]) -> int:
    """Run a program that gets this process's files and requests to end. Return its exit status, as a shell would."""
    with contextlib.ExitStack() as stack:
        # The terminal sends Ctrl-C to the program, too.
        stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, lambda *_: None))
        process = stack.enter_context(subprocess.Popen(words, env=variables, close_fds=IS_WINDOWS))
        stack.enter_context(tie_to_this_process(process.pid))
        names = ["SIGTERM"] if IS_WINDOWS else ["SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"]
        for number in (signal.Signals[x] for x in names + ["SIGINT", "SIGQUIT"] * (not _is_in_foreground())):
            if signal.getsignal(number) is not signal.SIG_IGN:
                stack.callback(signal.signal, number, signal.signal(number, lambda n, _: process.send_signal(n)))
        status = process.wait()
    return ctypes.c_int32(status).value if IS_WINDOWS else status if status >= 0 else 128 - status


def _is_in_foreground() -> bool:
    """Return whether the keys of a terminal signal this process's group."""
    if IS_WINDOWS:
        return True
    with contextlib.suppress(OSError), open(os.ctermid(), "rb", 0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def discard_standard_output() -> None:
    """Drop all that this process prints from now on, in Python or C."""
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 1)
    if IS_WINDOWS:  # where the stream of a console can write to nothing else
        stream = os.fdopen(1, "w", encoding="utf-8", errors="replace", closefd=False)
        vars(sys).update(stdout=stream, __stdout__=stream)


def lead_process_group() -> None:
    """Take this process and its later children out of the terminal's group, so that `signal_group` reaches them all."""
    if IS_WINDOWS:
        return
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    for number in (signal.SIGTTIN, signal.SIGTTOU):  # they would stop a group that uses the terminal in the background
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])


def leave_terminal() -> None:
    """Give up the controlling terminal, so that a group in the background can still use it as its standard streams.

    A new session would do the same, but its leader may not call ``setpgrp``.
    """
    if sys.platform != "win32" and os.getsid(0) != os.getpid():
        import fcntl
        import termios

        with contextlib.suppress(OSError), open(os.ctermid(), "rb", 0) as terminal:
            fcntl.ioctl(terminal, termios.TIOCNOTTY)


def signal_group(pid: int, name: str) -> None:
    """Signal the group that a process leads, if any. On Windows the console and `tie_to_this_process` do that."""
    if not IS_WINDOWS:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.Signals[name])

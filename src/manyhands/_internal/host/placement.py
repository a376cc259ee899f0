"""Give each worker on a machine cores of its own, within one NUMA node where its threads fit into one.

With ``OMP_PROC_BIND``, loading OpenMP binds the main thread to its first CPU, and children inherit that.
So a worker has to take its share before it imports torch. Only Linux has these calls.
"""

import contextlib
import ctypes
import itertools
import os
import sys
from collections.abc import Collection, Iterator, Sequence

from manyhands._internal.grouping import group_by
from manyhands._internal.host import system
from manyhands._internal.host.system import Core
from manyhands._internal.host.variables import set_variables

#: The variables that make an OpenMP runtime bind its threads.
BINDING_VARIABLES = "OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY", "KMP_AFFINITY"
#: The CPUs of all workers, once this process has taken its share of them.
_divided: set[int] = set()


def is_binding_requested() -> bool:
    """Return whether the user has asked OpenMP to bind its threads."""
    return not _is_binding_refused() and any(map(os.environ.get, BINDING_VARIABLES))


def _is_binding_refused() -> bool:
    return os.environ.get("OMP_PROC_BIND", "").lower() == "false"


def hide_binding() -> contextlib.AbstractContextManager[None]:
    """Load OpenMP for forked workers inside the block. It would otherwise fix the same CPUs for the threads of all."""
    return set_variables(dict.fromkeys(BINDING_VARIABLES))


def read_allowed_cpus(pid: int = 0) -> frozenset[int]:
    """Return the logical CPUs of a process. For this one, they are those from before OpenMP or `take_share`."""
    if not hasattr(os, "sched_getaffinity"):
        return frozenset(range(os.cpu_count() or 1))
    return frozenset(os.sched_getaffinity(pid)).union(() if pid else _divided or _iter_openmp_cpus())


def _iter_openmp_cpus() -> Iterator[int]:
    if is_binding_requested() and (torch := sys.modules.get("torch")) and torch.__file__:
        with contextlib.suppress(OSError, AttributeError):  # a build without OpenMP, or one that is still loading
            library = os.path.join(os.path.dirname(torch.__file__), "lib", "libtorch_cpu.so")
            runtime = ctypes.CDLL(None)
            runtime = runtime if hasattr(runtime, "omp_get_num_places") else ctypes.CDLL(library, os.RTLD_NOLOAD)
            for place in range(runtime.omp_get_num_places()):
                runtime.omp_get_place_proc_ids(place, ids := (ctypes.c_int * runtime.omp_get_place_num_procs(place))())
                yield from ids


def divide_cores(cores: Sequence[Core], workers: int, threads: int) -> list[list[Core]]:
    """Return disjoint shares of at least ``threads`` cores; nothing if there are too few.

    The shares cover all cores, so that loaders' processes find room, and so do the workers of another command.
    """
    if workers * threads > len(cores):
        return []
    nodes = list(group_by(sorted(cores, key=lambda core: core.node), lambda core: core.node).values())
    if workers < len(nodes) or sum(len(node) // threads for node in nodes) < workers:
        return _split(list(itertools.chain(*nodes)), workers)
    counts = [0] * len(nodes)
    for _ in range(workers):
        counts[max(range(len(nodes)), key=lambda i: len(nodes[i]) / (counts[i] + 1))] += 1
    return [share for node, count in zip(nodes, counts, strict=True) if count for share in _split(node, count)]


def _split(cores: Sequence[Core], count: int) -> list[list[Core]]:
    """Divide the cores of each speed as equally as possible. Neighbors stay together, since they may share a cache."""
    shares: list[list[Core]] = [[] for _ in range(count)]
    turns = itertools.cycle(range(count))
    for alike in group_by(sorted(cores, key=lambda core: -core.speed), lambda core: core.speed).values():
        for core, owner in zip(alike, sorted(itertools.islice(turns, len(alike))), strict=True):
            shares[owner].append(core)
    return shares


def take_share(cpus: Collection[int], rank: int, size: int, threads: int) -> None:
    """Bind this thread, and those that it starts, to the share of ``cpus`` that belongs to one of ``size`` workers."""
    if not (cpus and hasattr(os, "sched_setaffinity")) or _is_binding_refused():
        return
    cores = system.list_linux_cores(frozenset(cpus))
    shares = divide_cores(cores, size, threads)
    if not shares and is_binding_requested():  # all would otherwise begin at the first CPU
        shares = [[cores[(r * threads + i) % len(cores)] for i in range(threads)] for r in range(size)]
    with contextlib.suppress(OSError):  # a container has taken CPUs away meanwhile
        os.sched_setaffinity(0, [cpu for core in shares[rank] for cpu in core.cpus] if shares else cpus)
        _divided.update(cpus)


def make_room(threads: int) -> None:
    """Give up this worker's share if it is too small for a new number of threads."""
    if _divided and threads > len(os.sched_getaffinity(0)):
        _give_up_share()


def leave_node() -> None:
    """Give up the share of a worker that uses a GPU if there are several NUMA nodes: the GPU may hang on another."""
    if _divided and len({core.node for core in system.list_linux_cores(frozenset(_divided))}) > 1:
        _give_up_share()


def _give_up_share() -> None:
    if not is_binding_requested():
        for thread in os.listdir("/proc/self/task"):
            with contextlib.suppress(OSError):  # it has ended
                os.sched_setaffinity(int(thread), _divided)

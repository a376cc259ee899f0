"""The base class `Transport`, which declares a communication backend's capabilities so that no code tests its name.

A new transport is one file with a class like `Shared`, and one line in the table of ``transports/__init__.py``. One
from outside the package needs no line: it is reached as ``my_pkg.module:Name``, which is also its `name`.

A transport whose workers come from a fork server has a description that imports no torch: the command line starts that
server first, so that both processes import torch at the same time.
"""

from __future__ import annotations

from abc import ABC
from collections.abc import Iterator
from enum import Enum
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from manyhands._internal.host import system
from manyhands.errors import BadInput, Problem

if TYPE_CHECKING:
    from manyhands.communication.communicator import Communicator
    from manyhands.communication.transports.common.world import World


class StartMethod(Enum):
    """How workers are started on this machine."""

    CALLER = "the caller's own process is the one worker"
    THREADS = "threads of the caller's process"
    FORKED = "processes of a fork server, which can receive live objects"
    MPIEXEC = "processes of mpiexec, which receive only text"


class UnavailableReason(NamedTuple):
    """The reason why a transport cannot run on this machine, and a suggested fix."""

    reason: str
    cure: str = ""
    broken: bool = False  # it should be available: the installation is faulty

    def __str__(self) -> str:
        return f"{self.reason}: {self.cure}" if self.cure else self.reason


class WorkerSlot(NamedTuple):
    """What a locally started worker needs to join its group: rank, size, timeout and rendezvous."""

    rank: int
    size: int
    timeout_s: float
    folder: str = ""  # this and the next are from the `Rendezvous`
    memory_fd: int = -1


class Rendezvous:
    """The launcher's side of the rendezvous, through which forked workers find each other.

    This base class does nothing, for transports that need no rendezvous.
    """

    #: A folder for this worker group alone. Workers delete it with its contents if their launcher was killed.
    folder: str = ""
    #: A file descriptor that every worker gets a copy of.
    memory_fd: int = -1

    def report_lost_rank(self, rank: int) -> bool:
        """Notify the other workers that ``rank`` has died and the job continues; return False if they cannot be
        notified.
        """
        return False

    def fail(self, rank: int) -> None:
        """Notify the other workers, where possible, that ``rank`` has died and the job has failed."""

    def get_step(self, rank: int) -> int | None:
        """Return the last training step that ``rank`` published, or None if the launcher cannot see it."""
        return None

    def close(self) -> None:
        """Free the rendezvous, once all workers have ended."""


class Transport(ABC):
    """One way to move bytes between workers. Only the class is used; it has no state."""

    name: ClassVar[str]
    start: ClassVar[StartMethod]
    #: Devices whose tensors it moves. Workers compute on the first one by default.
    devices: ClassVar[tuple[str, ...]] = ("cpu",)
    #: Workers share one copy of data that is equal on all of them.
    shares_memory: ClassVar[bool] = False
    #: Workers read and write each other's memory without the other's help.
    one_sided: ClassVar[bool] = False
    #: Operations continue while the caller computes, so that bucketed overlap can save time.
    overlaps: ClassVar[bool] = False
    #: A rank can serve others as long as they live (`Communicator.listen`), so it can be a parameter server.
    supports_server_ranks: ClassVar[bool] = False
    #: A worker can wait for a message from any rank.
    supports_recv_from_any: ClassVar[bool] = True
    #: Averaging needs buffers in a worker's memory: for its own gradient, and for parts of the others'.
    copies_gradients: ClassVar[bool] = False
    #: Ranks on several hosts can form a new group without those that are lost.
    regroups: ClassVar[bool] = False
    #: The clock is virtual: for simulations and tests, not for training.
    virtual: ClassVar[bool] = False
    #: Launchers whose ranks can use it, by the names of `launch.environment`.
    launchers: ClassVar[tuple[str, ...]] = ()
    #: `manyhands calibrate` measures how long its operations take on processor cores.
    measurable: ClassVar[bool] = False
    #: Typical seconds until a worker group has started.
    start_s: ClassVar[float] = 1.0

    # -- derived properties ----------------------------------------------------------------------------------------

    @classmethod
    def has_in_memory_servers(cls) -> bool:
        """Return whether a parameter server can live in shared or one-sided memory, without a rank of its own."""
        return cls.shares_memory or cls.one_sided

    @classmethod
    def is_single_worker(cls) -> bool:
        """Return whether the only worker is the process that starts it."""
        return cls.start is StartMethod.CALLER

    @classmethod
    def runs_in_caller(cls) -> bool:
        """Return whether workers run inside the launching process, on its own thread or on additional threads."""
        return cls.start in (StartMethod.CALLER, StartMethod.THREADS)

    @classmethod
    def uses_fork_server(cls) -> bool:
        """Return whether workers come from the fork server, which takes seconds to start."""
        return cls.start is StartMethod.FORKED

    @classmethod
    def has_process_per_worker(cls) -> bool:
        """Return whether each worker has its own process, and so its own random generators of Python and NumPy."""
        return cls.start is not StartMethod.THREADS

    @classmethod
    def has_concurrent_threads(cls) -> bool:
        """Return whether workers are concurrent threads, which share torch's random generator and open files."""
        return cls.start is StartMethod.THREADS and not cls.virtual

    @classmethod
    def may_fork(cls) -> bool:
        """Return whether workers may start processes of their own, to load samples."""
        return cls.start in (StartMethod.CALLER, StartMethod.FORKED)

    @classmethod
    def accepts_live_objects(cls) -> bool:
        """Return whether live models, data and callbacks can be passed to the workers."""
        return cls.start is not StartMethod.MPIEXEC

    # -- questions asked while planning ----------------------------------------------------------------------------

    @classmethod
    def find_problem(cls, workers: int, *, gpus: int, shared_memory: bool) -> Problem | None:
        """Return why this transport cannot run ``workers`` workers on a machine with the given resources, or None."""
        missing = cls.get_unsupported_os_reason()
        return None if missing is None else Problem(f"transport={cls.name}", f"{missing.reason}.", f"{missing.cure}.")

    @classmethod
    def get_unsupported_os_reason(cls) -> UnavailableReason | None:
        """Return why this operating system cannot start the transport's workers, or None if it can."""
        if cls.start is StartMethod.MPIEXEC and system.IS_WINDOWS:
            return UnavailableReason("starting mpiexec needs Linux or macOS", "Use WSL 2, or transport=gloo")
        return None

    @classmethod
    def notes(cls, workers: int, device: str, *, launched: bool) -> Iterator[str]:
        """Yield this transport's caveats for the user; ``launched`` means an external launcher started the workers."""
        return iter(())

    @classmethod
    def get_unavailable_reason(cls) -> UnavailableReason | None:
        """Return why the transport cannot run on this machine, or None if it seems to work."""
        return None

    # -- connecting workers: `start` decides which of these is used ------------------------------------------------

    @classmethod
    def world(cls, size: int, *, timeout_s: float) -> World[Any]:
        """Create the `World` that runs all workers inside the caller's process."""
        raise NotImplementedError(f"{cls.name} starts no workers inside the caller's process")

    @classmethod
    def rendezvous(cls, size: int) -> Rendezvous:
        """Create the rendezvous for workers of a fork server, in the process that starts them."""
        return Rendezvous()

    @classmethod
    def join(cls, seat: WorkerSlot) -> Communicator:
        """Create this process's communicator, in a worker that manyhands has started."""
        raise NotImplementedError(f"{cls.name} starts no processes")

    @classmethod
    def join_launcher(cls, *, timeout_s: float) -> Communicator:
        """Create this process's communicator, in a worker that one of `launchers` has started."""
        raise BadInput(f"transport {cls.name}: a launcher cannot start its workers. Start without a launcher.")


def validate_transport(transport: Any, name: str) -> type[Transport]:
    """Return ``transport`` if it is a `Transport` subclass that can start workers, else raise `BadInput`."""
    if not (isinstance(transport, type) and issubclass(transport, Transport)):
        raise BadInput(f"transport {name}: it must be a subclass of manyhands.extend.Transport, not {transport!r}.")
    if not isinstance(getattr(transport, "start", None), StartMethod):
        raise BadInput(f"transport {name}: it must say how workers are started, for instance start = Start.FORKED.")
    needed = "world" if transport.runs_in_caller() else "join"
    if getattr(transport, needed).__func__ is getattr(Transport, needed).__func__:
        raise BadInput(f"transport {name}: its workers are {transport.start.value}, so it must define {needed}().")
    return transport

"""The transports, which implement `Communicator`: from a single worker to a cluster, and `simulated` in virtual time.

The in-process transports share `common`. Those that wrap another library share `external`, and gloo and nccl also
`torch_distributed`.
"""

from manyhands._internal.registry import Catalogue
from manyhands.communication.transport import Transport, checked

transports = Catalogue(
    "transport",
    {
        "single": "manyhands.communication.transports.single:Single",
        "threads": "manyhands.communication.transports.threads:Threads",
        "shared": "manyhands.communication.transports.shared:Shared",
        "gloo": "manyhands.communication.transports.gloo:Gloo",
        "nccl": "manyhands.communication.transports.nccl:Nccl",
        "mpi": "manyhands.communication.transports.mpi:Mpi",
        "simulated": "manyhands.communication.transports.simulated:Simulated",
    },
)

#: ``auto`` takes the first of these that works for the number of workers and the machine.
AUTOMATIC = ("single", "nccl", "shared", "gloo", "threads")
#: The transport whose only worker is the calling process.
ALONE = "single"
#: The transport whose ranks run in virtual time.
SIMULATED = "simulated"


def transport_named(name: str) -> type[Transport]:
    """Return the transport called ``name``, or the one at ``my_pkg.module:Name``."""
    return checked(transports.load(name), name)


def processes() -> list[str]:
    """List the transports in `AUTOMATIC` that connect CPU processes, the fastest first."""
    kinds = {name: transport_named(name) for name in AUTOMATIC}
    return [name for name, kind in kinds.items() if not kind.in_caller() and "cpu" in kind.devices]


def between_processes() -> str:
    """Return the first of `processes` that works on this machine."""
    known = processes()
    return next((name for name in known if transport_named(name).missing() is None), known[-1])


def default() -> str:
    """Return the transport that ``auto`` selects for several CPU workers on this machine."""
    name = between_processes()
    return AUTOMATIC[-1] if transport_named(name).unstartable() else name


def measurable() -> list[str]:
    """Return the transports that `manyhands calibrate` measures, those between processes first."""
    names = [name for name in transports if transport_named(name).measurable]
    return sorted(names, key=lambda name: transport_named(name).in_caller())

"""The transports, from a single worker to a cluster; `simulated` runs in virtual time.

- `exchange`, `events`, `world` and `inprocess` are shared by the transports inside one process.
- `external` is shared by those that use another library, and `torch_distributed` by gloo and nccl.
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
    """The transport called ``name``, or the one at ``my_pkg.module:Name``."""
    return checked(transports.load(name), name)


def processes() -> list[str]:
    """The transports in `AUTOMATIC` between processes that compute on CPU cores, the fastest first."""
    kinds = {name: transport_named(name) for name in AUTOMATIC}
    return [name for name, kind in kinds.items() if not kind.in_caller() and "cpu" in kind.devices]


def between_processes() -> str:
    """The first of `processes` that works on this machine."""
    known = processes()
    return next((name for name in known if transport_named(name).missing() is None), known[-1])


def default() -> str:
    """What ``auto`` takes for several workers on this machine's cores."""
    name = between_processes()
    return AUTOMATIC[-1] if transport_named(name).unstartable() else name


def measurable() -> list[str]:
    """The transports that `manyhands calibrate` measures, those between processes first."""
    names = [name for name in transports if transport_named(name).measurable]
    return sorted(names, key=lambda name: transport_named(name).in_caller())

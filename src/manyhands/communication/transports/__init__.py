"""The transports, which implement `Communicator`: from a single worker to a cluster, and `simulated` in virtual time.

The in-process transports share `common`. Those that wrap another library share `external`, and gloo and nccl also
`torch_distributed`.

A tree is an all-reduce algorithm, so it belongs to a transport and is no strategy.
"""

from manyhands._internal.registry import Registry
from manyhands.communication.transport import Transport, validate_transport

transports = Registry(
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
AUTO_ORDER = ("single", "nccl", "shared", "gloo", "threads")
#: The transport whose only worker is the calling process.
SINGLE_WORKER = "single"
#: The transport whose ranks run in virtual time.
SIMULATED = "simulated"


def get_transport(name: str) -> type[Transport]:
    """Return the transport called ``name``, or the one at ``my_pkg.module:Name``."""
    return validate_transport(transports.load(name), name)


def list_process_transports() -> list[str]:
    """List the transports in `AUTO_ORDER` that connect CPU processes, the fastest first."""
    kinds = {name: get_transport(name) for name in AUTO_ORDER}
    return [name for name, kind in kinds.items() if not kind.runs_in_caller() and "cpu" in kind.devices]


def choose_process_transport() -> str:
    """Return the fastest transport between CPU processes that is available here; the slowest one if none is."""
    known = list_process_transports()
    return next((name for name in known if get_transport(name).get_unavailable_reason() is None), known[-1])


def choose_default_transport() -> str:
    """Return the transport that ``auto`` selects for several CPU workers on this machine."""
    name = choose_process_transport()
    return AUTO_ORDER[-1] if get_transport(name).get_unsupported_os_reason() else name


def list_measurable_transports() -> list[str]:
    """Return the transports that `manyhands calibrate` measures, those between processes first."""
    names = [name for name in transports if get_transport(name).measurable]
    return sorted(names, key=lambda name: get_transport(name).runs_in_caller())

"""Compare the software of hosts, and decide how many workers each one starts."""

from collections.abc import Sequence
from dataclasses import dataclass

from manyhands.errors import BadInput
from manyhands.launch.hosts.channel import PROTOCOL
from manyhands.launch.hosts.connection import HostConnection, HostProblem
from manyhands.version import VERSION


@dataclass(frozen=True)
class WorkerRequest:
    """What a command's options say about the number of its ranks.

    total     the ranks on all hosts, if an option fixes them; ``option`` names it
    limit     the most that make sense by default; every host gets one nevertheless
    threads   the cores that each rank needs
    least     the fewest on which the plan works
    """

    total: int | None = None
    option: str = "--workers"
    limit: int | None = None
    threads: int = 1
    uses_gpus: bool = True
    least: int = 1


def check_own_version(host: HostConnection) -> None:
    """Raise `HostProblem` unless a host has this version of manyhands."""
    if host.facts.manyhands != VERSION:
        raise HostProblem(
            host.name,
            f"it has manyhands {host.facts.manyhands} in {host.facts.executable}, but this machine has {VERSION}. "
            "Install the same version on both, or name another Python in a host file, with python=.",
        )
    if host.facts.protocol != PROTOCOL:
        raise HostProblem(
            host.name,
            f"it has another revision of manyhands {VERSION} in {host.facts.executable}. Install the same on both.",
        )


def compare_software(host: HostConnection, first: HostConnection) -> list[str]:
    """Raise `HostProblem` if two hosts cannot train together; return the differences that deserve a warning.

    Releases of torch differ in their protocols and kernels. Its patches and builds, and versions of Python, mix.
    """
    own, other = host.facts, first.facts
    if _get_release(own.torch) != _get_release(other.torch):
        raise HostProblem(
            host.name,
            f"it has torch {own.torch}, but {first.name} has {other.torch}. Install the same release on both: "
            f'{own.executable} -m pip install "torch=={_get_release(other.torch)}.*"',
        )
    warnings = []
    if _get_release(own.python) != _get_release(other.python):
        warnings.append(f"host {host.name} has Python {own.python}, but {first.name} has {other.python}")
    if own.source != other.source:
        warnings.append(f"hosts {host.name} and {first.name} have manyhands {VERSION} from different revisions")
    return warnings


def _get_release(version: str) -> str:
    return ".".join(version.split(".")[:2])


def check_total(fixed: Sequence[int | None], request: WorkerRequest) -> None:
    """Raise `BadInput` if the hosts, with their ``fixed`` numbers of workers, cannot have the requested total."""
    least = sum(count or 1 for count in fixed)
    if request.total is not None and (request.total < least or (request.total > least and all(fixed))):
        raise BadInput(
            f"{request.option} asks for {request.total} workers, but --hosts for {'' if all(fixed) else 'at least '}"
            f"{least}. Make them agree; --hosts a:2,b:4 alone sets the number on each host."
        )


def spread_workers(fixed: Sequence[int | None], capacities: Sequence[int], request: WorkerRequest) -> list[int]:
    """Return each host's number of ranks: its ``fixed`` one, or a part of the total in proportion to its capacity.

    >>> spread_workers([None, None, 3], [8, 4, 2], WorkerRequest(limit=9))
    [4, 2, 3]
    """
    counts = [count or 1 for count in fixed]
    free = [index for index, count in enumerate(fixed) if count is None]
    full = sum(count or capacity for count, capacity in zip(fixed, capacities, strict=True))
    total = request.total or max(request.least, full if request.limit is None else min(full, request.limit))
    while free and sum(counts) < total:
        counts[min(free, key=lambda index: (counts[index] + 1) / capacities[index])] += 1
    return counts

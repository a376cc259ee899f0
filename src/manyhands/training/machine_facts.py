"""What a plan takes from the machines on which its ranks run."""

import dataclasses
import logging

import torch

from manyhands._internal.host import cpus
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.shared import Shared
from manyhands.launch import environment
from manyhands.training.plan import PlanEnvironment, ResolvedPlan

log = logging.getLogger("manyhands.api")


def collect_machine_environment(*, nodes: int | None = None) -> PlanEnvironment:
    """Collect the machine properties that plans are checked against: cores, GPUs, memory and any external launcher."""
    started = environment.detect_launcher() if nodes is None else None
    return PlanEnvironment(
        cores=cpus.count_usable_cores(),
        physical_cores=cpus.count_physical_cores(),
        gpus=torch.cuda.device_count() if torch.cuda.is_available() else 0,
        shared_memory=Shared.get_unavailable_reason() is None,
        launched=started.size if started else None,
        launcher=started.launcher if started else None,
        memory_B=environment.get_memory_B() if nodes is None else None,
        nodes=nodes,
        host_ranks=started.local_size if started else None,
        host_cores=environment.count_host_cores(started) if started else None,
    )


def equalize_threads(plan: ResolvedPlan, comm: Communicator, *, is_asked: bool = False) -> ResolvedPlan:
    """Return the plan with the fewest threads that any rank has chosen for its host. Collective.

    The rounding of a sum depends on the number of threads, so replicas could otherwise drift apart. Rank 0 warns if
    that leaves half of a host's cores idle or more, unless its own number ``is_asked`` for.
    """
    threads = torch.zeros(comm.size, dtype=torch.int64)
    threads[comm.rank] = plan.threads
    with comm.count_as("control"):
        comm.all_reduce(threads).wait()
    fewest, most = int(threads.min()), int(threads.max())
    if comm.rank == 0 and most >= 2 * fewest and plan.device == "cpu" and not is_asked:
        log.warning(
            "all ranks use %d thread%s, though rank %d has cores for %d. Start %d times as many ranks on its host",
            *(fewest, "s" * (fewest > 1), int(threads.argmax()), most, most // fewest),
        )
    return dataclasses.replace(plan, threads=fewest)

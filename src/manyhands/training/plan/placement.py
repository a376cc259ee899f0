"""Choose a plan's number of workers, device, transport and mesh."""

import difflib
import itertools
from collections.abc import Iterator

from manyhands._internal.host import system
from manyhands._internal.number_checks import MAX_WORKERS_IN_PROCESS, is_int_at_least
from manyhands.communication import get_transport, transports
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.communication.topology import Mesh
from manyhands.communication.transport import Transport
from manyhands.communication.transports import AUTO_ORDER, SIMULATED, SINGLE_WORKER
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import PlanContext
from manyhands.parallel.partitions import partitions
from manyhands.training.plan.context import DEVICES, PlanEnvironment, ProblemList, get_worker_overhead_B
from manyhands.training.plan.description import Plan, ResolvedPlan, parse_strategy
from manyhands.training.plan.engines import AUTO
from manyhands.training.plan.shares import parse_proportions

#: How many meshes that would fit are listed in a message.
MAX_SUGGESTED_MESHES = 6
#: By default no worker gets fewer samples of a batch: more workers would add to every exchange, and save little.
MIN_SAMPLES_PER_WORKER = 16
#: The workers of a plan that is meant for several, and learns differently on each number of them.
FIXED_WORKERS = 2
#: A strategy that needs more workers than this has to be given their number.
MAX_FIXED_WORKERS = 64
#: The workers and their replicas take at most this fraction of the memory. The rest is for data and activations.
WORKER_MEMORY_FRACTION = 0.5


def get_requested_transport(plan: Plan) -> type[Transport] | None:
    """Return the requested transport; None for ``auto`` and for an unknown name, which `resolve` reports."""
    try:
        return None if plan.transport == "auto" else get_transport(plan.transport)
    except BadInput:
        return None


def _get_launcher_transports(launcher: str | None) -> dict[str, type[Transport]]:
    """Return the transports by which ranks of a launcher can communicate."""
    kinds = {name: get_transport(name) for name in transports}
    return {name: kind for name, kind in kinds.items() if launcher in kind.launchers}


def check_worker_memory(plan: Plan, workers: int, facts: PlanEnvironment, problems: ProblemList) -> None:
    """Reject more worker processes than fit into memory, before counting model and data."""
    requested = get_requested_transport(plan)
    in_caller = requested is not None and not requested.has_process_per_worker()
    if in_caller and facts.nodes is None and workers > MAX_WORKERS_IN_PROCESS:
        rule = f"at most {MAX_WORKERS_IN_PROCESS:,} workers run in one process."
        problems.add(f"workers={workers} with transport={plan.transport}", rule, f"E.g. workers={facts.cores}.")
    overhead_B = get_worker_overhead_B()
    if facts.memory_B is None or in_caller or workers * overhead_B <= facts.memory_B:
        return
    problems.add(
        f"workers={workers}",
        f"a worker process takes {overhead_B // 10**6} MB before it holds any model, and this machine has "
        f"{facts.memory_B / 1e9:.3g} GB.",
        f"Use workers={facts.memory_B // overhead_B} at most; more than one per core ({facts.cores}) is not faster.",
    )


def choose_worker_count(plan: Plan, facts: PlanEnvironment, problems: ProblemList) -> int:
    """Return the number of workers: from the plan, the launcher or the mesh, else the default for its device."""
    if plan.workers is not None and not is_int_at_least(plan.workers, 1):
        problems.add(
            f"workers={plan.workers!r}", "the number of workers is an integer of at least 1.", "E.g. workers=2."
        )
        return 1
    if facts.launched is not None:
        return _count_launched_workers(plan, facts.launched, str(facts.launcher), problems)
    if plan.workers is not None:
        check_worker_memory(plan, plan.workers, facts, problems)
        return plan.workers
    if isinstance(plan.mesh, Mesh):
        if facts.starts:
            check_worker_memory(plan, plan.mesh.size, facts, problems)
        return plan.mesh.size
    requested = get_requested_transport(plan)
    if requested is not None and requested.is_single_worker():
        return 1
    if facts.mixes_samples or choose_device(plan, facts, facts.gpus, ProblemList(), []) == "cpu":
        return count_default_workers(plan, facts)
    # A single GPU does not turn a plan that is made for several cores into one worker.
    needs_cpu = plan.device == plan.transport == "auto" and _find_reason_for_cpu(plan, 2)
    return count_default_workers(plan, facts) if needs_cpu else facts.gpus


def _find_reason_for_cpu(plan: Plan, workers: int) -> str:
    """Return the part of a plan that keeps ``device=auto`` on the CPU; empty if there is none."""
    strategy = parse_strategy(plan.strategy)
    if plan.engine == "native":
        return "engine=native"
    if (compress := plan.compress or strategy.compressor_spec) not in ("none", "auto"):
        return f"compress={compress}"
    kind = get_transport(_choose_auto_transport(PlanEnvironment(cores=workers, gpus=workers), workers, "cuda", []))
    setting = PlanContext(workers, kind.name, kind.shares_memory, elementwise=True, stateless=True)
    is_rejected = any(kind.name in problem.asked for problem in strategy.problems(setting))
    return str(strategy) if strategy.gpu_unsupported_reason or is_rejected else ""


def _count_launched_workers(plan: Plan, launched: int, launcher: str, problems: ProblemList) -> int:
    """Return the number of ranks that a launcher started, without the servers."""
    usable = _get_launcher_transports(launcher)
    kinds = [usable[plan.transport]] if plan.transport in usable else usable.values()
    in_memory = all(kind.has_in_memory_servers() for kind in kinds)
    servers = parse_strategy(plan.strategy).count_server_ranks(in_memory=in_memory) if launched > 1 else 0
    rule = "under a launcher every rank is one worker."
    if servers:
        rule = f"under a launcher every rank is one worker, except the last {servers}, which are servers."
    if servers >= launched:
        problems.add(
            f"{plan.strategy} under {launcher}, which started {launched} ranks",
            rule,
            f"Start {(plan.workers or 1) + servers} ranks or more.",
        )
        return 1
    if plan.workers is not None and plan.workers + servers != launched:
        problems.add(
            f"workers={plan.workers} under {launcher}, which started {launched}",
            rule,
            f"Leave workers out, or start {plan.workers + servers} ranks.",
        )
    return launched - servers


def count_server_ranks(plan: ResolvedPlan) -> int:
    """Return the number of servers: ranks that a plan has beyond its workers."""
    return plan.strategy.count_server_ranks(in_memory=get_transport(plan.transport).has_in_memory_servers())


def choose_device(plan: Plan, facts: PlanEnvironment, workers: int, problems: ProblemList, notes: list[str]) -> str:
    """Return the device on which a plan trains: ``cpu`` or ``cuda``.

    With ``auto``, GPUs are used by the nccl transport. If the transport is ``auto`` too, they are also used by a single
    worker and if there is one for every worker, unless the plan would be rejected there.
    """
    if facts.nodes is not None:  # a simulation computes on the CPU
        return "cpu"
    if plan.device == "cuda" and not facts.gpus:
        problems.add(
            "device=cuda",
            "torch sees no CUDA device here.",
            "Use device=cpu; `manyhands doctor` shows what torch sees.",
        )
    if not facts.gpus or plan.device not in DEVICES:
        return "cpu"
    if plan.device != "auto":
        return plan.device
    requested = get_requested_transport(plan)
    if requested is not None and requested.devices[0] == "cuda":
        return "cuda"
    if requested is None and (reason := _find_reason_for_cpu(plan, workers)):
        notes.append(f"this run trains on the CPU, not on a GPU, because of {reason}")
        return "cpu"
    enough = workers <= facts.gpus
    if facts.launched is not None:
        enough = any("cuda" in kind.devices for kind in _get_launcher_transports(facts.launcher).values())
    if requested is None and (workers == 1 or enough):
        return "cuda"
    notes.append(
        f"{workers} workers on {facts.gpus} GPUs train on the CPU: GPUs are used only by transport=nccl, which needs "
        "one for every worker, or by a single worker"
    )
    return "cpu"


def choose_transport(
    plan: Plan, facts: PlanEnvironment, workers: int, device: str, problems: ProblemList, notes: list[str]
) -> str:
    """Return the requested transport if it works here; for ``auto``, the fastest that does."""
    requested = get_requested_transport(plan)
    if facts.nodes is not None:
        if requested is not None and not requested.virtual:
            problems.add(
                f"transport={plan.transport} in a simulation",
                "a simulation computes the time of each transfer from the links of the cluster.",
                "Leave transport out, and choose a cluster.",
            )
        return SIMULATED
    if requested is not None and requested.virtual:
        problems.add(
            f"transport={plan.transport}",
            "this transport runs in virtual time and cannot train.",
            f"Use transport=auto; only `simulate` and tests run on {plan.transport}.",
        )
    name = plan.transport
    if facts.launched is not None:
        name = _choose_launcher_transport(plan, requested, facts, device, problems)
    elif requested is None:
        name = _choose_auto_transport(facts, workers, device, notes)
    elif (problem := requested.find_problem(workers, gpus=facts.gpus, shared_memory=facts.shared_memory)) is not None:
        problems.append(problem)
    kind = get_transport(name)
    _check_device(name, kind, plan, device, problems)
    notes.extend(kind.notes(workers, device, launched=facts.launched is not None))
    return name


def _check_device(name: str, kind: type[Transport], plan: Plan, device: str, problems: ProblemList) -> None:
    """Check that the transport and the strategy work on the device."""
    if device == "cuda" and (reason := parse_strategy(plan.strategy).gpu_unsupported_reason):
        problems.add(f"{plan.strategy} on cuda", reason, "Use device=cpu.")
    if device == "cuda" and "cuda" not in kind.devices:
        problems.add(
            f"transport={name} on cuda",
            "this transport exchanges data in host memory.",
            "Use device=cpu, or transport=nccl with a GPU for every worker.",
        )
    if plan.device == "cpu" and "cpu" not in kind.devices:
        problems.add(
            f"transport={name} on cpu",
            "this transport exchanges only data on GPUs.",
            "Use device=cuda, or transport=auto.",
        )


def _choose_auto_transport(facts: PlanEnvironment, workers: int, device: str, notes: list[str]) -> str:
    """Return the first of `AUTO_ORDER` that works for this number of workers on this machine."""
    for name in AUTO_ORDER:
        kind = get_transport(name)
        if device not in kind.devices:
            continue
        if kind.find_problem(workers, gpus=facts.gpus, shared_memory=facts.shared_memory) is None:
            break
    if device == "cpu" and not (kind.shares_memory or facts.shared_memory or system.IS_WINDOWS):
        missing = get_transport("shared").get_unavailable_reason()
        reason = missing.reason if missing else "it needs Linux"
        notes.append(f"transport=shared is not available: {reason}; this machine uses {name}")
    return name


def _choose_launcher_transport(
    plan: Plan, requested: type[Transport] | None, facts: PlanEnvironment, device: str, problems: ProblemList
) -> str:
    """Return the transport for ranks that a launcher started: the requested one, else the best for the device."""
    usable = _get_launcher_transports(facts.launcher)
    alone = facts.launched == 1
    if requested is None:
        best = min(usable, key=lambda name: (usable[name].devices[0] != device, name not in AUTO_ORDER))
        return SINGLE_WORKER if alone else best
    if facts.launcher not in requested.launchers and not (alone and requested.is_single_worker()):
        problems.add(
            f"transport={plan.transport} under {facts.launcher}",
            "ranks connect only by a transport that their launcher supports.",
            f"Use transport={' or '.join(usable)}, or start without a launcher.",
        )
    return plan.transport


def choose_mesh(plan: Plan, workers: int, problems: ProblemList) -> Mesh:
    """Return the plan's mesh, adding a ``data`` axis for the remaining workers if it has none."""
    mesh = plan.mesh if isinstance(plan.mesh, Mesh) else Mesh(data=workers)
    if "data" not in mesh and workers % mesh.size == 0:
        mesh = Mesh([("data", workers // mesh.size), *mesh.axes])
    unknown = [a for a in mesh if a not in partitions and mesh[a] > 1]
    if unknown:
        similar = difflib.get_close_matches(unknown[0], partitions, n=1)
        problems.add(
            f"{mesh} partitions along {', '.join(unknown)}",
            f"the axes that exist are {', '.join(partitions)}.",
            f"Did you mean {similar[0]}={mesh[unknown[0]]}?" if similar else f"Use data={workers}.",
        )
    if mesh.size != workers:
        problems.add(
            f"{mesh} needs {mesh.size} ranks; there are {workers}",
            "the product of a mesh's extents is the number of workers.",
            f"Meshes that fit {workers}: {'; '.join(_suggest_meshes(mesh, workers))}.",
        )
    return mesh


def _suggest_meshes(requested: Mesh, workers: int) -> list[str]:
    """Return a few meshes, as text, that fit the number of workers and use only the requested axes and ``data``.

    >>> _suggest_meshes(Mesh(pipeline=3), 4), _suggest_meshes(Mesh(data=3, tensor=2), 2)
    (['pipeline=4', 'data=2,pipeline=2', 'data=4'], ['data=2', 'tensor=2'])
    """
    axes = list(dict.fromkeys([*(a for a in requested if a in partitions), "data"]))
    shown_axes = [axis for axis in requested if axis in axes] if "data" in requested else ["data", *axes[:-1]]

    def extents(left: int, axes: int) -> Iterator[tuple[int, ...]]:
        if axes == 1:
            yield (left,)
            return
        for n in range(left, 0, -1):
            if left % n == 0:
                yield from ((n, *rest) for rest in extents(left // n, axes - 1))

    meshes = []
    for sizes in itertools.islice(extents(workers, len(axes)), MAX_SUGGESTED_MESHES):
        extent = dict(zip(axes, sizes, strict=True))
        text = ",".join(f"{axis}={extent[axis]}" for axis in shown_axes if extent[axis] > 1)
        meshes.append(text or "data=1")
    return meshes


# -- default workers ---------------------------------------------------------------------------------------------------
# The number of workers on CPUs for a plan that names none: the hardware may change the time, not what is learned.
#
# If the result depends on the number of workers, that number is fixed. Otherwise it follows the cores, the batch and
# the memory. The other cores become the workers' threads.


def count_default_workers(plan: Plan, facts: PlanEnvironment) -> int:
    """Return the most workers that divide the cores evenly, fit into memory and each get enough samples.

    >>> [count_default_workers(Plan(), PlanEnvironment(cores, batch_size=100)) for cores in (1, 2, 6, 16)]
    [1, 2, 6, 4]
    """
    if fixed := _count_fixed_workers(plan, facts):
        return fixed
    slots = max(1, facts.cores // plan.threads) if is_int_at_least(plan.threads, 1) else facts.cores
    most = 1 if facts.mixes_samples or facts.is_tiny else min(slots, facts.batch_size // MIN_SAMPLES_PER_WORKER)
    if facts.memory_B is not None:
        worker_B = get_worker_overhead_B() + (0 if plan.shard == 3 else facts.replica_B)
        most = min(most, int(WORKER_MEMORY_FRACTION * facts.memory_B / worker_B))
    workers = max((count for count in range(1, most + 1) if slots % count == 0), default=1)
    return max(workers, FIXED_WORKERS) if plan.shard else workers


def _count_fixed_workers(plan: Plan, facts: PlanEnvironment) -> int:
    """Return the fewest workers for a plan that does not learn as one process does; 0 if any number will do."""
    if proportions := parse_proportions(plan.shares):
        return len(proportions)
    strategy = parse_strategy(plan.strategy)

    def describe(workers: int) -> PlanContext:
        return PlanContext(
            workers, "shared", True, elementwise=facts.elementwise, stateless=facts.stateless, clip=facts.clip
        )

    is_lossy = plan.compress == AUTO or (plan.compress is not None and not parse_compressor(plan.compress).lossless)
    # Some strategies are exact only on a few workers, such as gossip while all are neighbors.
    if not is_lossy and all(strategy.exact(describe(count)) for count in (FIXED_WORKERS, MAX_FIXED_WORKERS)):
        return 0
    counts = range(FIXED_WORKERS, MAX_FIXED_WORKERS + 1)
    return next((count for count in counts if not strategy.problems(describe(count))), FIXED_WORKERS)

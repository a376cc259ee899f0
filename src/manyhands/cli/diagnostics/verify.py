"""Verify on this machine that many workers train as one process does, under each strategy.

A small float64 model learns from batches that no number of workers divides evenly: once with torch alone
(`train_reference_model`), and once on all workers with the strategy. Three promises are checked:

    exact       parameters equal the plain ones to 1e-12, with one worker bit for bit
    identical   all replicas hold the same bits, if the strategy guarantees that
    bytes       the bytes counted are those that `Strategy.traffic` declares

For a strategy that promises only an approximation the difference is shown, and it passes.
"""

import dataclasses
import itertools
import typing
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands import api
from manyhands._internal.number_checks import is_int_at_least
from manyhands._internal.records import JsonRecord
from manyhands._internal.reports.document import Document
from manyhands._internal.reports.table import Table
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import split_evenly
from manyhands.communication.transports import transports as known_transports
from manyhands.errors import BadInput, InvalidPlan, ManyhandsError
from manyhands.launch import environment
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Batch, PlanContext, Strategy
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies import strategies as known_strategies
from manyhands.parallel.strategies.parameter_server.server import run_servers
from manyhands.tasks.optim import optimizers
from manyhands.tasks.optim.update_rules import is_supported_by_server, rounds_by_position
from manyhands.training.machine_facts import collect_machine_environment
from manyhands.training.plan import Plan, ResolvedPlan, parse_strategy
from manyhands.training.plan.context import ProblemList
from manyhands.training.plan.placement import check_worker_memory
from manyhands.training.task import Task

STEPS = 6
BATCH_SIZE = 13
#: Float64 rounds at 1e-16; six steps of sums in another order differ by far less than this.
TOLERANCE = 1e-12
#: The job takes milliseconds; after this time something hangs.
DEADLINE_S = 60.0
_HEADER = ("strategy", "transport", "workers", "promise", "difference", "replicas", "bytes a step", "result")
_LEFT_ALIGNED = frozenset(map(_HEADER.index, ("strategy", "transport", "promise", "replicas", "result")))


@dataclass(frozen=True)
class StrategyCheck(JsonRecord):
    """The result of checking one strategy on one transport."""

    strategy: str
    transport: str
    workers: int
    promise: str = ""  # "exact", "approximate", "refused here" or, where nothing ran, ""
    difference: float = 0.0  # the largest of any parameter on any rank
    identical: bool | None = None  # None: not promised
    counted_B: float = 0.0  # per step, rank 0
    declared_B: float = 0.0
    sends_at_most: bool = False  # declared_B is an upper bound
    problem: str = ""

    _json_keys = (..., "passed")

    @property
    def passed(self) -> bool:
        """Whether the strategy met all its guarantees."""
        return not self.problem


@dataclass(frozen=True)
class VerificationReport:
    """The results of ``manyhands verify`` for all strategies and transports."""

    optimizer: str
    rows: tuple[StrategyCheck, ...]

    @property
    def passed(self) -> bool:
        """Whether at least one strategy was checked and every check passed."""
        return bool(self.rows) and all(r.passed for r in self.rows)

    def as_dict(self) -> dict[str, Any]:
        """Return the results as JSON-compatible values."""
        rows = [row.as_dict() for row in self.rows]
        return {"passed": self.passed, "optimizer": self.optimizer, "tolerance": TOLERANCE, "rows": rows}


def verify(
    *,
    workers: int | None = None,
    transports: Sequence[str] | None = None,
    strategies: Sequence[str] | None = None,
    optimizer: str = "sgd(lr=0.1)",
) -> VerificationReport | None:
    """Check that parallel training matches single-process training for each strategy (default: every variant of all)
    and transport; return the report on rank 0 and None on other ranks.

    Under torchrun or mpirun the ranks that they started are the workers.
    """
    strategy_specs = (
        [str(parse_strategy(s)) for s in strategies] if strategies else [str(s) for s in iter_strategy_variants()]
    )
    optimizers.build_probe(optimizer)
    if workers is not None and not is_int_at_least(workers, 1):
        raise BadInput(f"workers={workers}: it must be a positive integer, e.g. --workers 2.")
    if environment.detect_launcher() is not None:
        transport = (transports or ["auto"])[0]
        return _check_under_launcher(
            api.resolve_for_machine(Task(), Plan(transport=transport, workers=workers)).plan, strategy_specs, optimizer
        )
    counts = {
        name: 1 if get_transport(name).is_single_worker() else workers or 3
        for name in transports or _list_local_transports()
    }
    for name, count in counts.items():
        problems = ProblemList()
        check_worker_memory(Plan(transport=name), count, collect_machine_environment(), problems)
        if problems:
            raise InvalidPlan(problems)
    rows: list[StrategyCheck] = []
    for name, count in counts.items():
        rows += _check_on_transport(name, count, strategy_specs, optimizer)
    return VerificationReport(optimizer, tuple(rows))


def _list_local_transports() -> list[str]:
    """List the transports that work here and need only this machine's CPUs."""
    kinds = {name: get_transport(name) for name in known_transports}
    usable = {name: kind for name, kind in kinds.items() if kind.accepts_live_objects() and not kind.virtual}
    return [
        name
        for name, kind in usable.items()
        if "cpu" in kind.devices and not (kind.get_unsupported_os_reason() or kind.get_unavailable_reason())
    ]


def iter_strategy_variants(names: Iterable[str] = known_strategies) -> Iterator[Strategy]:
    """Yield the named strategies with every combination of their ``Literal`` options, except ``auto``."""
    for name in names:
        cls = known_strategies.load(name)
        hints = typing.get_type_hints(cls)
        choices = {
            f.name: [v for v in typing.get_args(hints[f.name]) if v != "auto"]
            for f in dataclasses.fields(cls)
            if typing.get_origin(hints[f.name]) is Literal
        }
        for values in itertools.product(*choices.values()):
            yield cls(**dict(zip(choices, values, strict=True)))


def _check_on_transport(
    transport: str, workers: int, strategy_specs: Sequence[str], optimizer: str
) -> list[StrategyCheck]:
    try:
        counts = [
            parse_strategy(t).count_server_ranks(in_memory=get_transport(transport).has_in_memory_servers())
            for t in strategy_specs
        ]
        servers = max(counts, default=0)
        with start_worker_group(
            transport, workers + servers, threads=1, timeout_s=DEADLINE_S / 2, allocator="plain"
        ) as group:
            results = group.run(
                f"{__name__}:run_checks_on_worker", list(strategy_specs), optimizer, servers, deadline_s=DEADLINE_S
            )[0]
    except BadInput:
        raise
    except ManyhandsError as e:  # a broken transport is a result; the next one is still checked
        return [StrategyCheck("all of them", transport, workers, problem=str(e))]
    return [StrategyCheck(**r) for r in results]


def _check_under_launcher(
    plan: ResolvedPlan, strategy_specs: Sequence[str], optimizer: str
) -> VerificationReport | None:
    if get_transport(plan.transport).is_single_worker():
        return VerificationReport(optimizer, tuple(_check_on_transport(plan.transport, 1, strategy_specs, optimizer)))
    comm = api.join_launcher(plan)
    try:
        rows = [verify_strategy(comm, parse_strategy(text), optimizer) for text in strategy_specs]
    except BaseException:
        comm.fail()
        raise
    finally:
        comm.close()
    return VerificationReport(optimizer, tuple(rows)) if comm.rank == 0 else None


def run_checks_on_worker(
    member: WorkerContext, strategy_specs: list[str], optimizer: str, servers: int
) -> list[dict[str, Any]]:
    """Check all strategies on this worker, one after the other."""
    with run_servers(member.comm, servers) as comm:
        if comm is None:
            return []
        return [dataclasses.asdict(verify_strategy(comm, parse_strategy(text), optimizer)) for text in strategy_specs]


def verify_strategy(comm: Communicator, strategy: Strategy, optimizer: str) -> StrategyCheck:
    """Train a small model with one strategy and compare it with single-process training. Collective; every rank gets
    the result, with its own byte counts.
    """
    trial = optimizers.build_probe(optimizer)
    setting = PlanContext(
        workers=comm.size,
        transport=comm.transport,
        shares_memory=get_transport(comm.transport).shares_memory,
        elementwise=optimizers.is_elementwise(trial),
        stateless=optimizers.is_stateless(trial),
        served=is_supported_by_server(trial),
        one_sided=comm.one_sided,
    )
    row = StrategyCheck(str(strategy), comm.transport, comm.size)
    n_servers = strategy.count_server_ranks(in_memory=setting.servers_in_memory)
    if strategy.problems(setting) or (n_servers and comm.servers is None):  # `train` also rejects it, with the reason
        return dataclasses.replace(row, promise="refused here")
    resolved_strategy = strategy.resolve(setting)
    device = "cpu" if "cpu" in get_transport(comm.transport).devices else "cuda"  # the transport has chosen which
    model = build_small_model().to(device)
    replica = DataReplica(
        model,
        optimizers.build(optimizer, model.parameters()),
        F.cross_entropy,
        comm,
        common=resolved_strategy.parameters == "common",
    )
    with comm.count_as("control"):
        worker = resolved_strategy.start(replica, comm)
    before_B = comm.counters.sent_B("step")
    inputs, target = (x.to(device) for x in generate_samples())
    for step, batch in enumerate(list_batch_slices()):
        comm.step = step
        lo, hi = (
            (0, BATCH_SIZE) if resolved_strategy.uses_whole_batch else split_evenly(BATCH_SIZE, comm.size)[comm.rank]
        )
        own_samples = slice(batch.start + lo, batch.start + hi)
        worker.step(Batch(inputs[own_samples], target[own_samples], hi - lo, BATCH_SIZE))
    counted_B = (comm.counters.sent_B("step") - before_B) / STEPS
    declared = [
        resolved_strategy.traffic_for_shapes(
            p.shapes, comm.get_axis_group(p.replicated_over).size, p.flat.element_size()
        )
        for p in replica.pieces
    ]
    declared_B = sum(traffic.sent_B_in(STEPS) for traffic in declared) / STEPS
    worker.synchronize()
    replicas = gather_parameters(model, comm)
    identical = all(torch.equal(replicas[0], r) for r in replicas) if resolved_strategy.identical else None
    with comm.count_as("consensus"):
        worker.finish()
    exact = resolved_strategy.exact(setting)
    difference = float(
        (gather_parameters(model, comm) - flatten_parameters(train_reference_model(optimizer, device)).cpu())
        .abs()
        .max()
    )
    comm.step = None
    row = dataclasses.replace(
        row,
        promise="exact" if exact else "approximate",
        difference=difference,
        identical=identical,
        counted_B=counted_B,
        declared_B=declared_B,
        sends_at_most=resolved_strategy.traffic_is_upper_bound,
    )
    return dataclasses.replace(row, problem=_describe_violations(row))


def _describe_violations(row: StrategyCheck) -> str:
    problems = []
    limit = TOLERANCE if row.workers > 1 or rounds_by_position() else 0.0
    if row.promise == "exact" and not row.difference <= limit:  # not >: a NaN is a failure
        problems.append(f"differs from one process by {row.difference:.1e}, but only {limit:.0e} is allowed")
    if row.identical is False:
        problems.append("the workers' replicas differ")
    if row.counted_B > row.declared_B or (row.counted_B < row.declared_B and not row.sends_at_most):
        problems.append(f"sent {row.counted_B:,.0f} B a step, but declares {row.declared_B:,.0f}")
    return "; ".join(problems)


def train_reference_model(optimizer: str, device: str = "cpu") -> nn.Module:
    """Train the reference model with a plain PyTorch loop in one process."""
    inputs, target = (x.to(device) for x in generate_samples())
    model = build_small_model().to(device)
    update = optimizers.build(optimizer, model.parameters())
    for batch in list_batch_slices():

        def gradients(batch: slice = batch) -> float:
            update.zero_grad()
            loss = F.cross_entropy(model(inputs[batch]), target[batch])
            torch.autograd.backward(loss)
            return loss.item()

        update.step(gradients)
    return model


def build_small_model() -> nn.Module:
    """Build a fixed model of 99 parameters whose weights do not depend on torch's global generator, which threads
    share.
    """
    model = nn.Sequential(nn.Linear(7, 9), nn.Tanh(), nn.Linear(9, 3, bias=False)).double()
    generator = torch.Generator().manual_seed(1)
    with torch.no_grad():
        for p in model.parameters():
            p.copy_(torch.randn(p.shape, generator=generator, dtype=p.dtype) * 0.3)
    return model


def generate_samples() -> tuple[Tensor, Tensor]:
    """Generate the inputs and labels for all steps of the verification run, from a fixed seed."""
    generator = torch.Generator().manual_seed(2)
    inputs = torch.randn(STEPS * BATCH_SIZE, 7, generator=generator, dtype=torch.float64)
    return inputs, torch.randint(3, (STEPS * BATCH_SIZE,), generator=generator)


def list_batch_slices() -> list[slice]:
    """Return the slice of samples in each step's global batch."""
    return [slice(i * BATCH_SIZE, (i + 1) * BATCH_SIZE) for i in range(STEPS)]


def flatten_parameters(model: nn.Module) -> Tensor:
    """Concatenate all parameters into one vector."""
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def gather_parameters(model: nn.Module, comm: Communicator) -> Tensor:
    """All-gather every rank's flattened parameters, one row per rank; the traffic is labelled ``consensus``."""
    own = flatten_parameters(model)
    n = own.numel()
    rows = torch.zeros(comm.size, n, dtype=own.dtype)
    rows[comm.rank] = own
    with comm.count_as("consensus"):
        comm.all_gather(rows, [(p * n, (p + 1) * n) for p in range(comm.size)]).wait()
    return rows


def build_document(verdict: VerificationReport) -> Document:
    """Build the output of ``manyhands verify``: a row per strategy and transport, and the number of failures."""
    total = len(verdict.rows)
    failed = sum(not row.passed for row in verdict.rows)
    table = Table(
        _HEADER,
        [_format_row(row) for row in verdict.rows],
        left=_LEFT_ALIGNED,
        title=f"{STEPS} steps of {verdict.optimizer} on batches of {BATCH_SIZE} in float64, against plain torch:",
        remarks=(f"{failed} of {total} failed." if failed else f"All {total} kept their promises.",),
    )
    return Document([table], verdict.as_dict())


def _format_row(row: StrategyCheck) -> tuple[str, ...]:
    return (
        row.strategy,
        row.transport,
        str(row.workers),
        row.promise or "-",
        f"{row.difference:.1e}" if row.promise in ("exact", "approximate") else "-",
        {True: "identical", False: "DIFFER", None: "-"}[row.identical],
        f"{row.counted_B:,.0f}",
        "ok" if row.passed else f"FAILED: {row.problem}",
    )

"""Verify on this machine that many workers train as one process does, under each strategy.

A small float64 model learns from batches that no number of workers divides evenly: once with torch alone (`plain`), and
once on all workers with the strategy. Three promises are checked:

    exact       parameters equal the plain ones to 1e-12, with one worker bit for bit
    identical   all replicas hold the same bits, if the strategy guarantees that
    bytes       the bytes counted are those that `Strategy.traffic` declares

For a strategy that promises only an approximation the difference is shown, and it passes.
"""

from __future__ import annotations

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
from manyhands._internal.number_checks import is_whole
from manyhands._internal.records import JsonRecord
from manyhands.api.common.resolve_plan import machine_facts
from manyhands.communication import transport_named
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import shares
from manyhands.communication.transports import transports as known_transports
from manyhands.errors import BadInput, InvalidPlan, ManyhandsError
from manyhands.interfaces import Batch, Setting, Strategy
from manyhands.launch import environment
from manyhands.launch.worker_group import team
from manyhands.launch.worker_process import Member
from manyhands.optim import optimizers
from manyhands.optim.update_rules import served
from manyhands.plan import Decided, Plan, strategy_from
from manyhands.plan.context import Problems
from manyhands.plan.placement import check_room
from manyhands.replica.data_replica import DataReplica
from manyhands.strategies import strategies as known_strategies
from manyhands.strategies.parameter_server.server import serving
from manyhands.task import Task

STEPS = 6
BATCH = 13
#: Float64 rounds at 1e-16; six steps of sums in another order differ by far less than this.
TOLERANCE = 1e-12
#: The job takes milliseconds; after this time something hangs.
DEADLINE_S = 60.0


@dataclass(frozen=True)
class Row(JsonRecord):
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
class Verdict:
    """The results of ``manyhands verify`` for all strategies and transports."""

    optimizer: str
    rows: tuple[Row, ...]

    @property
    def passed(self) -> bool:
        """Whether there are rows and all of them passed."""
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
) -> Verdict | None:
    """Check ``strategies`` (default: all, in every variant) on ``transports``; returns None on ranks other than 0.

    Under torchrun or mpirun the ranks that they started are the workers.
    """
    strategy_specs = [str(strategy_from(s)) for s in strategies] if strategies else [str(s) for s in variants()]
    optimizers.trial(optimizer)
    if workers is not None and not is_whole(workers, 1):
        raise BadInput(f"workers={workers}: it must be a positive integer, e.g. --workers 2.")
    if environment.launched() is not None:
        transport = (transports or ["auto"])[0]
        return _check_launched(
            api.resolved(Task(), Plan(transport=transport, workers=workers)).plan, strategy_specs, optimizer
        )
    counts = {name: 1 if transport_named(name).alone() else workers or 3 for name in transports or _local_transports()}
    for name, count in counts.items():
        problems = Problems()
        check_room(Plan(transport=name), count, machine_facts(), problems)
        if problems:
            raise InvalidPlan(problems)
    rows: list[Row] = []
    for name, count in counts.items():
        rows += _check_on(name, count, strategy_specs, optimizer)
    return Verdict(optimizer, tuple(rows))


def _local_transports() -> list[str]:
    """List the transports that work here and need only this machine's CPUs."""
    kinds = {name: transport_named(name) for name in known_transports}
    usable = {name: kind for name, kind in kinds.items() if kind.takes_objects() and not kind.virtual}
    return [
        name for name, kind in usable.items() if "cpu" in kind.devices and not (kind.unstartable() or kind.missing())
    ]


def variants(names: Iterable[str] = known_strategies) -> Iterator[Strategy]:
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


def _check_on(transport: str, workers: int, strategy_specs: Sequence[str], optimizer: str) -> list[Row]:
    try:
        counts = [
            strategy_from(t).server_ranks(in_memory=transport_named(transport).servers_in_memory())
            for t in strategy_specs
        ]
        servers = max(counts, default=0)
        with team(transport, workers + servers, threads=1, timeout_s=DEADLINE_S / 2, allocator="plain") as group:
            results = group.run(f"{__name__}:job", list(strategy_specs), optimizer, servers, deadline_s=DEADLINE_S)[0]
    except BadInput:
        raise
    except ManyhandsError as e:  # a broken transport is a result; the next one is still checked
        return [Row("all of them", transport, workers, problem=str(e))]
    return [Row(**r) for r in results]


def _check_launched(plan: Decided, strategy_specs: Sequence[str], optimizer: str) -> Verdict | None:
    if transport_named(plan.transport).alone():
        return Verdict(optimizer, tuple(_check_on(plan.transport, 1, strategy_specs, optimizer)))
    comm = api.join_launcher(plan)
    try:
        rows = [check(comm, strategy_from(text), optimizer) for text in strategy_specs]
    except BaseException:
        comm.fail()
        raise
    finally:
        comm.close()
    return Verdict(optimizer, tuple(rows)) if comm.rank == 0 else None


def job(member: Member, strategy_specs: list[str], optimizer: str, servers: int) -> list[dict[str, Any]]:
    """Check all strategies on this worker, one after the other."""
    with serving(member.comm, servers) as comm:
        if comm is None:
            return []
        return [dataclasses.asdict(check(comm, strategy_from(text), optimizer)) for text in strategy_specs]


def check(comm: Communicator, strategy: Strategy, optimizer: str) -> Row:
    """Compare one strategy with `plain`. Collective; every rank gets the row, with its own bytes."""
    trial = optimizers.trial(optimizer)
    setting = Setting(
        workers=comm.size,
        transport=comm.transport,
        shares_memory=transport_named(comm.transport).shares_memory,
        elementwise=optimizers.is_elementwise(trial),
        stateless=optimizers.is_stateless(trial),
        served=served(trial),
        one_sided=comm.one_sided,
    )
    row = Row(str(strategy), comm.transport, comm.size)
    n_servers = strategy.server_ranks(in_memory=setting.servers_in_memory)
    if strategy.problems(setting) or (n_servers and comm.servers is None):  # `train` also rejects it, with the reason
        return dataclasses.replace(row, promise="refused here")
    resolved_strategy = strategy.resolve(setting)
    device = "cpu" if "cpu" in transport_named(comm.transport).devices else "cuda"  # the transport has chosen which
    model = small_model().to(device)
    replica = DataReplica(
        model,
        optimizers.build(optimizer, model.parameters()),
        F.cross_entropy,
        comm,
        common=resolved_strategy.parameters == "common",
    )
    with comm.counting("control"):
        worker = resolved_strategy.start(replica, comm)
    before_B = comm.counters.sent_B("step")
    inputs, target = (x.to(device) for x in samples())
    for step, batch in enumerate(batches()):
        comm.step = step
        lo, hi = (0, BATCH) if resolved_strategy.whole_batch else shares(BATCH, comm.size)[comm.rank]
        own_samples = slice(batch.start + lo, batch.start + hi)
        worker.step(Batch(inputs[own_samples], target[own_samples], hi - lo, BATCH))
    counted_B = (comm.counters.sent_B("step") - before_B) / STEPS
    declared = [
        resolved_strategy.traffic_of(p.shapes, comm.over(p.replicated_over).size, p.flat.element_size())
        for p in replica.pieces
    ]
    declared_B = sum(traffic.sent_B_in(STEPS) for traffic in declared) / STEPS
    worker.meet()
    replicas = gather_parameters(model, comm)
    identical = all(torch.equal(replicas[0], r) for r in replicas) if resolved_strategy.identical else None
    with comm.counting("consensus"):
        worker.finish()
    exact = resolved_strategy.exact(setting)
    difference = float((gather_parameters(model, comm) - flat(plain(optimizer, device)).cpu()).abs().max())
    comm.step = None
    row = dataclasses.replace(
        row,
        promise="exact" if exact else "approximate",
        difference=difference,
        identical=identical,
        counted_B=counted_B,
        declared_B=declared_B,
        sends_at_most=resolved_strategy.sends_at_most,
    )
    return dataclasses.replace(row, problem=_problem(row))


def _problem(row: Row) -> str:
    problems = []
    limit = TOLERANCE if row.workers > 1 else 0.0
    if row.promise == "exact" and not row.difference <= limit:  # not >: a NaN is a failure
        problems.append(f"differs from one process by {row.difference:.1e}, but only {limit:.0e} is allowed")
    if row.identical is False:
        problems.append("the workers' replicas differ")
    if row.counted_B > row.declared_B or (row.counted_B < row.declared_B and not row.sends_at_most):
        problems.append(f"sent {row.counted_B:,.0f} B a step, but declares {row.declared_B:,.0f}")
    return "; ".join(problems)


def plain(optimizer: str, device: str = "cpu") -> nn.Module:
    """Train the reference model with a plain PyTorch loop in one process."""
    inputs, target = (x.to(device) for x in samples())
    model = small_model().to(device)
    update = optimizers.build(optimizer, model.parameters())
    for batch in batches():

        def gradients(batch: slice = batch) -> float:
            update.zero_grad()
            loss = F.cross_entropy(model(inputs[batch]), target[batch])
            torch.autograd.backward(loss)
            return loss.item()

        update.step(gradients)
    return model


def small_model() -> nn.Module:
    """Build a fixed model of 99 parameters whose weights do not depend on torch's global generator, which threads
    share.
    """
    model = nn.Sequential(nn.Linear(7, 9), nn.Tanh(), nn.Linear(9, 3, bias=False)).double()
    generator = torch.Generator().manual_seed(1)
    with torch.no_grad():
        for p in model.parameters():
            p.copy_(torch.randn(p.shape, generator=generator, dtype=p.dtype) * 0.3)
    return model


def samples() -> tuple[Tensor, Tensor]:
    """Generate the inputs and labels of all steps from a fixed seed."""
    generator = torch.Generator().manual_seed(2)
    inputs = torch.randn(STEPS * BATCH, 7, generator=generator, dtype=torch.float64)
    return inputs, torch.randint(3, (STEPS * BATCH,), generator=generator)


def batches() -> list[slice]:
    """Return the slice of samples in each step's global batch."""
    return [slice(i * BATCH, (i + 1) * BATCH) for i in range(STEPS)]


def flat(model: nn.Module) -> Tensor:
    """Concatenate all parameters into one vector."""
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def gather_parameters(model: nn.Module, comm: Communicator) -> Tensor:
    """Gather the parameters of all ranks, one row each. This is a collective, counted as ``consensus``."""
    own = flat(model)
    n = own.numel()
    rows = torch.zeros(comm.size, n, dtype=own.dtype)
    rows[comm.rank] = own
    with comm.counting("consensus"):
        comm.all_gather(rows, [(p * n, (p + 1) * n) for p in range(comm.size)]).wait()
    return rows

"""Chooses a compressor for ``compress=auto``: times one exchange with each candidate, and compares it with a dense one.

    T(C) = coding(C) + Σ link(operation, bytes)      over the operations of C's exchange

The exchange is that of the plan's strategy:

- If workers average, it is the collectives of C's mean, compared with an all-reduce of 4n bytes.
- If each payload goes to a server or neighbor, it is what the strategy's own code sends in a few steps without values
  (`simulation.sized.run`): payloads to every neighbor, or a push and a dense pull.

coding is measured here (`simulation.costs.compression`), on exchanges or payloads of the model's own shapes that
send nothing, for a quarter of a second over all candidates. link comes from a cluster's links or, on this machine, from
workers that time the strategy's own messages or the collectives of a mean (`exchange_timing`).

Candidates are schemes that need neither a threshold nor their own learning rate, with default options. An approximation
must be worth it: a scheme that saves less than `MIN_TIME_SAVING` of the exchange is not taken. With an optimizer that
scales steps by past gradients, schemes with feedback that postpone most of a gradient are left out
(`delays_most_of_gradient`).

Approximations: everything is exchanged after backward, although gloo's buckets overlap with it, which makes a dense
exchange look a little slower than it is; and nobody waits for others at a server.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from torch import nn

from manyhands._internal.reports.formatting import format_seconds
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import Shape, VectorLayout
from manyhands.communication.compression.compressor import Compressor, parse_compressor
from manyhands.communication.counting import UNMEASURED_PURPOSES
from manyhands.communication.hosts import gather_hosts
from manyhands.communication.transports.common.events import CommOperation
from manyhands.errors import BadInput
from manyhands.launch.worker_group import start_worker_group
from manyhands.parallel.interfaces import Strategy
from manyhands.planning.cluster import Cluster, load
from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.prediction.hosts.measurement import measure_cluster
from manyhands.planning.prediction.profiles import exchange_timing
from manyhands.planning.simulation.costs.compression import CodecCost, measure_exchange_s, measure_payload_s
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.replica import FlatBufferSpec
from manyhands.planning.simulation.result import SimulationOutcome
from manyhands.planning.simulation.sized import run
from manyhands.tasks.optim import optimizers
from manyhands.training.plan import PlanResolution
from manyhands.training.task import Task

CANDIDATES = ("bfloat16", "int8", "one_bit", "qsgd", "top_k", "powersgd")
#: Fraction of a dense exchange's time that a compressed one must save.
MIN_TIME_SAVING = 0.25
#: Seconds of measuring, over all candidates.
BUDGET_S = 0.25
#: Collectives are measured at sizes from the first to the second, each `SIZE_FACTOR` times the one before, up to the
#: model's own; larger ones are extrapolated by a straight line.
MIN_MEASURED_B, MAX_MEASURED_B, SIZE_FACTOR = 1 << 10, 1 << 22, 8
#: Steps and maximum number of workers to simulate if payloads go to neighbors or servers. With more workers, each
#: still has the same number of neighbors or servers.
SIMULATED_STEPS, MAX_SIMULATED_WORKERS = 12, 64
#: A compressor with a smaller contraction factor postpones more than it sends.
MIN_CONTRACTION = 0.5
#: The collectives that any compressed mean consists of.
COLLECTIVES = ("all_reduce", "all_gather", "all_to_all")

#: Returns the seconds that a communication operation takes.
OperationCostFn = Callable[[CommOperation], float]


@dataclass(frozen=True)
class CompressorCost:
    """The time and bytes of one gradient exchange with a given compressor; ``route`` says how the payloads travel."""

    compress: str
    coding_s: float
    link_s: float
    sent_B: int
    route: str

    @property
    def seconds(self) -> float:
        """The total seconds of the exchange: compression, decompression and communication."""
        return self.coding_s + self.link_s


@dataclass(frozen=True)
class CompressorChoice:
    """The chosen compressor, a note on why, and the candidates' costs (``options``), fastest first."""

    compress: str
    note: str
    dense: CompressorCost
    options: tuple[CompressorCost, ...]


def choose_compressor(
    shapes: Sequence[Shape],
    size: int,
    price: OperationCostFn,
    where: str,
    among: Sequence[str] = CANDIDATES,
    *,
    strategy: Strategy | None = None,
    adaptive: str = "",
) -> CompressorChoice:
    """Choose the compressor with the fastest gradient exchange for a model, or none if it saves too little time.

    ``where`` names the link in the note. ``strategy``: whose exchange it is; None means a plain mean. ``adaptive``: the
    name of the optimizer that gets the compressed gradients, if it scales steps by past gradients.
    """
    layout = VectorLayout(shapes)
    option: Callable[[Compressor, float], CompressorCost]
    if strategy is not None and strategy.recipient and size > 1:
        option = functools.partial(_estimate_payload_cost, strategy, layout, size, price)
    else:
        option = functools.partial(_estimate_mean_cost, layout, size, price)
    dense = option(parse_compressor("none"), 0.0)
    if size == 1:
        return CompressorChoice("none", "compress=auto takes none: a single worker sends nothing", dense, ())
    compressors = [parse_compressor(text) for text in among]
    left_out = [scheme for scheme in compressors if adaptive and delays_most_of_gradient(scheme, layout.numel)]
    compressors = [scheme for scheme in compressors if scheme not in left_out]
    exclusion_note = _explain_exclusion(left_out, adaptive) if left_out else ""
    if not compressors:
        return CompressorChoice(
            "none", f"compress=auto takes none: no compressor works with this plan{exclusion_note}", dense, ()
        )
    options = sorted(
        (option(scheme, BUDGET_S / len(compressors)) for scheme in compressors), key=lambda option: option.seconds
    )
    best = options[0]
    if best.seconds > (1 - MIN_TIME_SAVING) * dense.seconds:
        return CompressorChoice(
            "none", _explain_no_compression(best, dense, where) + exclusion_note, dense, tuple(options)
        )
    return CompressorChoice(
        best.compress, _explain_compression(best, dense, options[1:2], where) + exclusion_note, dense, tuple(options)
    )


def delays_most_of_gradient(compressor: Compressor, numel: int) -> bool:
    """Return whether error feedback may deliver most of a gradient several steps late and all at once.

    The mean square of such values differs from that of gradients, so Adam's steps get the wrong size: 3 to 16 % more
    loss (docs/strategies.md). There int8, whose feedback holds only rounding errors, costs nothing.
    """
    return compressor.feedback and compressor.contraction(numel) < MIN_CONTRACTION


def _estimate_mean_cost(
    layout: VectorLayout, size: int, cost_fn: OperationCostFn, compressor: Compressor, budget_s: float
) -> CompressorCost:
    """Estimate the cost of averaging compressed gradients over all workers with collectives."""
    all_ranks = tuple(range(size))
    rounds = compressor.rounds(layout, size, compressor.payload_B(layout))
    link_s = sum(cost_fn(CommOperation(name, size_B, size, all_ranks)) for name, size_B in rounds)
    cost = compressor.cost(layout, size)
    coding_s = measure_exchange_s(compressor, layout, size, budget_s) if budget_s else 0.0
    return CompressorCost(str(compressor), coding_s, link_s, cost.sent_B, cost.route)


def _estimate_payload_cost(
    strategy: Strategy,
    layout: VectorLayout,
    size: int,
    cost_fn: OperationCostFn,
    compressor: Compressor,
    budget_s: float,
) -> CompressorCost:
    """Estimate the mean cost per step of sending compressed tensors to neighboring workers or a parameter server."""
    coding = _SummedCoding(*(measure_payload_s(compressor, layout, budget_s) if budget_s else (0.0, 0.0)))
    workers = min(size, MAX_SIMULATED_WORKERS)
    outcome = _simulate(strategy, layout, workers, cost_fn, compressor, coding)
    clocks = outcome.clocks
    steps = outcome.steps
    coding_s = sum(coding.passed_s) / (workers * steps)
    recipient = strategy.recipient.removeprefix("a ")
    return CompressorCost(str(compressor), coding_s, clocks.communicate_s / steps, clocks.sent_B // steps, recipient)


def _simulate(
    strategy: Strategy,
    layout: VectorLayout,
    workers: int,
    cost_fn: OperationCostFn,
    compressor: Compressor,
    coding: CodecCost,
) -> SimulationOutcome:
    spans = tuple(itertools.pairwise(itertools.accumulate(map(math.prod, layout.shapes), initial=0)))
    sizes = FlatBufferSpec("all", 0, layout.numel, layout.dtype, spans, layout.shapes)
    compressed = dataclasses.replace(strategy, **{"compress": str(compressor)})
    cost = ComputeCost(0.0, 0.0, 1.0, max(layout.numel, 1), coding=coding)
    sized_run = run.build_probe_run(compressed, workers, sizes, SIMULATED_STEPS, cost)
    return run.run(sized_run, lambda: _CostsWithoutWaiting(cost_fn))


def list_operations_to_measure(
    strategy: Strategy | None, shapes: Sequence[Shape], size: int, among: Sequence[str]
) -> list[CommOperation]:
    """List the operations to time on a transport, for a dense exchange and for each compressor.

    For a strategy that sends payloads to neighbors or servers, these are its messages; otherwise they are the
    collectives of a mean, at a few sizes.
    """
    if strategy is None or not strategy.recipient:
        sizes_B = [MIN_MEASURED_B]
        model_B = 4 * VectorLayout(shapes).numel
        all_ranks = tuple(range(size))
        while sizes_B[-1] < min(model_B, MAX_MEASURED_B):
            sizes_B.append(SIZE_FACTOR * sizes_B[-1])
        return [CommOperation(name, size_B, size, all_ranks) for name in COLLECTIVES for size_B in sizes_B]
    requested: dict[CommOperation, None] = {}

    def record(operation: CommOperation) -> float:
        requested[operation] = None
        return 0.0

    for text in ("none", *among):
        _simulate(
            strategy,
            VectorLayout(shapes),
            min(size, MAX_SIMULATED_WORKERS),
            record,
            parse_compressor(text),
            CodecCost(0.0, 0.0),
        )
    return list(requested)


class _CostsWithoutWaiting(ExchangeCosts):
    """A cost model that charges a worker for its own communication, but not for waiting for other workers."""

    def __init__(self, price: OperationCostFn) -> None:
        super().__init__(None, 1)
        self._price_of = price

    def __call__(self, operation: CommOperation) -> float:
        return self._price_of(operation) if self._begun and operation.purpose not in UNMEASURED_PURPOSES else 0.0


@dataclass(frozen=True)
class _SummedCoding(CodecCost):
    """A codec cost model that records compression and decompression times without advancing the simulated clock."""

    passed_s: list[float] = field(default_factory=list)

    def seconds(self, compressor: Compressor, numel: int, encoded: float, decoded: float) -> float:
        self.passed_s.append(super().seconds(compressor, numel, encoded, decoded))
        return 0.0


def _explain_exclusion(left_out: Sequence[Compressor], adaptive: str) -> str:
    names = ", ".join(map(str, left_out))
    return (
        f". Not tried with {adaptive}: {names}. Their error feedback sends parts of gradients late and all at once, "
        f"which {adaptive} mistakes for large gradients. That costs accuracy (docs/strategies.md). To use one anyway, "
        f"name it: compress={left_out[0]}"
    )


def _explain_no_compression(best: CompressorCost, dense: CompressorCost, where: str) -> str:
    ratio = best.seconds / dense.seconds if dense.seconds else math.inf
    verdict = f"takes {ratio:.2g} times as long" if ratio > 1 else f"saves less than {MIN_TIME_SAVING:.0%}"
    return (
        f"compress=auto takes none: {where} an exchange takes {format_seconds(dense.seconds)} uncompressed. The "
        f"fastest compressor, {best.compress}, {verdict}: {format_seconds(best.seconds)} "
        f"({format_seconds(best.coding_s)} of it compressing and decompressing)"
    )


def _explain_compression(
    best: CompressorCost, dense: CompressorCost, others: Sequence[CompressorCost], where: str
) -> str:
    second = "".join(f"; with {o.compress} it takes {format_seconds(o.seconds)}" for o in others)
    return (
        f"compress=auto takes {best.compress}: {where} an exchange takes {format_seconds(best.seconds)} "
        f"({format_seconds(best.coding_s)} of it compressing and decompressing) instead of "
        f"{format_seconds(dense.seconds)}{second}. A worker sends {best.sent_B:,} bytes instead of {dense.sent_B:,} "
        f"(payloads: {best.route})"
    )


# -- what links take ---------------------------------------------------------------------------------------------------


def make_link_costs(cluster: Cluster, workers: int, curves: Sequence[OperationCurve] = ()) -> ExchangeCosts:
    """Build a cost model for communication from measured timing curves, falling back to the cluster's link
    specifications.
    """
    prices = ExchangeCosts(cluster, workers, here=curves)
    prices.begin()
    return prices


def measure_link_costs(
    transport: str, size: int, threads: int, timeout_s: float, asked: Sequence[CommOperation]
) -> OperationCostFn:
    """Start workers on this machine, time the given communication operations, and return a cost function for them."""
    with start_worker_group(transport, size, threads=threads, timeout_s=timeout_s) as workers:
        return make_link_costs(load("laptop"), size, exchange_timing.measure_curves(workers, transport, asked, 0.0))


def measure_link_costs_in_worker(comm: Communicator, asked: Sequence[CommOperation]) -> OperationCostFn:
    """Time the given communication operations on running ranks, and return a cost function for them. Collective.

    Ranks on several hosts measure their links instead: their clocks differ, and large messages may take minutes.
    """
    if len(set(hosts := gather_hosts(comm))) > 1:
        return make_link_costs(measure_cluster(comm, hosts, threads=1), comm.size)
    return make_link_costs(load("laptop"), comm.size, exchange_timing.measure_curves_in_worker(comm, asked, 0.0))


# -- plans -------------------------------------------------------------------------------------------------------------


def get_trainable_shapes(model: nn.Module) -> list[Shape]:
    """Return the shapes of the model's trainable parameters."""
    return [tuple(p.shape) for p in model.parameters() if p.requires_grad]


def find_adaptive_optimizer(task: Task, strategy: Strategy | None) -> str:
    """Return the name of the optimizer that receives the compressed gradients if it is adaptive, else ``""``."""
    if strategy is not None and strategy.payload_description:
        return ""
    text = (strategy.server_optimizer_spec if strategy else "") or task.optimizer
    trial = optimizers.build_probe(text)
    return type(trial).__name__ if optimizers.is_adaptive(trial) else ""


def list_allowed_compressors(resolve: Callable[[str], PlanResolution]) -> list[str]:
    """List the candidate compressors that a plan accepts: those for which ``resolve`` does not raise `BadInput`."""
    candidates = []
    for compress in CANDIDATES:
        try:
            resolve(compress)
        except BadInput:
            continue
        candidates.append(compress)
    return candidates

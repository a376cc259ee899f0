"""What relaxed strategies are for, each against its strict counterpart; two workers.

    server   updates of a 1 MB model per second on the parameter server: over shared memory, where whoever pushes does
             the server's work, and over gloo, where a third rank is the server. An update is a push and a pull by
             `asynchronous`; the gradient lies there already
    step     one step of the cnn at a global batch of 100: asynchronous against synchronous, over shared memory
    slow     a perceptron learns MNIST while workers are slowed down at random: in each step with probability 0.3 a
             worker sleeps 8 ms before its gradient, which takes 0.3 ms. Time to a training loss, by staleness;
             ssp(staleness=0) is lock-step (BSP). All candidates of a round meet the same delays and batches
    local    bytes and accuracy of local(every=16) against synchronous: the cnn on MNIST, equal epochs

In ``slow`` all have momentum, and a step moves the servers' parameters as far under every candidate: ssp adds each
worker's change by its part of the batch, 1/2, and asynchronous, whose pushes are whole updates, has half the learning
rate. The loss is that of what the servers hold, copied every few steps and evaluated after the run. What can be gained
by not waiting is at most 2 − 0.3 with two workers. Momentum and delays were chosen so that both sides of the trade
show: in a trial with plain SGD at a rate of 0.2, and rarer delays, the largest staleness was the fastest.

    python -m benchmarks.workers.relaxed [--quick] [--json FILE] [--rounds N] [--only server|step|slow|local]
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

import manyhands as mh
from benchmarks.harness import measure
from benchmarks.harness.measure import Burst, CpuTime, PingPong, Round, Rounds, Spread, WorkerBursts
from benchmarks.harness.reporting import Report, Target, arguments
from benchmarks.literature.null_step import D1, null_worker
from benchmarks.models.families import build_network, draw_labeled
from manyhands.communication.communicator import Communicator
from manyhands.errors import ManyhandsError
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Batch, Worker
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.parameter_server.server import run_servers
from manyhands.tasks import models
from manyhands.tasks.data.built_in.mnist import mnist
from manyhands.tasks.models import losses
from manyhands.tasks.optim import optimizers
from manyhands.training.plan import parse_strategy

WORKERS = 2
SHARED, GLOO = "asynchronous on shared", "asynchronous on gloo, a rank serves"
SYNCHRONOUS, ASYNCHRONOUS = "synchronous", "asynchronous"

BATCH = 100  # of ``step`` and ``local``

#: Of ``slow``.
MODEL, IMAGES, SLOW_BATCH = "perceptron(hidden=50)", 4_000, 200
LR, MOMENTUM = 0.1, 0.9
STALENESS, SMALL = (0, 1, 2, 4, 8), 4
SLOW_S, PROBABILITY = 0.008, 0.3
TARGET_LOSS, STEPS = 0.15, 300
QUICK_LOSS, QUICK_STEPS = 0.5, 100
FIRST_SEED = 100  # none of those with which the settings above were tried
EVERY = 5  # steps between two copies

# -- in the workers ----------------------------------------------------------------------------------------------------


def start_worker(comm: Communicator, text: str, module: torch.nn.Module, optimizer: str) -> tuple[DataReplica, Worker]:
    """Start this rank's worker under a strategy, as the training loop does."""
    strategy = parse_strategy(text)
    replica = DataReplica(
        module,
        optimizers.build(optimizer, module.parameters()),
        losses.build("cross_entropy"),
        comm,
        common=strategy.parameters == "common",
        sparse=strategy.supports_sparse_gradients,
    )
    return replica, strategy.start(replica, comm)


def server_burst(member: WorkerContext, servers: int, steps: int, warm: int) -> list[float]:
    """Time one burst of updates on a fresh server; server ranks return nothing."""
    mark, measured = member.comm.mark(), []
    with run_servers(member.comm, servers) as comm:
        if comm is not None:
            measured = _burst_of_updates(comm, steps, warm)
    member.comm.release(mark)
    return measured


def _burst_of_updates(comm: Communicator, steps: int, warm: int) -> list[float]:
    worker, (batch,) = null_worker(comm, D1, 1 if comm.servers else comm.size)  # as a plan decides
    comm.barrier()
    return list(measure.burst(lambda: worker.step(batch), steps, warm, 0.0))


_steps: dict[str, Callable[[], object]] = {}


def prepare(member: WorkerContext, text: str, model: str, batch: int) -> None:
    """Build and keep the step on this worker."""
    comm = member.comm
    torch.manual_seed(0)
    _, worker = start_worker(comm, text, build_network(model), "sgd(lr=0.01)")
    batches = [draw_labeled(batch, shape=(1, 28, 28), classes=10) for _ in range(8)]
    shares = [[x.tensor_split(comm.size)[comm.rank] for x in whole] for whole in batches]
    batches, numbers = itertools.cycle([Batch(x, y, len(y), batch) for x, y in shares]), itertools.count()

    def step() -> object:
        comm.step = next(numbers)
        return worker.step(next(batches))

    _steps[text] = step


def step_burst(member: WorkerContext, text: str, steps: int, warm: int, start_at: float) -> list[float]:
    """Time one burst on this worker."""
    return list(measure.burst(_steps[text], steps, warm, start_at))


@functools.lru_cache(maxsize=1)
def images() -> tuple[Tensor, Tensor]:
    """Load the first images of MNIST."""
    train = mnist(limit=IMAGES).train
    return train.rows(torch.arange(IMAGES))


def learn(member: WorkerContext, text: str, optimizer: str, seed: int, steps: int) -> list[list[float]]:
    """Train, and return on rank 0 the training loss of the servers' parameters over time."""
    comm, (inputs, labels) = member.comm, images()
    mark = comm.mark()
    torch.manual_seed(seed)
    module = models.build(MODEL, inputs=(1, 28, 28), classes=10)
    replica, worker = start_worker(comm, text, module, optimizer)
    servers = vars(worker).get("store") or vars(worker)["_store"]  # ssp keeps it to itself
    batches = [
        Batch(inputs[own], labels[own], len(own), SLOW_BATCH)
        for own in (order[comm.rank :: comm.size] for order in orders(seed, steps))
    ]
    slow_down(replica, seed, comm.rank, steps)
    copies, times = [[flat.clone() for flat in servers.flats]], [0.0]
    comm.barrier()
    begin = time.perf_counter()
    for number, batch in enumerate(batches, 1):
        comm.step = number
        worker.step(batch)
        if comm.rank == 0 and number % EVERY == 0:
            copies.append([flat.clone() for flat in servers.flats])
            times.append(time.perf_counter() - begin)
    worker.synchronize()
    result = []
    if comm.rank == 0:
        for seconds, copy in zip(times, copies, strict=True):
            with replica.use_parameters(copy) as model, torch.no_grad():
                result.append([seconds, float(F.cross_entropy(model(inputs), labels))])
    comm.barrier()
    del replica, worker, module, servers
    comm.release(mark)
    return result


def orders(seed: int, steps: int) -> list[Tensor]:
    """Which samples each step takes."""
    generator = torch.Generator().manual_seed(seed)
    epochs = -(-steps * SLOW_BATCH // IMAGES)
    order = torch.cat([torch.randperm(IMAGES, generator=generator) for _ in range(epochs)])
    return list(order.split(SLOW_BATCH))[:steps]


def slow_down(replica: DataReplica, seed: int, rank: int, steps: int) -> None:
    """Sleep before some gradients: the same for whatever strategy."""
    generator = torch.Generator().manual_seed(1000 * (seed + 1) + rank)
    slow = iter((torch.rand(steps, generator=generator) < PROBABILITY).tolist())
    gradients = replica.gradients

    def slowed(*args: Any, **kwargs: Any) -> Any:
        if next(slow):
            time.sleep(SLOW_S)
        return gradients(*args, **kwargs)

    replica.gradients = slowed  # type: ignore[method-assign]


# -- in this process ---------------------------------------------------------------------------------------------------


class Updates:
    """Updates of a server as a candidate; every burst has a server of its own."""

    def __init__(self, worker_group: WorkerGroup, servers: int) -> None:
        self._crew, self._servers = worker_group, servers

    def __call__(self, steps: int, warm: int) -> list[Burst]:
        """Time one burst."""
        answers = self._crew.run("benchmarks.workers.relaxed:server_burst", self._servers, steps, warm, deadline_s=60.0)
        return [Burst(*b) for b in answers if b]


def start_candidate(worker_group: WorkerGroup, text: str) -> WorkerBursts:
    """Prepare a running worker group for the steps of a strategy."""
    worker_group.run("benchmarks.workers.relaxed:prepare", text, "cnn", BATCH)
    return WorkerBursts(worker_group, "benchmarks.workers.relaxed:step_burst", text)


def compute_seconds_per_update(ranks: Sequence[Burst]) -> float:
    """Return the seconds per update, counting the updates of all workers."""
    return measure.slowest_mean(ranks) / len(ranks)


def server(report: Report, probe: PingPong, *, rounds: int, quick: bool) -> None:
    """Shared memory against messages."""
    with ExitStack() as stack:
        candidates = {SHARED: Updates(stack.enter_context(start_worker_group("shared", WORKERS, threads=1)), 0)}
        try:
            over_gloo = Updates(stack.enter_context(start_worker_group("gloo", WORKERS + 1, threads=1)), 1)
            over_gloo(3, 1)
            candidates[GLOO] = over_gloo
        except (ManyhandsError, OSError) as e:
            report.note(f"gloo is left out, and with it the target: {e}")
        counts = dict.fromkeys(candidates, compute_seconds_per_update)
        burst_s = 0.05 if quick else 0.2
        measured = measure.alternate(candidates, probe, rounds=rounds, burst_s=burst_s, counts=counts)
    targets = []
    if GLOO in candidates:
        targets.append(Target("gloo / shared", measured.ratio(GLOO, SHARED), "≥", 10))
    report.row(f"an update of a 1 MB model, {WORKERS} workers", measured, targets)
    rates = [f"{name} {1 / measured.seconds(name).median:,.0f}" for name in candidates]
    report.note(f"updates per second of all workers: {', '.join(rates)}")


def step(report: Report, probe: PingPong, *, rounds: int, quick: bool) -> None:
    """What a worker of the server pays for not waiting."""
    with start_worker_group("shared", WORKERS, threads=1) as worker_group:
        candidates = {text: start_candidate(worker_group, text) for text in (SYNCHRONOUS, ASYNCHRONOUS)}
        measured = measure.alternate(candidates, probe, rounds=rounds, burst_s=0.05 if quick else 0.3)
    ratio = measured.ratio(ASYNCHRONOUS, SYNCHRONOUS)
    target = Target("asynchronous / synchronous", ratio, "≤", 1.05)
    report.row(f"a step of the cnn, global batch {BATCH}, {WORKERS} workers", measured, [target])


def find_time_to_loss(curve: list[list[float]], loss: float) -> float:
    """Interpolate the seconds until the curve falls to ``loss``; infinite if it never does."""
    for (t0, before), (t1, after) in itertools.pairwise(curve):
        if after <= loss:
            return t0 + (t1 - t0) * (before - loss) / (before - after)
    return math.inf


def slow(report: Report, probe: PingPong, *, rounds: int, quick: bool) -> None:
    """Time to a loss by staleness."""
    steps, loss = (QUICK_STEPS, QUICK_LOSS) if quick else (STEPS, TARGET_LOSS)
    ssp = {f"ssp(staleness={s})": f"sgd(lr={LR}, momentum={MOMENTUM})" for s in STALENESS}
    optimizer = ssp | {ASYNCHRONOUS: f"sgd(lr={LR / WORKERS}, momentum={MOMENTUM})"}
    names, every, missed = list(optimizer), [], 0
    with start_worker_group("shared", WORKERS, threads=1) as worker_group:
        for r in range(rounds):
            seconds = {}
            used, before = CpuTime.now(), probe()
            for name in names[r % len(names) :] + names[: r % len(names)]:
                curve = worker_group.run(
                    "benchmarks.workers.relaxed:learn", name, optimizer[name], FIRST_SEED + r, steps
                )[0]
                seconds[name] = find_time_to_loss(curve, loss)
                if math.isinf(seconds[name]):
                    seconds[name], missed = curve[-1][0], missed + 1
            every.append(Round(seconds, (before, probe()), measure.compute_foreign_cpu_share(used, CpuTime.now())))
    measured = Rounds(every)
    lockstep, best = names[0], measured.fastest(list(ssp))
    least = float(STALENESS[list(ssp).index(best)])
    targets = [
        Target(f"lock-step / {best}", measured.ratio(lockstep, best), "≥", 1.3),
        Target(f"the best staleness of {', '.join(map(str, STALENESS))}", Spread(least, least, least), "≤", SMALL),
    ]
    report.row(f"time to a training loss of {loss}, {WORKERS} workers slowed down at random", measured, targets)
    if missed:
        report.note(f"{missed} of {rounds * len(names)} runs did not reach the loss; they count with their whole time")


def local(report: Report, *, seeds: int, quick: bool) -> None:
    """Bytes and accuracy."""
    model, epochs = ("perceptron", 1) if quick else ("cnn", 2)
    data = "mnist(limit=1600)" if quick else "mnist"
    texts = (SYNCHRONOUS, "local(every=16)")
    sent: dict[str, list[float]] = {text: [] for text in texts}
    accuracy: dict[str, list[float]] = {text: [] for text in texts}
    for seed, text in itertools.product(range(seeds), texts):
        task = mh.Task(model=model, data=data, optimizer="sgd(lr=0.1)", batch_size=BATCH, epochs=epochs, seed=seed)
        plan = mh.Plan(strategy=text, workers=WORKERS, transport="shared", threads=1)
        said = mh.train(task, plan, evaluate="end", progress=False).summary
        assert said is not None
        assert said.test_accuracy is not None
        sent[text].append(said.sent_B_per_step / said.global_batch)
        accuracy[text].append(100 * said.test_accuracy)
    title = f"{model} on {data}, {epochs} {'epoch' if epochs == 1 else 'epochs'}, {seeds} seeds"
    report.heading(title)
    for text in texts:
        middle = Spread.of(accuracy[text])
        print(f"  {text:<52}{sent[text][0]:>10,.1f} B a sample, accuracy {middle.median:.2f} %")
    report.rows.append({"row": title, "bytes_per_sample": sent, "accuracy": accuracy})
    strict, relaxed = texts
    ratio = Spread.of([a / b for a, b in zip(sent[strict], sent[relaxed], strict=True)])
    apart = Spread.of([abs(a - b) for a, b in zip(accuracy[strict], accuracy[relaxed], strict=True)])
    report.ask(
        title,
        [
            Target("bytes per sample, synchronous / local", ratio, "≥", 16),
            Target("bytes per sample, synchronous / local", ratio, "≤", 16),
            Target("accuracies apart", apart, "≤", 0.3, "points"),
        ],
    )


def main() -> None:
    """Every part, or one."""
    options = arguments(__doc__ or "", only="one part: server, step, slow or local")
    report = Report("relaxed")
    wanted = [part for part in ("server", "step", "slow", "local") if options.only in (None, part)]
    probe, quick = PingPong(), options.quick
    with contextlib.closing(probe):
        if "server" in wanted:
            server(report, probe, rounds=options.rounds or (3 if quick else 15), quick=quick)
        if "step" in wanted:
            step(report, probe, rounds=options.rounds or (3 if quick else 20), quick=quick)
        if "slow" in wanted:
            slow(report, probe, rounds=options.rounds or (1 if quick else 7), quick=quick)
    if "local" in wanted:
        local(report, seeds=1 if quick else 3, quick=quick)
    report.finish(options.json)


if __name__ == "__main__":
    main()

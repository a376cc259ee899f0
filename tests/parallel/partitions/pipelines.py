"""Per-rank functions for the pipeline tests, in a module of their own because worker processes import them by name."""

import itertools

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import Mesh
from manyhands.errors import BadInput, NonFiniteLoss
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.partitions.common.self_updating import SelfUpdatingWorker
from manyhands.parallel.partitions.pipeline import schedules
from manyhands.parallel.partitions.pipeline.asynchronous.strategy import PipeDream
from manyhands.parallel.partitions.pipeline.asynchronous.weight_stashing import StashingReplica
from manyhands.parallel.partitions.pipeline.replica import keep_stages
from manyhands.parallel.partitions.pipeline.runtime import Pipeline
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule, parse_schedule_text

WIDTH = 6


class TupleStage(nn.Module):
    """A stage that returns a tuple: activations, integers without a gradient, and a skip connection."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x: Tensor | tuple[Tensor, Tensor, Tensor]) -> tuple[Tensor, Tensor, Tensor]:
        first, order, passed = x if isinstance(x, tuple) else (x, x.argsort(1), x)
        return torch.tanh(self.a(first)) + passed.gather(1, order), order.flip(1), self.b(passed) + first


class TupleHead(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.c = nn.Linear(WIDTH, WIDTH)

    def forward(self, x: Tensor | tuple[Tensor, Tensor, Tensor]) -> Tensor:
        first, order, passed = x if isinstance(x, tuple) else (x, x.argsort(1), x)
        return self.c(first) * passed + order


def build_tied() -> nn.Module:
    """Build a stage that uses one weight twice."""
    stage = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh())
    stage[2].weight = stage[0].weight
    return stage


def build_plain() -> nn.Module:
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH))


def build_inplace() -> nn.Module:
    return nn.Sequential(nn.ReLU(inplace=True), nn.Linear(WIDTH, WIDTH))


def build_frozen() -> nn.Module:
    return build_plain().requires_grad_(False)


#: By model name, a function that builds stage i of n.
MODELS = {
    "plain": lambda i, n: build_plain(),
    "pairs": lambda i, n: TupleHead() if i == n - 1 else TupleStage(),
    "tied": lambda i, n: build_tied(),
    "overwriting": lambda i, n: build_inplace(),
    "frozen first": lambda i, n: build_frozen() if i == 0 else build_plain(),
    "batchnorm": lambda i, n: nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH)),
    "dropout": lambda i, n: nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.5), nn.Tanh()),
}


def build_stages(model: str, stages: int) -> list[nn.Module]:
    """Build identical stages on every rank, with a local generator since threads share the global one."""
    generator = torch.Generator().manual_seed(stages)
    modules = [MODELS[model](i, stages).double() for i in range(stages)]
    with torch.no_grad():
        for p in itertools.chain(*(m.parameters() for m in modules)):
            p.copy_(torch.randn(p.shape, generator=generator, dtype=torch.float64) / 2)
    return modules


def make_batch(n: int, seed: int = 0) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(100 * n + seed)
    x, y = torch.randn(2, n, WIDTH, generator=generator, dtype=torch.float64)
    return x, y


def mean_loss(outputs: Tensor, target: Tensor) -> Tensor:
    return nn.functional.mse_loss(outputs, target)


def counting_loss(outputs: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
    """Return the total loss and count of the kept rows, whose number differs between micro-batches."""
    kept = target[:, 0] > -0.7
    return (outputs - target)[kept].square().sum(), kept.sum()


def sum_loss(outputs: Tensor, target: Tensor) -> tuple[Tensor, None]:
    return nn.functional.mse_loss(outputs, target, reduction="sum"), None


vars(sum_loss)["reduction"] = "sum"


def unknown_count_loss(outputs: Tensor, target: Tensor) -> Tensor:
    """Return a mean whose count is unknown, so that it is weighted by the number of samples."""
    return mean_loss(outputs, target)


vars(unknown_count_loss)["counted"] = lambda target: -1.0
LOSSES = {"mean": mean_loss, "counted": counting_loss, "summed": sum_loss, "unsure": unknown_count_loss}


def run_reference(
    model: str, stages: int, loss: str, n: int, seed: int, shares: int
) -> tuple[list[nn.Module], float, float]:
    """Run the whole model on the whole batch in one process; return the stages with gradients, loss and count."""
    modules = build_stages(model, stages)
    x, y = make_batch(n, seed)
    for m in modules:
        x = m(x)
    result = LOSSES[loss](x, y)
    value, count = (result, n) if isinstance(result, Tensor) else result
    objective = value * shares if count is None else value / count if loss == "counted" else value
    objective.backward()
    return modules, objective.item(), 1.0 if count is None else float(count)


def check_custom_schedule(comm: Communicator, rows: str, samples: list[int]) -> list[int]:
    """Run `check_gradients` with a custom schedule."""
    return check_gradients(comm, parse_schedule_text(rows), 0, samples, {})


def check_gradients(
    comm: Communicator,
    schedule: str | PipelineSchedule,
    micro_batches: int,
    samples: list[int],
    options: dict,
) -> list[int]:
    """Compare gradients with one process on batches of these sizes; return peak in flight and the last payload."""
    model, loss = options.get("model", "plain"), options.get("loss", "mean")
    order = schedules.load(schedule)(comm.size, micro_batches) if isinstance(schedule, str) else schedule
    stages = {s: m for s, m in enumerate(build_stages(model, order.stages)) if s in order.get_rank_stages(comm.rank)}
    shares = options.get("shares", 1)
    is_last = order.stages - 1 in stages
    pipeline = Pipeline(
        stages, order, comm, LOSSES[loss] if is_last else None, recompute=options.get("recompute", False), shares=shares
    )
    sent = 0
    for seed, n in enumerate(samples):
        for m in stages.values():
            for p in m.parameters():
                p.grad = torch.zeros_like(p) if p.requires_grad and options.get("views", True) else None
        views = {p: p.grad for m in stages.values() for p in m.parameters()}
        x, y = make_batch(n, seed)
        before = comm.counters.sent_B()
        outcome = pipeline.run(x if comm.rank == 0 else None, y if is_last else None, n)
        sent = comm.counters.sent_B() - before
        if n == 0:
            assert outcome is None or (outcome.loss.item(), outcome.count, outcome.divisor) == (0.0, 0.0, 1.0)
            continue
        whole, value, count = run_reference(model, order.stages, loss, n, seed, shares)
        # Only the last stage knows the divisor; a replica would broadcast it.
        divisor = count if loss == "counted" else 1.0
        for s, m in stages.items():
            for actual, theirs in zip(m.parameters(), whole[s].parameters(), strict=True):
                if views[actual] is not None:
                    assert actual.grad is views[actual]
                if theirs.grad is not None:
                    torch.testing.assert_close(actual.grad / divisor, theirs.grad, rtol=1e-12, atol=1e-12)
                elif actual.grad is not None:
                    assert not actual.grad.any()
        assert (outcome is not None) == is_last
        if outcome is not None:
            assert outcome.count == count
            assert outcome.divisor == divisor
            assert abs(outcome.loss.item() - value) <= 1e-12 * max(1.0, abs(value))
            assert not outcome.loss.requires_grad
        times = pipeline.times
        assert 0 < times.compute_s <= times.batch_s
        assert times.wait_s >= 0
    return [pipeline.peak_in_flight, sent]


def compare_recomputation(comm: Communicator, schedule: str, micro_batches: int, model: str) -> bool:
    """Return whether gradients, loss and buffers are bit-identical with and without recomputation."""
    runs = []
    for recompute in (False, True):
        order = schedules.load(schedule)(comm.size, micro_batches)
        stages = {
            s: m for s, m in enumerate(build_stages(model, order.stages)) if s in order.get_rank_stages(comm.rank)
        }
        pipeline = Pipeline(stages, order, comm, mean_loss, recompute=recompute)
        torch.manual_seed(comm.rank)
        results = []
        for seed in range(3):
            x, y = make_batch(7, seed)
            outcome = pipeline.run(x, y, 7)
            results += [] if outcome is None else [outcome.loss]
        results += [p.grad for m in stages.values() for p in m.parameters()]
        results += [b for m in stages.values() for b in m.buffers()]
        runs.append([*results, torch.get_rng_state()])
    return len(runs[0]) == len(runs[1]) and all(torch.equal(a, b) for a, b in zip(*runs, strict=True))


def check_batch_norm_statistics(comm: Communicator, schedule: str) -> None:
    """Check that running statistics see each micro-batch once, and that gradients match sequential micro-batches."""
    order = schedules.load(schedule)(comm.size, 2)
    stages = {
        s: m for s, m in enumerate(build_stages("batchnorm", order.stages)) if s in order.get_rank_stages(comm.rank)
    }
    Pipeline(stages, order, comm, mean_loss, recompute=True).run(*make_batch(8), 8)
    whole = build_stages("batchnorm", order.stages)
    x, y = make_batch(8)
    for part, target in zip(x.chunk(2), y.chunk(2), strict=True):
        for m in whole:
            part = m(part)
        (mean_loss(part, target) / 2).backward()
    for s, m in stages.items():
        for actual, theirs in zip(m.state_dict().values(), whole[s].state_dict().values(), strict=True):
            torch.testing.assert_close(actual, theirs, rtol=1e-12, atol=1e-12)
        for actual, theirs in zip(m.parameters(), whole[s].parameters(), strict=True):
            torch.testing.assert_close(actual.grad, theirs.grad, rtol=1e-12, atol=1e-12)


class VirtualTimeStage(nn.Module):
    """Takes a second of virtual time forward and two backward."""

    def __init__(self, comm) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones((), dtype=torch.float64))
        self._comm = comm

    def forward(self, x: Tensor) -> Tensor:
        self._comm.elapse(1.0)
        y = x * self.weight
        y.register_hook(lambda _: self._comm.elapse(2.0))
        return y


def measure_virtual_bubble(comm, schedule: str, micro_batches: int) -> list[float]:
    """Return the virtual duration of a batch, and how much of it this rank waited."""
    order = schedules.load(schedule)(comm.size, micro_batches)
    stages = {s: VirtualTimeStage(comm) for s in order.get_rank_stages(comm.rank)}
    pipeline = Pipeline(stages, order, comm, mean_loss)
    x, y = make_batch(4 * micro_batches)
    for _ in range(2):
        comm.barrier()
        start, waited = comm.now, comm.counters.wait_s
        pipeline.run(x, y, len(x))
        comm.barrier()
        took, waited = comm.now - start, comm.counters.wait_s - waited
    return [took, waited]


def get_error_message(comm: Communicator, case: str, batches: int = 2) -> str:
    """Return the error message for an invalid ``case``; with no batches, a rank without an error does not block."""
    order = schedules.load("gpipe")(comm.size, 2)
    stages: dict[int, nn.Module] = {comm.rank: build_plain().double()}
    loss = mean_loss
    x, y = make_batch(4)
    if case == "schedule":
        order = parse_schedule_text("F0 B0 F1 B1 \n F1 F0 B0 B1")
    elif case == "ranks":
        order = schedules.load("gpipe")(comm.size + 1, 2)
    elif case == "stages":
        stages = {1 - comm.rank: build_plain()}
    elif case == "loss" and comm.rank == 1:
        loss = None
    elif case == "sum":
        loss = lambda outputs, target: (outputs.sum(), None)  # noqa: E731
    elif case == "handed over" and comm.rank == 0:
        stages[0].register_forward_hook(lambda m, args, out: {"out": out})
    elif case == "shape" and comm.rank == 0:
        once = iter([False, False, True])
        stages[0].register_forward_hook(lambda m, args, out: out[:, :3] if next(once) else out)
    elif case == "dtype" and comm.rank == 0:
        stages[0].register_forward_hook(lambda m, args, out: out.to(torch.float8_e5m2))
    try:
        pipeline = Pipeline(stages, order, comm, loss)
        for _ in range(batches):
            pipeline.run(x, y, 4)
    except BadInput as e:
        return str(e)
    return ""


class FailingStage(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        raise RuntimeError("this stage breaks")


def run_with_failing_stage(comm: Communicator) -> None:
    order = schedules.load("one_f_one_b")(comm.size, 4)
    stage = FailingStage() if comm.rank == 1 else build_plain().double()
    Pipeline({comm.rank: stage}, order, comm, mean_loss).run(*make_batch(8), 8)


def run_with_absent_stage(comm: Communicator) -> str:
    order = schedules.load("one_f_one_b")(comm.size, 4)
    pipeline = Pipeline({comm.rank: build_plain().double()}, order, comm, mean_loss)
    pipeline.run(*make_batch(8), 8)
    if comm.rank == 1:
        return ""
    comm.timeout_s = 0.3
    if hasattr(pipeline.channel._board, "_timeout_s"):
        pipeline.channel._board._timeout_s = 0.3
    try:
        pipeline.run(*make_batch(8), 8)
    except Exception as e:
        return f"{type(e).__name__}: {e}"
    return "nothing"


# -- PipeDream ---------------------------------------------------------------------------------------------------------

OPTIMIZERS = {
    "sgd": lambda params: torch.optim.SGD(params, lr=0.05),
    "momentum": lambda params: torch.optim.SGD(params, lr=0.05, momentum=0.9, weight_decay=0.01),
    "adam": lambda params: torch.optim.Adam(params, lr=0.01),
}


def start_pipedream(
    comm: Communicator, micro_batches: int, strategy: PipeDream, *, model="plain", opt="sgd", loss="mean", **options
) -> tuple[nn.Sequential, SelfUpdatingWorker]:
    """Build this rank's stage and PipeDream worker, with one stage per rank of the pipeline axis."""
    group = comm.get_axis_group(frozenset({"pipeline"}))
    whole = nn.Sequential(*build_stages(model, group.size))
    stages = {group.rank: whole[group.rank]}
    keep_stages(whole, stages)
    order = schedules.load("pipedream")(group.size, micro_batches, in_flight=strategy.in_flight)
    optimizer = OPTIMIZERS[opt](whole.parameters())
    replica = StashingReplica(
        *(whole, optimizer, LOSSES[loss], comm),
        common=False,
        stages=stages,
        schedule=order,
        strategy=strategy,
        **options,
    )
    return whole, strategy.start(replica, comm)


def compute_micro_batch_gradients(
    stages: list[nn.Module], weights: list[dict[str, Tensor]], batches: list, loss: str
) -> list:
    """Return all stages' gradients at these weights, and the loss, for the joined micro-batch of all replicas."""
    total, counts = 0.0, 0.0
    for x, y in batches:
        if not len(x):
            continue
        for m, w in zip(stages, weights, strict=True):
            x = torch.func.functional_call(m, w, (x,))
        result = LOSSES[loss](x, y)
        value, count = (result * len(y), len(y)) if isinstance(result, Tensor) else result
        total, counts = total + value, counts + (float(count) if count is not None else 0.0)
    objective = total / (counts or 1.0)
    flat = [t for w in weights for t in w.values()]
    return list(torch.autograd.grad(objective, flat)), objective.item()


def run_delayed_rule(
    model: str, p: int, m: int, delays: list[int], steps: list[int], replicas: int, opt: str, loss: str
) -> tuple[list[dict[str, Tensor]], list[float]]:
    """Apply PipeDream's update rule in one process, keeping every version of every stage."""
    stages = build_stages(model, p)
    optimizers = [OPTIMIZERS[opt](s.parameters()) for s in stages]
    losses = []
    for seed, n in enumerate(steps):
        x, y = make_batch(n, seed)
        shares = [(r * n // replicas, (r + 1) * n // replicas) for r in range(replicas)]
        divided = [
            [(lo + i * (hi - lo) // m, lo + (i + 1) * (hi - lo) // m) for lo, hi in shares] for i in range(m)
        ]  # by micro-batch: what each replica has of it
        divided = [parts for parts in divided if any(lo < hi for lo, hi in parts)]
        history = [[{k: v.detach().clone() for k, v in s.named_parameters()}] for s in stages]
        step_losses = []
        for i, parts in enumerate(divided):
            used = [
                {k: v.clone().requires_grad_() for k, v in versions[max(0, i - d)].items()}
                for versions, d in zip(history, delays, strict=True)
            ]
            gradients, value = compute_micro_batch_gradients(
                stages, used, [(x[lo:hi], y[lo:hi]) for lo, hi in parts], loss
            )
            step_losses.append(value)
            for stage, optimizer, versions in zip(stages, optimizers, history, strict=True):
                for parameter in stage.parameters():
                    parameter.grad = gradients.pop(0)
                optimizer.step()
                versions.append({k: v.detach().clone() for k, v in stage.named_parameters()})
        losses.append(step_losses)
    return [dict(s.named_parameters()) for s in stages], losses


def check_pipedream_against_rule(comm: Communicator, m: int, steps: list[int], options: dict) -> list:
    """Compare parameters with the reference; return the version log and the peak number of stashed versions."""
    replicas = options.get("replicas", 1)
    p = comm.size // replicas
    comm.mesh = Mesh(data=replicas, pipeline=p)
    strategy_options = {k: options[k] for k in ("in_flight", "vertical_sync") if k in options}
    model_options = {k: options[k] for k in ("model", "opt", "loss", "recompute") if k in options}
    whole, worker = start_pipedream(comm, m, PipeDream(**strategy_options), **model_options)
    at = comm.mesh.coordinates(comm.rank)
    stage, share = at.get("pipeline", 0), at.get("data", 0)
    d = options.get("in_flight") or p
    delays = [min(p - 1 if options.get("vertical_sync") else p - 1 - k, d - 1) for k in range(p)]
    expected, losses = run_delayed_rule(
        options.get("model", "plain"),
        p,
        m,
        delays,
        steps,
        replicas,
        options.get("opt", "sgd"),
        options.get("loss", "mean"),
    )
    log, peak_stashed = [], 0
    kept = worker.replica._stash.copies
    keep = worker.replica._stash.stash_newest

    def counting() -> None:
        nonlocal peak_stashed
        keep()
        peak_stashed = max(peak_stashed, len(kept))

    worker.replica._stash.stash_newest = counting
    for seed, n in enumerate(steps):
        lo, hi = share * n // replicas, (share + 1) * n // replicas
        x, y = (t[lo:hi] for t in make_batch(n, seed))
        loss = worker.step(Batch(x, y, hi - lo, n))
        log.append([list(visit) for visit in worker.replica.log])
        if replicas == 1 and options.get("loss", "mean") == "mean" and n % m == 0:
            assert abs(float(loss) - sum(losses[seed]) / m) <= 1e-12
    for name, value in whole[stage].named_parameters():
        torch.testing.assert_close(value, expected[stage][name], rtol=1e-12, atol=1e-12)
        assert value.data_ptr() >= worker.replica.pieces[0].flat.data_ptr()
    assert sum(worker.staleness.values()) == sum(map(len, log))
    assert not any(piece.grad.any() for piece in worker.replica.pieces)
    return [log, peak_stashed]


def run_pipedream_with_infinite_input(comm: Communicator, replicas: int) -> list[bool]:
    """Put an infinite input into one micro-batch; return whether this rank stopped and its parameters are finite."""
    comm.mesh = Mesh(data=replicas, pipeline=comm.size // replicas)
    whole, worker = start_pipedream(comm, 4, PipeDream(), opt="momentum")
    x, y = make_batch(8)
    if comm.rank < comm.size // replicas:
        x[3] = torch.inf
    try:
        worker.step(Batch(x, y, 8, 8 * replicas))
    except NonFiniteLoss:
        return [True, all(bool(p.isfinite().all()) for p in whole.parameters())]
    return [False, False]


def measure_pipedream_resume_error(comm: Communicator) -> float:
    """Return the largest parameter difference between two steps and the same steps with a resume between them."""
    comm.mesh = Mesh(pipeline=comm.size)
    whole, worker = start_pipedream(comm, 4, PipeDream(), opt="adam")
    worker.step(Batch(*make_batch(8, 0), 8))
    other, resumed = start_pipedream(comm, 4, PipeDream(), opt="adam")
    resumed.load_state_dict(worker.state_dict())
    resumed.replica.load_optimizer_state(worker.replica.optimizer_state())
    for resumed_piece, theirs in zip(resumed.replica.pieces, worker.replica.pieces, strict=True):
        resumed_piece.flat.copy_(theirs.flat)
    for each in (resumed, worker):  # the resumed worker first: it reads the loaded state before its source changes it
        each.step(Batch(*make_batch(8, 1), 8))
    assert worker.replica.log == resumed.replica.log
    return max(float((a - b).detach().abs().max()) for a, b in zip(whole.parameters(), other.parameters(), strict=True))

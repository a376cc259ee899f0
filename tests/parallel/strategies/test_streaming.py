"""Streaming `diloco` and SparseLoCo, each compared with its rule written as a loop over P models of torch's own."""

import dataclasses
import math
import threading

import pytest
import torch

import manyhands as mh
from manyhands.communication.background import BackgroundQueue
from manyhands.communication.topology import Mesh
from manyhands.errors import BadInput, InvalidPlan, NonFiniteLoss
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies import diloco
from manyhands.planning.simulation.sized import run as sized_run
from manyhands.testing import run_ranks
from manyhands.training.checkpoints import checkpoint
from manyhands.training.plan import parse_strategy
from tests.parallel.strategies import jobs
from tests.parallel.strategies.contract_checks import JOINED, TOGETHER, assert_declared, run
from tests.parallel.strategies.jobs import problem
from tests.parallel.strategies.test_averaging import Naive, assert_same, same_bits, train
from tests.planning.simulation.runs import COMPUTE_S, UPDATE_S, ConstantExchangeCosts, sized
from tests.scripts.user_loop.running import on_workers, one_step, usual
from tests.training.factories import HERE

slow = pytest.mark.slow
#: The sixth leaves one of three workers without a sample; the run ends with exchanges in flight.
STEPS = (8, 8, 8, 5, 8, 2, 8, 8, 8, 8)
DENSE = "diloco(inner=4, fragments=2, delay=3)"
LOCAL = "local(every=3, overlap=True)"
#: The rounds of `local` with overlap, whose workers keep all that they learn during a delay.
OVERLAPPED = {LOCAL: "diloco(inner=3, lr=1.0, momentum=0.0, fragments=3, delay=1)"}
SPARSE = "diloco(inner=3, lr=1.0, momentum=0.0, fragments=2, delay=2, compress='sparse_loco(ratio=0.25, block=16)')"


# -- the rules, with torch alone ---------------------------------------------------------------------------------------


def naive_sparse(x: torch.Tensor, ratio: float, block: int) -> torch.Tensor:
    """What SparseLoCo sends of one tensor."""
    parts = []
    for values in x.split(block):
        chosen = values.abs().topk(math.ceil(ratio * len(values))).indices
        is_high = values[chosen].abs() > values[chosen].abs().mean()
        parts.append(torch.zeros_like(values))
        for group in (chosen[is_high], chosen[~is_high]):
            parts[-1][group] = values[group].sign() * values[group].abs().mean()
    return torch.cat(parts)


def naive_streaming(spec: dict, size: int, text: str) -> tuple[Naive, torch.Tensor]:
    """Every tensor by itself, with torch's SGD outside; also return the final model."""
    strategy, naive = parse_strategy(OVERLAPPED.get(text, text)), Naive(spec, size)
    tensors = list(zip(*(model.parameters() for model, _ in naive.replicas), strict=True))
    sizes = [same[0].numel() for same in tensors]
    turn = [int((sum(sizes[:i]) + n / 2) / sum(sizes) * strategy.fragments) + 1 for i, n in enumerate(sizes)]
    centers = [same[0].detach().clone() for same in tensors]
    outer = [torch.optim.SGD([c], strategy.lr, strategy.momentum, nesterov=strategy.momentum > 0) for c in centers]
    errors = [torch.zeros(size, n, dtype=torch.float64) for n in sizes]
    counted = [[0] * size for _ in tensors]
    in_flight, sent = {}, {}

    def compute_shares(i: int) -> list[float]:
        new = [now - then for now, then in zip(naive.samples, counted[i], strict=True)]
        return [n / sum(new) if any(new) else 1 / size for n in new]

    def send(i: int, step: int) -> None:
        changes = [share * (p - centers[i]) for share, p in zip(compute_shares(i), tensors[i], strict=True)]
        if strategy.compresses:
            scheme = strategy.compressor
            for rank, error in enumerate(errors[i]):
                error.mul_(scheme.decay).add_(changes[rank].flatten())
                changes[rank] = naive_sparse(error, scheme.ratio, scheme.block).view_as(centers[i])
                error.sub_(changes[rank].flatten())
        in_flight[i] = step + strategy.delay, sum(changes)
        counted[i], sent[i] = list(naive.samples), [p.clone() for p in tensors[i]]

    def receive(i: int) -> None:
        _, change = in_flight.pop(i)
        centers[i].grad = -change
        outer[i].step()
        for p, then in zip(tensors[i], sent[i], strict=True):
            mixed = torch.lerp(centers[i], p, strategy.mix if strategy.delay else 0.0)
            p.copy_(centers[i] + p - then if text in OVERLAPPED else mixed)

    for step, shares in naive.steps():
        naive.own_steps(shares)
        with torch.no_grad():
            for i in range(len(tensors)):
                if (step - turn[i] * strategy.inner // strategy.fragments) % strategy.inner == 0:
                    send(i, step)
                if i in in_flight and in_flight[i][0] == step:
                    receive(i)
    with torch.no_grad():
        for i in list(in_flight):
            receive(i)
        final = [sum(s * p for s, p in zip(compute_shares(i), same, strict=True)) for i, same in enumerate(tensors)]
    return naive, jobs.vector(final)


RULES = (
    *(DENSE, SPARSE, LOCAL, "diloco(inner=3, delay=1)", "diloco(inner=3, fragments=3)"),
    *("diloco(inner=4, fragments=2, delay=1, mix=0.8, lr=0.4)", "diloco(inner=5, fragments=5, delay=4, mix=0.0)"),
)


@pytest.mark.parametrize("text", RULES)
def test_streaming_is_the_naive_loop(text):
    spec = problem(optimizer="adam", batches=STEPS, shares="uneven")
    naive, final = naive_streaming(spec, 3, text)
    results = run(text, "simulated", 3, spec)
    assert_same(results, naive.history)
    assert_declared(text, results)
    for result in results:
        assert torch.equal(result["final"], results[0]["consensus"])
        assert (result["final"] - final).abs().max() <= JOINED


def test_sparse_loco_without_streaming_is_the_naive_loop():
    text = "diloco(inner=2, lr=1.0, momentum=0.0, compress='sparse_loco(ratio=0.2, block=10, decay=0.9)')"
    spec = problem(optimizer="adam", batches=STEPS)
    assert_same(run(text, "simulated", 3, spec), naive_streaming(spec, 3, text)[0].history)


def test_one_worker_follows_the_same_rule():
    spec = problem(optimizer="momentum", batches=STEPS)
    assert_same(run(DENSE, "single", 1, spec), naive_streaming(spec, 1, DENSE)[0].history)


def test_one_worker_of_local_with_overlap_is_the_plain_optimizer():
    spec = problem(optimizer="momentum", batches=STEPS)
    assert torch.equal(run(LOCAL, "single", 1, spec)[0]["final"], run("synchronous", "single", 1, spec)[0]["final"])


@pytest.mark.parametrize("count", [1, 2, 3, 7])
def test_fragments_have_every_tensor_once_and_in_order(count):
    shapes = [(100, 3), (), (0, 4), (5,), (40, 8), (8,)]
    groups = diloco.split_shapes(shapes, count)
    assert len(groups) == count
    assert [shape for group in groups for shape in group] == [shape for shape in shapes if math.prod(shape)]


# -- the contract ------------------------------------------------------------------------------------------------------

#: Schemes with one round, rounds that depend on values, two dependent rounds, and the scatter route.
COMPRESSED = [
    f"diloco(inner=3, fragments=2, delay=2, compress={c})" for c in ("bfloat16", "strom", "powersgd(rank=1)", "int8")
]


@pytest.mark.parametrize(
    ("text", "on"),
    [
        (SPARSE, "threads"),
        *(pytest.param(text, on, marks=slow) for text in (DENSE, SPARSE) for on in ("shared", "gloo", "mpi")),
        *(pytest.param(text, "gloo", marks=slow) for text in COMPRESSED[1:]),
    ],
)
def test_results_and_bytes_depend_neither_on_the_transport_nor_on_timing(text, on):
    spec = problem(optimizer="nesterov", batches=STEPS, shares="uneven")  # two parameter groups
    results = run(text, on, 3, spec | {"delays": 1})
    has_own_order_of_sums = on in ("gloo", "mpi") and text != SPARSE
    expected = [r["parameters"][1:] for r in run(text, "simulated", 3, spec)]
    assert_same(results, expected, JOINED if has_own_order_of_sums else 0.0)
    assert_declared(text, results)


@pytest.mark.parametrize("text", COMPRESSED)
def test_every_kind_of_compressor_sends_what_is_declared(text):
    results = run(text, "simulated", 3, problem(optimizer="nesterov", batches=STEPS[:6]))
    assert any(results[0]["sent_B"])
    assert_declared(text, results)


@pytest.mark.parametrize("name", ["tied", "frozen", "unused", "fewer samples than workers", "tokens", "conv"])
def test_unusual_models_and_losses_end_with_one_model(name):
    text = SPARSE.replace("inner=3", "inner=2").replace("delay=2", "delay=1")
    results = run(text, "simulated", 3, TOGETHER[name])
    assert_declared(text, results)
    assert results[0]["final"].isfinite().all()
    assert all(torch.equal(r["final"], results[0]["final"]) for r in results)


@pytest.mark.parametrize("on", ["simulated", pytest.param("gloo", marks=slow)])
@pytest.mark.parametrize("text", [DENSE, SPARSE])
def test_a_nan_stops_all_workers_when_the_next_exchange_arrives_and_does_not_spread(text, on):
    results = run(text, on, 3, problem(batches=STEPS, poison=(1, 2)))
    for result in results:
        assert result["raised"][0] == 2
        assert "worker 1" in result["raised"][1]
        assert len(result["losses"]) == (6 if text == DENSE else 4)
        assert result["parameters"][-1].isfinite().all()
        assert result["final"].isfinite().all()


@pytest.mark.parametrize("transport", ["threads", pytest.param("gloo", marks=slow)])
def test_a_run_that_diverges_keeps_a_finite_checkpoint(tmp_path, transport):
    with pytest.raises(NonFiniteLoss):
        mh.train(
            mh.Task(model=f"{HERE}:model", data=f"{HERE}:poisoned", optimizer="sgd(lr=0.1)", batch_size=8, steps=12),
            mh.Plan(workers=2, threads=1, strategy=SPARSE, transport=transport),
            progress=False,
            out=tmp_path,
        )
    assert all(v.isfinite().all() for v in checkpoint.load_newest(tmp_path / "checkpoints").model.values())


@pytest.mark.parametrize(
    ("text", "transport"),
    [(SPARSE, "threads"), pytest.param(DENSE, "threads", marks=slow), pytest.param(SPARSE, "gloo", marks=slow)],
)
def test_resume_with_two_exchanges_in_flight_is_exact_and_looking_changes_nothing(tmp_path, text, transport):
    options = {"optimizer": "adam(lr=0.01)", "transport": transport, "workers": 2}
    whole = train(tmp_path, text, 18, evaluate="never", **options)
    train(tmp_path, text, 10, out=tmp_path, evaluate=3, checkpoint=4, **options)
    saved = checkpoint.load_newest(tmp_path / "checkpoints").state["ranks"][0]["strategy"]["fragments"]
    assert all("mean" in fragment for fragment in saved)
    assert same_bits(train(tmp_path, text, 18, out=tmp_path, resume=True, **options), whole)


def test_local_with_overlap_resumes_exactly_with_an_exchange_in_flight(tmp_path):
    options = {"optimizer": "adam(lr=0.01)", "transport": "threads", "workers": 2}
    whole = train(tmp_path, LOCAL, 18, evaluate="never", **options)
    train(tmp_path, LOCAL, 10, out=tmp_path, evaluate=3, checkpoint=4, **options)
    saved = checkpoint.load_newest(tmp_path / "checkpoints").state["ranks"][0]["strategy"]["fragments"]
    assert any("sent" in fragment for fragment in saved)
    assert same_bits(train(tmp_path, LOCAL, 18, out=tmp_path, resume=True, **options), whole)


def test_another_number_of_workers_continues_from_the_final_model(tmp_path):
    first = train(tmp_path, SPARSE, 10, workers=2, out=tmp_path, transport="threads")
    kept = checkpoint.load_newest(tmp_path / "checkpoints").model
    assert all(torch.equal(first.state[k], kept[k]) for k in kept)
    resumed = train(tmp_path, SPARSE, 20, workers=3, out=tmp_path, resume=True, transport="threads")
    assert resumed.summary.steps == 20
    assert not same_bits(resumed, first)
    assert all(x.isfinite().all() for x in resumed.state.values())


def replace_weights_in_flight(comm, strategy):
    comm.mesh = Mesh(data=comm.size)
    model, optimizer = jobs.build(problem())
    replica = DataReplica(model, optimizer, jobs.LOSSES["mean"], comm, common=False)
    worker = parse_strategy(strategy).start(replica, comm)
    for inputs, target in jobs.batches(problem(batches=(8,) * 6)):
        worker.step(Batch(inputs + comm.rank, target, 8, 16))
    replica.pieces[0].flat.fill_(0.25)
    worker.reset_derived_state()
    for _ in range(8):
        worker.step(Batch(inputs[:0], target[:0], 0, 0))
    return worker.consensus()[0]


@pytest.mark.parametrize(
    "strategy",
    [
        DENSE,
        "diloco(inner=4)",
        "local(every=4, compress='bfloat16')",
        "elastic(every=2)",
        "elastic(every=2, mode='round_robin')",
        "elastic(every=2, momentum=0.5)",
        "gossip(compress='bfloat16')",
    ],
)
def test_loaded_weights_are_not_moved_by_earlier_exchanges(strategy):
    assert all((x == 0.25).all() for x in run_ranks(replace_weights_in_flight, 2, on="simulated", args=(strategy,)))


# -- overlap -----------------------------------------------------------------------------------------------------------


def exchange_without_the_caller(comm):
    """Rank 1 submits its job only after a barrier, which rank 0 reaches after submitting its own."""
    comm.mesh = Mesh(data=comm.size)
    queue, ended, x = BackgroundQueue(comm), threading.Event(), torch.ones(3)

    def add_twice():
        for _ in range(2):
            queue.comm.all_reduce(x).wait()
        ended.set()
        return x

    before_B = comm.counters.sent_B()
    if comm.rank == 1:
        comm.barrier()
    job = queue.submit(add_twice)
    if comm.rank == 0:
        comm.barrier()
    has_ended = ended.wait(20)
    counted_B = comm.counters.sent_B() - before_B
    return has_ended, counted_B, job.collect().tolist(), comm.counters.sent_B() - before_B


@slow
def test_on_gloo_a_job_of_several_rounds_ends_without_the_caller():
    for result in run_ranks(exchange_without_the_caller, 2, on="gloo"):
        assert list(result) == [True, 0, [4.0] * 3, 24]


def close_with_a_job_that_waits(comm):
    comm.mesh = Mesh(data=comm.size)
    queue = BackgroundQueue(comm)
    if comm.rank == 0:
        queue.submit(queue.comm.barrier)
        queue.submit(lambda: queue.comm.all_gather(torch.zeros(128)).wait())
        queue.comm.close()
    comm.barrier()
    return [thread.name for thread in threading.enumerate() if thread.name == "background exchange"]


@slow
def test_closing_a_group_ends_its_jobs():
    assert run_ranks(close_with_a_job_that_waits, 2, on="gloo", timeout_s=15) == [[], []]


@pytest.mark.parametrize(("delay", "cost_s"), [(0, 0.03), (2, 0.03), (3, 0.03), (3, 0.05)])
def test_a_simulated_exchange_delays_a_worker_by_what_the_steps_do_not_cover(delay, cost_s):
    step_s = COMPUTE_S + UPDATE_S
    what = sized(f"diloco(inner=4, delay={delay})", steps=7)
    for simulate in (sized_run.run, lambda what, costs: sized_run._run_rank_by_rank(what, costs(), None)):
        clocks = simulate(what, lambda: ConstantExchangeCosts(cost_s)).clocks
        exposed_s = max(cost_s - delay * step_s, 0.0)
        assert clocks.last == pytest.approx([7 * step_s + exposed_s] * 4)
        assert clocks.communicate_s == pytest.approx(exposed_s)


def test_simulated_fragments_share_the_link():
    what = sized("diloco(inner=4, fragments=2, delay=3)", steps=7)
    what = dataclasses.replace(what, pieces=[dataclasses.replace(what.pieces[0], shapes=((512,), (512,)))])
    clocks = sized_run.run(what, lambda: ConstantExchangeCosts(1.0)).clocks
    assert clocks.last == pytest.approx([2 * (COMPUTE_S + UPDATE_S) + 2.0] * 4)


@pytest.mark.parametrize("sizes", [True, False])
def test_simulate_hides_a_slow_link_behind_a_long_delay(sizes):
    task = mh.Task(model="perceptron", data="digits", batch_size=18, steps=7)

    def measure_exchange_s(delay: int) -> float:
        plan = mh.Plan(workers=9, strategy=f"diloco(inner=4, delay={delay})")
        result = mh.simulate(task, plan, "wan", compute_s=1.0, update_s=0.0, sizes=sizes, evaluate="never")
        return 7 * result.summary.step_parts_s.communicate

    assert measure_exchange_s(0) > 0.02  # the link's latency
    assert measure_exchange_s(3) == 0


@slow
def test_predict_hides_a_slow_link_behind_a_long_delay():
    task = mh.Task(model="gpt", data="markov", batch_size=1024, steps=100)

    def predict_s(delay: int) -> float:
        plan = mh.Plan(workers=16, strategy=f"diloco(inner=32, fragments=2, delay={delay}, compress=sparse_loco)")
        return mh.predict(task, plan, "wan", compute="roofline", memory=False).summary.step_parts_s.communicate

    assert predict_s(0) > 0.04 / 16
    assert predict_s(15) == 0


def count_calls_within_an_epoch(worker):
    model, optimizer, loader = usual(worker, n=13 * 7)
    counters, calls = worker.coordinator.comm.counters, []
    for x, y in loader:
        one_step(model, optimizer, x, y, clip=0.5)
        calls.append(sum(tally.calls for tallies in counters.tallies.values() for tally in tallies.values()))
    return calls


@slow
def test_a_users_loop_has_no_collective_between_exchanges():
    for calls in on_workers(count_calls_within_an_epoch, 2, "diloco(inner=16, delay=4)"):
        assert calls == calls[:1] * 7


# -- bad input ---------------------------------------------------------------------------------------------------------

BAD = {
    "diloco(fragments=0)": "fragments=0: it must be an integer of at least 1",
    "diloco(inner=2, fragments=3)": "at most inner",
    "diloco(delay=-1)": "delay=-1",
    "diloco(delay=1.5)": "delay=1.5",
    "diloco(inner=4, delay=4)": "below inner",
    "local(every=1, overlap=True)": "all workers have the same parameters",
    "local(overlap=1)": "True or False",
    "diloco(mix=1)": "at least 0 and below 1",
    "diloco(mix='half')": "at least 0 and below 1",
}


@pytest.mark.parametrize(("text", "message"), BAD.items())
def test_options_out_of_range_are_rejected(text, message):
    with pytest.raises((BadInput, InvalidPlan), match=message):
        parse_strategy(text)

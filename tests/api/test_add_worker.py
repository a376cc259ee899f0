"""`manyhands add-worker`: a run gains one worker and still uses each sample once, or rejects the join and continues."""

import dataclasses
import json
import os
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import manyhands as mh
from manyhands import api, cli
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.api.train.add_worker import JoinSupervisor, find_join_problem
from manyhands.api.train.run_folder import lock_run_folder
from manyhands.communication.topology import Mesh
from manyhands.errors import ManyhandsError
from manyhands.launch import add_worker_requests
from manyhands.training.checkpoints import checkpoint
from manyhands.training.sampling.sampler import make_permutation
from tests.training.joined_runs import BATCH, Going, N, Recording, numbered, own_rank
from tests.training.worker_deaths import events
from tests.waiting import advance_clock, wait_until

slow = pytest.mark.slow
STRATEGIES = ["ssp", "asynchronous", "downpour(fetch=2, push=3)", "gossip", "diloco", "local"]


def count_expected_samples(steps):
    """Count how often an undisturbed run takes each sample."""
    epochs = [make_permutation(N, 0, epoch) for epoch in range(steps * BATCH // N + 1)]
    return Counter(torch.cat(epochs)[: steps * BATCH].tolist())


@pytest.mark.parametrize(
    ("strategy", "transport", "workers"),
    [
        ("local(every=5)", "shared", 1),
        *(pytest.param(s, transport, 2, marks=slow) for s in STRATEGIES for transport in ("shared", "gloo")),
        *(pytest.param(f"{s}(compress=int8)", "gloo", 1, marks=slow) for s in ("ssp", "asynchronous", "diloco")),
        pytest.param("diloco(inner=4, fragments=2, delay=3, compress=sparse_loco)", "gloo", 2, marks=slow),
    ],
)
def test_a_worker_joins_and_every_sample_is_taken_once(tmp_path, strategy, transport, workers):
    run = Going(tmp_path, strategy, transport, workers)
    result, answer = run.train(run.join, evaluate=16)
    summary = result.summary
    assert answer["workers"] == summary.workers == result.plan.workers == workers + 1
    assert Counter(run.samples()) == count_expected_samples(summary.steps)
    assert len(list(tmp_path.glob("samples-*"))) == 2 * workers + 1
    assert [e["step"] for e in events(run.out, "worker_joined")] == [answer["step"]]
    assert not events(run.out, "interrupted") + events(run.out, "resumed")
    assert [record["step"] for record in result.history] == list(range(16, summary.steps + 1, 16))
    assert summary.samples_per_s == pytest.approx(summary.steps * BATCH / result.history[-1]["train_s"])
    ranks = checkpoint.load_newest(run.out / "checkpoints").state["ranks"]
    assert {rank["strategy"]["steps"] for rank in ranks} == {summary.steps}
    if strategy == "asynchronous":  # the servers have counted every push
        assert set(ranks[0]["strategy"]["store"]["updates"]) == {3 * summary.steps - answer["step"]}
    if strategy == "local":
        before, after = (result.plan.strategy.traffic(8, size) for size in (2, 3))
        sent_B = before.sent_B_in(answer["step"]) + after.sent_B_in(
            summary.steps - answer["step"], after=answer["step"]
        )
        assert summary.sent_B_per_step == sent_B / summary.steps
    assert not (run.out / ".join").exists()


@slow
@pytest.mark.parametrize(
    "strategy",
    [
        "diloco(inner=7, lr=0.1)",
        "diloco(inner=7, lr=0.1, fragments=2, delay=6)",
        "local(every=7, state=reset)",
        "gossip",
    ],
)
def test_join_does_not_change_the_result_if_all_samples_are_equal(tmp_path, strategy):
    data = TensorDataset(torch.ones(N, 4), torch.ones(N, dtype=torch.int64))
    run = Going(tmp_path, strategy, data=data, optimizer="sgd(lr=0.001, momentum=0.9)")
    first = {name: x.clone() for name, x in run.task.model.state_dict().items()}
    joined, _ = run.train(run.join)
    run.task.model.load_state_dict(first)
    plain = mh.train(dataclasses.replace(run.task, epochs=None, steps=joined.summary.steps), run.plan, progress=False)
    torch.testing.assert_close(joined.state, plain.state, rtol=0, atol=1e-4)  # means of 2 and 3 round differently


def held():
    """Return the launcher's open files, threads, mapped files in memory, and resident bytes."""
    resident_B = int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    mapped = Path("/proc/self/maps").read_text().count("memfd:")
    return len(os.listdir("/proc/self/fd")), threading.active_count(), mapped, resident_B


@slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("strategy", "transport"), [("local", "shared"), ("diloco", "gloo")])
def test_twenty_kills_and_joins_leak_no_resources(tmp_path, strategy, transport):
    run = Going(tmp_path, strategy, transport, workers=3)

    def cycles():
        for cycle in range(20):
            run.kill(1 + cycle % 2)
            pids = [path.name.removeprefix("samples-") for path in tmp_path.glob("samples-*")]
            assert run.join()["workers"] == 3
            assert not any(Path("/proc", pid).exists() for pid in pids)
            yield held()

    result, use = run.train(lambda: list(cycles()))
    assert len(events(run.out, "worker_joined")) == len(events(run.out, "workers_lost")) == 20
    taken, due = Counter(run.samples()), count_expected_samples(result.summary.steps)
    assert taken <= due
    assert (due - taken).total() <= 20 * 16 * BATCH // 3  # a killed worker's share, until the others meet
    for values, slack in zip(zip(*use, strict=True), (0, 0, 0, 10e6), strict=True):
        assert min(values[-5:]) <= max(values[:5]) + slack


@slow
def test_concurrent_join_requests_are_served_in_order(tmp_path):
    run = Going(tmp_path, "gossip", batch_size=4)

    def three():
        with ThreadPoolExecutor(3) as pool:
            return [pool.submit(run.join) for _ in range(3)]

    result, requests = run.train(three)
    (error,) = [request.exception() for request in requests if request.exception()]
    assert "a batch of 4 is too small for 5 workers" in str(error)
    assert result.summary.workers == 4


def recording():
    return Going(Path.cwd(), "local").task.model


@slow
def test_after_a_join_ctrl_c_saves_and_the_command_line_resumes_all_workers(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    run = Going(tmp_path, "asynchronous", model=f"{__name__}:recording", data=f"{__name__}:numbered")

    def join_and_interrupt():
        try:
            cli.main(["add-worker", str(run.out)])
            wait_until(lambda: len(list(tmp_path.glob("samples-*"))) == 5)
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(KeyboardInterrupt):
        run.train(join_and_interrupt, callbacks=[])
    assert "there are 3 now" in capsys.readouterr().out
    steps = events(run.out, "interrupted")[0]["step"] + 10
    assert cli.main(["train", "--resume", "--out", str(run.out), "--steps", str(steps)]) == 0
    summary = json.loads((run.out / "summary.json").read_text())
    assert (summary["workers"], summary["strategy"]) == (3, "asynchronous(servers=2)")
    assert Counter(run.samples()) == count_expected_samples(steps)


class SlowOnceJoined(Recording):
    """The first step takes 10,000 s on an injected clock, and each step after a worker has joined takes 1,000 s."""

    def forward(self, x):
        if self.training and torch.is_grad_enabled() and own_rank():
            if not list(self.folder.glob("samples-*")):
                advance_clock(10_000)
            elif (self.folder / "run" / "events.jsonl").exists() and events(self.folder / "run", "worker_joined"):
                advance_clock(1000)
        return super().forward(x)


@slow
def test_time_limit_spans_the_whole_run(tmp_path):
    run = Going(tmp_path, "local", workers=1, model=SlowOnceJoined(tmp_path), seconds=50_000)
    result, _ = run.train(run.join, stops=False, evaluate=1)
    clock = [record["train_s"] for record in result.history]
    assert clock == sorted(clock)
    assert clock[0] >= 10_000
    assert [x >= 50_000 for x in clock[15::16]].count(True) == 1
    assert events(run.out, "ended_early")[0]["why"] == "seconds"


@slow
def test_tensorboard_has_one_curve_over_the_whole_run(tmp_path):
    reader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    run = Going(tmp_path, "local", workers=1)
    _, answer = run.train(run.join, log="tensorboard")
    steps = [point.step for point in reader.EventAccumulator(str(run.out / "tensorboard")).Reload().Scalars("loss")]
    assert steps == sorted(set(steps))
    assert {1, answer["step"] + 1} <= set(steps)


class Streamed(IterableDataset):
    def __iter__(self):
        return iter(numbered())


@slow
@pytest.mark.parametrize("make", [Streamed, lambda: DataLoader(numbered(), BATCH)], ids=["stream", "loader"])
def test_stream_or_loader_continues_with_the_next_sample(tmp_path, make):
    run = Going(tmp_path, "local", workers=1, data=make())
    result, _ = run.train(run.join)
    assert Counter(run.samples()) == Counter(i % N for i in range(result.summary.steps * BATCH))


class Locking:
    def on_step(self, moment):
        self.lock = threading.Lock()


class Unsaved:
    def on_step(self, moment):
        if moment.step == 1:
            (moment.out / "checkpoints").touch()
        elif len(events(moment.out, "join_refused")) == 2 and (moment.out / "checkpoints").is_file():
            (moment.out / "checkpoints").unlink()


def data_for_two():
    assert own_rank() != "2", "no licence"
    return numbered()


@pytest.mark.parametrize(
    ("strategy", "callbacks", "task", "message"),
    [
        ("synchronous", [], {}, "takes no new workers"),
        pytest.param("local", [Locking()], {}, "callbacks cannot be sent", marks=slow),
        pytest.param("ssp", [Unsaved()], {}, "was not written", marks=slow),
        pytest.param("diloco", [], {"data": data_for_two}, "(?s)no licence.*continues with 2", marks=slow),
    ],
)
def test_a_join_that_cannot_work_does_not_harm_the_run(tmp_path, strategy, callbacks, task, message):
    run = Going(tmp_path, strategy, **task)

    def twice():
        for _ in range(2):
            with pytest.raises(ManyhandsError, match=message):
                run.join()

    result, _ = run.train(twice, *callbacks)
    assert result.summary.workers == result.plan.workers == 2
    assert Counter(run.samples()) == count_expected_samples(result.summary.steps)


class Interrupting:
    """Signals the launcher while the workers pause."""

    def __init__(self):
        self.launcher = os.getpid()

    def on_checkpoint(self, moment):
        if self.launcher:
            os.kill(self.launcher, signal.SIGTERM)
            self.launcher = 0


@slow
@pytest.mark.parametrize("more", [[], [Locking()]], ids=["accepted", "refused"])
def test_ctrl_c_during_a_join_ends_the_run_with_all_its_steps_saved(tmp_path, more):
    run = Going(tmp_path, "local")
    with pytest.raises(KeyboardInterrupt):
        run.train(run.join, Interrupting(), *more, stops=False, checkpoint="end")
    assert Counter(run.samples()) == count_expected_samples(checkpoint.load_newest(run.out / "checkpoints").step)


def test_plan_that_cannot_add_workers_reports_the_reason():
    plan = api.resolve_for_machine(mh.Task(), mh.Plan("local", workers=2, transport="gloo")).plan
    assert not find_join_problem(plan, traced=False)
    assert "--trace" in find_join_problem(plan, traced=True)
    for change, words in [
        ({"device": "cuda"}, "GPUs"),
        ({"shares": "2,1"}, "--workers 3 --shares 2,1,1."),
        ({"mesh": Mesh(data=1, tensor=2)}, "split"),
        ({"transport": "threads"}, "shared and gloo"),
        ({"transport": "mpi"}, "shared and gloo"),
        ({"strategy": "gossip(graph=torus)"}, "takes no new workers"),
    ]:
        assert words in find_join_problem(dataclasses.replace(plan, **change), traced=False)


def find_rejection_reason(model, data=None, batch_size=BATCH, **plan):
    """Return why a run of `local` takes no further worker; empty if it pauses for one."""
    task = mh.Task(model, numbered() if data is None else data, batch_size=batch_size)
    decision = PlanResolver(task, mh.Plan("local", transport="gloo", engine="eager", fetchers=0, **plan))
    decision.build(None)
    inbox, team = Mock(), Mock(lost=set())
    JoinSupervisor(decision, inbox).poll(team)
    assert team.pause.called != inbox.answer.called
    return "" if team.pause.called else inbox.answer.call_args.kwargs["refused"]


def test_single_worker_only_feature_rejects_a_join():
    assert "SyncBatchNorm" in find_rejection_reason(nn.Sequential(nn.Linear(4, 2), nn.SyncBatchNorm(2)), workers=1)
    assert "shares=auto with a stream" in find_rejection_reason(nn.Linear(4, 2), Streamed(), workers=1, shares="auto")
    assert not find_rejection_reason(nn.Linear(4, 2), workers=1, shares="auto")


@pytest.mark.parametrize(
    ("make", "batch_size", "micro_batches", "words"),
    [
        (numbered, 8, 2, ""),  # a worker makes fewer passes
        (numbered, N - 4, 1, ""),  # two of the three workers take the last batch
        (lambda: DataLoader(numbered(), 6), 6, 1, ""),
        (lambda: DataLoader(numbered(), 4), 4, 1, "a batch of 4 is too small"),
        (Streamed, 4, 1, "a batch of 4 is too small"),
        (Streamed, 6, 1, ""),
    ],
)
def test_join_is_rejected_if_batch_norm_would_get_one_sample(make, batch_size, micro_batches, words):
    plan = {"workers": 2, "micro_batches": micro_batches}
    reason = find_rejection_reason(nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2)), make(), batch_size, **plan)
    assert words in reason if words else not reason
    assert not find_rejection_reason(nn.Linear(4, 2), make(), batch_size, **plan)


def test_join_command_reports_a_missing_answer(tmp_path, capsys, monkeypatch):
    def fails(status, words, *options):
        assert cli.main(["add-worker", str(tmp_path), *options]) == status
        message = " ".join(capsys.readouterr().err.split())
        assert words in message
        assert f"add-worker {tmp_path}: " in message or "--timeout 0" in message

    monkeypatch.setattr(add_worker_requests, "INBOX_OPEN_TIMEOUT_S", 0.0)
    fails(2, "no run is going")
    fails(2, "positive number", "--timeout", "0")
    with lock_run_folder(tmp_path, False, None):
        fails(2, "torchrun")
        with add_worker_requests.open_inbox(tmp_path, "") as inbox:
            fails(1, "withdrawn", "--timeout", "0.01")
            assert not inbox.has_request()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("taken", [False, True])
def test_ctrl_c_withdraws_a_request_or_reports_that_it_is_too_late(tmp_path, monkeypatch, caplog, taken):
    def interrupted(*_):
        assert not taken or inbox.has_request()
        raise KeyboardInterrupt

    monkeypatch.setattr(add_worker_requests, "_wait_for_answer", interrupted)
    with lock_run_folder(tmp_path, False, None), add_worker_requests.open_inbox(tmp_path, "") as inbox:
        with pytest.raises(KeyboardInterrupt):
            add_worker_requests.request_worker(tmp_path)
        assert inbox.has_request() == ("may still join" in caplog.text) == taken

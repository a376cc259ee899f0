"""What a worker offers around the loop, and what it says when workers differ."""

import json
import socket
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import manyhands as mh
from manyhands.errors import BadInput, OutOfStep
from tests.scripts.user_loop.running import (
    assert_all_equal,
    epochs,
    network,
    on_workers,
    one_step,
    plain,
    samples,
    usual,
    warnings_logged,
    weights,
)


def reduce_metrics(worker):
    loader, rows = worker.prepare(DataLoader(torch.arange(15.0), 7)), []
    for batch, whole in zip(loader, torch.arange(15.0).split(7), strict=True):
        assert worker.mean(batch.mean()) == pytest.approx(whole.mean())
        assert worker.gather(batch.sum()).sum() == whole.sum()
        assert (worker.sum(len(batch)), worker.sum(batch.sum())) == (len(whole), whole.sum())
        rows.append(batch)
    own = torch.cat(rows)
    joined = worker.gather({"tensor": own, "pair": (own + 1, [str(int(n)) for n in own])})
    assert torch.equal(joined["tensor"], torch.arange(15.0))
    assert joined["pair"][1] == [str(n) for n in range(15)]
    assert np.array_equal(worker.gather(own.numpy()), np.arange(15.0))
    assert worker.gather(worker.rank) == [0, 1, 2]
    assert worker.mean(worker.rank) == pytest.approx(1)
    assert (worker.any(worker.rank == 2), worker.any(False)) == (True, False)


def test_mean_and_gather_count_each_sample_once():
    on_workers(reduce_metrics, 3)


def download_on_main(worker, folder):
    with worker.main_first():
        was_there = Path(folder, "data").exists()
        Path(folder, "data").touch()
    return was_there


def test_main_first_runs_the_block_on_worker_0_first(tmp_path):
    assert on_workers(download_on_main, 3, folder=str(tmp_path)) == [False, True, True]


def log_metrics(worker):
    with warnings_logged() as messages:
        model, optimizer, loader = usual(worker)
        for x, y in epochs(loader, 2):
            worker.log(loss=one_step(model, optimizer, x, y), who=worker.rank)
    return messages, worker.report().as_dict(), str(worker.report())


def test_metrics_report_and_global_batch_are_logged(tmp_path):
    (messages, report, text), (others, *_) = on_workers(log_metrics, 2, {"out": str(tmp_path), "micro_batches": 2})
    assert (messages, others) == (["synchronous on 2 workers; a step has 26 samples in all"], [])
    lines = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert [(line["step"], line["who"]) for line in lines] == [(n, 0) for n in (0, 1, 1, 2, 3, 3, 4, 4, 5, 6)]
    assert any((tmp_path / "tensorboard").iterdir())
    assert (report["steps"], report["global_batch"], report["sent_B_per_step"]) == (6, 26, 316 * 8)
    assert all(part in text for part in ("data", "forward and backward", "exchange", "update"))


def own_batches(worker):
    """Worker 1 has five batches of 3 and worker 0 two of 5; one process has them joined."""
    (x, y), model = samples(40).tensors, network()
    model, optimizer = worker.prepare(model, torch.optim.Adam(model.parameters(), 0.01))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    with warnings_logged() as messages:
        for step in range(5):
            of_workers = list(range(8 * step, 8 * step + 5 * (step < 2))), list(range(8 * step + 5, 8 * step + 8))
            if rows := of_workers[worker.rank] if worker.size > 1 else [*of_workers[0], *of_workers[1]]:
                one_step(model, optimizer, x[rows], y[rows], clip=0.2)
                scheduler.step()
        worker.mean(0.0)
    return weights(model), messages


@pytest.mark.parametrize("on", ["shared", "gloo"])
def test_a_worker_that_runs_out_of_data_is_named_and_keeps_the_same_weights(on):
    results, (messages, _) = zip(*on_workers(own_batches, on=on), strict=True)
    assert_all_equal(results, plain(own_batches)[0])
    no_loader, idle = messages
    assert "no prepared loader divides the batches" in no_loader
    assert "worker 0 calls worker.mean() at step 2 while others still train" in idle


def drift_apart(worker):
    model, optimizer, loader = usual(worker)
    optimizer.param_groups[0]["lr"] *= 1 + worker.rank
    with warnings_logged() as messages:
        for x, y in loader:
            one_step(model, optimizer, x, y)
            if worker.rank and len(x) == 1:
                nn.init.zeros_(model[0].bias)
    return weights(model), " ".join(messages)


def test_workers_whose_learning_rates_or_weights_differ_follow_worker_0():
    results, (messages, _) = zip(*on_workers(drift_apart), strict=True)
    assert_all_equal(results, plain(drift_apart)[0])
    assert "learning rates differ at step 0" in messages
    assert "parameters differ at step 5" in messages


def train_with_batch_norm(worker):
    model, loader = nn.Sequential(nn.BatchNorm1d(8), network()), DataLoader(samples(24), 12)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters()), loader)
    for x, y in epochs(loader, 2):
        one_step(model, optimizer, x, y)
    return model[0].running_mean


@pytest.mark.parametrize("strategy", ["synchronous", "local"])
def test_running_means_are_of_all_samples_after_an_epoch(strategy):
    assert_all_equal(on_workers(train_with_batch_norm, 3, strategy), plain(train_with_batch_norm))


def evaluate_alone(worker):
    model, _, loader = usual(worker)
    if worker.is_main:
        model(next(iter(loader))[0])


def test_calling_a_partitioned_model_on_one_worker_stops_all():
    with pytest.raises(OutOfStep, match="worker 0 calls the model, but worker 1 has ended its script"):
        on_workers(evaluate_alone, 2, {"shard": 3})


def two_backward_passes(worker):
    model, _, loader = usual(worker)
    for x, _ in loader:
        model(x).mean().backward()


def load_too_late(worker):
    model, optimizer, loader = usual(worker)
    model.load_state_dict(network().state_dict())
    one_step(model, optimizer, *next(iter(loader)))


def collective_in_main_first(worker):
    with worker.main_first():
        worker.barrier()


@pytest.mark.parametrize(
    ("plan", "call", "message"),
    [
        ({}, lambda worker: worker.prepare(samples()), "Put it into a DataLoader"),
        ({}, lambda worker: worker.prepare([network()]), "give each by itself"),
        ({}, lambda worker: worker.prepare(nn.LazyLinear(2)), "Call the model on a batch first"),
        ({}, lambda worker: list(worker.prepare(["a", "b"])), "without a tensor"),
        ({}, lambda worker: worker.gather(object()), "can hold only"),
        ({}, lambda worker: worker.save("nowhere"), "before worker.prepare"),
        ({}, lambda worker: (usual(worker), worker.load("nowhere")), "no checkpoint in nowhere.*missing_ok"),
        ({}, lambda worker: (worker.close(), worker.mean(1)), "after the worker was closed"),
        ({}, collective_in_main_first, "inside `with worker.main_first"),
        ({"micro_batches": 2}, two_backward_passes, "two backward passes"),
        ({"strategy": "asynchronous"}, load_too_late, "Load weights before worker.prepare"),
        ({"strategy": "asynchronous"}, lambda worker: usual(worker, torch.optim.Rprop), "with this optimizer"),
    ],
)
def test_unsupported_calls_are_rejected(plan, call, message):
    with mh.join(allocator="plain", **plan) as worker, pytest.raises(BadInput, match=message):
        call(worker)


def test_a_checkpoint_of_other_objects_is_rejected_and_changes_nothing(tmp_path):
    with mh.join(allocator="plain") as worker:
        usual(worker)
        worker.save(tmp_path)
    with mh.join(allocator="plain") as worker:
        model, *_ = usual(worker, torch.optim.Adam)
        before = weights(model)
        with pytest.raises(BadInput, match=r"has torch\.optim\.sgd\.SGD.*prepared torch\.optim\.adam\.Adam"):
            worker.load(tmp_path)
        assert torch.equal(weights(model), before)


def test_a_folder_with_a_longer_run_is_rejected(tmp_path):
    (tmp_path / "checkpoints" / "step-00000007").mkdir(parents=True)
    with mh.join(allocator="plain") as worker:
        usual(worker)
        with pytest.raises(BadInput, match="holds a longer run"):
            worker.save(tmp_path)


def test_a_new_run_keeps_the_checkpoints_and_curve_of_an_earlier_one(tmp_path):
    for trial in range(3):
        with mh.join(out=tmp_path, allocator="plain") as worker:
            usual(worker)
            worker.log(trial=trial)
            worker.save(tmp_path, trial=trial)
            worker.save(tmp_path, trial=trial)
    with mh.join(allocator="plain") as worker:
        usual(worker)
        for trial, name in enumerate(["earlier", "earlier-2", "."]):
            assert worker.load(tmp_path / name) == {"trial": trial}
            assert json.loads((tmp_path / name / "metrics.jsonl").read_text())["trial"] == trial


def train_head_only(worker, then_all=False):
    model, loader = network(), DataLoader(samples(), 13)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model[2].parameters(), 0.1), loader)
    for x, y in loader:
        one_step(model, torch.optim.SGD(model.parameters()) if then_all else optimizer, x, y, clip=0.1)
        before_the_epoch_ends = weights(model)
    return before_the_epoch_ends


def test_clipping_untrained_parameters_keeps_replicas_identical():
    assert torch.equal(*on_workers(train_head_only))


def test_an_optimizer_that_is_not_prepared_is_found():
    with pytest.raises(BadInput, match=r"0\.weight differs between workers: no prepared optimizer"):
        on_workers(train_head_only, then_all=True)


def without_local_sockets(worker):
    """Worker 1 cannot reach worker 0's socket, as if it were on another host."""
    worker.close()
    with pytest.MonkeyPatch.context() as patch:
        if worker.rank == 1:
            patch.setattr(socket.socket, "connect", lambda *_: Path("/no/such/socket").stat())
        worker = mh.join()
    before = worker.coordinator.comm.counters.messages("control")
    return worker.any(worker.rank), worker.coordinator.comm.counters.messages("control") - before


def test_workers_on_several_hosts_synchronize_over_their_transport():
    assert on_workers(without_local_sockets, on="gloo") == [(True, 1)] * 2


@pytest.mark.parametrize(("name", "own"), [("rank", 0), ("size", 1)])
def test_a_users_test_can_pretend_to_be_another_worker(name, own):
    with mh.join(engine="eager") as worker:
        with mock.patch.object(worker, name, 3):
            assert getattr(worker, name) == 3
        assert getattr(worker, name) == own

"""Unequal shares in a user's loop: the workers learn and measure what one process does."""

import contextlib
import itertools
import multiprocessing
import time
from unittest import mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.training.sampling.proportions import apportion
from tests.scripts.user_loop import running
from tests.scripts.user_loop.running import (
    assert_all_equal,
    network,
    on_workers,
    plain,
    samples,
    warnings_logged,
    weights,
)

slow = pytest.mark.slow

IN_A_PROCESS = {"num_workers": 1, "multiprocessing_context": "fork"}
LOSSES = {
    "mean": F.cross_entropy,
    "sum": lambda out, y: F.cross_entropy(out, y, reduction="sum") * 0.013,  # a divisor could be a count
    "masked": lambda out, y: F.cross_entropy(out, y, ignore_index=0, reduction="sum") / (y != 0).sum().clamp(min=1),
    "gathered": lambda out, y: F.cross_entropy(mh.gather(out), mh.gather(y)).sqrt(),
}


class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        info = torch.utils.data.get_worker_info()
        rows = range(len(self.data)) if info is None else range(info.id, len(self.data), info.num_workers)
        return map(self.data.__getitem__, rows)


def make_loader(kind, data, batch):
    multiprocessing.current_process().daemon = False  # as under `manyhands run`, a worker may start processes
    return {
        "indexed": lambda: DataLoader(data, batch, shuffle=True),
        "prefetched": lambda: DataLoader(data, batch, shuffle=True, **IN_A_PROCESS),
        "stream": lambda: DataLoader(Stream(data), batch),
        "prefetched stream": lambda: DataLoader(Stream(data), batch, **IN_A_PROCESS),
        "ready": lambda: list(DataLoader(data, batch)),
    }[kind]()


@contextlib.contextmanager
def injected_clock():
    """Yield a function that advances `time.perf_counter`."""
    clock, ahead = time.perf_counter, []

    def read():
        return clock() + sum(ahead)

    with mock.patch("time.perf_counter", read):
        yield ahead.append


def train(worker, *, kind="indexed", loss="mean", n=53, batch=12, every=1, epochs=2, slowness=(), norm=False):
    """Train and evaluate. On an injected clock, worker r takes ``slowness[epoch][r]`` thousand seconds for a sample."""
    data, model = samples(n), network()
    if norm:
        model.append(nn.BatchNorm1d(4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader, tests = make_loader(kind, data, batch), DataLoader(data, batch)
    model, optimizer, loader, tests = worker.prepare(model, optimizer, loader, tests)
    sizes, means, labels = [], [], []
    with injected_clock() as advance, warnings_logged() as messages:
        for epoch in range(epochs):
            for i, (x, y) in enumerate(loader, 1):
                advance(1000 * len(x) * slowness[epoch][worker.rank] if slowness else 0)
                sizes.append(len(x))
                with worker.accumulate(i % every != 0):
                    LOSSES[loss](model(x), y).backward()
                means.append(worker.mean(x.mean()))
                labels.append(worker.gather(y))
                if i % every == 0:
                    optimizer.step()
                    optimizer.zero_grad()
    with torch.no_grad():
        outputs = worker.gather(torch.cat([model.eval()(x) for x, _ in tests]))
    result = torch.cat([weights(model), torch.stack(means), *labels, outputs.flatten()])
    return {"result": result, "sizes": sizes, "messages": running.unexpected(messages)}


def run_as_one_process(size, plan, loop=train, **options):
    """Return what the workers return, after asserting that it is what plain PyTorch computes."""
    results = on_workers(loop, size, plan, **options)
    options.pop("on", None)
    assert_all_equal([x["result"] for x in results], plain(loop, **options)["result"])
    return results


@slow
@pytest.mark.timeout(300)
@given(
    shares=st.lists(st.sampled_from([0.01, 1, 1.5, 2, 7]), min_size=2, max_size=3),
    batch=st.integers(1, 20),
    n=st.integers(1, 30),
    every=st.integers(1, 3),
    loss=st.sampled_from(list(LOSSES)),
    kind=st.sampled_from(["indexed", "stream", "ready"]),
)
def test_any_shares_and_batch_sizes_equal_one_process(shares, batch, n, **options):
    results = run_as_one_process(len(shares), {"shares": shares, "engine": "eager"}, batch=batch, n=n, **options)
    if min(batch, n) >= len(shares):
        assert tuple(x["sizes"][0] for x in results) == apportion(min(batch, n), tuple(shares), 1)


def test_a_prepared_loader_divides_each_batch_by_the_shares():
    first, second = run_as_one_process(2, {"shares": "3,1"}, epochs=1)
    assert (first["sizes"], second["sizes"]) == ([9, 9, 9, 9, 4], [3, 3, 3, 3, 1])
    assert first["messages"] == []


def test_a_script_with_shares_also_runs_by_itself():
    assert run_as_one_process(1, {"shares": "3,1"})[0]["sizes"][0] == 12


@slow
@pytest.mark.parametrize("kind", ["prefetched", "prefetched stream"])
def test_loader_processes_take_fixed_shares(kind):
    assert run_as_one_process(2, {"shares": "1,3"}, kind=kind)[0]["sizes"][:4] == [3] * 4


@slow
@pytest.mark.parametrize("loss", ["mean", "sum"])
@pytest.mark.parametrize(
    "plan",
    [
        {"shard": 1},
        {"strategy": "replica_average(what='parameters')"},
        {"strategy": "backup_workers(backups=0)"},
        {"strategy": "local(every=1)"},
        {"strategy": "diloco(inner=1, lr=1.0, momentum=0.0)"},
        {"strategy": "ssp(staleness=0)"},
    ],
    ids=str,
)
def test_strategies_weight_measured_shares_so_that_they_equal_one_process(plan, loss):
    results = run_as_one_process(2, plan | {"shares": "auto"}, loss=loss, n=240, epochs=1, slowness=((1, 3),))
    assert results[0]["sizes"][-1] == 9


@slow
@pytest.mark.parametrize(
    ("kind", "every", "on"), [("indexed", 2, "gloo"), ("prefetched", 1, "shared"), ("stream", 1, "shared")]
)
def test_auto_follows_the_slow_worker_within_an_epoch(kind, every, on):
    options = {"kind": kind, "every": every, "n": 12 * 20 * every + 5, "slowness": ((1, 3), (3, 1)), "on": on}
    sizes = run_as_one_process(2, {"shares": "auto"}, **options)[0]["sizes"]
    assert (sizes[0], sizes[len(sizes) // 2 - 2], sizes[len(sizes) // 2], sizes[-2]) == (6, 9, 9, 3)


def mean_of_an_epoch(worker):
    *_, loader = running.usual(worker, n=39)
    return {"result": worker.mean(torch.stack([x.mean() for x, _ in loader]).mean())}


def test_a_mean_after_a_pass_weights_workers_by_their_part_of_it():
    run_as_one_process(2, {"shares": "3,1"}, mean_of_an_epoch)


def resumable(worker, folder=None, stop=None):
    model, optimizer, loader = running.usual(worker, n=13 * 20 + 3)
    if folder is not None:
        worker.load(folder, missing_ok=True)
    with injected_clock() as advance:
        for _ in range(0 if folder is None else worker.epoch, 2):
            for x, y in loader:
                advance(1000 * len(x) * (1 + 2 * worker.rank))
                running.one_step(model, optimizer, x, y)
                if stop is not None and worker.step == stop:
                    worker.save(folder)
                    return None
    return weights(model)


@slow
@pytest.mark.parametrize(("before", "size", "after"), [("3,1", 3, "1,2,4"), ("auto", 2, "auto"), ("auto", 1, "auto")])
def test_a_run_resumes_in_mid_epoch_with_other_workers_and_shares(tmp_path, before, size, after):
    on_workers(resumable, 2, {"shares": before}, folder=str(tmp_path), stop=17)
    assert_all_equal(on_workers(resumable, size, {"shares": after}, folder=str(tmp_path)), plain(resumable))


def unusual(worker, how):
    """Train on data that cannot follow the workers' speed; return the batch sizes and the messages."""
    data, model = samples(240), network()
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    batches = {
        "unprepared": lambda: DataLoader(data, 6),
        "distributed": lambda: worker.prepare(DataLoader(data, 6, sampler=DistributedSampler(data, 2, worker.rank))),
        "zipped": lambda: (a for a, _ in zip(*worker.prepare(DataLoader(data, 12), DataLoader(data, 12)), strict=True)),
        "ahead": lambda: (a for a, _ in itertools.pairwise(worker.prepare(DataLoader(data, 12)))),
        "stream": lambda: worker.prepare(make_loader("prefetched stream", data, 12)),
    }[how]()
    sizes = set()
    with injected_clock() as advance, warnings_logged() as messages:
        for x, y in batches:
            advance(1000 * len(x) * (1 + 2 * worker.rank))
            sizes.add(len(x))
            running.one_step(model, optimizer, x, y)
    return sorted(sizes), messages


@pytest.mark.parametrize(("how", "message"), [("unprepared", "no prepared loader"), ("distributed", "DistributedSamp")])
def test_fixed_shares_reject_data_that_is_divided_elsewhere(how, message):
    with pytest.raises(BadInput, match=f"shares=2,1.*{message}"):
        on_workers(unusual, 2, {"shares": "2,1"}, how=how)


@slow
@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ("unprepared", "no prepared loader"),
        ("distributed", "a DistributedSampler"),
        ("zipped", "a step has batches of several loaders"),
        ("ahead", "the loop reads batches ahead"),
        ("stream", "a stream's readers"),
    ],
)
def test_auto_stays_equal_and_says_why(how, reason):
    (sizes, messages), (other_sizes, _) = on_workers(unusual, 2, {"shares": "auto"}, how=how)
    assert sizes == other_sizes == [6]
    assert sum(f"still divided as before, since {reason}" in message for message in messages) == 1


def uneven(worker):
    """Worker 1 leaves each epoch early, and worker 0 evaluates alone for long; return the rows of all batches."""
    model, optimizer, loader = running.usual(worker, n=13 * 15)
    rows = []
    with injected_clock() as advance:
        for _ in range(3):
            for x, y in itertools.islice(loader, 11 if worker.rank else None):
                advance(1000 * len(x) * (1 + 2 * worker.rank))
                rows.append(len(x))
                running.one_step(model, optimizer, x, y)
                advance(1e6 * worker.is_main)
    return rows


@slow
@pytest.mark.parametrize("strategy", ["synchronous", "local(every=4)"])
def test_workers_divide_each_batch_alike_although_their_loops_differ(strategy):
    first, second = on_workers(uneven, 2, {"shares": "auto", "strategy": strategy})
    common = [rows for k, rows in enumerate(first) if k % 15 < 11]
    assert [a + b for a, b in zip(common, second, strict=True)] == [13] * 33
    assert second[-1] == 3


def on_two_hosts(worker, **options):
    """Join again as if ``--hosts`` had started each worker on a host of its own."""
    worker.close()
    with (
        mock.patch.dict("os.environ", MANYHANDS_HOST="ab"[worker.rank]),
        mock.patch("manyhands.training.plan.validation.choose_shares", lambda plan, *_: plan.shares),
    ):
        return train(mh.join(), n=240, **options)


@slow
@pytest.mark.parametrize(
    ("options", "size", "message"),
    [
        ({"slowness": ((1, 3),)}, 9, "a worker on a is 3.0 times as fast as one on b, so they now take 9 and 3"),
        ({"slowness": ((1, 1.2),), "batch": 120}, 60, None),
        ({"slowness": ((1, 3),), "norm": True}, 6, "since BatchNorm would see other batches"),
        ({"slowness": ((1, 3),), "kind": "ready"}, 6, "since the loop may keep state for each row"),
    ],
)
def test_hosts_get_unequal_shares_by_default_only_where_that_is_clear_and_safe(options, size, message):
    epochs = 10 if "batch" in options else 1
    options = options | {"epochs": epochs, "slowness": options["slowness"] * epochs}
    first, _ = on_workers(on_two_hosts, 2, **options)
    assert first["sizes"][-1] == size
    if "norm" in options:
        assert "each of 2 workers sees only 6 of its 12 samples" in first["messages"].pop(0)
    assert [message in line for line in first["messages"]] == [True] * (message is not None)
    if size != 9:
        torch.testing.assert_close(first["result"], on_workers(train, 2, n=240, **options)[0]["result"], rtol=0, atol=0)

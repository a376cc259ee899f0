"""Loader processes change only when samples are fetched, not what is trained."""

from __future__ import annotations

import multiprocessing
import random
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, get_worker_info

import manyhands as mh
from manyhands.api.plans import loader_processes as fetching
from manyhands.errors import BadInput

N = 20


class Items(Dataset[Any]):
    """Says who fetches: in which process, and what the user's function put there."""

    def __init__(self, *, noisy: bool = False) -> None:
        self.noisy, self.began_by = noisy, -1

    def __len__(self) -> int:
        return N

    def __getitem__(self, i: int) -> tuple[Tensor, int]:
        noise = random.random() + np.random.rand() + float(torch.rand(())) if self.noisy else 0.0
        return torch.tensor([i + noise, get_worker_info() is not None, self.began_by], dtype=torch.float64), i % 2


class Watching(nn.Module):
    """Keeps what it was trained on."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(3, 2).double()
        self.kept: list[Tensor] = []

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.kept.append(x)
        return self.last(x / N)


def train(data: Any, fetchers: int | str, **said: Any) -> tuple[Tensor, mh.Result]:
    torch.manual_seed(0)
    model = Watching()
    task = mh.Task(model=model, data=data, optimizer="sgd(lr=0.1)", **{"batch_size": 8, "epochs": 2, **said})
    found = mh.train(task, mh.Plan(workers=1, threads=1, fetchers=fetchers, engine="eager"), progress=False)
    return torch.cat(model.kept), found


def test_the_same_samples_come_in_the_same_order_from_other_processes():
    before = set(multiprocessing.active_children())
    here, _ = train(Items(), 0)
    there, found = train(Items(), 2)
    assert torch.equal(here[:, 0], there[:, 0])
    assert here[:, 1].sum() == 0
    assert there[:, 1].sum() == 2 * N
    assert set(multiprocessing.active_children()) <= before
    assert found.summary is not None
    assert found.summary.step_parts_s.fetch > 0


def test_augmentation_depends_on_the_seed_not_on_the_process():
    one, two, other = (train(Items(noisy=True), fetchers, seed=seed)[0] for fetchers, seed in ((1, 0), (2, 0), (1, 1)))
    assert torch.equal(one, two)
    assert not torch.equal(one.sort(0)[0], other.sort(0)[0])
    assert len(one[:, 0].unique()) == 2 * N


def begin(number: int) -> None:
    info = get_worker_info()
    assert info is not None
    info.dataset.began_by = number  # type: ignore[attr-defined]


def test_loaders_num_workers_and_worker_init_fn_are_kept():
    loader: Any = DataLoader(Items(), 8, num_workers=2, worker_init_fn=begin)
    seen, found = train(loader, "auto", batch_size=100)
    assert found.plan.fetchers == 2
    assert set(seen[:, 2].tolist()) == {0, 1}


def test_worker_processes_have_their_own_loader_processes():
    task = mh.Task(model=nn.Linear(3, 2).double(), data=Items(), batch_size=8, epochs=2)
    results = [
        mh.train(task, mh.Plan(workers=2, threads=1, transport="shared", fetchers=n, engine="eager"), progress=False)
        for n in (1, 1)
    ]
    assert results[0].summary is not None
    assert results[0].summary.steps == 6


class RandomPairs(Dataset[Any]):
    """Each read draws an input and its target, as a random crop of an image and its mask does."""

    def __len__(self) -> int:
        return N

    def __getitem__(self, i: int) -> tuple[Tensor, Tensor]:
        x = torch.randn(4, dtype=torch.float64) + random.random() + np.random.rand()
        return x, x[:2].clone()


def train_on_random_pairs(**options: Any) -> Any:
    torch.manual_seed(0)
    # This dropout advances the generator of its stage, and drops nothing.
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(1e-30), nn.Linear(4, 2)).double()
    task = mh.Task(model=model, data=RandomPairs(), loss=nn.MSELoss(), batch_size=8, steps=4)
    return mh.train(task, mh.Plan(threads=1, engine="eager", device="cpu", **options), progress=False).state


@pytest.mark.slow
@pytest.mark.parametrize(("mesh", "fetchers"), [("pipeline=2", 0), ("pipeline=2", 1), ("tensor=2", 1)])
def test_ranks_of_one_replica_augment_identically(mesh: str, fetchers: int):
    expected = train_on_random_pairs(workers=1, fetchers=1)
    # Micro-batches and shards change the order of sums.
    torch.testing.assert_close(train_on_random_pairs(mesh=mesh, fetchers=fetchers), expected, rtol=0, atol=1e-12)


def test_data_set_exception_is_reported_with_its_step():
    class Broken(Items):
        def __getitem__(self, i: int) -> tuple[Tensor, int]:
            if i == N - 1:
                raise LookupError("the data set's own words")
            return super().__getitem__(i)

    loader: Any = DataLoader(Broken(), 8)
    before = set(multiprocessing.active_children())
    for fetchers in (0, 1):
        with pytest.raises(mh.errors.WorkerFailed, match="the data set's own words") as e:
            train(loader, fetchers, batch_size=100)
        assert e.value.step == 2
    assert set(multiprocessing.active_children()) <= before


class Opened(Items):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.file = path.open()


def test_processes_do_not_read_from_one_open_file(tmp_path: Path):
    (tmp_path / "x").touch()
    data = Opened(tmp_path / "x")
    with pytest.raises(BadInput, match="Open it when the first item is read, or use fetchers=0"):
        train(data, 2)
    assert train(data, "auto")[1].plan.fetchers == 0
    data.file.close()


@pytest.mark.parametrize(
    ("item_s", "steps", "fetchers"),
    [
        *(((0.003, 0.003), 100, 2), ((0.003, 0.0), 100, 4), ((0.003, 0.0), 5, 0), ((1e-5, 1e-5), 10**6, 0)),
        *(((0.0005, 0.0), 10**6, 4), ((0.0005, 0.0005), 10**6, 0)),  # a few ms of computing stay in the step
    ],
)
def test_auto_starts_processes_where_steps_would_wait_long(
    item_s: tuple[float, float], steps: int, fetchers: int, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(fetching, "_time_sample_fetch", lambda *_: item_s)
    monkeypatch.setattr("manyhands._internal.host.cpus.count_usable_cores", lambda: 4)
    task = mh.Task(model=nn.Linear(3, 2), data=Items(), batch_size=16, steps=steps)
    found = mh.api.resolve_for_machine(task, mh.Plan(workers=2, transport="shared"))
    assert fetching.resolve_fetchers(found, task, mh.data.load(Items())).plan.fetchers == fetchers


def test_collate_time_is_not_counted_per_sample(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fetching, "_time_sample_fetch", lambda _, count: (1e-6 + 1e-3 / count, 0.0))
    task = mh.Task(model=nn.Linear(3, 2), data=Items(), batch_size=N, steps=10**6)
    found = mh.api.resolve_for_machine(task, mh.Plan(workers=1))
    assert N * 1e-3 > fetching.MIN_FETCH_WAIT_S
    assert fetching.resolve_fetchers(found, task, mh.data.load(Items())).plan.fetchers == 0


def test_in_memory_data_needs_no_loader_processes(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fetching, "_time_sample_fetch", lambda *_: (1.0, 1.0))
    monkeypatch.setattr("torch.utils.data.DataLoader.__iter__", None)
    x = torch.rand(N, 3, dtype=torch.float64)
    for data in ((x, torch.arange(N) % 2), "digits"):
        task = mh.Task(model="perceptron" if data == "digits" else nn.Linear(3, 2).double(), data=data, steps=2)
        for fetchers in ("auto", 2):
            mh.train(task, mh.Plan(workers=1, threads=1, fetchers=fetchers), evaluate="never", progress=False)


def test_threads_that_share_samples_augment_identically():
    def train_with(**options: Any) -> Any:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2)).double()
        task = mh.Task(model=model, data=RandomPairs(), loss=nn.MSELoss(), batch_size=8, steps=4)
        return mh.train(task, mh.Plan(threads=1, engine="eager", device="cpu", **options), progress=False).state

    expected = train_with(workers=1, fetchers=1)
    actual = train_with(strategy="slice_update", workers=2, transport="threads", fetchers=0)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


class DisturbedPairs(RandomPairs):
    """One thread finds the generator advanced in mid-batch, as by the dropout of a thread that computes meanwhile."""

    def __getitem__(self, i: int) -> tuple[Tensor, Tensor]:
        if threading.current_thread().name == "rank 1":
            torch.rand(())
        return super().__getitem__(i)


@pytest.mark.parametrize("mesh", ["pipeline=2", "data=2,pipeline=2"])
def test_targets_match_inputs_although_another_thread_draws_during_a_fetch(mesh: str):
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 2, bias=False)).double()
    for layer in model:
        nn.init.eye_(layer.weight)  # the exact solution, so only a target of another sample has a gradient
    task = mh.Task(model=model, data=DisturbedPairs(), loss=nn.MSELoss(), batch_size=8, steps=4)
    plan = mh.Plan(mesh=mesh, transport="threads", threads=1, fetchers=0, engine="eager", device="cpu")
    state = mh.train(task, plan, progress=False).state
    expected = {"0.weight": torch.eye(4).double(), "1.weight": torch.eye(2, 4).double()}
    torch.testing.assert_close(state, expected, rtol=0, atol=0)


def resolve_without_fork(extra: Any, monkeypatch: pytest.MonkeyPatch, fetchers: Any = "auto") -> int:
    monkeypatch.setattr(fetching.system, "CAN_FORK", False)
    monkeypatch.setattr(fetching, "_time_sample_fetch", lambda *_: (1.0, 0.0))
    data = Items()
    data.extra = extra
    task = mh.Task(model=nn.Linear(3, 2), data=data, batch_size=16, steps=100)
    found = mh.api.resolve_for_machine(task, mh.Plan(workers=1, fetchers=fetchers))
    return fetching.resolve_fetchers(found, task, mh.data.load(data)).plan.fetchers


def test_auto_spawns_processes_only_for_data_that_is_easily_sent(monkeypatch: pytest.MonkeyPatch):
    of_script = type("OfScript", (), {"__module__": "__main__"})
    monkeypatch.setattr("__main__.OfScript", of_script, raising=False)
    extras = np.zeros(5), np.empty(2**28, np.uint8), lambda: 0, of_script()
    assert [resolve_without_fork(extra, monkeypatch) for extra in extras] == [4, 0, 0, 0]


def test_spawned_processes_for_data_that_cannot_be_sent_are_rejected(monkeypatch: pytest.MonkeyPatch):
    with pytest.raises(BadInput, match=r"<lambda>.*top level of a module, or use fetchers=0"):
        resolve_without_fork(lambda: 0, monkeypatch, fetchers=1)

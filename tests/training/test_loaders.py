"""A live `DataLoader` or a stream trains as a plain loop over it does, whatever the number of workers."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

import manyhands as mh
from manyhands import api
from manyhands.errors import BadInput
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.stream import SampleStream

N = 30
X = torch.randn(N, 4, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
Y = (X[:, 0] > 0).long()


class Items(Dataset[Any]):
    """Numbered samples, one by one."""

    def __len__(self) -> int:
        return N

    def __getitem__(self, i: int) -> tuple[Tensor, Tensor]:
        return X[i], Y[i]


class Texts(Items):
    """Samples of different lengths."""

    def __getitem__(self, i: int) -> tuple[Tensor, Tensor]:
        return X[i].repeat(1 + i % 3), Y[i]


def padded(items: list[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    return pad_sequence([x for x, _ in items], batch_first=True), torch.stack([y for _, y in items])


class Varying(BatchSampler):
    """Batches of one, two, three … samples."""

    def __init__(self) -> None:
        pass

    def __iter__(self) -> Iterator[list[int]]:
        numbers = iter(range(N))
        for size in itertools.count(1):
            if not (batch := list(itertools.islice(numbers, size))):
                return
            yield batch

    def __len__(self) -> int:
        return 8


class Numbers(IterableDataset[Any]):
    """The same samples, one after the other."""

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        return iter(zip(X, Y, strict=True))


class Shuffled(Numbers):
    """In another order each time, by the generator that all have in common."""

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        order = torch.randperm(N)
        return iter(zip(X[order], Y[order], strict=True))


class Kept(Numbers):
    """Knows its place."""

    def __init__(self) -> None:
        self.at, self.begun = 0, []

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        self.begun.append(self.at)
        while self.at < N:
            self.at += 1
            yield X[self.at - 1], Y[self.at - 1]
        self.at = 0

    def state_dict(self) -> dict[str, int]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.at = state["at"]


class Sums(nn.Module):
    """Takes inputs of any length."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(2, 2).double()

    def forward(self, x: Tensor) -> Tensor:
        return self.last(torch.stack([x.sum(1), x.square().sum(1)], 1))


def generator() -> torch.Generator:
    return torch.Generator().manual_seed(5)


def weighted() -> DataLoader[Any]:
    weights = torch.arange(1.0, N + 1)
    return DataLoader(Items(), 7, sampler=WeightedRandomSampler(weights.tolist(), 26, generator=generator()))


def batch_sampled() -> DataLoader[Any]:
    order = RandomSampler(range(N), generator=generator())
    return DataLoader(Items(), batch_sampler=BatchSampler(order, 7, drop_last=True))


LOADERS: dict[str, Callable[[], DataLoader[Any]]] = {
    "shuffled": lambda: DataLoader(TensorDataset(X, Y), 8, shuffle=True, generator=generator()),
    "drop_last": lambda: DataLoader(Items(), 8, shuffle=True, drop_last=True, generator=generator()),
    "weighted sampler": weighted,
    "batch sampler": batch_sampled,
    "varying batches": lambda: DataLoader(Items(), batch_sampler=Varying()),
    "collate_fn": lambda: DataLoader(Texts(), 8, collate_fn=padded),
    "stream": lambda: DataLoader(Numbers(), 8),
    "stream, drop_last": lambda: DataLoader(Numbers(), 8, drop_last=True),
    "whole batches": lambda: DataLoader(list(zip(X.split(9), Y.split(9), strict=True)), batch_size=None),  # type: ignore[arg-type]
}


def model() -> Sums:
    torch.manual_seed(0)
    return Sums()


def plain(loader: DataLoader[Any], epochs: int) -> tuple[nn.Module, int]:
    """The loop that anybody would write."""
    trained = model()
    optimizer, steps = torch.optim.SGD(trained.parameters(), lr=0.1), 0
    for _ in range(epochs):
        for x, y in loader:
            optimizer.zero_grad()
            F.cross_entropy(trained(x), y).backward()
            optimizer.step()
            steps += 1
    return trained, steps


def train(data: Any, *, workers: int = 1, out: Path | None = None, resume: bool = False, **task: Any) -> mh.Result:
    transport = task.pop("transport", "threads" if workers > 1 else "single")
    plan = mh.Plan(
        workers=workers, threads=1, transport=transport, engine="eager", fetchers=task.pop("fetchers", "auto")
    )
    asked = mh.Task(model=model(), data=data, optimizer="sgd(lr=0.1)", **task)
    return mh.train(asked, plan, progress=False, out=out, resume=resume)


def same(a: nn.Module | None, b: nn.Module | None) -> None:
    assert a is not None
    assert b is not None
    torch.testing.assert_close(dict(a.state_dict()), dict(b.state_dict()), rtol=0, atol=1e-12)


@pytest.mark.covering
@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.parametrize("workers", [1, 3])
def test_workers_share_the_batches_of_a_plain_loop(kind: str, workers: int):
    expected, steps = plain(LOADERS[kind](), epochs=2)
    found = train(LOADERS[kind](), workers=workers, epochs=2)
    same(found.model, expected)
    assert found.summary is not None
    assert (found.summary.steps, found.summary.epochs) == (steps, 2)


def test_outline_uses_the_loaders_batches():
    task = mh.Task(model=model(), data=LOADERS["collate_fn"](), optimizer="sgd(lr=0.1)")
    notes = api.outline_plan(task, mh.Plan(workers=3, threads=1, transport="threads", engine="eager")).notes
    assert notes[0] == "the global batch is the DataLoader's: 8 samples"
    assert any("a batch of 8 cannot be divided equally among 3 workers" in note for note in notes)


@pytest.mark.parametrize("kind", ["weighted sampler", "stream"])
def test_loader_is_sent_to_worker_processes(kind: str):
    same(train(LOADERS[kind](), workers=2, transport="shared", epochs=2).model, plain(LOADERS[kind](), 2)[0])


@pytest.mark.parametrize("data", [lambda: DataLoader(Items(), 8, shuffle=True), Shuffled], ids=["loader", "stream"])
def test_order_without_a_generator_follows_the_seed_on_all_workers(data: Callable[[], Any]):
    sized = {} if data is not Shuffled else {"batch_size": 8}
    alone, pair, again, other = (
        train(data(), workers=workers, seed=seed, epochs=2, **sized)
        for workers, seed in ((1, 0), (2, 0), (1, 0), (1, 1))
    )
    same(alone.model, pair.model)
    same(alone.model, again.model)
    with pytest.raises(AssertionError):
        same(alone.model, other.model)


def numbers() -> Iterator[tuple[Tensor, Tensor]]:
    yield from zip(X, Y, strict=True)


@pytest.mark.parametrize("data", [Numbers(), numbers, f"{__name__}:numbers", f"{__name__}:Numbers"])
def test_stream_without_a_loader_uses_the_tasks_batch_size(data: Any):
    same(train(data, workers=2, batch_size=8, epochs=2).model, plain(DataLoader(Numbers(), 8), 2)[0])


def test_an_endless_stream_ends_after_its_steps():
    class Endless(IterableDataset[Any]):
        def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
            return itertools.cycle(zip(X, Y, strict=True))

    found = train(Endless(), workers=2, batch_size=8, steps=7)
    assert found.summary is not None
    assert (found.summary.steps, found.history[-1]["samples"]) == (7, 56)


@pytest.mark.covering
@pytest.mark.parametrize("data", [Numbers, Kept, LOADERS["weighted sampler"]], ids=["stream", "with a place", "loader"])
@pytest.mark.parametrize("stop", [2, 4, 6])  # an epoch has four steps
def test_resumed_run_continues_with_the_next_sample(data: Callable[[], Any], stop: int, tmp_path: Path):
    sized = {} if data is LOADERS["weighted sampler"] else {"batch_size": 8}
    whole = train(data(), steps=9, **sized)
    train(data(), steps=stop, out=tmp_path, **sized)
    source = data()
    found = train(source, steps=9, out=tmp_path, resume=True, workers=2, **sized)
    same(found.model, whole.model)
    assert found.history[-1]["samples"] == whole.history[-1]["samples"]


@pytest.mark.parametrize(("first", "then"), [(1, 1), (0, 1), (1, 0)])
@pytest.mark.parametrize("in_loader", [False, True])
def test_stateful_stream_resumes_with_the_next_sample_in_fetchers(
    first: int, then: int, in_loader: bool, tmp_path: Path
):
    def run(processes: int, **options: Any) -> mh.Result:
        data = DataLoader(Kept(), 8, num_workers=processes) if in_loader else Kept()
        return train(data, batch_size=8, fetchers=0 if in_loader else processes, **options)

    run(first, steps=2, out=tmp_path)
    same(run(then, steps=9, out=tmp_path, resume=True).model, run(0, steps=9).model)


class Wrapped(Numbers):
    """Passes on the samples and the state of another stream."""

    def __init__(self, dataset: Any) -> None:
        self.dataset = dataset

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        return ((X[row["i"]], Y[row["i"]]) for row in self.dataset)

    def state_dict(self) -> Any:
        return self.dataset.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self.dataset.load_state_dict(state)


def look_up(rows: list[dict[str, int]]) -> tuple[Tensor, Tensor]:
    numbers = [row["i"] for row in rows]
    return X[numbers], Y[numbers]


@pytest.mark.e2e("datasets")
@pytest.mark.parametrize("wrap", [Wrapped, functools.partial(DataLoader, batch_size=8, collate_fn=look_up)])
def test_resumed_hugging_face_stream_begins_later_epochs_at_its_start(wrap: Callable[[Any], Any], tmp_path: Path):
    datasets = pytest.importorskip("datasets")

    def run(**options: Any) -> mh.Result:
        return train(wrap(datasets.Dataset.from_dict({"i": range(N)}).to_iterable_dataset()), batch_size=8, **options)

    run(steps=2, out=tmp_path)
    same(run(steps=9, out=tmp_path, resume=True).model, run(steps=9).model)


def test_stream_with_a_saved_position_is_not_reread(tmp_path: Path):
    train(Kept(), steps=2, batch_size=8, out=tmp_path)
    source = Kept()
    train(source, steps=3, batch_size=8, out=tmp_path, resume=True)
    assert source.begun[-1] == 16


@pytest.mark.parametrize("test", [Numbers(), DataLoader(Numbers(), 7), DataLoader(Items(), 7, shuffle=True)])
def test_test_set_may_be_a_loader_or_a_stream(test: Any):
    found = mh.data.load((Items(), test))
    assert found.test is not None
    assert len(found.test) == N
    torch.testing.assert_close(found.test.rows(torch.arange(N))[0], X)


def test_a_test_loader_keeps_its_sampler():
    chosen = DataLoader(Items(), 4, sampler=SubsetRandomSampler([3, 9, 5]))
    found = mh.data.load((chosen, chosen)).test
    assert found is not None
    torch.testing.assert_close(found.rows(torch.arange(3))[0], X[[3, 5, 9]])


def test_loader_of_in_memory_tensors_indexes_once_per_batch():
    found = mh.data.load(DataLoader(TensorDataset(X, Y), 8))
    assert isinstance(found.train, LoaderDataset)
    assert found.train.arrays is not None
    assert found.classes == 2


def test_the_users_loader_is_left_as_it_was():
    loader = LOADERS["shuffled"]()
    train(loader, epochs=2)
    for ours, theirs in zip(loader, LOADERS["shuffled"](), strict=True):
        assert torch.equal(ours[0], theirs[0])


@pytest.mark.parametrize(
    ("data", "task", "said"),
    [
        (DataLoader(Items(), 8), {"batch_size": 16}, "batch_size=16 with a DataLoader whose batches have 8 samples"),
        (DataLoader(Items(), 8, sampler=DistributedSampler(Items(), 2, 0)), {}, "has a DistributedSampler"),
        (iter([(X[0], Y[0])]), {}, "which can be read only once"),
        (DataLoader(list(X)), {}, "a batch is a Tensor"),  # type: ignore[arg-type]
        (functools.partial(iter, []), {}, "gives no sample"),
        (Numbers(), {"schedule": "cosine"}, "Give steps="),
    ],
)
def test_unsplittable_data_is_rejected_with_advice(data: Any, task: dict[str, Any], said: str):
    with pytest.raises(BadInput) as e:
        train(data, **task)
    assert said in str(e.value)


def test_virtual_workers_require_indexed_samples():
    task = mh.Task(model=model(), data=Numbers(), batch_size=8, steps=2)
    with pytest.raises(BadInput, match="read samples by number"):
        mh.simulate(task, mh.Plan(workers=2, engine="eager"), compute_s=0.01)


def test_endless_test_set_is_rejected(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("manyhands.tasks.data.stream.MAX_TEST_SAMPLES", 20)
    with pytest.raises(BadInput, match="has more than 20"):
        SampleStream(Numbers()).read_test_set()

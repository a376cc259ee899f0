"""Workers that are threads read their own records, whenever the data set has opened its file."""

import sqlite3
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset

import manyhands as mh
from manyhands.tasks.data.dataset import CollatedDataset
from manyhands.tasks.data.loaders.open_handles import copy_dataset, find_open_handle
from manyhands.tasks.data.loading import reopen_data
from tests.waiting import perturb_order

SAMPLES = 24


class Records(Dataset[Any]):
    """Moves in a file and reads there, and lets others run between the two."""

    def __init__(self, path: Path, *, at_once: bool = True) -> None:
        self.path, self.ways = path, ["a", "b"]
        self.file: Any = path.open("rb") if at_once else None

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, i: int) -> tuple[torch.Tensor, int]:
        if self.file is None:
            self.file = self.path.open("rb")
        self.file.seek(8 * i)
        perturb_order(1e-4)
        found = int(np.frombuffer(self.file.read(8), np.int64)[0])
        assert found == i, f"record {found} in place of {i}"
        return torch.tensor([float(found)]), found % 2


class Reopening(Records):
    """Can go to another process, where it opens its file again."""

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "file": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state, file=state["path"].open("rb"))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    np.arange(SAMPLES).tofile(tmp_path / "records")
    return tmp_path / "records"


@pytest.fixture
def records(path: Path) -> Iterator[Records]:
    made = Records(path)
    yield made
    made.file.close()


@pytest.mark.parametrize("parts", [1, 2])
def test_threads_with_one_open_file_get_the_records_they_asked_for(records: Records, parts: int):
    train: Any = records if parts == 1 else Subset(records, range(SAMPLES))
    task = mh.Task(model=torch.nn.Linear(1, 2), data=(train, records), batch_size=8, epochs=3)
    result = mh.train(task, mh.Plan(workers=2, threads=1, transport="threads", engine="eager"), progress=False)
    assert result.summary is not None
    assert result.summary.steps == 9


def test_a_file_that_is_opened_at_the_first_item_is_opened_for_each_thread(path: Path):
    items = Records(path, at_once=False)
    mine, theirs = (CollatedDataset(reopen_data(items)) for _ in range(2))
    for each in (mine, theirs):
        assert each[3][1] == 1
    assert mine.items.file is not theirs.items.file
    assert mine.items.ways is items.ways, "what it holds is not copied"
    assert items.file is None
    for each in (mine, theirs):
        each.items.file.close()


def test_picklable_data_set_reopens_in_its_copies(path: Path):
    items = Reopening(path)
    copied = copy_dataset(Subset(items, [1, 2]))
    assert copied.dataset.file is not items.file
    assert copied[1][0] == 2
    for each in (items, copied.dataset):
        each.file.close()


def test_open_resources_are_found_in_nested_attributes(records: Records):
    database = sqlite3.connect(":memory:")
    held: dict[str, Any] = {"of a part": ConcatDataset([Subset(records, [0]), Subset(records, [1])])}
    for name, value in {"in a list": [records.file], "in a dict": {"a": records.file}, "a database": database}.items():
        held[name] = Records(records.path, at_once=False)
        held[name].more = value
    assert {name: find_open_handle(items) is not None for name, items in held.items()} == dict.fromkeys(held, True)
    database.close()


def test_data_set_without_open_resources_needs_no_lock(path: Path):
    plain = Records(path, at_once=False)
    plain.more = [threading.Lock(), torch.zeros(3), np.zeros(3), lambda: None]  # type: ignore[attr-defined]
    assert find_open_handle(plain) is None


def test_samples_that_were_loaded_can_be_handed_to_another_thread_or_process(records: Records):
    splits = mh.data.load((records, records))
    again = reopen_data(splits)
    assert isinstance(again, mh.data.Splits)
    assert isinstance(again.train, CollatedDataset)
    assert again.train.items is not records
    assert again.train[5][1] == 1

"""Every accepted form of data becomes indexed samples; anything else is rejected with a message."""

from collections import namedtuple
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

from manyhands._internal.tensor_trees import map_leaves
from manyhands.errors import BadInput, UnknownName
from manyhands.tasks.data import Arrays, Dataset, Splits, load
from manyhands.tasks.data.dataset import CollatedDataset
from manyhands.tasks.data.loading import as_dataset

HERE = "tests.tasks.data.test_loading"
Pair = namedtuple("Pair", "left right")
X, Y = torch.arange(24.0).view(12, 2), torch.arange(12) % 3


class Squares(torch.utils.data.Dataset[Any]):
    """A map-style data set as users write them."""

    classes = ("zero", "one", "two")

    def __init__(self, n: int = 12) -> None:
        self.n = n

    def __len__(self) -> int:
        return self.n

    def __getitem__(self, i: int) -> tuple[Tensor, int]:
        if i >= self.n:
            raise IndexError(i)
        return X[i], int(Y[i])


class Stream(IterableDataset[Any]):
    """Has no length and no numbers."""

    def __iter__(self):
        return iter([])


def splits() -> Splits:
    return Splits(Arrays(X, Y), None, (2,), 3, "mine", "mine: made up")


def pair():
    return Squares(), Squares(6)


def single():
    return Squares()


def arrays(n: int = 12):
    return X[:n], Y[:n]


def in_folder(folder: Path | None = None):
    assert folder is not None
    return arrays()


def not_data() -> str:
    return "no data"


def assert_same_samples(a: Any, b: Any) -> bool:
    return torch.equal(a, b)


@pytest.mark.parametrize("factory", [splits, pair, single, arrays, Squares])
@pytest.mark.parametrize("as_text", [True, False])
def test_every_factory_result_form_gives_the_same_samples(factory: Any, as_text: bool):
    loaded = load(f"{HERE}:{factory.__name__}" if as_text else factory)
    assert isinstance(loaded.train, Dataset)
    inputs, target = loaded.train.rows(torch.tensor([3, 0, 3]))
    assert assert_same_samples(inputs, X[[3, 0, 3]])
    assert assert_same_samples(target, Y[[3, 0, 3]])
    assert (loaded.inputs, loaded.classes, len(loaded.train)) == ((2,), 3, 12)
    assert (loaded.test is None) == (factory is not pair)
    assert loaded.source


@pytest.mark.parametrize(
    "data",
    [
        (X, Y),
        (X.numpy(), Y.numpy()),
        (X.double().numpy(), Y.numpy()),
        ((X, Y), (X, Y)),
        (TensorDataset(X, Y), None),
        Squares(),
        [(x, y) for x, y in zip(X, Y, strict=True)],
        Arrays(X, Y),
        splits(),
    ],
)
def test_live_data_is_used_directly(data: Any):
    loaded = load(data)
    inputs, target = loaded.train.rows(torch.tensor([1, 5]))
    assert assert_same_samples(inputs, X[[1, 5]])
    assert assert_same_samples(target, Y[[1, 5]])


class Table(Squares):
    """Keeps its items under the name of a method of ours."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = [(X[i], int(Y[i])) for i in range(12)]

    def __getitem__(self, i: int) -> tuple[Tensor, int]:
        return self.rows[i]


class Counting(Squares):
    """Has a method of that name which says something else."""

    def rows(self) -> int:
        return self.n


@pytest.mark.parametrize("kind", [Table, Counting])
def test_unrelated_rows_attribute_is_ignored(kind: Any):
    inputs, target = load(kind()).train.rows(torch.tensor([1, 5]))
    assert assert_same_samples(inputs, X[[1, 5]])
    assert assert_same_samples(target, Y[[1, 5]])


def test_tensors_in_memory_become_arrays():
    assert isinstance(as_dataset(TensorDataset(X, Y)), Arrays)
    assert isinstance(as_dataset(Subset(TensorDataset(X, Y), [0, 1])), CollatedDataset)


def test_options_and_the_folder_reach_a_factory_that_names_them(tmp_path: Path):
    assert len(load(f"{HERE}:arrays(n=5)").train) == 5
    assert len(load(f"{HERE}:in_folder", folder=tmp_path).train) == 12
    assert len(load(f"{HERE}:in_folder(folder='{tmp_path}')").train) == 12


@pytest.mark.parametrize(
    ("x", "y", "says"),
    [
        (torch.zeros(0, 4), torch.zeros(0, dtype=torch.int64), "is empty"),
        (torch.zeros(3, 4), torch.tensor([0, 1, -5]), "a target is -5"),
    ],
)
def test_unusable_samples_are_rejected(x, y, says):
    with pytest.raises(BadInput, match=says):
        load((x, y))


def test_ignored_label_is_not_counted_as_a_class():
    assert load((torch.zeros(3, 4), torch.tensor([0, 1, -100]))).classes == 2


def test_structured_inputs_have_no_shape_and_float_targets_no_classes():
    loaded = load(({"a": X, "b": (X, X)}, torch.rand(12, 3)))
    assert (loaded.inputs, loaded.classes) == (None, None)


TREES: list[tuple[Any, Any]] = [
    (X, Y),
    ({"a": X, "b": [X, Y]}, Y),
    (Pair(X, Y), (Y, X)),
    ((X, {"deep": (Y,)}), [Y]),
]


@pytest.mark.parametrize("tree", TREES, ids=["tensors", "dict", "namedtuple", "nested"])
@given(st.lists(st.integers(0, 11), max_size=9))
def test_rows_are_the_items_stacked_for_every_pytree(tree: tuple[Any, Any], numbers: list[int]):
    held = Arrays(*tree)
    rows = held.rows(torch.tensor(numbers, dtype=torch.int64))
    for part in (0, 1):
        stacked = map_leaves(lambda t: torch.stack([t[i] for i in numbers]) if numbers else t[:0], tree[part])
        assert str(rows[part]) == str(stacked)


@given(st.lists(st.integers(0, 11), max_size=9))
def test_a_users_data_set_and_arrays_give_the_same_rows(numbers: list[int]):
    indices = torch.tensor(numbers, dtype=torch.int64)
    for a, b in zip(Arrays(X, Y).rows(indices), CollatedDataset(Squares()).rows(indices), strict=True):
        assert assert_same_samples(a, b)
        assert a.dtype == b.dtype


def test_getitems_is_called_once_per_batch():
    class Batched(Squares):
        asked = 0

        def __getitems__(self, numbers: list[int]) -> list[tuple[Tensor, int]]:
            self.asked += 1
            return [self[i] for i in numbers]

    items = Batched()
    CollatedDataset(items).rows(torch.tensor([1, 2, 3]))
    assert items.asked == 1


def test_rows_are_a_copy_and_iteration_ends():
    held = Arrays(X.clone(), Y.clone())
    held.rows(torch.arange(12))[0].zero_()
    assert assert_same_samples(held.inputs, X)
    assert len(list(held)) == 12  # type: ignore[call-overload]


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("digit", "Did you mean 'digits'"),
        (f"{HERE}:not_data", "is a str, which is not a data set"),
        (f"{HERE}:arrays(m=3)", "named 'm'. Known: n."),
        (f"{HERE}:array", "Did you mean 'arrays'"),
        (Stream(), "gives no sample"),
        ((Stream(), None), "gives no sample"),
        (TensorDataset(X), "an item is a tuple of 1"),
        ([1, 2, 3], "an item is a int"),
        ([], "is empty"),
        ((X, Y[:5]), "hold 12, 5 samples"),
        ((X, torch.tensor(1)), "one row for each sample"),
        ((X, ["a"]), "a sample holds a str"),
        (X, "without a target"),
        (5, "is a int"),
        ((X, Y, X), "an item is a tensor of shape (12, 2)"),
        (None, "is a NoneType"),
    ],
)
def test_invalid_data_is_rejected(spec: Any, message: str):
    with pytest.raises(BadInput) as e:
        load(spec)
    assert message in str(e.value)


def test_an_unknown_name_lists_the_data_sets_and_auto():
    with pytest.raises(UnknownName) as e:
        load("imagenet")
    assert "auto" in str(e.value)


def test_numpy_doubles_become_torchs_default_type():
    loaded = load((np.zeros((4, 2)), np.arange(4)))
    assert loaded.train[0][0].dtype == torch.get_default_dtype()


class Shifted(TensorDataset):
    def __getitem__(self, index: int) -> tuple[Tensor, ...]:
        x, y = super().__getitem__(index)
        return -x, y - 1


class Prepared(TensorDataset):
    def __init__(self) -> None:
        super().__init__(X, Y)


def test_tensor_dataset_subclass_keeps_its_items_and_its_class_count():
    splits = load((Shifted(X, Y + 1), Shifted(X, Y + 1)))
    for part in (splits.train, splits.test):
        inputs, target = part.rows(torch.arange(12))
        assert torch.equal(inputs, -X)
        assert torch.equal(target, Y)
    assert splits.classes == 3


def test_tensor_dataset_subclass_that_reorders_its_samples_keeps_its_class_count():
    class Reversed(TensorDataset):
        def __getitem__(self, index):
            return super().__getitem__(-1 - index)

    assert load(Reversed(X, torch.tensor([2, 1] + [0] * 10).roll(1))).classes == 3


def test_tensor_dataset_subclass_without_items_of_its_own_is_indexed_at_once():
    assert isinstance(load(Prepared()).train, Arrays)


def test_loader_subclass_whose_iteration_is_not_used_is_reported(caplog):
    class Scaling(DataLoader[Any]):
        def __iter__(self):
            return ((x / 255, y) for x, y in super().__iter__())

    load(DataLoader(Prepared(), 4))
    assert "__iter__" not in caplog.text
    load(Scaling(Prepared(), 4))
    assert "Scaling.__iter__ is not called" in caplog.text

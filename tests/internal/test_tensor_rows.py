"""A loader yields the same batches whether it selects rows or collates samples."""

from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Subset, TensorDataset

from manyhands._internal import tensor_rows
from manyhands._internal.torch_compat.loaders import BATCH_COLLATION, BATCH_FETCH

X = torch.arange(7.0 * 24).view(7, 2, 3, 4)
PLAIN = TensorDataset(X, torch.arange(7), X[:, 0].mT, X[:, 0, 0].T.contiguous().T > 50)


class Doubled(TensorDataset):
    def __getitem__(self, index):
        return (2 * self.tensors[0][index],)


def read(dataset, **options):
    """Compare the batches with torch's; return whether rows were selected."""

    def load():
        torch.manual_seed(0)
        return list(DataLoader(dataset, **{"batch_size": 3} | options))

    expected = load()
    with (
        mock.patch.object(*BATCH_FETCH, tensor_rows.wrap_fetch(getattr(*BATCH_FETCH))),
        mock.patch.object(torch, "from_numpy", wraps=torch.from_numpy) as select,
    ):
        found = load()
    torch.testing.assert_close(found, expected, rtol=0, atol=0, check_stride=True)
    assert list(map(type, found)) == list(map(type, expected))
    return select.called


@pytest.mark.parametrize("dataset", [PLAIN, Subset(Subset(PLAIN, np.array([6, 2, 2, 0, 1])), range(1, 5))])
def test_rows_of_plain_tensors_are_selected(dataset):
    assert read(dataset, shuffle=True)


@pytest.mark.parametrize(
    ("dataset", "options"),
    [
        (Doubled(X), {}),
        (TensorDataset(X.to(memory_format=torch.channels_last)), {}),
        (TensorDataset(X.clone().requires_grad_()), {}),
        (Subset(PLAIN, [True, True]), {}),
        (PLAIN, {"sampler": [-1, 0]}),
        (PLAIN, {"sampler": [[0, 1]], "batch_size": None}),
        (PLAIN, {"collate_fn": tuple}),
    ],
)
def test_anything_else_is_collated(dataset, options):
    assert not read(dataset, **options)


def test_a_patched_method_is_called(monkeypatch):
    monkeypatch.setattr(TensorDataset, "__getitem__", Doubled.__getitem__)
    assert not read(PLAIN)


def test_a_bad_index_is_left_for_torchs_error():
    assert tensor_rows.select_rows(PLAIN, [7]) is None


def load_by_worker(samples, **options):
    """Compare the batches of a forked worker with torch's, and return them."""

    def load():
        return list(DataLoader(samples, **{"batch_size": 2} | options, num_workers=1, multiprocessing_context="fork"))

    expected = load()
    with (
        mock.patch.object(*BATCH_FETCH, tensor_rows.wrap_fetch(getattr(*BATCH_FETCH))),
        mock.patch.object(*BATCH_COLLATION, tensor_rows.wrap_collation(getattr(*BATCH_COLLATION))),
    ):
        found = load()
    torch.testing.assert_close(found, expected, rtol=0, atol=0, check_stride=True)
    assert list(map(type, found)) == list(map(type, expected))
    return found


def test_a_worker_sends_small_tensors_in_its_message_and_large_ones_in_shared_memory():
    sample = {"label": 3, "mask": X[0] > 9, "row": np.arange(4.0), "image": torch.rand(99, 99), "none": X[0, :0]}
    batch, last = load_by_worker([sample | {"half": X[n].bfloat16()} for n in range(3)])
    assert {key for key, x in batch.items() if x.is_shared() and x.numel()} == {"image"}
    assert last["label"].resize_(9).shape == (9,)


def test_tensors_of_a_batch_that_share_memory_still_do():
    ((whole, same),) = load_by_worker([1, 2], collate_fn=lambda batch: (x := torch.tensor(batch), x.view(1, 2)))
    whole.zero_()
    assert same.tolist() == [[0, 0]]


def test_a_loader_inside_a_worker_gets_tensors():
    def collate(batch):
        return sum(x.sum() for (x,) in DataLoader(TensorDataset(torch.tensor(batch))))

    assert load_by_worker([1, 2], collate_fn=collate) == [3]

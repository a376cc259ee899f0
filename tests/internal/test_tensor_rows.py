"""A loader yields the same batches whether it selects rows or collates samples."""

from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Subset, TensorDataset

from manyhands._internal import tensor_rows
from manyhands._internal.torch_compat import BATCH_FETCH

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

"""Sample checksums detect different data, raise no false alarms, and leave the data set unchanged."""

import functools
import os
import random
import signal
import socket
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import IterableDataset, Subset, TensorDataset

from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays, CollatedDataset
from manyhands.testing import run_ranks
from manyhands.training.rank_checks import samples
from manyhands.training.rank_checks.samples import collect_in_child, find_data_difference
from manyhands.training.rank_checks.settings import check_same_settings, describe_spec

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="samples are read only on Linux")

X = torch.randn(500, 6, generator=torch.Generator().manual_seed(0))
Y = torch.arange(500) % 2


class Computed:
    def __init__(self, read):
        self.read = read

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return self.read(index)


class Unreadable(IterableDataset):
    def __iter__(self):
        raise AssertionError("the stream was read")

    def __len__(self):
        return 5


def augment(rank, probability, flips_labels=False):
    generator = np.random.default_rng(rank)
    return Computed(lambda i: (-X[i] if generator.random() < probability else X[i], int(Y[i]) ^ (rank * flips_labels)))


def change_one_label(rank):
    labels = Y.clone()
    labels[123] += rank
    return TensorDataset(X, labels)


DIFFERENT = {
    "one label": (change_one_label, "tensor 1 of the data set"),
    "order of rows": (lambda rank: Arrays(X.roll(rank, 0), Y), "tensor 0 of the data set"),
    "scale": (lambda rank: Subset(TensorDataset(X * (1 + rank / 100), Y), range(9, 99)), "tensor 0 of the data set"),
    "computed labels": (lambda rank: Computed(lambda i: (X[i], rank)), "dataset[0][1]: 0 on rank 0, 1 on rank 1"),
    "labels beside augmentation": (lambda rank: augment(rank, 0.5, True), "dataset[0][1]: 0 on rank 0, 1 on rank 1"),
    "text": (lambda rank: CollatedDataset([{"text": f"line {i + rank}"} for i in range(9)]), "dataset[0]['text']"),
    "tokens": (lambda rank: [{"ids": [1, 2, 3 + rank]}], "dataset[0]['ids']"),
    "arrays": (lambda rank: Computed(lambda i: X[i].numpy() + rank * (i > 400)), "dataset[499]"),
}
SAME = {
    "rounding": lambda rank: TensorDataset(X * (1 + rank * 2e-7), Y),
    "rounding near zero": lambda rank: Computed(lambda i: X[i, 0] * (i > 0) + rank * 1e-7),
    "not finite": lambda rank: TensorDataset(X.log(), Y / 0),
    "global generators": lambda rank: Computed(lambda i: X[i] + torch.rand(6) + random.random() + np.random.rand()),
    "own generator": lambda rank: augment(rank, 0.5),
    "own generator, rarely": lambda rank: augment(rank, 0.03),
    "own generator, nearly always": lambda rank: augment(rank, 0.97),
    "seeded by the process": lambda rank: Computed(lambda i: np.random.default_rng(os.getpid()).random(3)),
    "paths": lambda rank: Computed(lambda i: (X[i], f"/host{rank}/{i}.png", Path(str(rank)))),
    "stream": lambda rank: Unreadable(),
    "one-shot iterator": lambda rank: iter([rank]),
    "other keys": lambda rank: {"a": rank},
}


def compare_datasets(comm):
    makers = {name: make for name, (make, _) in DIFFERENT.items()} | SAME
    return {name: find_data_difference(make(comm.rank), comm) for name, make in makers.items()}


@pytest.mark.slow
def test_only_real_differences_of_data_are_found():
    first, second = run_ranks(compare_datasets, 2, on="shared", timeout_s=50)
    assert first == second
    assert {name for name, difference in first.items() if difference} == set(DIFFERENT)
    for name, (_, expected) in DIFFERENT.items():
        assert first[name].startswith(expected)


def list_messages(comm):
    sent, gather = [], samples.all_gather_json
    dataset = Computed(lambda i: {"income": 7654321 + i, "noise": float(comm.rank) * 1e-9 + 1})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(samples, "all_gather_json", lambda value, comm: (sent.append(value), gather(value, comm))[1])
        assert find_data_difference(dataset, comm) is None
    return sent


@pytest.mark.wide
def test_fields_that_are_equal_on_all_ranks_travel_only_as_a_hash():
    for sent in run_ranks(list_messages, 2, on="shared", timeout_s=50):
        assert "7654321" not in str(sent)
        assert {field for fields in sent[-1].values() for field in fields} == {"['noise']"}


def test_read_in_the_child_has_no_side_effects(tmp_path):
    (tmp_path / "records").write_bytes(b"abcd")
    generator = random.Random(0)
    tensor = torch.zeros(1)
    ours, theirs = socket.socketpair()
    with open(tmp_path / "records", "rb", buffering=0) as file, ours, theirs:
        file.read(1)
        theirs.send(b"x")

        def read():
            yield [generator.random(), tensor.add_(1).item(), file.read(2).decode()]
            yield ours.recv(1).decode()

        assert collect_in_child(read(), 30) == [[random.Random(0).random(), 1.0, "bc"]]
        assert (generator.random(), tensor.item(), file.read()) == (random.Random(0).random(), 0.0, b"bcd")
        assert ours.recv(1, socket.MSG_DONTWAIT) == b"x"


def test_a_child_that_dies_or_hangs_ends_the_list():
    def die():
        yield 1
        os.kill(os.getpid(), signal.SIGKILL)

    def hang():
        yield threading.Event().wait()

    assert collect_in_child(die(), 30) == [1]
    assert collect_in_child(hang(), 0) == []


def compare_specs(comm, *specs):
    try:
        check_same_settings({"model": describe_spec(specs[comm.rank])}, comm, advice="Advice.")
    except BadInput as e:
        return str(e)
    return ""


def test_every_rank_names_the_rank_that_differs():
    message = "The ranks have different settings:\n  model: a(k=1) on rank 0, a(k=2) on rank 2\nAdvice."
    assert run_ranks(compare_specs, 3, on="threads", args=("a(k=1)", "a(k=1)", "a(k=2)")) == [message] * 3


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("my:net('/a/w', depth=2)", "my:net('/b/w', depth=2)"),
        ("my:net(files=['a/1', 'a/2'])", "my:net(files=['b/1', 'b/2'])"),
        ("net(a=1, b=2)", "net(b=2,a=1)"),
        (functools.partial(dict, root=Path("a")), functools.partial(dict, root=Path("b"))),
    ],
)
def test_specs_may_differ_in_paths_and_spelling(first, second):
    assert describe_spec(first).without_paths == describe_spec(second).without_paths

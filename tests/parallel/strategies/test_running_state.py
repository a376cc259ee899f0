"""What workers make of buffers, without a run around them."""

import pytest
import torch
from torch import nn

from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.parallel.interfaces import BufferSnapshot, find_buffer_refs, load_state
from manyhands.parallel.strategies.common.buffers import synchronize_buffers
from manyhands.parallel.strategies.common.running_state import create_running_state
from tests.torch_versions import needs_torchscript


class Model(nn.Module):
    def __init__(self, **buffers):
        super().__init__()
        for name, value in buffers.items():
            self.register_buffer(name, value)


def steps(change, *, size=3, count=3, samples=lambda rank: rank, **buffers):
    """After each of ``count`` steps in which ``change(model, rank, step)`` was the forward: every rank's buffers, and
    the bytes of `state` that it has sent.
    """

    def run(comm):
        model = Model(**{name: None if x is None else x.clone() for name, x in buffers.items()})
        state = create_running_state(lambda: find_buffer_refs(model), comm, "auto")
        snapshots = []
        for step in range(count):
            state.begin()
            if samples(comm.rank):
                change(model, comm.rank, step)
            state.synchronize(samples(comm.rank))
            snapshots.append({name: x.clone() for name, x in model.named_buffers()})
        return snapshots, comm.counters.sent_B("state")

    return SimulatedWorld(size).run(run)


def fill(model, rank, step):
    model.mean.data.fill_(rank + 10 * step)


def replace(model, rank, step):
    model.mean = torch.full_like(model.mean, rank + 10 * step)


@pytest.mark.parametrize("change", [fill, replace])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64, torch.complex64])
def test_what_workers_change_by_their_samples_becomes_the_weighted_mean(change, dtype):
    """Of 0, 1 and 2 samples; who had none takes what the others have."""
    for snapshots, _ in steps(change, mean=torch.zeros(2, 2, dtype=dtype)):
        for step in range(3):
            wanted = torch.full((2, 2), 10 * step + 5 / 3).to(dtype)
            torch.testing.assert_close(
                snapshots[step]["mean"], wanted, rtol=1e-6 if dtype is not torch.bfloat16 else 0, atol=0
            )


def test_identical_buffers_are_neither_changed_nor_sent():
    third = torch.full((5,), 1 / 3)

    def change(model, rank, step):
        model.table = third * (step + 1)
        model.mask = torch.full((2, 2), float("-inf")).triu(1)

    for snapshots, sent_B in steps(change, samples=lambda rank: 1 + rank, table=torch.zeros(2), mask=None):
        assert sent_B == 0
        assert torch.equal(snapshots[2]["table"], third * 3)


def test_equal_numbers_have_themselves_for_a_mean():
    """Where others differ: one buffer is sent with the rest, and nothing is."""

    def change(model, rank, step):
        model.alike = torch.full((3,), 0.1) * (step + 1)
        model.alike[0] = rank

    for snapshots, sent_B in steps(change, samples=lambda rank: 3 + rank, alike=torch.zeros(3)):
        assert sent_B
        assert torch.equal(snapshots[2]["alike"][1:], torch.full((2,), 0.1) * 3)


def test_a_table_that_each_makes_as_long_as_it_needs_is_its_own():
    def change(model, rank, step):
        model.table = torch.ones(2 + rank * step)

    for rank, (snapshots, _) in enumerate(steps(change, samples=lambda rank: 1, count=6, table=torch.zeros(1))):
        assert [len(each["table"]) for each in snapshots] == [2 + rank * step for step in range(6)]


def test_of_whole_numbers_worker_0s_count():
    """Who had no samples has not gone on to the next place."""

    def change(model, rank, step):
        model.place += 2 - rank
        model.begun.fill_(True)

    values = {"place": torch.tensor(0), "begun": torch.tensor(False)}
    for snapshots, _ in steps(change, samples=lambda rank: 2 - rank, **values):
        assert [int(each["place"]) for each in snapshots] == [2, 4, 6]
        assert all(each["begun"] for each in snapshots)


def test_one_that_begins_to_change_late_is_noticed_in_that_step():
    def change(model, rank, step):
        if step == 20 and rank == 1:
            model.mean.add_(3)

    for snapshots, _ in steps(change, count=22, samples=lambda rank: 1, mean=torch.zeros(1)):
        assert snapshots[19]["mean"] == 0
        assert snapshots[20]["mean"] == snapshots[21]["mean"] == 1


def test_statistics_and_whole_numbers_are_no_running_state():
    def run(comm):
        return create_running_state(lambda: find_buffer_refs(nn.BatchNorm1d(2)), comm, "auto")

    assert SimulatedWorld(2).run(run) == [None, None]


@pytest.mark.parametrize(("policy", "length"), [("auto", 4), ("average", 4), ("rank0", 2), ("local", 2)])
def test_of_buffers_unlike_in_shape_the_longest_counts_or_rank_0s(policy, length):
    def run(comm):
        model = Model(table=torch.full((2 + comm.rank,), float(comm.rank)), none=None, flag=torch.tensor(comm.rank > 0))
        if comm.rank == 1:
            model.none = torch.ones(1)
        before = BufferSnapshot()
        before.capture(find_buffer_refs(model))
        snapshots = synchronize_buffers(find_buffer_refs(model), comm, policy)
        for place, value in zip([b for b in find_buffer_refs(model) if b.tensor is not None], snapshots, strict=True):
            place.put(value)
        assert len(model.table) == length
        assert not model.flag
        before.restore()
        return model.table.tolist()

    assert SimulatedWorld(3).run(run) == [[0, 0], [1, 1, 1], [2, 2, 2, 2]]


def test_a_state_loads_into_buffers_of_other_forms():
    model, longer = Model(table=torch.zeros(1), none=None), Model(table=torch.ones(3), none=torch.ones(2))
    longer.register_buffer("made_in_forward", torch.ones(()))
    load_state(model, longer.state_dict())
    assert all(torch.equal(value, longer.state_dict()[name]) for name, value in model.state_dict().items())
    assert model.state_dict().keys() == longer.state_dict().keys()


@pytest.mark.filterwarnings("ignore:.*deprecated")
@needs_torchscript
def test_the_buffers_of_a_scripted_module_are_found():
    norm = torch.jit.script(torch.nn.BatchNorm1d(2))
    assert [b.tensor.tolist() for b in find_buffer_refs(norm)] == [[0, 0], [1, 1], 0]

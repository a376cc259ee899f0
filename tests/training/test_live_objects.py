"""Live objects sent to workers: each worker's tensors are private, and there may be any number of them."""

import functools

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands.launch.worker_process import WorkerContext
from manyhands.testing import start_worker_group

HERE = "tests.training.test_live_objects"


class Counting(nn.Module):
    """Counts its calls in a buffer, in a plain tensor, and in a large one."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 2)
        self.register_buffer("calls", torch.zeros(()))
        self.plain, self.large = torch.zeros(1), torch.zeros(1 << 19)

    def forward(self, x):
        for counter in (self.calls, self.plain, self.large):
            counter += 1
        return self.layer(x)


def count(member: WorkerContext, times: int) -> list:
    """Calls the model, and waits for the others before it looks."""
    model, x = member.live
    for _ in range(times):
        model(x[:2])
    member.comm.barrier()
    tied = model.layer.weight is member.live[0].layer.weight
    return [float(model.calls), float(model.plain), float(model.large[-1]), float(x.sum()), tied]


@pytest.mark.parametrize("transport", ["shared", pytest.param("gloo", marks=pytest.mark.slow)])
def test_tensor_writes_are_private_to_each_worker(transport):
    model, x = Counting(), torch.ones(1 << 18, 4)
    with start_worker_group(transport, 2, threads=1, live=(model, x)) as group:
        assert group.run(f"{HERE}:count", 3) == [[3.0, 3.0, 3.0, float(1 << 20), True]] * 2
    assert float(model.calls) == float(model.plain) == float(model.large[0]) == 0


def views(member: WorkerContext) -> list:
    """Whether what was one memory is one, and how many tensors came."""
    (a, b, many), empty = member.live
    a[0] = 7
    return [float(b[0, 0]), len(many), float(sum(x.sum() for x in many)), list(empty.shape)]


def test_views_are_preserved_and_a_thousand_tensors_can_be_sent():
    whole = torch.arange(6.0)
    many = [torch.full((3,), 1.0) for _ in range(1000)]
    with start_worker_group("shared", 2, threads=1, live=((whole, whole.view(2, 3), many), torch.zeros(0, 3))) as group:
        assert group.run(f"{HERE}:views") == [[7.0, 1000, 3000.0, [0, 3]]] * 2
    assert whole[0] == 0


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))


@pytest.mark.parametrize("transport", ["shared", "threads", pytest.param("gloo", marks=pytest.mark.slow)])
def test_live_model_trains_like_its_factory(transport):
    generator = torch.Generator().manual_seed(1)
    x = 3 + torch.randn(128, 4, generator=generator)
    data, found = (x, (x[:, 0] > 3).long()), []
    for model in (network(), f"{HERE}:network"):
        task = mh.Task(model=model, data=data, optimizer="sgd(lr=0.1)", batch_size=32, steps=4)
        plan = mh.Plan(workers=2, threads=1, transport=transport, engine="eager")
        found.append(mh.train(task, plan, evaluate="never", progress=False).model.state_dict())
    assert int(found[0]["1.num_batches_tracked"]) == 4
    for name, value in found[0].items():
        assert torch.equal(value, found[1][name]), name


def test_live_object_ids_are_never_reused():
    from manyhands.planning.prediction.profiles.cache import get_unique_id

    numbers = set()
    for _ in range(20):  # each partial may have the last one's address
        numbers.add(get_unique_id(functools.partial(nn.Linear, 4)))
    assert len(numbers) == 20
    kept = functools.partial(nn.Linear, 4)
    assert get_unique_id(kept) == get_unique_id(kept)
    assert get_unique_id((kept, 1)) == get_unique_id((kept, 1))

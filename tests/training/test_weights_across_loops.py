"""`mh.train` and a user's loop can each start from the weights in the other's checkpoint."""

import re

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.utils.data import TensorDataset

import manyhands as mh
from manyhands.errors import BadInput
from tests.scripts.user_loop.running import network, on_workers, one_step, usual, warnings_logged, weights

ONE_WORKER = mh.Plan(workers=1, engine="eager", fetchers=0)
INPUTS = torch.linspace(-1, 1, 96, dtype=torch.float32).view(12, 8).sin()
TARGET = torch.arange(12) % 4


def train(model, **options):
    """Take one step of plain SGD on all samples."""
    task = mh.Task(model, TensorDataset(INPUTS, TARGET), optimizer="sgd(lr=0.1)", batch_size=12, steps=1)
    return mh.train(task, ONE_WORKER, progress=False, log="none", **options)


def weights_after_step(state):
    model = network()
    model.load_state_dict(state)
    one_step(model, torch.optim.SGD(model.parameters(), 0.1), INPUTS, TARGET)
    return weights(model)


def load_and_step(worker, folder):
    model = network()
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    loader = worker.prepare([(INPUTS, TARGET)])
    values = worker.load(folder)
    loaded, step = weights(model), worker.step
    for inputs, target in loader:
        one_step(model, optimizer, inputs, target)
    worker.synchronize()
    return {"values": values, "step": step, "loaded": loaded, "stepped": weights(model)}


@pytest.mark.covering
@pytest.mark.parametrize(("size", "plan"), [(1, None), (2, None), (2, "local")])
def test_user_loop_continues_from_the_weights_of_a_run(tmp_path, size, plan):
    result = train(network(), out=tmp_path)
    for seen in on_workers(load_and_step, size, plan, dtype="float32", folder=str(tmp_path)):
        assert (seen["values"], seen["step"]) == ({}, 0)
        assert torch.equal(seen["loaded"], weights(result.model))
        # Two workers sum in another order, in float32.
        torch.testing.assert_close(seen["stepped"], weights_after_step(result.state), rtol=0, atol=1e-6)


def test_user_loop_warns_of_weights_only_load_and_keeps_the_run(tmp_path):
    train(network(), out=tmp_path)
    with warnings_logged() as messages, mh.join(allocator="plain") as worker:
        model, optimizer, loader = usual(worker)
        worker.load(tmp_path)
        for inputs, target in loader:
            one_step(model, optimizer, inputs, target)
        with pytest.raises(BadInput, match=r"holds a run of mh\.train"):
            worker.save(tmp_path)
    assert sum("only its weights are loaded" in message for message in messages) == 1
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["step-00000001"]


def test_user_loop_rejects_the_weights_of_another_model(tmp_path):
    train(nn.Linear(8, 4), out=tmp_path)
    with mh.join(allocator="plain") as worker:
        model, *_ = usual(worker)
        before = weights(model)
        with pytest.raises(BadInput, match="belongs to another model"):
            worker.load(tmp_path)
        assert torch.equal(weights(model), before)


def test_train_starts_from_user_loop_weights_as_its_error_advises(tmp_path):
    with mh.join(allocator="plain") as worker:
        model, optimizer, loader = usual(worker)
        for inputs, target in loader:
            one_step(model, optimizer, inputs, target)
        worker.save(tmp_path)
        saved = {name: value.clone() for name, value in model.state_dict().items()}
    with pytest.raises(BadInput, match="cannot continue") as error:
        train(network(), out=tmp_path, resume=True)
    (file,) = re.findall(r"load_model\(model, '(.*)'\)", str(error.value))
    initial = network()
    safetensors.torch.load_model(initial, file)
    # The samples are shuffled, so they are summed in another order.
    torch.testing.assert_close(weights(train(initial).model), weights_after_step(saved), rtol=0, atol=1e-6)

"""One worker on a GPU."""

from unittest.mock import patch

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands.api.trials import trial_run
from manyhands.errors import ManyhandsError
from manyhands.parallel.strategies import strategies
from tests.devices.fake_cuda import GPUS
from tests.devices.runs import (
    assert_same_model,
    cases,
    layers,
    make_task,
    normed,
    stand_in_only,
    train,
    train_and_resume,
)
from tests.scripts.user_loop.running import warnings_logged

GPUS_NEEDED = 1

OPTIMIZERS = ("sgd(lr=0.1, momentum=0.9)", "adam", "adam(fused=True)", "adamw", "adagrad", "rmsprop", "nadam", "asgd")
EXACT = {
    **{name: {"optimizer": name} for name in (*OPTIMIZERS, "lbfgs(lr=0.1, max_iter=1)")},
    **{name: {"strategy": name} for name in strategies if name != "backup_workers"},
    "batch norm": {"model": normed, "ema": 0.9},
    "clip": {"clip": 0.1, "micro_batches": 2},
    "class weights": {"loss": nn.CrossEntropyLoss(weight=torch.arange(1.0, 11))},
    "class weights, summed": {"loss": nn.MultiMarginLoss(weight=torch.ones(10), reduction="sum")},
    "ignored class": {"loss": "cross_entropy(ignore_index=3)"},
    "l2": {"loss": "squared_error(l2=0.1)", "optimizer": "sgd(lr=0.001)"},
    "metrics": {"metrics": ["top5", "f1", "perplexity"]},
    "factory that moves": {"model": lambda: normed().cuda(), "metrics": ["top5"]},
    "cnn": {"model": "cnn"},
    "backpropagation": {"model": "backpropagation"},
    "sparse table": {"model": "factorisation", "data": "ratings", "loss": "squared_error"},
}
ROUNDED = {name: {"precision": name} for name in ("bfloat16", "flexpoint")}


@cases(EXACT | ROUNDED, quick=list(EXACT)[::2])
def test_a_resumed_run_learns_what_the_cpu_learns(gpus, case, tmp_path):
    result = train_and_resume(f"{tmp_path}/gpu", **(EXACT | ROUNDED)[case])
    if case in EXACT:
        assert_same_model(result, train(device="cpu", steps=4, **EXACT[case]), gpus)


@pytest.mark.parametrize(("home", "device"), [("cpu", "cuda"), ("cuda", "cuda"), ("cuda", "cpu")])
def test_a_live_model_comes_back_on_its_own_device(gpus, home, device):
    model = normed().to(home)
    before = model[1].weight.detach().clone()
    train(model=model, device=device)
    model(torch.randn(2, 64, device=home)).sum().backward()
    assert not torch.equal(before, model[1].weight)


def test_a_live_model_comes_back_from_a_run_that_fails(gpus):
    class Failing:
        def on_step(self, moment):
            raise ValueError("on purpose")

    model = layers()
    with pytest.raises(ManyhandsError, match="on purpose"):
        train(model=model, callbacks=[Failing()])
    model(torch.zeros(2, 64))


@pytest.mark.parametrize(("device", "joined"), [("cuda", False), ("cpu", False), ("cuda", True)])
def test_data_may_lie_on_the_gpu(gpus, device, joined):
    x, y = torch.randn(64, 64, generator=torch.Generator().manual_seed(0)), torch.arange(64) % 10
    data = x.cuda(), y.cuda()
    result = train(
        data=torch.utils.data.TensorDataset(*data) if joined else data, device=device, model=normed, engine="auto"
    )
    assert_same_model(result, train(data=(x, y), model=normed), gpus)


def test_model_and_loss_may_lie_on_the_gpu(gpus):
    loss = nn.CrossEntropyLoss(weight=torch.ones(10)).cuda()
    train(model=normed().cuda(), loss=loss, metrics=["top5"], engine="auto")
    assert loss.weight.is_cuda


@stand_in_only
def test_the_order_of_a_loader_does_not_seed_the_gpu(gpus):
    def seeds(epochs):
        GPUS.seeds.clear()
        rows = torch.utils.data.TensorDataset(torch.ones(8, 64), torch.arange(8))
        train(data=torch.utils.data.DataLoader(rows, 4, shuffle=True), batch_size=4, steps=2 * epochs, seed=7)
        return list(GPUS.seeds)

    assert seeds(3) == seeds(1)
    assert set(GPUS.seeds) == {7}


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cells, self.head = nn.GRU(8, 8, batch_first=True), nn.Linear(8, 10)

    def forward(self, x):
        self.cells.flatten_parameters()  # cuDNN moves the weights; the stand-in has none
        self.head.weight.data = self.head.weight.data.clone()
        return self.head(self.cells(x.view(-1, 8, 8))[0][:, -1])


def test_a_model_that_moves_its_weights_learns_what_the_cpu_learns(gpus):
    assert_same_model(train(model=Recurrent, steps=4), train(model=Recurrent, steps=4, device="cpu"), gpus)


@pytest.mark.parametrize(("device", "count"), [("cuda", 1), ("cpu", 0)])
def test_the_copy_of_rnn_weights_is_explained_on_a_gpu(gpus, device, count):
    with warnings_logged() as messages:
        train(model=Recurrent, steps=2, device=device)
    assert sum("weights of cells" in message and "flatten_parameters" in message for message in messages) == count


@pytest.mark.parametrize("compute", [None, pytest.param("measured", marks=pytest.mark.slow)])
def test_predict_measures_a_step(gpus, compute):
    with patch.object(trial_run, "TRIAL_RUNS", 1):
        assert mh.predict(make_task(), mh.Plan(workers=1), compute=compute, fresh=True).summary.step_s.median > 0


def test_devices_cannot_be_mixed(gpus):
    there, here = torch.ones(3, device="cuda"), torch.ones(3)
    assert (there * torch.tensor(2.0))[torch.tensor([0])].is_cuda
    for mixing in (lambda: there + here, lambda: here.add_(there.sum()), lambda: here[there.long()], there.numpy):
        with pytest.raises((RuntimeError, TypeError), match="device"):
            mixing()


def test_fakes_are_not_installed_in_the_pytest_process():
    assert torch.cuda.is_available.__module__ == "torch.cuda"
    assert torch.distributed.is_nccl_available.__module__.startswith("torch.")
    assert torch._C._len_torch_dispatch_stack() == 0

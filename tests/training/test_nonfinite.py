"""On a non-finite loss, all workers either stop and name the samples, or skip the step."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(24) % 3


def trained(data, workers, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 3))
    strategy = options.pop("strategy", "synchronous")
    transport = options.pop("transport", "auto")
    out, resume = options.pop("out", None), options.pop("resume", False)
    task = mh.Task(model=model, data=data, optimizer="adam(lr=0.05)", batch_size=8, **{"epochs": 2, **options})
    plan = mh.Plan(workers=workers, threads=1, strategy=strategy, transport=transport)
    return mh.train(task, plan, evaluate="never", progress=False, out=out, resume=resume)


def spoilt(*samples):
    x = X.clone()
    x[list(samples)] = float("nan")
    return x, Y


@pytest.mark.parametrize("workers", [1, 2])
def test_the_default_stops_and_names_the_samples(workers):
    with pytest.raises(mh.errors.NonFiniteLoss, match=r"sample 17 holds NaN or infinite values.*nonfinite=skip"):
        trained(spoilt(17), workers)


@pytest.mark.parametrize(
    ("strategy", "transport"),
    [
        ("synchronous(update='sharded')", "shared"),
        ("synchronous(update='replicated')", "gloo"),
        pytest.param("synchronous(update='replicated')", "threads", marks=pytest.mark.slow),
    ],
)
def test_step_is_skipped_on_all_workers(strategy, transport, caplog):
    one = trained(spoilt(17), 1, nonfinite="skip")
    assert "step" in caplog.text
    assert "sample 17 holds NaN or infinite values" in caplog.text
    two = trained(spoilt(17), 2, nonfinite="skip", strategy=strategy, transport=transport)
    for found in (one, two):
        assert found.summary.steps == 6
        assert found.summary.skipped_steps == 2
        assert all(x.isfinite().all() for x in found.model.state_dict().values())
        assert found.history == [] or found.history[-1]["train_loss"] > 0


def test_persistently_nonfinite_loss_ends_the_run_despite_skip():
    with pytest.raises(mh.errors.NonFiniteLoss):
        trained((X, Y), 1, nonfinite="skip", epochs=8, loss=lambda o, y: F.cross_entropy(o, y) * float("inf"))


def test_unknown_nonfinite_option_is_rejected():
    with pytest.raises(mh.errors.InvalidPlan, match="nonfinite='ignore'"):
        trained((X, Y), 1, nonfinite="ignore")


@pytest.mark.covering(at_most=1)
@pytest.mark.parametrize("workers", [1, 2])
def test_a_resumed_run_remembers_what_was_skipped(tmp_path, workers):
    whole = trained(spoilt(17), workers, nonfinite="skip")
    trained(spoilt(17), workers, nonfinite="skip", epochs=1, out=tmp_path)
    resumed = trained(spoilt(17), workers, nonfinite="skip", out=tmp_path, resume=True)
    assert resumed.summary.skipped_steps == whole.summary.skipped_steps == 2
    for name, value in whole.model.state_dict().items():
        assert torch.equal(value, resumed.model.state_dict()[name]), name

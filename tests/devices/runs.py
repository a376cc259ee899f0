"""Small trainings, and marks, that the tests of devices share."""

import pytest
import torch
from torch import nn

import manyhands as mh

#: For tests that look into the fakes, or change them.
stand_in_only = pytest.mark.parametrize("gpus", ["stand-in"], indirect=True)


def cases(table, *, quick):
    """Run a test for each ``case`` of the table; all but the ``quick`` ones are slow."""
    marked = [pytest.param(name, marks=() if name in quick else pytest.mark.slow) for name in table]
    return pytest.mark.parametrize("case", marked)


def cases_by_machine(table, *, on_stand_in, quick):
    """The same for a test that runs each case on real GPUs, but only those in ``on_stand_in`` on the fakes."""
    real = [pytest.param("real", name, marks=[pytest.mark.gpu, pytest.mark.slow]) for name in table]
    fake = [pytest.param("stand-in", name, marks=() if name in quick else pytest.mark.slow) for name in on_stand_in]
    return pytest.mark.parametrize(("gpus", "case"), fake + real, indirect=["gpus"])


def layers():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 10))


def normed():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 10))


def wide():
    """Its gradients fill two buckets."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 1024), nn.Linear(1024, 1024), nn.Linear(1024, 10))


def make_task(**options):
    return mh.Task(**{"model": layers, "data": "digits", "steps": 2, "batch_size": 32} | options)


def train(out=None, resume=False, callbacks=(), **options):
    """Train with options of task and plan, mixed."""
    plan = {name: options.pop(name) for name in vars(mh.Plan()) if name in options}
    plan = mh.Plan(**{"workers": 1, "device": "cuda", "timeout_s": 20, "engine": "eager", "threads": 1} | plan)
    watching = {"progress": False, "evaluate": "end", "log": "none", "callbacks": callbacks}
    return mh.train(make_task(**options), plan, out=out, resume=resume, **watching)


def train_and_resume(folder, **options):
    """Two steps, an evaluation and a checkpoint; then the same again."""
    train(folder, **options)
    result = train(folder, resume=True, steps=4, **options)
    assert (result.summary.device, result.summary.steps) == ("cuda", 4), result.summary
    return result


def assert_same_model(result, expected, gpus):
    assert_same_state(result.model.state_dict(), expected, gpus)


def assert_same_state(state, expected, gpus):
    """Fakes differ from the CPU only in the order of sums; real GPUs also convolve in TF32."""
    tolerance = 1e-5 if gpus == "stand-in" else 5e-3
    torch.testing.assert_close(state, expected.model.state_dict(), atol=tolerance, rtol=0)

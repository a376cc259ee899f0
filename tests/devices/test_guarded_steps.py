"""Steps that are checked for non-finite values on the GPU end as they do on the CPU; float16 and TF32."""

import copy
import itertools
import json
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands.errors import BadInput, InvalidPlan, ManyhandsError, NonFiniteLoss
from manyhands.parallel.interfaces import guard
from manyhands.training import gpu, nonfinite
from manyhands.training.checkpoints.checkpoint import load_newest
from manyhands.training.plan import PlanEnvironment, resolve
from tests.devices.runs import assert_same_model, cases, layers, normed, train, train_and_resume

GPUS_NEEDED = 1


def samples(*bad_steps):
    x = torch.randn(64, 64, generator=torch.Generator().manual_seed(0))
    for step in bad_steps:
        x[8 * step + 7, 3] = torch.nan
    return x, torch.arange(64) % 10


def loader(*bad_steps):
    return DataLoader(TensorDataset(*samples(*bad_steps)), batch_size=8)


def stream():
    yield from zip(*samples(2), strict=True)


class Remembering(nn.Linear):
    """Replaces its buffer in every step, by a longer one if it ``grows``."""

    def __init__(self, grows=False):
        super().__init__(64, 10)
        self.grows = grows
        self.register_buffer("seen", torch.zeros(1))

    def forward(self, x):
        if self.training:
            self.seen = torch.cat([self.seen, x.mean()[None]]) if self.grows else self.seen + x.mean()
        return super().forward(x)


def rooted(outputs, target):
    """A finite loss whose gradient is not."""
    return (outputs.float() * 0).sum().sqrt()


def outcome(folder, **options):
    """The error, the skipped steps and the last checkpoint of a run."""
    usual = {"model": normed, "optimizer": "adam", "schedule": "cosine", "ema": 0.9, "steps": 7, "batch_size": 8}
    error = ""
    try:
        with patch.object(gpu, "READ_INTERVAL_S", 1e6), patch.object(nonfinite, "MAX_CONSECUTIVE_SKIPS", 2):
            train(folder, **usual | options)
    except NonFiniteLoss as e:
        error = str(e).replace(folder, "")
    events = map(json.loads, Path(folder, "events.jsonl").read_text().splitlines())
    skipped = [(event["step"], event["samples"]) for event in events if event["event"] == "skipped"]
    saved = load_newest(Path(folder, "checkpoints"))
    state = {key: saved.state[key] for key in ("cursor", "place", "schedule", "groups", "skipped")}
    return (error, skipped, state), (saved.model, saved.ema, saved.state["ranks"][0]["since"][:2])


def assert_fails_as_on_the_cpu(folder, **options):
    (told, numbers), (told_by_cpu, cpus) = (outcome(f"{folder}/{d}", device=d, **options) for d in ("cuda", "cpu"))
    assert told[0] or told[1]
    assert told == told_by_cpu, (told, told_by_cpu)
    torch.testing.assert_close(numbers, cpus, atol=1e-4, rtol=0)  # sums in another order


SKIP = {"nonfinite": "skip"}
FAILING = {
    "stop": {"data": loader(2)},
    "skip": {"data": loader(0, 2, 3, 6), **SKIP},
    "stop at the end": {"data": loader(6)},
    "too many in a row": {"data": loader(1, 2, 3), **SKIP},
    "tensors": {"data": samples(2, 5), **SKIP},
    "stream": {"data": stream},
    "dampening": {"data": loader(0, 2), "optimizer": "sgd(lr=0.1, momentum=0.9, dampening=0.5)", **SKIP},
    "not fused": {"data": loader(2), "optimizer": "adadelta"},
    "gradient": {"data": loader(), "loss": rooted, "clip": 1.0},
    "replaced buffer": {"data": loader(2), "model": Remembering, **SKIP},
    "growing buffer": {"data": loader(2), "model": lambda: Remembering(grows=True), **SKIP},
}


@cases(FAILING, quick={"stop", "skip"})
def test_a_step_that_is_not_finite_ends_as_on_the_cpu(gpus, case, tmp_path):
    assert_fails_as_on_the_cpu(tmp_path, **FAILING[case])


@pytest.mark.slow
@pytest.mark.parametrize(
    "optimizer", ["sgd(lr=0.1, momentum=0.9, nesterov=True, ", "adam(amsgrad=True, maximize=True, ", "adamw("]
)
def test_fused_updates_keep_the_optimizers_options(gpus, optimizer, tmp_path):
    options = {"optimizer": f"{optimizer}weight_decay=0.3)"}
    assert_same_model(train_and_resume(tmp_path, **options), train(device="cpu", steps=4, **options), gpus)


def steep(outputs, target):
    return 20 * nn.functional.cross_entropy(outputs, target)


@pytest.mark.parametrize("name", ["Adam", pytest.param("Adadelta", marks=pytest.mark.slow)])
def test_float16_equals_torchs_grad_scaler_across_a_resume(gpus, name, tmp_path):
    torch.manual_seed(0)
    model, device = layers(), "cuda" if gpus == "real" else "cpu"
    plain, scaler, scales = copy.deepcopy(model).to(device), torch.amp.GradScaler(device, growth_interval=2), []
    optimizer = getattr(torch.optim, name)(plain.parameters(), lr=0.01, **({"fused": True} if name == "Adam" else {}))
    for x, y in loader():
        optimizer.zero_grad()
        with torch.autocast(device, torch.float16):
            loss = steep(plain(x.to(device)), y.to(device))
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(plain.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    assert {after / before for before, after in itertools.pairwise(scales)} == {0.5, 1, 2}, scales
    options = {"data": loader(), "batch_size": 8, "loss": steep, "optimizer": f"{name.lower()}(lr=0.01)", "clip": 1.0}
    for steps in (4, 8):
        with patch.object(guard, "GROWTH_INTERVAL", 2):
            result = train(tmp_path, resume=steps > 4, steps=steps, model=model, precision="float16", **options)
        assert load_newest(Path(tmp_path, "checkpoints")).state["loss_scale"][0] == scales[steps - 1]
    assert result.summary.skipped_steps == 0
    # Kernels round the last few elements of a tensor differently, and a flat vector has other last ones.
    torch.testing.assert_close(result.model.state_dict(), plain.cpu().state_dict(), atol=1e-6, rtol=0)


@pytest.mark.slow
def test_float16_stops_if_no_scale_helps(gpus):
    with pytest.raises(NonFiniteLoss, match="gradient is not finite at step 30"):  # from 2¹⁶ to 2⁻¹⁴
        train(precision="float16", loss=rooted, steps=33)


@pytest.mark.slow
def test_float16_rejects_parameters_in_half_precision(gpus):
    x, y = samples()
    with pytest.raises(BadInput, match="parameters in float32"):
        train(precision="float16", model=layers().half(), data=(x.half(), y))


@pytest.mark.parametrize(
    "plan", [{"strategy": "local"}, {"shard": 1}, {"shard": 3}, {"mesh": "tensor=2"}, {"device": "cpu"}]
)
def test_float16_is_rejected_without_loss_scaling(plan):
    with pytest.raises(InvalidPlan, match="precision='float16'"):
        resolve(mh.Plan(workers=2, precision="float16", **plan), PlanEnvironment(cores=2, gpus=2))


def test_tf32_holds_during_a_run_and_not_after_it(gpus):
    class Failing:
        def on_step(self, moment):
            raise ValueError(f"TF32 is {torch.backends.cuda.matmul.allow_tf32}")

    with pytest.raises(ManyhandsError, match="TF32 is True"):
        train(precision="tf32", callbacks=[Failing()])
    assert not torch.backends.cuda.matmul.allow_tf32
    assert torch.get_float32_matmul_precision() == "highest"


@pytest.mark.slow
def test_a_callback_gets_the_loss_of_every_step(gpus):
    class Losses(list):
        def on_step(self, moment):
            self.append(moment.loss)

    there, here = Losses(), Losses()
    train(steps=4, callbacks=[there])
    train(steps=4, callbacks=[here], device="cpu")
    assert len(there) == 4
    assert there == pytest.approx(here, abs=1e-4)

"""Verification rejects stages that would train differently, and leaves the model unchanged."""

import copy
import random

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline import schedules
from manyhands.parallel.partitions.pipeline.splitting.replay import Handover
from manyhands.parallel.partitions.pipeline.splitting.sequential import (
    find_split_points,
    has_plain_stages,
    split_into_stages,
)
from manyhands.parallel.partitions.pipeline.verification import verify_stages
from tests.parallel.partitions.test_pipeline_stages import split


class FourLayers(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.stem, self.b, self.c, self.head = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 3)
        self.register_buffer("seen", torch.zeros(()))
        self.times = 0


class Plain(FourLayers):
    def forward(self, x: Tensor) -> Tensor:
        x = self.stem(x)
        y = self.b(x)
        y += self.c(x)
        return self.head(F.relu(F.dropout(x.detach(), 0.5) + y, inplace=True))


class Overwriting(FourLayers):
    def forward(self, x: Tensor) -> Tensor:
        x = self.stem(x)
        y = self.b(x * 2)
        x.add_(y)
        return self.head(x)


class NoGrad(FourLayers):
    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            x = self.stem(x)
        return self.head(self.b(x))


class Counting(FourLayers):
    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.seen += 1
        return self.head(self.b(self.stem(x)))


class RunningMean(FourLayers):
    def forward(self, x: Tensor) -> Tensor:
        x = self.stem(x)
        self.seen.mul_(0.9).add_(x.detach().mean())
        return self.head(self.b(x))


class AliasedInplace(FourLayers):
    def forward(self, x: Tensor) -> Tensor:
        r = x = self.stem(x)
        x += self.b(x * 2)
        return self.head(x.tanh() + r)


class UsesPythonRandom(FourLayers):
    def forward(self, x: Tensor) -> Tensor:
        x = self.stem(x)
        return self.head(self.b(x) if random.random() < 2 else x)


class CountsCalls(FourLayers):
    def forward(self, x: Tensor) -> Tensor:
        self.times += 1
        return self.head(self.b(self.stem(x)) * self.times)


class Frozen(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(8, 8)

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            return self.inner(x)


class NoGradInModule(FourLayers):
    def __init__(self) -> None:
        super().__init__()
        self.c = Frozen()

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.b(self.c(self.stem(x))))


def verify_two_stages(model: nn.Module, at: str) -> None:
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(0))
    sample = x if has_plain_stages(model, [at]) else Handover.unpack((x,), ())
    verify_stages(model, split(model, at, x), schedules.load("gpipe")(2, 4), sample)


@pytest.mark.parametrize(
    ("build", "cause"),
    [
        (UsesPythonRandom, "the code before b draws random numbers of Python"),
        (CountsCalls, "would not train like the whole model.*its outputs differ.*a module that is not split"),
    ],
)
def test_split_that_changes_training_is_rejected_with_the_cause(build, cause):
    torch.manual_seed(0)
    model = build()
    before, times = copy.deepcopy(model.state_dict()), model.times
    torch_rng, python_rng = torch.get_rng_state(), random.getstate()
    with pytest.raises(BadInput, match=f"split before b.*{cause}"):
        verify_two_stages(model, "b")
    assert all(torch.equal(value, before[name]) for name, value in model.state_dict().items())
    assert (model.times, model.training, random.getstate()) == (times, True, python_rng)
    assert torch.equal(torch_rng, torch.get_rng_state())
    assert all(p.grad is None for p in model.parameters())


@pytest.mark.parametrize("at", ["b", "c", "head"])
def test_faithful_stages_pass(at):
    for build in (
        Plain,
        NoGradInModule,
        lambda: nn.Sequential(*[nn.Linear(8, 8), nn.Dropout(), nn.BatchNorm1d(8), nn.Linear(8, 2)]),
    ):
        model = build()
        verify_two_stages(model, at if isinstance(model, FourLayers) else "2")


def test_a_sequential_is_split_between_its_children():
    model = nn.Sequential(nn.Linear(8, 8), Frozen(), nn.Linear(8, 8), nn.Linear(8, 3))
    assert [type(stage) for stage in split_into_stages(model, "2").stages] == [nn.Sequential] * 2
    assert "1.inner" not in find_split_points(model, 2, torch.ones(2, 8))


@pytest.mark.parametrize("build", [NoGrad, Counting, RunningMean, AliasedInplace])
def test_stages_keep_the_effects_of_a_forward(build):
    verify_two_stages(build(), "head")


def test_untrainable_stage_is_never_chosen_and_is_rejected():
    model = nn.Sequential(
        nn.Flatten(), nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 8).requires_grad_(False), nn.Linear(8, 3)
    )
    assert find_split_points(model, 2, torch.ones(2, 8)) in (["2"], ["3"], ["4"])
    with pytest.raises(BadInput, match=r"into 5 parts .* 2 of them with trainable.* Use 2 stages or fewer"):
        find_split_points(model, 3, torch.ones(2, 8))
    with pytest.raises(BadInput, match="stage 0 has no trainable parameters"):
        verify_two_stages(model, "1")


class UsesLen(FourLayers):
    """Asks for lengths, of a tensor and of its shape."""

    def forward(self, x: Tensor) -> Tensor:
        y = self.b(self.stem(x))
        return self.head(y / len(x) * len(x.shape)).view(len(y), 3)


def test_later_stages_see_the_length_of_each_batch():
    model = UsesLen()
    first, second = split(model, "head", torch.ones(3, 8)).stages
    for n in (2, 5):
        x = torch.randn(n, 8)
        assert torch.equal(second(first(x)), model(x))
    verify_two_stages(model, "head")


class SharedBuffer(nn.Module):
    """One buffer, used on both sides of a cut."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.norm, self.b = nn.Linear(8, 8), nn.BatchNorm1d(8, affine=False), nn.Linear(8, 8)

    def forward(self, x: Tensor) -> Tensor:
        return self.norm(self.b(self.norm(self.a(x))))


def test_mutated_buffer_shared_by_stages_is_rejected():
    with pytest.raises(BadInput, match=r"shares norm\.num_batches_tracked, which the forward changes"):
        verify_two_stages(SharedBuffer(), "b")
    model = SharedBuffer()
    with pytest.raises(BadInput, match=r"changes buffer 1\.running_mean, which stages 0 and 1 use"):
        verify_two_stages(nn.Sequential(model.a, model.norm, model.b, model.norm), "2")


# -- trained -----------------------------------------------------------------------------------------------------------


class OnDigits(Overwriting):
    def __init__(self) -> None:
        super().__init__()
        self.stem, self.head = nn.Linear(64, 8), nn.Linear(8, 10)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.flatten(1))


def _train(mesh: str, **plan_options: object) -> mh.Result:
    torch.manual_seed(3)
    task = mh.Task(model=OnDigits(), data="digits", steps=3, batch_size=24)
    return mh.train(task, mh.Plan(mesh=mesh, transport="threads", **plan_options), progress=False, evaluate="never")


@pytest.mark.parametrize("recompute", [False, True])
def test_stage_may_overwrite_its_inputs(recompute):
    """The in-place operation is in the second stage, on a received tensor."""
    part = _train("pipeline=2", pipeline="gpipe(cut='b')", recompute=recompute).model.state_dict()
    for name, value in _train("data=1").model.state_dict().items():
        torch.testing.assert_close(part[name], value, rtol=1e-5, atol=1e-6)  # float32: sums in another order


def test_too_few_micro_batches_and_one_stage_pipedream_are_noted():
    few = mh.api.outline_plan(
        mh.Task(model="perceptron", data="digits"), mh.Plan(mesh="pipeline=2", micro_batches=1, transport="threads")
    )
    assert any("micro_batches=1 on 2 workers never keeps all of them busy" in note for note in few.notes)
    alone = mh.api.outline_plan(
        mh.Task(model="perceptron", data="digits"), mh.Plan(strategy="pipedream", workers=1, transport="threads")
    )
    assert any("plain synchronous training" in note for note in alone.notes)

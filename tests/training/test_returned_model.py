"""The returned model is the trained one, also in what its ``state_dict`` leaves out."""

import collections
import os

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.api.train import deferred_model
from manyhands.launch.transfer.messages import decode, encode
from manyhands.training.attribute_changes import AttributeTracker, compute_digests, load_changes, merge_changes

X = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :4].argmax(1)
STEPS = 6
PLANS = {
    "one": {"workers": 1},
    "processes": {"workers": 2},
    "threads": {"workers": 2, "transport": "threads"},
    "local": {"workers": 2, "strategy": "local(every=2)"},
    "sharded": {"workers": 2, "shard": 3},
    "tensor": {"mesh": "tensor=2"},
    "pipeline": {"mesh": "pipeline=2", "micro_batches": 1},
}


class Tally:
    def __init__(self):
        self.calls = 0


class Stateful(nn.Module):
    """Has random constants, initializes itself in its first step, and counts its steps."""

    def __init__(self):
        super().__init__()
        self.out = nn.Linear(8, 4)
        self.register_buffer("mixing", torch.randn(8, 8), persistent=False)
        self.register_buffer("seen", torch.zeros(()), persistent=False)
        self.offset = torch.tensor(np.random.rand(8), dtype=torch.float32)
        self.initialized, self.scale, self.tally = False, 1.0, Tally()

    def forward(self, x):
        if self.training:
            if not self.initialized:
                self.initialized, self.scale = True, torch.full((8,), 0.5)
            self.tally.calls += 1
            self.seen += 1
        return self.out((x @ self.mixing + self.offset) * self.scale) * (1 + self.tally.calls / 10)


def network():
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 8), Stateful())


def train(model, plan, steps=STEPS, **options):
    task = mh.Task(model=model, data=((X, Y), (X, Y)), optimizer="sgd(lr=0.1)", batch_size=16, steps=steps)
    return mh.train(task, mh.Plan(threads=1, **PLANS[plan]), progress=False, **options)


def assert_reported_loss(result):
    loss = F.cross_entropy(result.model.eval()(X), Y).item()
    assert loss == pytest.approx(result.history[-1]["test_loss"], rel=1e-5)  # float32 sums in another order


def assert_trained(result):
    last = result.model[-1]
    assert (last.initialized, last.scale.tolist(), last.tally.calls, last.seen) == (True, [0.5] * 8, STEPS, STEPS)
    assert_reported_loss(result)
    for module, fresh in zip(result.model.modules(), network().modules(), strict=True):
        assert (vars(module).keys(), module.state_dict().keys()) == (vars(fresh).keys(), fresh.state_dict().keys())


@pytest.mark.parametrize(
    ("plan", "is_live"), [(plan, False) for plan in PLANS] + [("one", True), ("processes", True), ("pipeline", True)]
)
def test_the_returned_model_has_the_trained_attributes(caplog, plan, is_live):
    assert_trained(train(network() if is_live else network, plan))
    assert "returned model" not in caplog.text


@pytest.mark.parametrize(("first", "second"), [("one", "one"), ("pipeline", "one"), ("processes", "tensor")])
def test_a_resume_continues_the_attributes(tmp_path, first, second):
    train(network, first, steps=2, out=tmp_path, log="none")
    for _ in range(2):  # the second time, no step is left
        assert_trained(train(network, second, out=tmp_path, log="none", resume=True))


@pytest.mark.slow
@pytest.mark.parametrize("plan", ["sharded", "tensor", "pipeline"])
def test_a_run_in_parts_returns_and_resumes_the_attributes(tmp_path, monkeypatch, plan):
    monkeypatch.setattr(deferred_model, "LARGE_MODEL_B", 16)
    train(network, plan, steps=2, out=tmp_path, log="none")
    assert_trained(train(network, plan, out=tmp_path, log="none", resume=True))


def test_random_values_in_a_closure_are_the_workers():
    def build():
        model, scale = nn.Linear(8, 4), torch.randn(4)
        model.register_forward_hook(lambda module, inputs, output: output * scale)
        return model

    assert_reported_loss(train(build, "one"))


def test_the_patches_of_the_engine_stay_behind(caplog):
    class Recurrent(nn.Module):
        def __init__(self):
            super().__init__()
            self.lstm = nn.LSTM(8, 4, batch_first=True)

        def forward(self, x):
            return self.lstm(x[:, None])[0][:, 0]

    assert vars(train(Recurrent, "one").model.lstm).keys() == vars(Recurrent().lstm).keys()
    assert "returned model" not in caplog.text


def track(model):
    tracker = AttributeTracker(model, is_partitioned=False)
    tracker.begin(model)
    return tracker


def collect_changes(**values):
    tracker = track(model := nn.Identity())
    vars(model).update(values)
    return decode(encode(tracker.collect({})))


@pytest.mark.parametrize(
    "value",
    [
        {("a", 1): [float("inf"), None, {3}], "shape": torch.Size([2]), "form": (torch.half, torch.device("cpu"))},
        [collections.deque([1], maxlen=3), collections.Counter("aab")],
        [np.arange(6).reshape(2, 3).T, np.float32(2), np.zeros(0), np.array(["a"])],
        [torch.tensor(True), torch.zeros(0, 2), torch.ones(2, dtype=torch.complex128).conj(), torch.eye(2).to_sparse()],
        [torch.arange(6.0).bfloat16()[1::2], torch.arange(4)[2:], torch.ones(1).expand(3)],
    ],
)
def test_values_keep_their_types(value):
    load_changes(model := nn.Identity(), collect_changes(value=value))
    assert repr(model.value) == repr(value)


def test_only_values_that_the_receiver_lacks_are_sent():
    trained, returned = nn.Identity(), nn.Identity()
    for number, model in enumerate((trained, returned)):
        vars(model).update(table=torch.ones(3), drawn=number)
    assert [x["path"] for x in track(trained).collect(compute_digests(returned))] == [("", False, ("drawn",))]


def test_changes_in_place_assignments_and_deletions_stay_what_they_are():
    trained, returned = nn.Identity(), nn.Identity()
    for model in (trained, returned):
        vars(model).update(edited=torch.zeros(1), assigned=torch.zeros(1), deleted=1)
    tracker, edited, assigned = track(trained), returned.edited, returned.assigned
    trained.edited += 1
    trained.assigned = torch.ones(1)
    trained.register_buffer("cache", torch.ones(1), persistent=False)
    del trained.deleted
    load_changes(returned, tracker.collect({}))
    assert (edited, assigned, returned.assigned, returned.get_buffer("cache")) == (1, 0, 1, 1)
    assert not hasattr(returned, "deleted")
    assert not returned.state_dict()


def test_what_cannot_be_copied_is_named(caplog):
    load_changes(model := nn.Identity(), collect_changes(calls=1, function=os.getpid))
    assert model.calls == 1
    assert "has changed in function:" in caplog.text


def test_a_cache_of_shards_stays_behind_with_its_flag(caplog):
    ranks = [collect_changes(is_cached=True, cache=torch.tensor([rank])) for rank in range(2)]
    load_changes(model := nn.Identity(), merge_changes(ranks))
    assert vars(model) == vars(nn.Identity())
    assert "has changed in is_cached, cache:" in caplog.text


@pytest.mark.parametrize("cache", [os.getpid, torch.tensor(torch.nan)])
def test_a_resume_sets_no_flag_without_its_cache(cache):
    track(model := nn.Identity()).restore(collect_changes(is_cached=True, cache=cache), "cpu", is_own=True)
    assert vars(model) == vars(nn.Identity())


def test_a_stored_mode_of_kernels_is_no_change_by_training():
    change = {"path": ("", False, ("_kernels_mode",)), "packed": None, "digest": "Mode.TRAINING", "is_trained": True}
    other = change | {"path": ("", False, ("phase",))}
    assert merge_changes([[change, other]]) == [other]

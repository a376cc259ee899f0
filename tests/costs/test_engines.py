"""The rule of ``engine=auto``: native where it is expected to be faster, and nothing of the user's is touched."""

import dataclasses
import logging
import random

import numpy as np
import pytest
import torch
from torch import nn

from manyhands import verbs
from manyhands.costs import engine_choice
from manyhands.costs.engine_choice import NO_LIBRARY, Choice
from manyhands.errors import BadInput
from manyhands.operators import library
from manyhands.plan import Plan
from manyhands.task import Task
from manyhands.testing import run_ranks
from manyhands.verbs.building import built
from manyhands.verbs.deciding import resolved, with_engine

ALIKE, REFUSING = "tests.costs.standins:Alike", "tests.costs.standins:Refusing"
SMALL = Task(model="perceptron(hidden=8)", data="digits", epochs=20)
#: What ``auto`` chooses for `SMALL` on this machine.
FASTEST = "eager" if library.load() is None else "native"

needs_library = pytest.mark.skipif(library.load() is None, reason="needs the native library")


def decided(task: Task, plan: Plan, **options):
    model, splits = built(task, None)
    return with_engine(task, resolved(task, plan), model, splits, **options)


class Residual(nn.Module):
    """Adds its input to its layer's output, which no chain does."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer

    def forward(self, x):
        return x + self.layer(x)


class Reader(nn.Module):
    """Reads an image row by row."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = nn.GRU(8, 10, batch_first=True)

    def forward(self, x):
        return self.rows(x[:, 0])[0][:, -1]


class Decaying(nn.Linear):
    """Edits its weights in every call."""

    def forward(self, x):
        self.weight.data.mul_(0.9)
        return super().forward(x)


def build_perceptron(width: int, *between: nn.Module) -> nn.Module:
    layers = nn.Linear(64, width), nn.ReLU(), *between, nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10)
    return nn.Sequential(nn.Flatten(), *layers)


def build_convolutional(middle: nn.Module, channels: int = 16) -> nn.Module:
    first = nn.Conv2d(1, channels, 3, padding=1)
    return nn.Sequential(first, nn.ReLU(), middle, nn.ReLU(), nn.Flatten(), nn.Linear(64 * channels, 10))


MODELS = {
    "narrow perceptron": lambda: build_perceptron(16),
    "wide perceptron": lambda: build_perceptron(1024),
    "partly native perceptron": lambda: build_perceptron(256, nn.LayerNorm(256)),
    "convolutional chain": lambda: build_convolutional(nn.Conv2d(16, 16, 3, padding=1)),
    "residual convolutions": lambda: build_convolutional(Residual(nn.Conv2d(64, 64, 3, padding=1)), 64),
    "residual linear layer": lambda: nn.Sequential(nn.Flatten(), Residual(nn.Linear(64, 64))),
    "recurrent": Reader,
    "user's forward": lambda: nn.Sequential(nn.Flatten(), Decaying(64, 10)),
}


@needs_library
@pytest.mark.parametrize(
    ("model", "batch_size", "threads", "engine"),
    [
        ("narrow perceptron", 100, 1, "native"),
        ("narrow perceptron", 100, 16, "native"),
        ("wide perceptron", 16, 1, "native"),
        ("wide perceptron", 32, 2, "eager"),
        ("wide perceptron", 500, 1, "eager"),
        ("partly native perceptron", 100, 1, "eager"),
        ("convolutional chain", 500, 2, "native"),
        ("convolutional chain", 500, 16, "eager"),
        ("residual convolutions", 100, 2, "native"),
        ("residual linear layer", 100, 1, "eager"),
        ("user's forward", 100, 1, "eager"),
        ("recurrent", 100, 16, "native"),
    ],
)
def test_auto_follows_the_model_the_batch_and_the_threads(model, batch_size, threads, engine):
    task = Task(model=MODELS[model](), data="digits", batch_size=batch_size)
    plan = dataclasses.replace(resolved(task, Plan(workers=1)).plan, threads=threads)
    assert engine_choice.choose(task, plan, *built(task, None)) == Choice(engine)


@needs_library
def test_auto_counts_the_samples_of_one_pass():
    task = Task(model=MODELS["wide perceptron"](), data="digits", batch_size=128)
    assert decided(task, Plan(workers=1, threads=1)).plan.engine == "eager"
    assert decided(task, Plan(workers=2, threads=1, micro_batches=4)).plan.engine == "native"


@pytest.mark.parametrize("length", [{"steps": 1}, {}, {"epochs": 1000}])
def test_auto_does_not_depend_on_the_length_of_the_run(length):
    assert decided(Task(model=SMALL.model, data="digits", **length), Plan(workers=2)).plan.engine == FASTEST


def test_without_a_library_auto_is_eager_and_one_note_names_what_is_missing(monkeypatch, caplog):
    monkeypatch.setattr(library, "search", lambda: library.Search(reason="it was not compiled"))
    with caplog.at_level(logging.WARNING):
        result = verbs.train(Task(model=SMALL.model, data="digits", steps=2), Plan(workers=1), progress=False)
    assert result.plan.engine == result.summary.engine == "eager"
    assert result.notes == (f"{NO_LIBRARY}: it was not compiled",)
    assert not caplog.records


def test_under_a_launcher_all_ranks_get_the_same_engine():
    assert run_ranks(engine_of_a_rank, 2, on="threads") == [FASTEST, FASTEST]


def engine_of_a_rank(comm) -> str:
    return decided(SMALL, Plan(workers=1), comm=comm).plan.engine


class Drawing(torch.nn.Module):
    """Draws from every generator, counts its calls and keeps statistics."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 10))
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        return self.layers(x) + random.random() + float(np.random.rand()) + torch.rand(())


def test_the_choice_leaves_the_model_and_all_generators_as_they_were():
    model = Drawing()
    task = Task(model=model, data="digits", epochs=20)
    plan = resolved(task, Plan(workers=1)).plan
    _, splits = built(task, None)
    before = {name: x.clone() for name, x in model.state_dict().items()}
    calls, threads = model.calls, torch.get_num_threads()
    states = torch.get_rng_state(), random.getstate(), np.random.get_state()[1].copy()
    engine_choice.choose(task, plan, model, splits)
    assert torch.equal(states[0], torch.get_rng_state())
    assert states[1] == random.getstate()
    assert (states[2] == np.random.get_state()[1]).all()
    assert (model.calls, torch.get_num_threads()) == (calls, threads)
    assert all(torch.equal(before[name], x) for name, x in model.state_dict().items())
    assert all(p.grad is None for p in model.parameters())


@pytest.mark.parametrize("engine", ["auto", pytest.param("native", marks=needs_library)])
def test_the_choice_and_the_check_leave_weights_that_forward_edits(engine):
    model = build_perceptron(16, Decaying(16, 16))
    task = Task(model=model, data="digits")
    _, splits = built(task, None)
    before = model[3].weight.clone()
    with_engine(task, resolved(task, Plan(workers=1, engine=engine)), model, splits)
    assert torch.equal(model[3].weight, before)


@needs_library
def test_a_stored_native_run_of_a_users_forward_keeps_its_engine(tmp_path):
    task = Task(model=MODELS["user's forward"](), data="digits")
    (tmp_path / "plan.toml").write_text('[plan]\nworkers = 1\nengine = "native"\n')
    assert decided(task, Plan(workers=1), resumed=tmp_path).plan.engine == "native"
    assert decided(task, Plan(workers=1, engine="native"), resumed=tmp_path).plan.engine == "native"


def test_only_graphs_skip_a_users_model_or_loss():
    plain, own = build_perceptron(4), Reader()
    assert not engine_choice.skips_user_code("graph", SMALL, plain)
    assert engine_choice.skips_user_code("graph", SMALL, own)
    assert engine_choice.skips_user_code("graph", dataclasses.replace(SMALL, loss=lambda y, _: y.sum()), plain)
    assert not engine_choice.skips_user_code("native", SMALL, own)


class Failing(torch.nn.Linear):
    """Cannot compute."""

    def forward(self, x):
        raise ValueError("not today")


def test_a_model_that_fails_is_left_for_a_worker_to_tell():
    model = Failing(64, 10)
    task = Task(model=model, data="digits", epochs=20)
    _, splits = built(task, None)
    plan = resolved(task, Plan(workers=1)).plan
    assert engine_choice.choose(task, plan, model, splits).engine == "eager"
    assert "ValueError: not today" in engine_choice.refusal("tests.costs.standins:Calling", task, model, splits)


def test_an_engine_that_calls_the_model_to_find_out_leaves_it_as_it_was():
    model = Drawing()
    task = Task(model=model, data="digits", epochs=20)
    _, splits = built(task, None)
    calls = model.calls
    assert engine_choice.refusal("tests.costs.standins:Calling", task, model, splits) == ""
    assert model.calls == calls


def test_hooks_are_not_called_by_the_choice():
    model, called = Drawing(), []
    model.layers[2].register_forward_hook(lambda *_: called.append(1))
    task = Task(model=model, data="digits", epochs=20)
    _, splits = built(task, None)
    called.clear()
    assert engine_choice.choose(task, resolved(task, Plan(workers=1)).plan, model, splits).engine == "eager"
    assert not called


def test_an_engine_that_was_asked_for_and_refuses_the_model_is_bad_input():
    with pytest.raises(BadInput, match=r"it computes nothing\. Use engine=auto or eager"):
        verbs.train(SMALL, Plan(workers=1, engine=REFUSING))


def test_a_run_keeps_its_engine_and_one_of_before_there_were_engines_has_eager(tmp_path):
    for text, engine in (("", "eager"), (f'engine = "{ALIKE}"', ALIKE), (f'engine = "{REFUSING}"', "eager")):
        (tmp_path / "plan.toml").write_text(f"[plan]\nworkers = 1\n{text}\n")
        found = decided(SMALL, Plan(workers=1), resumed=tmp_path)
        assert found.plan.engine == engine
        assert any("continues with eager" in note for note in found.notes) == (REFUSING in text)
    assert decided(SMALL, Plan(workers=1), resumed=tmp_path / "none").plan.engine == FASTEST, "nothing is there yet"

"""Tests of ``engine=auto``: native for every float32 model, without side effects on the user's objects."""

import logging
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from manyhands import api
from manyhands.api.plans.resolve_plan import resolve_engine, resolve_for_machine
from manyhands.api.tasks.user_objects import build_model_and_data
from manyhands.engine.kernels.bindings import library
from manyhands.errors import BadInput
from manyhands.planning import cluster
from manyhands.planning.prediction.auto import engine_choice
from manyhands.planning.prediction.auto.engine_choice import NO_LIBRARY_NOTE, EngineChoice
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.profiles import sources
from manyhands.scripts.advise.stopwatch import ScriptStopwatch
from manyhands.scripts.user_loop import step_times
from manyhands.testing import run_ranks
from manyhands.training.plan import Plan
from manyhands.training.task import Task
from tests.torch_versions import needs_torchscript

ALIKE, REFUSING = "tests.planning.prediction.fakes:Alike", "tests.planning.prediction.fakes:Refusing"
SMALL = Task(model="perceptron(hidden=8)", data="digits", epochs=20)
#: What ``auto`` chooses for `SMALL` on this machine.
FASTEST = "eager" if library.load() is None else "native"

needs_library = pytest.mark.skipif(library.load() is None, reason="needs the native library")


def decided(task: Task, plan: Plan, **options):
    model, splits = build_model_and_data(task, None)
    return resolve_engine(task, resolve_for_machine(task, plan), model, splits, **options)


class Residual(nn.Module):
    """Adds its input to its layer's output."""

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


MODELS = {
    "perceptron": lambda: build_perceptron(16),
    "layer norm": lambda: build_perceptron(16, nn.LayerNorm(16)),
    "residual": lambda: nn.Sequential(nn.Flatten(), Residual(nn.Linear(64, 64))),
    "recurrent": Reader,
    "user's forward": lambda: nn.Sequential(nn.Flatten(), Decaying(64, 10)),
}


@needs_library
@pytest.mark.parametrize("model", MODELS)
def test_auto_is_native_for_any_float32_model(model):
    assert decided(Task(model=MODELS[model](), data="digits"), Plan(workers=1)).plan.engine == "native"


@needs_library
def test_auto_is_eager_for_other_dtypes():
    assert engine_choice.choose_engine(build_perceptron(4).double()) == EngineChoice("eager")


@needs_library
@pytest.mark.filterwarnings("ignore:.*deprecated")
@needs_torchscript
def test_auto_is_eager_for_scripted_modules():
    assert engine_choice.choose_engine(nn.Sequential(torch.jit.script(build_perceptron(4)))) == EngineChoice("eager")


@needs_library
def test_a_step_from_tables_of_operators_has_the_engines_gain(monkeypatch):
    priced = SimpleNamespace(compute_s=1.0, seconds={"update": 0.25}, error_s=0.0, total_s=1.25, products_s=0.5)
    monkeypatch.setattr(sources, "_find_nearest_rows", lambda *_: ((), 1, 1))
    monkeypatch.setattr(sources.operator_tables, "estimate_step", lambda *_, **__: priced)
    task = Task(model=MODELS["residual"](), data="digits")
    given = PredictionContext(task, cluster.load("dgx_a100"), *build_model_and_data(task, None), False, None)
    eager, native = (
        sources.get_step_profile(
            given, resolve_for_machine(task, Plan(workers=1, engine=name)).plan, compute="operators", fresh=False
        )
        for name in ("eager", "native")
    )
    gain = eager.cost.compute_s / native.cost.compute_s
    assert gain == pytest.approx(sources.RECORDED_GAIN)
    assert (native.cost.update_s, native.spread) == (0.25, sources.GAIN_ERROR)
    assert f"{gain:.1f} times as fast as eager" in native.notes[0]


@pytest.mark.parametrize(("blocks", "rest_gain"), [(False, 2.5), (True, 1.4)])
@pytest.mark.parametrize("shares_products", [False, True])
def test_products_gain_nothing_where_the_engine_calls_torchs_library(blocks, rest_gain, shares_products, monkeypatch):
    monkeypatch.setattr(sources, "runs_in_blocks", lambda _: blocks)
    monkeypatch.setattr(library, "has_faster_products", lambda: not shares_products)
    task = Task(model=MODELS["residual"](), data="digits")
    given = PredictionContext(task, cluster.load("dgx_a100"), *build_model_and_data(task, None), True, None)
    gain = sources._estimate_engine_gain(given, product_share=0.75)
    assert gain == pytest.approx(1 / (0.75 + 0.25 / rest_gain) if shares_products else rest_gain)


def test_advise_excludes_steps_verified_against_torch(monkeypatch):
    now_s = 0.0
    monkeypatch.setattr(step_times, "time", SimpleNamespace(perf_counter=lambda: now_s))
    watch = ScriptStopwatch(lambda: None)
    watch._input_hook = SimpleNamespace(remove=lambda: None)
    watch._optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    while not watch.has_enough_steps:
        is_checked = watch.steps + 1 in (1, 2, 4, 8)
        if is_checked:
            watch._note_slow_step()
        now_s += 5.0 if is_checked else 1.0
        watch.end_step()
    assert watch.steps == 9
    assert list(map(sum, watch.compute_timing().stretches_s)) == [1.0] * 4


@pytest.mark.parametrize("length", [{"steps": 1}, {}, {"epochs": 1000}])
def test_auto_does_not_depend_on_the_length_of_the_run(length):
    assert decided(Task(model=SMALL.model, data="digits", **length), Plan(workers=2)).plan.engine == FASTEST


def test_auto_is_eager_with_one_note_if_the_library_is_missing(monkeypatch, caplog):
    monkeypatch.setattr(library, "search", lambda: library.LibrarySearchResult(reason="it was not compiled"))
    with caplog.at_level(logging.WARNING):
        result = api.train(Task(model=SMALL.model, data="digits", steps=2), Plan(workers=1), progress=False)
    assert result.plan.engine == result.summary.engine == "eager"
    assert result.notes == (f"{NO_LIBRARY_NOTE}: it was not compiled",)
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


def test_choice_preserves_the_model_and_random_state():
    model = Drawing()
    before = {name: x.clone() for name, x in model.state_dict().items()}
    calls, threads = model.calls, torch.get_num_threads()
    states = torch.get_rng_state(), random.getstate(), np.random.get_state()[1].copy()
    engine_choice.choose_engine(model)
    assert torch.equal(states[0], torch.get_rng_state())
    assert states[1] == random.getstate()
    assert (states[2] == np.random.get_state()[1]).all()
    assert (model.calls, torch.get_num_threads()) == (calls, threads)
    assert all(torch.equal(before[name], x) for name, x in model.state_dict().items())
    assert all(p.grad is None for p in model.parameters())


@pytest.mark.parametrize("engine", ["auto", pytest.param("native", marks=needs_library)])
def test_choice_and_check_preserve_weights_that_forward_edits(engine):
    model = build_perceptron(16, Decaying(16, 16))
    task = Task(model=model, data="digits")
    _, splits = build_model_and_data(task, None)
    before = model[3].weight.clone()
    resolve_engine(task, resolve_for_machine(task, Plan(workers=1, engine=engine)), model, splits)
    assert torch.equal(model[3].weight, before)


@needs_library
def test_a_stored_native_run_of_a_users_forward_keeps_its_engine(tmp_path):
    task = Task(model=MODELS["user's forward"](), data="digits")
    (tmp_path / "plan.toml").write_text('[plan]\nworkers = 1\nengine = "native"\n')
    assert decided(task, Plan(workers=1), resumed=tmp_path).plan.engine == "native"
    assert decided(task, Plan(workers=1, engine="native"), resumed=tmp_path).plan.engine == "native"


class Failing(torch.nn.Linear):
    """Raises in forward."""

    def forward(self, x):
        raise ValueError("not today")


def test_failing_model_is_left_for_a_worker_to_report():
    model = Failing(64, 10)
    task = Task(model=model, data="digits", epochs=20)
    _, splits = build_model_and_data(task, None)
    assert engine_choice.choose_engine(model).engine == FASTEST
    assert "ValueError: not today" in engine_choice.find_engine_problem(
        "tests.planning.prediction.fakes:Calling", task, model, splits
    )


def test_engine_check_that_calls_the_model_leaves_it_unchanged():
    model = Drawing()
    task = Task(model=model, data="digits", epochs=20)
    _, splits = build_model_and_data(task, None)
    calls = model.calls
    assert engine_choice.find_engine_problem("tests.planning.prediction.fakes:Calling", task, model, splits) == ""
    assert model.calls == calls


def test_hooks_are_not_called_by_the_choice():
    model, called = Drawing(), []
    model.layers[2].register_forward_hook(lambda *_: called.append(1))
    task = Task(model=model, data="digits", epochs=20)
    _, splits = build_model_and_data(task, None)
    called.clear()
    assert resolve_engine(task, resolve_for_machine(task, Plan(workers=1)), model, splits).plan.engine == FASTEST
    assert not called


def test_requested_engine_that_rejects_the_model_is_bad_input():
    with pytest.raises(BadInput, match=r"it computes nothing\. Use engine=auto or eager"):
        api.train(SMALL, Plan(workers=1, engine=REFUSING))


def test_run_keeps_its_engine_and_legacy_run_uses_eager(tmp_path):
    for text, engine in (("", "eager"), (f'engine = "{ALIKE}"', ALIKE), (f'engine = "{REFUSING}"', "eager")):
        (tmp_path / "plan.toml").write_text(f"[plan]\nworkers = 1\n{text}\n")
        result = decided(SMALL, Plan(workers=1), resumed=tmp_path)
        assert result.plan.engine == engine
        assert any("continues with eager" in note for note in result.notes) == (REFUSING in text)
    assert decided(SMALL, Plan(workers=1), resumed=tmp_path / "none").plan.engine == FASTEST, "nothing is there yet"

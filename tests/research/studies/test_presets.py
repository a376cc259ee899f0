"""Tests of the built-in studies and of the user's task overrides."""

import inspect

import pytest

from manyhands._internal.host import cpus
from manyhands.errors import BadInput
from manyhands.research.studies import presets
from manyhands.research.studies.grid import parse_study
from manyhands.research.studies.lookup import find_study
from manyhands.research.studies.registry import studies
from manyhands.training.plan import PlanEnvironment, parse_strategy, resolve

PRESETS = [
    presets.build_default_study,
    presets.build_quick_study,
    presets.build_compare_study,
    presets.build_scaling_study,
    presets.build_spectrum_study,
]


@pytest.fixture
def on(monkeypatch):
    def use_cores(cores):
        monkeypatch.setattr(cpus, "describe_machine", lambda pid=0: cpus.Machine((1.0,) * cores))
        monkeypatch.setattr("torch.get_num_threads", lambda: cores)

    return use_cores


@pytest.mark.covering
@pytest.mark.parametrize("cores", [1, 2, *(pytest.param(n, marks=pytest.mark.slow) for n in (4, 8, 64))])
@pytest.mark.parametrize("preset", PRESETS)
def test_every_cell_can_be_made_on_every_machine(preset, cores, on):
    on(cores)
    quick = [{}, {"quick": True}] if "quick" in inspect.signature(preset).parameters else [{}]
    for keywords in quick:
        study = preset(**keywords)
        cells = study.cells()
        assert cells
        for cell in cells:
            task, plan = cell.make()
            task.check()
            decided = resolve(plan, PlanEnvironment(cores=cores, batch_size=task.batch_size, stateless=True)).plan
            assert decided.workers <= max(cores, 2)
            if cores > 1:
                assert decided.workers * decided.threads <= cores
        assert parse_study(study.to_toml()).cells() == cells


@pytest.mark.parametrize("preset", PRESETS)
def test_the_largest_number_of_workers_is_kept(preset):
    assert max(cell.plan["workers"] for cell in preset(3).cells()) == 3
    assert {cell.plan["workers"] for cell in preset(1).cells()} == {1}


def test_default_study_compares_each_family_with_eager_pytorch(on):
    on(4)
    baseline, *others = (cell.plan for cell in presets.build_default_study(quick=True).cells())
    assert baseline == {"workers": 1, "threads": 4, "engine": "eager"}
    assert len(others) == 7
    assert {plan.get("engine") for plan in others} == {None}
    assert {plan.get("strategy") for plan in others if plan["workers"] == 2} >= {
        "local(every=8)",
        "asynchronous(staleness_aware=True)",
    }
    assert {"compress", "mesh"} <= {key for plan in others for key in plan}


def test_default_study_caps_workers_but_not_baseline_threads(on):
    on(64)
    cells = presets.build_default_study().cells()
    assert {c.plan["workers"] for c in cells} == {1, 2}
    assert cells[0].plan["threads"] == 64


@pytest.mark.parametrize(
    ("has_mnist", "data", "target"), [(True, "mnist(normalize=True, test_every=5)", 0.97), (False, "digits", 0.95)]
)
def test_the_default_study_takes_its_target_from_the_data_that_it_finds(has_mnist, data, target, tmp_path, monkeypatch):
    monkeypatch.setattr(presets.mnist, "find_local_folder", lambda folder: folder if has_mnist else None)
    task = find_study(data_dir=tmp_path).task
    assert (task["data"], task["target_accuracy"]) == (data, target)


@pytest.mark.parametrize("task", [{"model": "logistic"}, {"epochs": 2}, {"data": "digits(limit=100)"}])
def test_the_default_study_of_another_task_has_no_fixed_target(task):
    for cell in find_study(task=task).cells():
        assert task.items() <= cell.task.items()
        assert "target_accuracy" not in cell.task
        cell.make()[0].check()


@pytest.mark.parametrize("workers", [2, 3])
def test_spectrum_shows_every_strategy_with_every_seed_beside_one_process(workers):
    study = presets.build_spectrum_study(workers)
    many = [c for c in study.cells() if c.plan["workers"] > 1]
    shown = {c.plan["strategy"] for c in many}
    assert {parse_strategy(text).name for text in shown} == set(presets.COMPARED_STRATEGIES)
    assert {c.task["seed"] for c in study.cells()} == {0, 1, 2}
    assert len(many) == 3 * len(shown)
    assert {c.plan["workers"] for c in many} == {workers}
    assert len([c for c in study.cells() if c.plan["workers"] == 1]) == 3
    for cell in many:
        task, plan = cell.make()
        resolve(plan, PlanEnvironment(cores=4, batch_size=task.batch_size, stateless=True))


def test_a_seed_of_spectrum_goes_through_all_strategies_before_the_next():
    seeds = [c.task["seed"] for c in presets.build_spectrum_study().cells()]
    assert seeds == sorted(seeds)


def test_quick_spectrum_has_one_seed_and_less_of_everything():
    full, quick = presets.build_spectrum_study(), presets.build_spectrum_study(quick=True)
    assert len(full.cells()) == 3 * len(quick.cells())
    assert quick.task["epochs"] < full.task["epochs"]


def test_compare_runs_every_strategy_and_a_single_process(on):
    on(4)
    study = presets.build_compare_study()
    cells = study.cells()
    assert study.analysis == "compare"
    assert {c.plan["strategy"] for c in cells if c.plan["workers"] > 1} == set(presets.COMPARED_STRATEGIES)
    assert {c.plan["threads"] for c in cells if c.plan["workers"] == 1} == {1, 2, 4}
    assert {c.task["batch_size"] for c in cells} == {50, 200}
    assert {c.task["seed"] for c in cells} == {0, 1}


def test_quick_compare_has_one_batch_one_seed_and_one_round():
    study = presets.build_compare_study(quick=True)
    assert ({c.task["batch_size"] for c in study.cells()}, {c.task["seed"] for c in study.cells()}) == ({100}, {0})
    assert study.repeats == 1


def test_task_overrides_take_precedence_over_the_grid():
    overrides = {"model": "my_pkg:make", "data": "mnist", "batch_size": 64, "epochs": 12, "seed": 5}
    for cell in presets.build_compare_study(task=overrides).cells():
        assert overrides.items() <= cell.task.items()
    weak = presets.build_compare_study(task={"batch_per_worker": 32}).cells()
    assert all("batch_size" not in c.task and c.task["batch_per_worker"] == 32 for c in weak)


def test_steps_replace_epochs_and_are_evaluated_ten_times():
    cells = presets.build_compare_study(task={"steps": 300}).cells()
    assert {c.evaluate for c in cells} == {30}
    assert all("epochs" not in c.task for c in cells)


def test_short_runs_are_evaluated_within_epochs():
    few = presets.build_compare_study(task={"epochs": 2, "batch_size": 50}).cells()
    (every,) = {c.evaluate for c in few}
    assert 1 <= every < 1797 / 50
    assert {c.evaluate for c in presets.build_compare_study(task={"epochs": 30}).cells()} == {"epoch"}


@pytest.mark.parametrize("task", [{"data": "no_such_pkg:data", "epochs": 1}, {"epochs": "many"}, {"batch_size": 0}])
def test_invalid_task_is_left_for_the_runs_to_reject(task):
    study = presets.build_compare_study(task=task)
    for cell in study.cells()[:1]:
        if "data" not in task:
            with pytest.raises(BadInput):
                cell.make()[0].check()


def test_scaling_is_strong_and_weak():
    study = presets.build_scaling_study(8)
    assert {name for cell in study.cells() for name in cell.grids} == {"strong scaling", "weak scaling"}
    assert {c.plan["workers"] for c in study.cells()} == {1, 2, 3, 4, 8}
    assert {c.plan.get("transport") for c in study.cells()} == {None, "threads", "gloo"}


def test_the_curves_of_learning_are_recorded():
    assert {presets.build_quick_study().evaluate, presets.build_compare_study().evaluate} == {"epoch"}
    assert presets.build_default_study(task={"data": "digits"}).evaluate == 16


def test_presets_are_registered():
    assert {"default", "quick", "compare", "scaling", "spectrum"} <= set(studies)

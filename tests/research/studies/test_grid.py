"""Tests of the study file format and of its expansion into cells."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.errors import BadInput, UnknownName
from manyhands.research.studies.grid import (
    FACTORS,
    MEASURES,
    PLAN_KEYS,
    TASK_KEYS,
    Cell,
    FactorGrid,
    Study,
    parse_study,
)
from manyhands.research.studies.lookup import find_study
from manyhands.research.studies.registry import studies
from tests.research.studies.fakes import study

FILE = """
[study]
name = "scaling"
repeats = 2

[task]
model = "cnn"
batch_size = 100

[plan]
threads = 1

[grid]
plan.strategy = ["synchronous", "replica_average"]
"plan.workers" = [1, 2]
"""

words = st.text(st.characters(codec="utf-8", exclude_categories=["Cs"]), max_size=8)
values = words | st.integers(-(2**53), 2**53) | st.booleans() | st.floats(allow_nan=False)


@st.composite
def any_study(draw):
    table = lambda keys: st.dictionaries(st.sampled_from(keys), values, max_size=3)  # noqa: E731
    many = st.lists(values, min_size=1, max_size=3).map(tuple)
    return Study(
        draw(words.filter(str.strip)),
        draw(table(TASK_KEYS)),
        draw(table(PLAN_KEYS)),
        tuple(
            FactorGrid(factors, draw(words), draw(st.none() | st.integers(1, 9)), draw(st.sampled_from(MEASURES)))
            for factors in draw(
                st.lists(st.dictionaries(st.sampled_from(FACTORS), many, min_size=1, max_size=3), max_size=3)
            )
        ),
        draw(st.integers(1, 9)),
        draw(st.none() | st.integers(1, 1000)),
    )


@given(any_study())
def test_study_round_trips_through_toml(one):
    assert parse_study(one.to_toml()) == one


@given(any_study())
def test_every_combination_is_one_cell(one):
    cells = one.cells()
    assert len({cell.id for cell in cells}) == len(cells)
    most = sum(_product(len(v) for v in grid.factors.values()) for grid in one.grids) if one.grids else 1
    assert 1 <= len(cells) <= most
    for grid in one.grids:
        for factor, several in grid.factors.items():
            kind, _, key = factor.partition(".")
            found = [(cell.task if kind == "task" else cell.plan).get(key) for cell in cells]
            assert all(value in found for value in several)


def _product(numbers):
    total = 1
    for n in numbers:
        total *= n
    return total


def test_cells_follow_the_order_of_the_file():
    one = parse_study(FILE)
    assert (one.name, one.repeats) == ("scaling", 2)
    assert [(c.plan["strategy"], c.plan["workers"]) for c in one.cells()] == [
        ("synchronous", 1),
        ("synchronous", 2),
        ("replica_average", 1),
        ("replica_average", 2),
    ]
    assert all(c.plan["threads"] == 1 and c.task["model"] == "cnn" for c in one.cells())


def test_grids_are_concatenated_and_duplicate_cells_merged():
    one = parse_study(
        '[[grid]]\n"plan.workers" = [1, 2]\n[[grid]]\n"plan.workers" = [2, 3]\n"plan.transport" = "gloo"\n'
        '[[grid]]\n"plan.workers" = 1'
    )
    assert [(c.plan["workers"], c.plan.get("transport")) for c in one.cells()] == [
        (1, None),
        (2, None),
        (2, "gloo"),
        (3, "gloo"),
    ]


def test_without_a_grid_there_is_one_cell():
    assert len(parse_study("[task]\nsteps = 3").cells()) == 1


def test_factor_replaces_its_mutually_exclusive_key():
    cells = study({"task.batch_per_worker": [10], "task.steps": [5], "plan.workers": [3]}).cells()
    task, _ = cells[0].make()
    assert (task.batch_size, task.steps, task.epochs) == (30, 5, None)


def test_weak_scaling_is_a_batch_per_worker():
    cells = study({"plan.workers": [1, 2, 4], "task.batch_per_worker": [25]}).cells()
    assert [cell.make()[0].batch_size for cell in cells] == [25, 50, 100]


@pytest.mark.parametrize(
    ("task", "plan", "says"),
    [
        ({"batch_per_worker": 10}, {}, "Give plan.workers"),
        ({"batch_per_worker": 0}, {"workers": 2}, "integer of at least 1"),
        ({"batch_per_worker": 10, "batch_size": 20}, {"workers": 2}, "both set the global batch"),
        ({}, {"strategy": "synchronos"}, "Did you mean 'synchronous'"),
    ],
)
def test_invalid_cell_raises_with_the_reason(task, plan, says):
    with pytest.raises(BadInput, match=says):
        Cell(task, plan).make()


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[study]\nrepeat = 2", "key in \\[study\\] named 'repeat'. Did you mean 'repeats'"),
        ("[task]\nmodle = 'cnn'", "Did you mean 'model'"),
        ("[plan]\nworker = 2", "Did you mean 'workers'"),
        ("[grid]\nplan.stratgy = ['a']", "Did you mean 'plan.strategy'"),
        ("[grid]\nworkers = [1]", "Did you mean 'plan.workers'"),
        ("[grids]\n", "Did you mean 'grid'"),
    ],
)
def test_unknown_key_is_rejected_with_a_suggestion(text, says):
    with pytest.raises(UnknownName, match=says):
        parse_study(text)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[study\n", "line 1"),
        ("grid = 3", "where a table must be"),
        ("[study]\nrepeats = 0", "integer of at least 1"),
        ("[study]\nrepeats = true", "integer of at least 1"),
        ("[study]\nname = 3", "it must be a text"),
        ("[study]\nlimit_s = -1", "positive number of seconds"),
        ("[grid]\nplan.workers = []", "at least one value"),
        ("[grid]\nplan.workers = [[1]]", "it must be a text"),
        ("[task]\nmodel = {a = 1}", "it must be a text"),
        ("[grid]\nplan.workers = [1]\n'plan.workers' = [2]", "appears twice"),
    ],
)
def test_invalid_study_is_rejected_with_the_rule(text, says):
    with pytest.raises(BadInput, match=says):
        parse_study(text)


def test_study_is_found_by_name_file_or_object(tmp_path):
    file = tmp_path / "mine.toml"
    file.write_text("[grid]\nplan.workers = [1, 2, 4]")
    assert find_study(file).name == "mine"
    assert find_study(str(file), workers=2).grids == (FactorGrid({"plan.workers": (1, 2)}),)
    assert find_study().name == "default"
    assert find_study(study()) == study()
    with pytest.raises(UnknownName, match="Did you mean 'default'"):
        find_study("defalt")
    with pytest.raises(BadInput, match="cannot be read"):
        find_study(tmp_path / "none.toml")
    with pytest.raises(BadInput, match="no plan of at most 1"):
        find_study(study({"plan.workers": [2, 3]}), workers=1)


@pytest.mark.parametrize("name", studies)
@pytest.mark.parametrize("most", [None, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2, 8))])
def test_every_cell_of_a_built_in_study_can_be_made(name, most):
    from manyhands import api

    one = studies.load(name)(most)
    assert one.name == name
    for cell in one.cells():
        api.resolve_for_machine(*cell.make())


def test_cell_id_is_readable_and_distinguishes_cells():
    one, other = study({"plan.strategy": ["synchronous(update='sharded')"], "task.seed": [0, 1]}).cells()
    assert one.id.startswith("synchronous-update-sharded-")
    assert one.id != other.id
    assert one.id == study({"task.seed": [0], "plan.strategy": ["synchronous(update='sharded')"]}).cells()[0].id


def test_worker_limit_applies_to_the_shared_plan_table():
    eight = study({"plan.strategy": ["synchronous"]}, plan={"workers": 8})
    assert find_study(eight, workers=8) == eight
    for one in (eight, study(plan={"workers": 8})):
        with pytest.raises(BadInput, match="no plan of at most 2 workers"):
            find_study(one, workers=2)
    varied = study({"plan.workers": [1, 2, 4]}, plan={"workers": 8})
    assert [cell.plan["workers"] for cell in find_study(varied, workers=2).cells()] == [1, 2]


def test_fixed_design_study_rejects_task_overrides():
    for key, value in (("model", "cnn"), ("batch_size", 10), ("seed", 3), ("clip", 1.0)):
        with pytest.raises(BadInput, match=rf"{key}=.* for study xin-ma.* Only data can be changed.*study compare"):
            find_study("xin-ma", task={key: value})
    assert find_study("xin-ma", task={"data": "digits"}).task["data"] == "digits"
    with pytest.raises(UnknownName, match="Did you mean 'model'"):
        find_study(study(), task={"modle": "cnn"})

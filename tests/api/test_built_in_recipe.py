"""A training on built-in data learns without options, while estimates, studies and stored runs keep their settings."""

import pytest

import manyhands as mh
from manyhands.errors import BadInput

ALONE = mh.Plan(workers=1, threads=1, engine="eager")
SMALL = "digits(limit=100)"


def train(task, plan=ALONE, **options):
    return mh.train(task, plan, **{"evaluate": "end", "progress": False} | options)


@pytest.mark.wide
def test_digits_are_learned():
    summary = train(mh.Task(data="digits")).summary
    assert summary.steps == 67 * 15
    assert summary.test_accuracy > 0.85


@pytest.mark.wide
def test_ratings_are_learned():
    assert train(mh.Task(model="factorisation", data="ratings")).history[-1]["test_loss"] < 0.02  # 0.5 before


@pytest.mark.wide
@pytest.mark.parametrize(
    ("fields", "steps"),
    [
        ({}, 100),
        ({"epochs": 2}, 2),
        ({"recipe": False}, 1),
        ({"optimizer": "adam"}, 1),
        ({"optimizer": "adam", "recipe": True}, 100),
        ({"batch_size": 5}, 1000),
    ],
    ids=str,
)
def test_what_is_named_stays(fields, steps):
    result = train(mh.Task(data=SMALL, **fields))
    assert (result.summary.steps, result.task.optimizer) == (steps, fields.get("optimizer", "sgd(lr=0.1)"))


@pytest.mark.wide
def test_a_transformer_gets_adamw_and_resumes_with_it(tmp_path):
    task = mh.Task(model="gpt(layers=1, width=8, heads=1)", data="markov(characters=400, length=4)")
    first = train(task, out=tmp_path, checkpoint="end", log="none")
    assert (first.summary.steps, first.task.optimizer) == (100, "adamw(lr=0.001)")
    assert train(task, out=tmp_path, resume=True, log="none").task.as_table() == first.task.as_table()


@pytest.mark.wide
def test_a_run_of_one_epoch_stays_one_when_it_is_resumed(tmp_path):
    train(mh.Task(data=SMALL, recipe=False), out=tmp_path, log="none")
    assert train(mh.Task(data=SMALL), out=tmp_path, resume=True, log="none").summary.steps == 1


@pytest.mark.wide
@pytest.mark.parametrize(("recipe", "steps"), [(None, 1), (True, 100)])
def test_a_simulation_takes_the_recipe_only_on_request(recipe, steps):
    result = mh.simulate(mh.Task(data=SMALL, recipe=recipe), mh.Plan(workers=2), "ethernet_1g", compute_s=0.01)
    assert result.summary.steps == steps


def test_a_folder_inside_a_file_is_rejected_before_any_note(tmp_path, caplog):
    (tmp_path / "file").touch()
    with caplog.at_level("INFO"), pytest.raises(BadInput, match="cannot be written"):
        train(mh.Task(data=SMALL), out=tmp_path / "file/run")
    assert caplog.messages == []

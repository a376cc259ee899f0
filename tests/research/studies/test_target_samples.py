"""Samples to a target, as a search takes them from the rows of a study."""

import dataclasses

import pytest

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.research.studies.analysis.target_samples import samples_to_target
from manyhands.research.studies.store import RowStore
from tests.research.studies.fake_curves import Runs
from tests.research.studies.fakes import TINY, study

TASK = mh.Task(**(TINY | {"batch_size": 100}))


@pytest.fixture
def folder(tmp_path):
    """Epochs of 1,000 samples; one worker ends at 0.95, so the target is 0.94."""
    runs = Runs()
    runs.add("synchronous", 1, values=(0.5, 0.8, 0.95))
    runs.add("synchronous", 2, values=(0.5, 0.8, 0.95))
    runs.add("local", 2, values=(0.5, 0.95, 0.96))
    runs.add("gossip", 2, ends=0.9)
    runs.add("ssp", 2, task={"optimizer": "adam"}, ends=0.99)
    with RowStore(tmp_path, study()) as rows:
        for row in runs.rows:
            measured = dataclasses.replace(row.measurement, strategy=row.plan["strategy"])
            rows.add(dataclasses.replace(row, measurement=measured))
    return tmp_path


def test_samples_are_listed_for_plans_that_always_reach_the_target(folder):
    result = samples_to_target(folder, TASK)
    assert (result.scale, result.target) == ("test_accuracy", pytest.approx(0.94))
    assert set(result.samples) == {"synchronous", "local"}  # gossip did not, and ssp learned another task
    assert result.samples["synchronous"] == {n: pytest.approx(2000 + 1000 * 14 / 15) for n in (1, 2)}
    assert result.samples["local"] == {2: pytest.approx(1000 + 1000 * 44 / 45)}


def test_task_target_takes_precedence(folder):
    result = samples_to_target(folder, mh.Task(**(TINY | {"batch_size": 100, "target_accuracy": 0.8})))
    assert result.samples["synchronous"][1] == pytest.approx(2000)


def test_unusable_study_is_rejected_with_its_contents(folder):
    with pytest.raises(BadInput, match=r"no finished run of cnn on .*it has logistic on digits\(limit=200\)"):
        samples_to_target(folder, mh.Task(**(TINY | {"model": "cnn", "batch_size": 100})))
    with pytest.raises(BadInput, match=r"no plan reached test_accuracy 0\.999"):
        samples_to_target(folder, mh.Task(**(TINY | {"batch_size": 100, "target_accuracy": 0.999})))

"""Learning is judged by the task's own metric."""

import dataclasses

import pytest
import torch

from manyhands import Task, studies
from manyhands.errors import BadInput
from manyhands.studies import compare, general, scales
from manyhands.studies.compression import report as compression
from manyhands.studies.curves import default_target, no_worse
from manyhands.studies.reached import samples_to_target
from tests.studies.made import cell, measurement, row, study
from tests.studies.made_curves import Runs, history


def with_metric(of, name, value, higher):
    return dataclasses.replace(
        of,
        measurement=dataclasses.replace(of.measurement, metrics={name: value}),
        history=[record | {"metrics": {name: value}} for record in history([0.9, 0.95])],
        higher_is_better={} if higher is None else {name: higher},
    )


@pytest.mark.parametrize("kind", [general, compare])
@pytest.mark.parametrize(
    ("name", "higher", "worse"),
    [("rmse", None, "local"), ("r2", None, "gossip"), ("mine", False, "local"), ("mine", True, "gossip")],
)
def test_the_metric_and_its_direction_decide_although_accuracies_are_equal(kind, name, higher, worse):
    runs = Runs().add().add("local", 2).add("gossip", 2)
    values = {"synchronous": 0.5, "local": 0.7, "gossip": 0.3}
    runs.rows = [with_metric(r, name, values[r.plan["strategy"]], higher) for r in runs.rows]
    analysis = kind.analyse(study(), runs.rows, runs.lines)
    for words in ("1 plan of 3 learns less", worse, f"test {name} of {values[worse]}"):
        assert words in analysis.sentences[1]
    assert f"{name}-by-samples" in [chart.name for chart in analysis.charts]


def test_a_regression_without_metrics_is_judged_by_its_test_loss():
    runs = Runs(scale="test_loss").add(ends=0.2).add(workers=2, ends=0.2, speed=1.5).add("local", 2, speed=1.9)
    fastest, learning, *_ = general.analyse(study(), runs.rows, runs.lines).sentences
    assert fastest.startswith("Fastest: synchronous")
    assert learning.endswith("a test loss of 0.95 against 0.2.")


def test_compressors_are_judged_by_the_metric():
    runs = Runs()
    for compress, value in {"none": 2.0, "int8": 1.9, "float16": 2.01, "one_bit": 2.5}.items():
        runs.cells[compress] = cell(workers=2, compress=compress)
        runs.rows.append(with_metric(row(runs.cells[compress], measured=measurement(2)), "perplexity", value, False))
    sentence = compression.analyse(study(), runs.rows, runs.lines).sentences[0]
    assert "2 of 3 schemes end within 1 % of the perplexity" in sentence


def test_negative_and_infinite_losses():
    assert default_target([-2.0, -1.0], scales.LOSS) == -0.98
    assert not no_worse(float("inf"), 1.0, scales.LOSS)


def line_data():
    x = torch.linspace(-1, 1, 40).unsqueeze(1)
    return (torch.utils.data.TensorDataset(x, 3 * x),) * 2


def line_model():
    return torch.nn.Linear(1, 1)


def worst(outputs, targets):
    return (outputs - targets).abs().max()


worst.higher_is_better = False


@pytest.mark.slow
def test_a_real_regression_with_a_metric_of_ones_own(tmp_path, undrawn):
    task = {"model": f"{__name__}:line_model", "data": f"{__name__}:line_data", "loss": "torch.nn.functional:mse_loss"}
    task |= {"optimizer": "sgd(lr=0.1)", "batch_size": 10, "epochs": 4, "metrics": f"{__name__}:worst, r2"}
    result = studies.run(study({"plan.workers": [1]}, task=task, repeats=1, evaluate="epoch"), out=tmp_path)
    assert "the worst at the end" in result.table
    reached = samples_to_target(tmp_path, Task(**task))
    assert (reached.scale, reached.target) == ("worst", pytest.approx(1.02 * result.summary[0].result))
    (by_workers,) = reached.samples.values()
    assert 120 < by_workers[1] <= 160
    assert samples_to_target(tmp_path, Task(**task | {"metrics": "r2"})).scale == "r2"
    with pytest.raises(BadInput, match="did not measure mae"):
        samples_to_target(tmp_path, Task(**task | {"metrics": "mae"}))

"""Learning is judged by the task's own metric."""

import dataclasses
import math
import re

import pytest
import torch

from manyhands import Task, studies
from manyhands.errors import BadInput
from manyhands.research.literature.compression_study import report as compression
from manyhands.research.studies.analysis import primary_metric
from manyhands.research.studies.analysis.curves import compute_default_target, is_no_worse
from manyhands.research.studies.analysis.presets import COMPARE, GENERAL
from manyhands.research.studies.analysis.target_samples import samples_to_target
from tests.research.studies.fake_curves import Runs, history
from tests.research.studies.fakes import cell, measurement, row, study


def with_metric(of, name, value, higher):
    return dataclasses.replace(
        of,
        measurement=dataclasses.replace(of.measurement, metrics={name: value}),
        history=[record | {"metrics": {name: value}} for record in history([0.9, 0.95])],
        higher_is_better={} if higher is None else {name: higher},
    )


@pytest.mark.parametrize("kind", [GENERAL, COMPARE])
@pytest.mark.parametrize(
    ("name", "higher", "worse"),
    [("rmse", None, "local"), ("r2", None, "gossip"), ("mine", False, "local"), ("mine", True, "gossip")],
)
def test_the_metric_and_its_direction_decide_although_accuracies_are_equal(kind, name, higher, worse):
    runs = Runs().add().add("local", 2).add("gossip", 2)
    values = {"synchronous": 0.5, "local": 0.7, "gossip": 0.3}
    runs.rows = [with_metric(r, name, values[r.plan["strategy"]], higher) for r in runs.rows]
    analysis = kind(study(), runs.rows, runs.lines)
    for words in ("1 plan of 3 learns less", worse, f"test {name} of {values[worse]}"):
        assert words in analysis.sentences[1]
    assert f"{name}-by-samples" in [chart.name for chart in analysis.charts]


def test_a_regression_without_metrics_is_judged_by_its_test_loss():
    runs = Runs(scale="test_loss").add(ends=0.2).add(workers=2, ends=0.2, speed=1.5).add("local", 2, speed=1.9)
    fastest, learning, *_ = GENERAL(study(), runs.rows, runs.lines).sentences
    assert fastest.startswith("Fastest among those that learn as much: synchronous")
    assert learning.endswith("a test loss of 0.95 against 0.2.")


def test_compressors_are_judged_by_the_metric():
    runs = Runs()
    for compress, value in {"none": 2.0, "int8": 1.9, "float16": 2.01, "one_bit": 2.5}.items():
        runs.cells[compress] = cell(workers=2, compress=compress)
        runs.rows.append(with_metric(row(runs.cells[compress], measured=measurement(2)), "perplexity", value, False))
    sentence = compression.analyze(study(), runs.rows, runs.lines).sentences[0]
    assert "2 of 3 schemes end within 1 % of the perplexity" in sentence


def test_negative_and_infinite_losses():
    assert compute_default_target([-2.0, -1.0], primary_metric.LOSS) == -0.98
    assert not is_no_worse(float("inf"), 1.0, primary_metric.LOSS)


def line_data():
    x = torch.linspace(-1, 1, 40).unsqueeze(1)
    return (torch.utils.data.TensorDataset(x, 3 * x),) * 2


def line_model():
    return torch.nn.Linear(1, 1)


def worst(outputs, targets):
    return (outputs - targets).abs().max()


worst.higher_is_better = False


@pytest.mark.slow
def test_real_regression_with_a_custom_metric(tmp_path, undrawn):
    task = {"model": f"{__name__}:line_model", "data": f"{__name__}:line_data", "loss": "torch.nn.functional:mse_loss"}
    task |= {"optimizer": "sgd(lr=0.1)", "batch_size": 10, "epochs": 4, "metrics": f"{__name__}:worst, r2"}
    result = studies.run(study({"plan.workers": [1]}, task=task, repeats=1, evaluate="epoch"), out=tmp_path)
    assert "The worst at the end" in result.table
    reached = samples_to_target(tmp_path, Task(**task))
    assert (reached.scale, reached.target) == ("worst", pytest.approx(1.02 * result.summary[0].result))
    (by_workers,) = reached.samples.values()
    assert 120 < by_workers[1] <= 160
    assert samples_to_target(tmp_path, Task(**task | {"metrics": "r2"})).scale == "r2"
    with pytest.raises(BadInput, match="did not measure mae"):
        samples_to_target(tmp_path, Task(**task | {"metrics": "mae"}))


def with_curves(runs, values_of):
    """The runs with the metric ``mine``, of which more is better, at each evaluation."""
    for i, of in enumerate(runs.rows):
        values = values_of(of)
        records = [record | {"metrics": {"mine": v}} for record, v in zip(of.history, values, strict=True)]
        runs.rows[i] = dataclasses.replace(with_metric(of, "mine", values[-1], True), history=records)
    return runs


@pytest.mark.covering
@pytest.mark.parametrize("kind", [GENERAL, COMPARE])
@pytest.mark.parametrize("seeds", [(0,), (0, 1, 2)])
@pytest.mark.parametrize("repeat", [1, 3])
def test_a_plan_with_a_run_that_ends_in_nan_learns_least(kind, seeds, repeat):
    runs = Runs().add(seeds=seeds).add("gossip", 2, seeds=seeds).add("local", 2, speed=1.9, seeds=seeds)
    ends = {("local", repeat): math.nan, **{("gossip", n): 0.6 for n in (1, 2, 3)}}
    with_curves(runs, lambda of: (0.1, 0.5, ends.get((of.plan["strategy"], of.repeat), 0.8)))
    analysis = kind(study(), runs.rows, runs.lines)
    text = " ".join(analysis.sentences)
    assert not re.search("[fF]astest[^:]*: local", text)
    assert re.search("local with 2 workers learns least.* nan", text)


def test_a_metric_that_begins_with_nan_has_a_time_to_its_target():
    runs = with_curves(Runs().add().add(workers=2, speed=1.5, spread=0), lambda _: (0.1, math.nan, 0.8))
    analysis = COMPARE(study(), runs.rows, runs.lines)
    assert analysis.sentences[0].startswith("Fastest: synchronous with 2 workers reaches a test mine of 0.784 ")
    assert "It takes 200 ms" in analysis.sentences[0]


@pytest.mark.parametrize("kind", [GENERAL, COMPARE])
def test_single_process_ending_in_nan_sets_no_baseline_or_target(kind):
    runs = Runs().add().add(workers=2, speed=1.5)
    with_curves(runs, lambda of: (0.1, 0.5, math.nan if of.workers == 1 else 0.8))
    analysis = kind(study(), runs.rows, runs.lines)
    assert re.match("Fastest: synchronous with 2", analysis.sentences[0])
    assert not any("reaches a test mine of nan" in chart.title for chart in analysis.charts)


def test_dense_run_ending_in_nan_is_not_a_baseline():
    runs = Runs()
    for compress, value in {"none": math.nan, "int8": 1.9}.items():
        runs.cells[compress] = cell(workers=2, compress=compress)
        runs.rows.append(with_metric(row(runs.cells[compress], measured=measurement(2)), "mine", value, False))
    assert compression.analyze(study(), runs.rows, runs.lines).charts == ()

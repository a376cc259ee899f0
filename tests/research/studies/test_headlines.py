"""No headline from disturbed runs or above the cores; a machine of changing speed only widens ranges."""

import dataclasses
import re

import pytest

from manyhands.research.studies.analysis.presets import COMPARE, GENERAL
from tests.research.studies.fake_curves import Runs
from tests.research.studies.fakes import study

pytestmark = pytest.mark.parametrize("kind", [GENERAL, COMPARE], ids=["general", "compare"])


def analyze_runs(kind, runs, where=lambda row: True, **fields):
    runs.rows = [dataclasses.replace(row, **fields) if where(row) else row for row in runs.rows]
    return kind(study(), runs.rows, runs.lines)


def ratios(analysis):
    text = " ".join([analysis.sentences[0], *(chart.title for chart in analysis.charts)])
    return [float(x) for x in re.findall(r"([\d.]+)×", text)]


def test_a_ratio_above_the_cores_is_no_headline(kind):
    analysis = analyze_runs(kind, Runs().add().add(workers=2, speed=64.9))
    assert "faster than 2 cores can explain" in analysis.sentences[0]
    assert (ratios(analysis), analysis.command) == ([], "")


@pytest.mark.parametrize("workers", [1, 2])
def test_disturbed_runs_are_no_headline(kind, workers):
    analysis = analyze_runs(kind, Runs().add().add(workers=2, speed=1.6), lambda r: r.workers == workers, noisy=True)
    assert "disturbed the runs" in analysis.sentences[0]
    assert (ratios(analysis), analysis.command) == ([], "")


def test_a_disturbed_plan_is_set_aside_and_the_others_are_ranked(kind):
    runs = Runs().add().add(workers=2, speed=1.5).add("local", 2, speed=1.9)
    headline = analyze_runs(kind, runs, lambda r: r.plan["strategy"] == "local", noisy=True).sentences[0]
    assert re.match(r"Fastest: synchronous with 2 .* Not ranked.*: 1 plan\.$", headline)


def test_changing_speed_widens_the_range_and_keeps_the_headline(kind):
    runs = Runs().add(spread=0).add(workers=2, speed=1.8, spread=0)
    assert "1.80× [1.80 … 1.80" in analyze_runs(kind, runs).sentences[0]
    assert re.match(r"Fastest.* 1.80× \[1.21 … 2.00", analyze_runs(kind, runs, disturbance=2.0).sentences[0])


def test_ratio_explained_by_drift_is_a_range_capped_at_the_cores(kind):
    runs = Runs().add(runs=1, spread=0).add(workers=2, speed=3.0, runs=1, spread=0)
    analysis = analyze_runs(kind, runs, lambda r: r.workers == 1, disturbance=2.0)
    assert "1.20 to 2× as fast" in analysis.sentences[0]
    assert max(ratios(analysis)) == 2


def test_one_disturbed_run_of_three_changes_no_headline(kind):
    def headlines(slower):
        runs = Runs().add(spread=0).add(threads=2, speed=1.8, spread=0).add(workers=2, speed=1.5, spread=0)
        for i, row in enumerate(runs.rows):
            if (row.threads, row.repeat) == (2, 1):
                history = [record | {"train_s": slower * record["train_s"]} for record in row.history]
                runs.rows[i] = dataclasses.replace(row, noisy=True, history=history)
        analysis = analyze_runs(kind, runs)
        return analysis.sentences[0], analysis.command, [chart.title for chart in analysis.charts]

    assert headlines(30) == headlines(1)


def test_plans_disturbed_in_different_rounds_have_no_speed_up_title(kind):
    runs = Runs().add().add(workers=2, speed=1.6)
    analysis = analyze_runs(kind, runs, lambda r: r.repeat == r.workers, noisy=True)
    assert "disturbed the runs" in analysis.sentences[0]
    assert ratios(analysis) == []

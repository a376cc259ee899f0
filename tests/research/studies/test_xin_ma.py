"""Tests of the 2018 study's design, and of its conclusions on fake rows."""

import dataclasses
import math

import pytest

from manyhands.parallel.interfaces import StepParts
from manyhands.research.literature.xin_ma import (
    ANN_50,
    ANN_50_CE,
    BATCH_SIZES,
    CNN,
    PUBLISHED_EPOCH_S,
    VARIANTS,
    design,
)
from manyhands.research.literature.xin_ma.conclusions import (
    SettingOutcome,
    collect_trials,
    combine_outcomes,
    estimate_ratio,
    evaluate_conclusions,
    require_both,
)
from manyhands.research.literature.xin_ma.design import QUICK_SIZE, build_xin_ma_study
from manyhands.research.literature.xin_ma.report import analyze, build_charts
from manyhands.research.studies.analysis.cell_summary import summarize
from manyhands.research.studies.grid import parse_study
from manyhands.research.studies.registry import studies
from tests.research.studies.fakes import measurement, row


@pytest.mark.parametrize("quick", [True, False])
def test_every_cell_can_be_made_and_reads_back(quick):
    study = build_xin_ma_study(quick=quick)
    assert parse_study(study.to_toml()) == study
    for cell in study.cells():
        task, plan = cell.make()
        assert plan.workers in (1, 2, 4, 8)
        assert plan.threads == 1
        assert task.batch_size in {b * n for b in BATCH_SIZES for n in (1, 2, 4, 8)}


def test_the_design_is_not_the_product_of_all_factors():
    cells = build_xin_ma_study().cells()
    assert len(cells) < 450  # of some 3,000
    assert {c.plan["strategy"] for c in cells} == {v.strategy for v in VARIANTS} | {"synchronous"}
    assert {c.plan.get("transport") for c in cells} == {None, "gloo", "mpi"}
    assert all(
        c.plan["workers"] <= 2 for c in cells if {design.TIME_BY_NODES_GRID, design.TIME_BY_BATCH_GRID} & set(c.grids)
    )


def test_study_is_found_by_name_and_respects_the_node_limit():
    assert studies.load("xin-ma") is build_xin_ma_study
    assert {c.plan["workers"] for c in build_xin_ma_study(2, quick=True).cells()} == {1, 2}


def test_averaging_over_nodes_scales_learning_rate_and_lambda():
    assert ANN_50.task(4, own_batch=True) == {
        "model": "perceptron(hidden=50)",
        "loss": "squared_error(l2=20.0)",
        "optimizer": "sgd(lr=7.5e-05)",
    }
    assert ANN_50.task(4, own_batch=False)["loss"] == "squared_error(l2=5.0)"
    assert ANN_50_CE.task(4, own_batch=True)["optimizer"] == "sgd(lr=0.1)"


def accuracy(setting, nodes, batch, seed):
    """A made-up world in which (a) holds for the slides' loss only, (b) and (c) hold, and seeds differ a little."""
    rising = 0.02 if setting.squared else -0.02
    gain = 0.01 if batch == design.SMALL_BATCH else 0.0
    return 0.8 + rising * math.log2(batch / 50) + gain * math.log2(nodes) + 0.0004 * seed


def made_rows(study, *, accuracy=accuracy, exponent=-1.0, overhead=lambda batch: 5 / batch):
    settings = {(s.model, s.squared): s for s in design.QUICK_SIZE.batch_settings}
    rows = []
    for cell in study.cells():
        task = cell.task
        batch = task.get("batch_per_worker", task.get("batch_size"))
        nodes, seed = cell.plan["workers"], task.get("seed", 0)
        setting = settings[task["model"], task["loss"].startswith("squared")]
        for repeat in range(1, cell.repeats + 1):
            if cell.measure == "noise":
                variance = 8.0 * nodes**exponent
                noise = {"batch": batch * nodes, "mean_square": 1 + variance, "variance": variance}
                rows.append(dataclasses.replace(row(cell, repeat), noise=noise, measurement=None))
                continue
            share = overhead(batch) * (1 + 0.01 * repeat)
            result = measurement(
                nodes,
                1e-4 * batch,
                test_accuracy=accuracy(setting, nodes, batch, seed),
                step_parts_s=StepParts(1 - share, share / 2, share / 2, 0.0),
            )
            rows.append(row(cell, repeat, result))
    return rows


def judged(**world):
    study = build_xin_ma_study(quick=True)
    return {
        j.verdict.claim[:3]: j.verdict for j in evaluate_conclusions(collect_trials(study, made_rows(study, **world)))
    }


def test_each_conclusion_is_judged_by_its_rule():
    verdicts = judged()
    assert [verdicts[k].outcome for k in ("(a)", "(b)", "(c)", "(d)")] == ["undecided", *3 * ["supported"]]
    assert "ANN 50, squared loss: +2.00 points" in verdicts["(a)"].why
    assert "ANN 50, cross-entropy: −2.00 points" in verdicts["(a)"].why
    assert all(v.test and v.why for v in verdicts.values())


def test_opposite_data_contradicts_each_conclusion():
    verdicts = judged(
        accuracy=lambda s, nodes, batch, seed: (
            0.9
            - accuracy(s, nodes, 50, seed) / 10
            - 0.01 * math.log2(batch)
            + (0.02 * math.log2(nodes) if batch == design.LARGE_BATCH else -0.02 * math.log2(nodes))
        ),
        exponent=0.0,
        overhead=lambda batch: batch / 1000,
    )
    assert {v.outcome for v in verdicts.values()} == {"not supported"}


def test_flat_data_supports_only_the_little_gain_conclusion():
    verdicts = judged(accuracy=lambda s, nodes, batch, seed: 0.9 + 0.001 * (seed % 2), overhead=lambda batch: 0.2)
    assert verdicts["(a)"].outcome == "undecided"
    assert verdicts["(b)"].outcome == "supported"
    assert verdicts["(c)"].outcome == "undecided"


def test_empty_study_leaves_all_conclusions_undecided():
    study = build_xin_ma_study(quick=True)
    result = analyze(study, [], [])
    assert {v.outcome for v in result.verdicts} == {"undecided"}
    assert result.charts == ()
    assert len(result.sentences) == 5


@pytest.mark.parametrize(
    ("outcomes", "one"),
    [
        (["supported", "supported"], "supported"),
        (["supported", "undecided"], "undecided"),
        (["supported", "not supported"], "undecided"),
        (["undecided", "not supported"], "not supported"),
        ([], "undecided"),
    ],
)
def test_conflicting_networks_leave_a_conclusion_undecided(outcomes, one):
    assert combine_outcomes(SettingOutcome("", o, "") for o in outcomes) == one


def test_the_report_draws_the_slides_plots_beside_the_published_times():
    study = build_xin_ma_study(quick=True)
    rows = made_rows(study)
    result = analyze(study, rows, summarize(study.cells(), rows))
    names = [chart.name for chart in result.charts]
    assert len(set(names)) == len(names)
    for start in (
        "time-against-nodes",
        "time-against-batch",
        "accuracy-against-batch",
        "accuracy-against-nodes",
        "noise",
    ):
        assert any(name.startswith(start) for name in names), start
    shape = next(c for c in result.charts if c.name == "time-against-batch")
    published = next(s for s in shape.series if s.role == "published")
    assert [p.y for p in published.points] == pytest.approx([1.0, 1.3018, 1.4159, 1.2737], abs=1e-4)
    assert [p.x for p in published.points] == list(PUBLISHED_EPOCH_S)
    assert result.sentences[0].startswith("Of the slides' 4 conclusions")


def test_oversubscribed_runs_are_excluded_from_time_results():
    study = build_xin_ma_study(quick=True)
    rows = [r if r.plan["workers"] == 1 else row_on_one_core(r) for r in made_rows(study)]
    assert not [c for c in build_charts(collect_trials(study, rows)) if c.name.startswith("time-against-nodes")]


def row_on_one_core(one):
    return dataclasses.replace(one, cores=1)


def test_sizes_name_the_networks_they_need():
    for size in (QUICK_SIZE, design.FULL_SIZE):
        for setting in (*size.batch_settings, *size.node_settings, *size.noise_settings):
            assert setting.model in size.updates
        assert CNN.model in size.timed_steps


def test_two_part_claim_needs_both_parts():
    assert require_both("supported", "supported") == "supported"
    assert require_both("supported", "not supported") == "not supported"
    assert require_both("undecided", "supported") == "undecided"


def test_two_repeats_decide_nothing_about_time():
    assert estimate_ratio([(2.0, 1.0), (2.1, 1.0)]).low is None
    three = estimate_ratio([(2.0, 1.0), (2.1, 1.0), (1.9, 1.0)])
    assert 1.7 < three.low < 2 < three.high < 2.3


def test_help_without_overhead_is_no_support():
    verdicts = judged(overhead=lambda batch: batch / 1000)
    assert verdicts["(c)"].outcome == "not supported"


def test_overhead_measured_beside_other_work_decides_nothing():
    study = build_xin_ma_study(quick=True)
    rows = [dataclasses.replace(r, noisy=True) for r in made_rows(study, overhead=lambda batch: batch / 1000)]
    (verdict,) = [
        j.verdict for j in evaluate_conclusions(collect_trials(study, rows)) if j.verdict.claim.startswith("(c)")
    ]
    assert verdict.outcome == "undecided"
    assert "from runs that were disturbed" in verdict.why

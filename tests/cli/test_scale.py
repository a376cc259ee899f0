"""`manyhands scale`: time and money to a result as workers grow."""

import dataclasses
import json
import os
import re

import pytest

import manyhands as mh
from manyhands.cli.documents.scale import build_charts, list_assumptions
from manyhands.errors import BadInput

TASK = mh.Task(model="perceptron(hidden=8)", data="digits", batch_size=32, steps=40)


def test_rows_match_simulations_and_the_knee_is_where_slow_links_begin():
    (curve,) = mh.scale(TASK, cluster="wan", compute_s=0.032, price_per_worker_hour=3).curves
    assert [size.workers for size in curve.points] == [1, 2, 4, 8, 16, 32]
    assert curve.knee.workers == curve.fastest.workers == 8  # one machine
    time_s = mh.simulate(TASK, mh.Plan(workers=32), "wan", sizes=True, compute_s=0.001).summary.wall_s
    assert (curve.points[-1].time_s, curve.points[-1].money) == pytest.approx((time_s, 3 * 32 * time_s / 3600))


def test_a_growing_batch_saves_fewer_steps_beyond_the_critical_one():
    (curve,) = mh.scale(TASK, workers=[1, 4, 64], grow_batch=True, critical_batch=128, compute_s=1).curves
    assert [(size.global_batch, size.steps) for size in curve.points] == [(32, 40), (128, 16), (2048, 9)]


def test_a_size_that_cannot_work_is_listed_with_its_reason():
    result = mh.scale(TASK, workers=[2, 32], strategies="hogwild", compute_s=1)
    assert [size.workers for size in result.curves[0].points] == [2]
    assert [entry[:2] for entry in result.refused] == [("hogwild", 32)]


def test_parallel_sgd_time_includes_the_final_average():
    (curve,) = mh.scale(TASK, cluster="wan", workers=[16], strategies="parallel_sgd", compute_s=1e-6).curves
    assert curve.knee.time_s > 0.02  # the link's latency


@pytest.mark.slow
def test_the_steps_to_a_target_accuracy_are_found_by_training():
    task = dataclasses.replace(TASK, optimizer="sgd(lr=0.5)", steps=199, target_accuracy=0.5)
    real = mh.train(task, mh.Plan(workers=1, engine="eager"), evaluate=1, progress=False)
    assert mh.scale(task, workers=[2]).curves[0].knee.steps == real.summary.steps < 199
    with pytest.raises(BadInput, match="one worker must reach it"):
        mh.scale(dataclasses.replace(task, steps=2), compute_s=1)


@pytest.mark.slow
def test_the_command_prints_a_table_and_writes_a_page(run, tmp_path):
    page = tmp_path / "page.html"
    command = "scale", "--data", "digits", "--cluster", "wan", "--compute-s", 0.03, "--price", 2, "--out", page
    status, out, _ = run(*command)
    text = page.read_text(encoding="utf-8")
    assert (status, text.count("<svg")) == (0, 4)
    assert "8 (knee)" in out
    assert "the knee is at 8 workers" in text
    assert json.loads(run(*command, "--json")[1])["curves"][0]["knee"] == 8


@pytest.mark.parametrize(
    ("option", "value", "message"),
    [
        ("--workers", "0,2", "integers from 1"),
        ("--price", "-1", "above 0"),
        ("--compute-s", "0", "above 0"),
        ("--critical-batch", "100", "--batch-per-worker"),
        ("--seconds", "5", "Give steps"),
        ("--strategy", "sps", "ssp"),
        ("--out", "missing/page.html", "folder that exists"),
    ],
)
def test_bad_input_is_rejected_before_any_work(run, tmp_path, monkeypatch, option, value, message):
    monkeypatch.chdir(tmp_path)
    status, out, err = run("scale", "--data", "digits", option, value)
    assert (status, out, list(tmp_path.iterdir())) == (2, "", [])
    assert message in err


def test_the_page_does_not_replace_a_pipe_or_a_device(run, tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    status, _, err = run("scale", "--data", "digits", "--compute-s", 1, "--workers", 1, "--out", pipe)
    assert (status, pipe.is_fifo()) == (2, True)
    assert "regular file" in err


def test_the_last_batch_of_an_epoch_costs_only_its_samples():
    task = dataclasses.replace(TASK, batch_size=1400, steps=None, epochs=3)
    result = mh.scale(task, workers=[1], compute_s=1.4)
    assert result.curves[0].knee.time_s == pytest.approx(3 * 1.437)  # digits has 1,437 samples
    assert "6 steps of up to 1,400 samples" in result.assumptions[0]


@pytest.mark.parametrize(
    ("options", "message"),
    [({"strategies": "pipedream"}, "Use another strategy"), ({"workers": [4096], "cluster": "laptop"}, "no link")],
)
def test_impossible_plans_are_rejected_before_training(options, message):
    with pytest.raises(BadInput, match=message):  # training would be refused for its target
        mh.scale(dataclasses.replace(TASK, target_accuracy=1.0), compute_s=1, **options)


def test_charts_mark_the_knee_and_state_the_cost_range():
    result = mh.scale(TASK, cluster="wan", workers=[1, 8, 16], strategies=["synchronous", "gossip"], compute_s=0.032)
    time, cost = build_charts(result)
    *others, knee = time.series
    times = [point.y for series in others for point in series.points]
    assert (knee.name, [(p.x, p.y) for p in knee.points]) == ("knee at 8", [(8, min(times)), (8, max(times))])
    assert "times as much as the cheapest" in cost.note


def test_notes_list_idle_workers_and_every_rejection_reason():
    torus, failures = "gossip(graph='torus')", "failures(mtbf_s=1000, every_s=5)"
    result = mh.scale(TASK, workers=[2, 3, 36, 400], strategies=torus, failures=failures, compute_s=1)
    *_, failing, idle, primes, restarts = list_assumptions(result)
    assert "after every 5 s" in failing
    assert "idle" in idle
    assert re.search(r"workers=2,3\. .* is prime", primes)
    assert re.search(r"workers=400\. .* restart", restarts)

"""A compressed run reports its compression in the summary, the metrics and the printed report."""

import json

import pytest

import manyhands as mh
from manyhands._internal.reports.terminal import render_text
from manyhands.cli.documents.run_summary import build_train_document
from manyhands.communication.compression.common.meter import FIRST_MEASURED
from manyhands.training.logging import step_log
from manyhands.training.logging.run_log import METRICS, read_summary


@pytest.fixture
def every_step_is_logged(monkeypatch):
    monkeypatch.setattr(step_log, "MIN_LOG_INTERVAL_S", 0.0)


def test_compressed_run_reports_ratio_error_mass_and_time(tmp_path, every_step_is_logged):
    task = mh.Task(model="perceptron(hidden=12)", data="digits", steps=FIRST_MEASURED + 3, batch_size=30)
    plan = mh.Plan(workers=2, transport="threads", threads=1, compress="top_k(ratio=0.05)")
    result = mh.train(task, plan, progress=False, evaluate="never", out=tmp_path)
    n, summary = result.summary.parameters, result.summary
    assert summary.compression_ratio == 4 * n / (8 * -(-n // 20))
    assert 0 < summary.compression_error < 1
    # What top-k leaves out is orthogonal to what it sends.
    assert summary.compression_kept == pytest.approx(1 - summary.compression_error**2, rel=1e-4)
    assert summary.compression_s > 0
    assert read_summary(tmp_path)["compression_ratio"] == summary.compression_ratio
    each = [json.loads(line) for line in (tmp_path / METRICS).read_text().splitlines()]
    assert {line["compression_ratio"] for line in each} == {summary.compression_ratio}
    assert [line["step"] for line in each if "compression_error" in line] == [FIRST_MEASURED + 1]
    assert all(line["compression_s"] > 0 for line in each)
    (reported,) = [
        line
        for line in render_text(build_train_document(task, result)).splitlines()
        if line.startswith("  compression ")
    ]
    assert f"error {summary.compression_error:.3g}, kept mass {summary.compression_kept:.3g}" in reported


def test_uncompressed_run_reports_no_compression_metrics(tmp_path, every_step_is_logged):
    task = mh.Task(model="perceptron(hidden=12)", data="digits", steps=3, batch_size=30)
    plan = mh.Plan(workers=2, transport="threads", threads=1)
    result = mh.train(task, plan, progress=False, evaluate="never", out=tmp_path)
    assert result.summary.compression_ratio is None
    assert result.summary.compression_s is None
    assert "compression" not in (tmp_path / METRICS).read_text()
    assert not [line for line in render_text(build_train_document(task, result)).splitlines() if "compression" in line]

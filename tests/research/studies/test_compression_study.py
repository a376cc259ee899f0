"""Tests of the compression study's design and analysis."""

import dataclasses
import math

import pytest

from manyhands.cli.diagnostics.listing import describe_entries
from manyhands.communication.compression import compressors
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.parallel.interfaces import StepParts
from manyhands.research.literature.compression_study import report
from manyhands.research.literature.compression_study.settings import (
    SETTINGS,
    build_compression_study,
    get_recommended_settings,
)
from manyhands.research.studies.analysis.cell_summary import summarize
from manyhands.research.studies.lookup import find_study
from manyhands.research.studies.report.cell_table import COMPRESSION_COLUMNS, build_cell_table
from tests.research.studies.fakes import measurement, row

N = 28_938


def rows_of(cells):
    """Every run ends at 98 % but those of `two_bit`, which learn less."""
    for cell in cells:
        compress = cell.plan["compress"]
        none, text = compress == "none", cell.task["model"] != "cnn"
        sent_B = 4 * N if none else 1000.0
        end = 0.90 if "two_bit" in compress else 0.98
        history = [
            {
                "step": s,
                "samples": s * 100,
                "train_s": 0.01 * s,
                "test_accuracy": end - math.exp(-s / 50),
                "test_loss": 2,
            }
            for s in (100, 300, 600)
        ]
        measured = measurement(
            2,
            parameters=N,
            model=str(cell.task["model"]),
            data="text" if text else "mnist",
            sent_B_per_step=sent_B,
            step_parts_s=StepParts(0.004, 0.1, 0.2, 0.001),
            compression_ratio=None if none else 4 * N / sent_B,
            compression_error=None if none else 0.5,
            compression_kept=None if none else 0.25,
            compression_s=None if none else 0.002,
        )
        yield dataclasses.replace(row(cell, measured=measured), history=history)


@pytest.fixture(scope="module")
def analysis():
    study = build_compression_study(quick=True)
    rows = list(rows_of(study.cells()))
    return report.analyze(study, rows, summarize(study.cells(), rows))


@pytest.mark.parametrize("task", SETTINGS)
def test_every_compressor_has_one_setting_and_a_dense_baseline(task):
    of = SETTINGS[task]
    assert sorted(parse_compressor(setting.compress).name for setting in of.schemes) == sorted(
        {*compressors} - {"none"}
    )
    assert {setting.base for setting in of.schemes} <= {setting.optimizer for setting in of.dense}


def test_recommended_settings_are_listed():
    entry = next(e for e in describe_entries("compressors") if e.name == "top_k")
    expected = [
        f"{setting.compress} with {setting.optimizer} on {task}" for task, setting in get_recommended_settings("top_k")
    ]
    assert entry.facts["recommended"] == "; ".join(expected)
    assert len(expected) == len(SETTINGS)


def test_every_run_can_be_planned():
    study = find_study("compression")
    for cell in study.cells():
        cell.make()


def test_quick_study_uses_only_the_image_task():
    assert {cell.task["model"] for cell in find_study("compression", quick=True).cells()} == {"cnn"}
    assert {cell.grids for cell in find_study("compression").cells()} == {("image",), ("text",)}


def test_report_names_accurate_compressors_and_the_one_that_sends_least(analysis):
    schemes = len(SETTINGS["cnn"].schemes)
    assert f"{schemes - 1} of {schemes} schemes end within 0.5 points of dense exchange" in analysis.sentences[0]
    assert f"{4 * N / 1000:,.3g} times fewer bytes" in analysis.sentences[1]
    (listing,) = analysis.tables
    verdict = {cells[0]: cells[2] for cells in listing.body}
    assert [name for name, text in verdict.items() if "too far" in text] == [n for n in verdict if "two_bit" in n]


def test_link_step_time_is_measured_time_plus_latency_and_transfer(analysis):
    chart = next(c for c in analysis.charts if c.name.startswith("by-link-sparsifiers"))
    assert {series.role for series in chart.series} == {"computed"}
    top_k = next(s for s in chart.series if s.name.startswith("top_k"))
    step_s = 0.004 + 0.001 + 0.002 + 2 * 50e-6 + 1000 / (100e6 / 8)
    assert [p.x for p in top_k.points] == pytest.approx([step_s * s for s in (100, 300, 600)])
    dense = next(s for s in chart.series if s.name == "none")
    assert dense.points[0].x == pytest.approx(100 * (0.005 + 50e-6 + 4 * N / (100e6 / 8)))


def test_bytes_are_drawn_as_measured_in_every_family(analysis):
    charts = [c for c in analysis.charts if c.name.startswith("by-bytes")]
    assert len(charts) == len(report.COMPRESSOR_FAMILIES)
    drawn = {series.name for chart in charts for series in chart.series}
    assert drawn == {setting.compress for setting in SETTINGS["cnn"].settings}
    for chart in charts:
        assert {series.role for series in chart.series} == {"measured"}
        assert [p.x for p in chart.series[0].points] == pytest.approx([4e-6 * N * s for s in (100, 300, 600)])


def test_cell_table_has_compression_columns_only_if_compressed():
    study = build_compression_study(quick=True)
    rows = list(rows_of(study.cells()))
    lines = summarize(study.cells(), rows)
    head, body = build_cell_table(lines).head, build_cell_table(lines).body
    at = head.index("fewer bytes")
    assert head[at : at + 4] == tuple(COMPRESSION_COLUMNS)
    printed = {row[at : at + 4] for row in body}
    assert printed == {("–", "–", "–", "–"), ("115.8×", "0.5", "0.25", "2.00")}
    dense = [line for line in lines if line.cell.plan["compress"] == "none"]
    assert not set(COMPRESSION_COLUMNS) & set(build_cell_table(dense).head)

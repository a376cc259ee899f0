"""Write the report of a study into its folder.

report.html    sentences, verdicts, charts, table, failures, circumstances; one file, for any browser
figures/       each chart as NAME.svg and NAME.csv
"""

import os
import time
from pathlib import Path

from manyhands._internal import files
from manyhands._internal.reports.document import Chart, Point, Series
from manyhands.errors import BadInput, ManyhandsError
from manyhands.research.studies.grid import parse_study
from manyhands.research.studies.result import StudyResult, build_result, format_resume_command
from manyhands.research.studies.store import FIGURES_DIR, REPORT_FILE, STUDY_FILE, read_rows, write_file

#: A report takes about as long as this many small charts: up to ten larger ones, and a margin.
REPORT_COST_IN_CHARTS = 35
#: The same for analyses with fewer charts.
REPORT_COST_BY_ANALYSIS = {"speedup": 14}


def rebuild_report(folder: str | os.PathLike[str]) -> StudyResult:
    """Write ``report.html`` and its charts again from the rows in a study's folder."""
    study_folder = Path(folder)
    rows = read_rows(study_folder)
    try:
        text = files.read(study_folder / STUDY_FILE)
    except (OSError, ValueError) as e:
        raise BadInput(f"{study_folder} has no readable {STUDY_FILE} ({e}). Name the folder of a study.") from e
    result = build_result(parse_study(text, where=str(study_folder / STUDY_FILE)), study_folder, rows)
    write_page(result)
    return result


def write_page(result: StudyResult) -> None:
    """Write ``report.html`` and the charts, each file atomically."""
    from manyhands.research.studies.report.page import render_report  # imports matplotlib, which is slow

    page = render_report(result, format_resume_command(result.folder))
    if page.charts:
        try:
            (result.folder / FIGURES_DIR).mkdir(parents=True, exist_ok=True)
        except OSError as e:
            raise ManyhandsError(f"{result.folder / FIGURES_DIR} cannot be created ({e.strerror or e}).") from e
    for chart in page.charts:
        write_file(result.folder / FIGURES_DIR, f"{chart.name}.svg", chart.wide)
        write_file(result.folder / FIGURES_DIR, f"{chart.name}.csv", chart.csv)
    write_file(result.folder, REPORT_FILE, page.text)


def estimate_report_s(analysis: str) -> float:
    """Estimate the duration of `write_page` in seconds by timing one small chart."""
    from manyhands._internal.reports.html import draw_chart

    chart = Chart("trial", "", "x", "y", (Series("trial", tuple(Point(x, x) for x in range(5))),))
    draw_chart(chart, chart.name, {})  # loads matplotlib and its fonts
    start_s = time.monotonic()
    draw_chart(chart, chart.name, {})
    return REPORT_COST_BY_ANALYSIS.get(analysis, REPORT_COST_IN_CHARTS) * (time.monotonic() - start_s)

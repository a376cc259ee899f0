"""The report of the study that reproduces Xin Ma's 2018 slides: a summary, a verdict per conclusion, and charts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

from manyhands._internal.reports.document import Analysis, ClaimOutcome
from manyhands.research.literature.xin_ma import design
from manyhands.research.literature.xin_ma.charts import build_charts, describe_noise_scale
from manyhands.research.literature.xin_ma.conclusions import evaluate_conclusions
from manyhands.research.literature.xin_ma.trials import XinMaTrial, collect_trials, list_settings, select_trials
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.sentences import describe_failures, describe_reliability
from manyhands.research.studies.grid import Study
from manyhands.research.studies.store import Row


def analyze(study: Study, rows: Sequence[Row], lines: Sequence[CellSummary]) -> Analysis:
    """Test the four conclusions of Xin Ma's slides against the study's runs; return verdicts, charts and notes."""
    finished = collect_trials(study, rows)
    results = evaluate_conclusions(finished)
    scales = [describe_noise_scale(finished, setting) for setting in list_settings(finished, design.NOISE_GRID)]
    return Analysis(
        (_summarize_outcomes([j.verdict.outcome for j in results]), *(j.brief for j in results)),
        charts=build_charts(finished),
        verdicts=tuple(j.verdict for j in results),
        notes=(*_describe_full_trainings(finished), *scales, *describe_reliability(lines), *describe_failures(lines)),
    )


def _summarize_outcomes(outcomes: Sequence[ClaimOutcome]) -> str:
    counts = {outcome: outcomes.count(outcome) for outcome in get_args(ClaimOutcome)}
    text = [f"{n} {'is' if n == 1 else 'are'} {outcome}" for outcome, n in counts.items() if n]
    return f"Of the slides' {len(outcomes)} conclusions {', '.join(text)}, judged by several networks and losses."


def _describe_full_trainings(runs: Sequence[XinMaTrial]) -> list[str]:
    return [
        f"Trained to its end under {t.variant} (seed {t.seed}), the CNN reaches {100 * t.accuracy:.2f} % accuracy."
        for t in select_trials(runs, design.LEARNING_GRID)
        if t.accuracy is not None
    ]

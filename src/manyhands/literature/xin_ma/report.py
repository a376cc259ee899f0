"""The report on the slides' conclusions: five sentences, four verdicts, and the charts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

from manyhands.literature.xin_ma import design
from manyhands.literature.xin_ma.charts import figures, scale_sentence
from manyhands.literature.xin_ma.conclusions import conclusions
from manyhands.literature.xin_ma.trials import Trial, of, settings, trials
from manyhands.reports.document import Analysis, Outcome
from manyhands.studies.analysis.cell_summary import Line
from manyhands.studies.analysis.sentences import trust, wrong
from manyhands.studies.grid import Study
from manyhands.studies.store import Row


def analyse(study: Study, rows: Sequence[Row], lines: Sequence[Line]) -> Analysis:
    """Judge the slides' four conclusions."""
    finished = trials(study, rows)
    results = conclusions(finished)
    scales = [scale_sentence(finished, setting) for setting in settings(finished, design.NOISE)]
    return Analysis(
        (_summary([j.verdict.outcome for j in results]), *(j.brief for j in results)),
        charts=figures(finished),
        verdicts=tuple(j.verdict for j in results),
        notes=(*_full_trainings(finished), *scales, *trust(lines), *wrong(lines)),
    )


def _summary(outcomes: Sequence[Outcome]) -> str:
    counts = {outcome: outcomes.count(outcome) for outcome in get_args(Outcome)}
    text = [f"{n} {'is' if n == 1 else 'are'} {outcome}" for outcome, n in counts.items() if n]
    return f"Of the slides' {len(outcomes)} conclusions {', '.join(text)}, judged by several networks and losses."


def _full_trainings(runs: Sequence[Trial]) -> list[str]:
    return [
        f"Trained to its end under {t.variant} (seed {t.seed}), the CNN reaches {100 * t.accuracy:.2f} % accuracy."
        for t in of(runs, design.LEARNING)
        if t.accuracy is not None
    ]

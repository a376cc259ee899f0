"""Present the result of ``manyhands advise``: a script's step time, and its speed-up with more workers."""

from manyhands._internal.reports.document import Document, Element, Section
from manyhands._internal.reports.formatting import format_ms
from manyhands._internal.reports.table import Table
from manyhands.scripts.advise.result import AdviceRow, ScriptAdvice


def build_document(advice: ScriptAdvice) -> Document:
    """Build the output of ``manyhands advise``: step time by phase, speed-up by worker count, and the advice."""
    first = advice.rows[0]
    step = (
        f"A step of {advice.command[0]} takes {format_ms(first.step_s)} ms in one process (mean of {first.steps:,} "
        "steps)"
    )
    parts = [(name, f"{format_ms(s)} ms", f"{s / first.step_s:4.0%}") for name, s in first.parts_s.items()]
    head = "workers", "threads", "step", "speed-up", "exchange", ""
    workers = Table(head, [_format_row(row, first) for row in advice.rows])
    blocks: list[Element] = [
        Section(step, [Table((), parts)]),
        "",
        Section(f"With the strategy {advice.strategy}, in ms ± one standard deviation", [workers, "", *advice.notes]),
        "",
        advice.sentence,
    ]
    if advice.best is not advice.unedited and (gain := advice.describe_acceleration()):
        blocks.append(f"Without an edit, {gain}.")
    if advice.sweep_speedup is not None:
        blocks.append(
            "If you train many seeds, folds or settings, manyhands sweep is the better use of the cores: with one for "
            f"each training, it finishes up to {advice.sweep_speedup:.1f} times as many."
        )
    blocks += ["", "The command to run:", f"  {advice.recommended_command}"]
    return Document(blocks, advice.as_dict())


def _format_row(row: AdviceRow, first: AdviceRow) -> tuple[str, ...]:
    step = f"{format_ms(row.step_s)} ± {format_ms(row.error_s)}"
    speedup = "as it is" if row is first else "{:.2f} ± {:.2f}".format(*row.speedup(first))
    source = "accelerate" if row.is_accelerated else "measured" if row.measured else "predicted"
    source = f"on {row.hosts} hosts" if row.hosts else "run" if row.is_ranked and row.is_accelerated else source
    return str(row.workers), str(row.threads), step, speedup, format_ms(row.parts_s["exchange"]), source

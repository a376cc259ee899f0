"""Present the result of ``manyhands verify``."""

from manyhands._internal.reports.document import Document
from manyhands._internal.reports.table import Table
from manyhands.cli.diagnostics.verify import BATCH_SIZE, STEPS, StrategyCheck, VerificationReport

_HEADER = ("strategy", "transport", "workers", "promise", "difference", "replicas", "bytes a step", "result")
_LEFT_ALIGNED = frozenset(map(_HEADER.index, ("strategy", "transport", "promise", "replicas", "result")))


def build_document(verdict: VerificationReport) -> Document:
    """Build the output of ``manyhands verify``: a row per strategy and transport, and the number of failures."""
    total = len(verdict.rows)
    failed = sum(not row.passed for row in verdict.rows)
    table = Table(
        _HEADER,
        [_format_row(row) for row in verdict.rows],
        left=_LEFT_ALIGNED,
        title=f"{STEPS} steps of {verdict.optimizer} on batches of {BATCH_SIZE} in float64, against plain torch:",
        remarks=(f"{failed} of {total} failed." if failed else f"All {total} kept their promises.",),
    )
    return Document([table], verdict.as_dict())


def _format_row(row: StrategyCheck) -> tuple[str, ...]:
    return (
        row.strategy,
        row.transport,
        str(row.workers),
        row.promise or "-",
        f"{row.difference:.1e}" if row.promise in ("exact", "approximate") else "-",
        {True: "identical", False: "DIFFER", None: "-"}[row.identical],
        f"{row.counted_B:,.0f}",
        "ok" if row.passed else f"FAILED: {row.problem}",
    )

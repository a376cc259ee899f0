"""Tests that the work per cell does not grow with the number of cells."""

import pytest

from manyhands.research.studies.analysis import cell_summary
from manyhands.research.studies.analysis.cell_summary import summarize
from manyhands.research.studies.grid import Cell
from manyhands.research.studies.runner.resolved_cells import ResolvedCell, format_cell_names
from tests.research.studies.fakes import row, study


def count_calls(monkeypatch, module, name, work, *arguments) -> int:
    """Count how often ``work`` calls a function."""
    calls, function = [], getattr(module, name)
    with monkeypatch.context() as patch:
        patch.setattr(module, name, lambda *args: calls.append(None) or function(*args))
        work(*arguments)
    return len(calls)


def cells(n):
    return study({"plan.workers": [1, 2], "task.seed": range(n // 2)}).cells()


@pytest.mark.parametrize(
    ("module", "function", "work"),
    [
        (Cell, "value", lambda some: format_cell_names([ResolvedCell(cell) for cell in some])),
        (cell_summary, "_task_key", lambda some: summarize(some, [row(cell) for cell in some])),
    ],
    ids=["names", "summary"],
)
def test_twice_as_many_cells_are_twice_the_work(monkeypatch, module, function, work):
    few, many = (count_calls(monkeypatch, module, function, work, cells(n)) for n in (20, 40))
    assert 0 < many == 2 * few

"""Studies: run a grid of tasks and plans, store one row per run, and compare the results in a report.

`studies` lists the built-in ones; your own is a TOML file (see `manyhands.research.studies.grid`).

    from manyhands.research import studies

    result = studies.run("quick", out="runs/quick")
    result.table, result.rows, result.folder
"""

import importlib
from typing import TYPE_CHECKING, Any

from manyhands.research.studies.registry import analyses, studies

if TYPE_CHECKING:
    from manyhands.research.studies.grid import Cell as Cell
    from manyhands.research.studies.grid import Study as Study
    from manyhands.research.studies.result import StudyResult as StudyResult
    from manyhands.research.studies.runner.rounds import run as run
    from manyhands.research.studies.store import Row as Row

_MODULE_BY_EXPORT = {"Cell": "grid", "Study": "grid", "Row": "store", "StudyResult": "result", "run": "runner.rounds"}

__all__ = ["Cell", "Row", "Study", "StudyResult", "analyses", "run", "studies"]


def __getattr__(name: str) -> Any:
    if name not in _MODULE_BY_EXPORT:
        raise AttributeError(f"module 'manyhands.studies' has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULE_BY_EXPORT[name]}"), name)

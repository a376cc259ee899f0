"""Studies: a grid of plans is run, its rows are kept on disk, and one table compares them.

`studies` lists the built-in ones; your own is a TOML file (see `manyhands.studies.grid`).

    from manyhands import studies

    result = studies.run("quick", out="runs/quick")
    result.table, result.rows, result.folder
"""

import importlib
from typing import TYPE_CHECKING, Any

from manyhands.catalogue import Catalogue

if TYPE_CHECKING:
    from manyhands.studies.grid import Cell as Cell
    from manyhands.studies.grid import Study as Study
    from manyhands.studies.reporting import StudyResult as StudyResult
    from manyhands.studies.rows import Row as Row
    from manyhands.studies.running import run as run

studies = Catalogue(
    "study",
    {
        "default": "manyhands.studies.presets:default",
        "quick": "manyhands.studies.presets:quick",
        "compare": "manyhands.studies.presets:compare",
        "scaling": "manyhands.studies.presets:scaling",
        "spectrum": "manyhands.studies.presets:spectrum",
        "compression": "manyhands.studies.compression.design:compression",
        "xin-ma": "manyhands.studies.xin_ma.design:xin_ma",
    },
)

#: Analyses turn a study's rows into sentences, verdicts and charts.
analyses = Catalogue(
    "analysis",
    {
        "general": "manyhands.studies.general:analyse",
        "compare": "manyhands.studies.compare:analyse",
        "compression": "manyhands.studies.compression.report:analyse",
        "xin-ma": "manyhands.studies.xin_ma.report:analyse",
    },
)

_WHERE = {"Cell": "grid", "Study": "grid", "Row": "rows", "StudyResult": "reporting", "run": "running"}

__all__ = ["Cell", "Row", "Study", "StudyResult", "analyses", "run", "studies"]


def __getattr__(name: str) -> Any:
    if name not in _WHERE:
        raise AttributeError(f"module 'manyhands.studies' has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_WHERE[name]}"), name)

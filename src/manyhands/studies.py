"""Studies: run a grid of tasks and plans, store one row per run, and compare the results in a report.

`studies` lists the built-in ones; your own is a TOML file (see `manyhands.research.studies.grid`).

    from manyhands import studies

    result = studies.run("quick", out="runs/quick")
    result.table, result.rows, result.folder
"""

from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily

if TYPE_CHECKING:
    from manyhands.research.studies.grid import Cell as Cell
    from manyhands.research.studies.grid import Study as Study
    from manyhands.research.studies.registry import analyses as analyses
    from manyhands.research.studies.registry import studies as studies
    from manyhands.research.studies.result import StudyResult as StudyResult
    from manyhands.research.studies.runner.rounds import run as run
    from manyhands.research.studies.store import Row as Row
else:
    export_lazily(
        __name__,
        [
            "manyhands.research.studies.grid:Cell",
            "manyhands.research.studies.store:Row",
            "manyhands.research.studies.grid:Study",
            "manyhands.research.studies.result:StudyResult",
            "manyhands.research.studies.registry:analyses",
            "manyhands.research.studies.runner.rounds:run",
            "manyhands.research.studies.registry:studies",
        ],
    )

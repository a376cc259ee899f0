"""The runs of the compression study: each compressor at its recommended setting, once, beside dense exchange.

    image    the convolutional network on MNIST, one epoch
    text     (full form) the character transformer on Tiny Shakespeare

All runs of a task start with the same parameters and see the same batches. They use shared memory, where nothing is
sent; the time on a link is computed afterwards (`report`).
"""

from __future__ import annotations

from manyhands.research.literature.compression_study.settings import SETTINGS, CompressionTaskSettings
from manyhands.research.studies.grid import FactorGrid, Study, Value

#: The name of each task's grids, by its key in `SETTINGS`.
GRID_NAMES = {"cnn": "image", "gpt": "text"}
#: Steps between evaluations.
EVAL_INTERVAL_STEPS = {"cnn": 100, "gpt": 50}
QUICK_EVAL_INTERVAL_STEPS = 20
DEFAULT_WORKERS = 2


def build_compression_study(most: int | None = None, *, quick: bool = False) -> Study:
    """Accuracy against bytes, and against time on a slow link, for every compressor with 2 workers.

    ``most`` is the number of workers. ``quick``: only 10,000 of the images.
    """
    intervals = {"cnn": QUICK_EVAL_INTERVAL_STEPS} if quick else EVAL_INTERVAL_STEPS
    grids = [
        grid
        for name, interval in intervals.items()
        for grid in _build_grids(name, SETTINGS[name], most or DEFAULT_WORKERS, interval)
    ]
    return Study(
        "compression",
        task={**SETTINGS["cnn"].task, **({"data": "mnist(limit=10000)"} if quick else {}), "seed": 1},
        plan={"threads": 1, "strategy": "synchronous"},
        grids=tuple(grids),
        repeats=1,
        evaluate="epoch",
        analysis="compression",
        keep="rows",
    )


def _build_grids(name: str, settings: CompressionTaskSettings, workers: int, every: int) -> list[FactorGrid]:
    """Build one grid of runs per optimizer of a task, covering the compressors that use that optimizer."""
    task_factors: dict[str, tuple[Value, ...]] = {}
    if name != "cnn":
        task_factors = {f"task.{key}": (value,) for key, value in settings.task.items()}
    grids = []
    for optimizer in dict.fromkeys(setting.optimizer for setting in settings.settings):
        texts = tuple(s.compress for s in settings.settings if s.optimizer == optimizer)
        factors = {**task_factors, "task.optimizer": (optimizer,), "plan.compress": texts, "plan.workers": (workers,)}
        grids.append(FactorGrid(factors, GRID_NAMES[name], evaluate=every))
    return grids

"""The training runs that reproduce Xin Ma's 2018 slides, varying one factor at a time around a baseline (center).

    center                   U1, two nodes, batch 100 a node, shared memory
    time against nodes       each variant at 1 and 2 nodes; gloo and MPI at the center; no evaluation, repeats
    time against batch       batch 50 … 200 a node at 1 and 2 nodes; repeats
    accuracy against batch   one node, batch 50 … 200: as many samples for each, and as many updates for each; seeds
    accuracy against nodes   U1 with 1 … 8 nodes at batch 50 and 200, as many updates for each; seeds
    noise                    variance of one update at 1 … 8 nodes under each variant
    learning                 (full form) the CNN fully trained on two nodes, by synchronous and by U1s

Times are measured only up to two nodes, as more nodes than cores distort them; accuracy does not depend on speed.
One node is plain SGD under every variant, so that it is measured once. Accuracy is repeated with other seeds, as equal
seeds give equal bits.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from manyhands.research.literature.xin_ma import (
    ANN_10,
    ANN_50,
    ANN_50_CE,
    BATCH_SIZES,
    CNN,
    CNN_SQUARED,
    VARIANTS,
    NetworkSetting,
    UpdateVariant,
)
from manyhands.research.studies.grid import FactorGrid, Study

U1 = VARIANTS[0]
CENTER_BATCH = 100
NODES_FOR_TIME = (1, 2)
NODES_FOR_ACCURACY = (1, 2, 4, 8)
#: The batches between which conclusions (b) and (c) differ.
SMALL_BATCH, LARGE_BATCH = BATCH_SIZES[0], BATCH_SIZES[-1]
#: Seeds of the trainings after which the noise is measured, so that its interval is over trainings.
NOISE_SEEDS = (0, 1, 2)
LEARNING_OPTIMIZER = "sgd(lr=0.05, momentum=0.9)"

TIME_BY_NODES_GRID, TIME_BY_BATCH_GRID = "time against nodes", "time against batch"
EQUAL_SAMPLES_GRID, EQUAL_UPDATES_GRID = (
    "accuracy against batch, equal samples",
    "accuracy against batch, equal updates",
)
ACCURACY_BY_NODES_GRID, NOISE_GRID, LEARNING_GRID = "accuracy against nodes", "noise of an update", "learning"
_PRIORITY = {EQUAL_SAMPLES_GRID: 4, NOISE_GRID: 3, ACCURACY_BY_NODES_GRID: 2, TIME_BY_BATCH_GRID: 1}


@dataclass(frozen=True)
class ExperimentSize:
    """The data set, steps, seeds and repeats of the quick or the full study."""

    data: str
    seeds: int
    repeats: int
    timed_steps: dict[str, int]  # by model
    epochs: dict[str, int]  # for equal samples
    updates: dict[str, int]  # for equal updates
    batch_settings: tuple[NetworkSetting, ...]
    node_settings: tuple[NetworkSetting, ...]
    noise_settings: tuple[NetworkSetting, ...]
    learning_epochs: int


_ANN_10, _ANN_50, _CNN = ANN_10.model, ANN_50.model, CNN.model
QUICK_SIZE = ExperimentSize(
    data="mnist(limit=6000)",
    seeds=2,
    repeats=3,
    timed_steps={_ANN_50: 200, _CNN: 30},
    epochs={_ANN_10: 3, _ANN_50: 3, _CNN: 2},
    updates={_ANN_10: 300, _ANN_50: 300, _CNN: 120},
    batch_settings=(ANN_10, ANN_50, ANN_50_CE, CNN),
    node_settings=(ANN_50, ANN_50_CE),
    noise_settings=(ANN_50_CE,),
    learning_epochs=0,
)
FULL_SIZE = ExperimentSize(
    data="mnist",
    seeds=5,
    repeats=5,
    timed_steps={_ANN_50: 500, _CNN: 60},
    epochs={_ANN_10: 3, _ANN_50: 3, _CNN: 1},
    updates={_ANN_10: 1200, _ANN_50: 1200, _CNN: 300},
    batch_settings=(ANN_10, ANN_50, ANN_50_CE, CNN, CNN_SQUARED),
    node_settings=(ANN_50, ANN_50_CE, CNN),
    noise_settings=(ANN_50_CE, CNN),
    learning_epochs=8,
)


def build_xin_ma_study(most: int | None = None, *, quick: bool = False) -> Study:
    """The study of the 2018 slides; ``most`` is the largest number of nodes."""
    size = QUICK_SIZE if quick else FULL_SIZE
    grids = [
        *_build_time_grids(size),
        *_build_accuracy_grids(size),
        *_build_noise_grids(size),
        *(_build_learning_grids(size) if size.learning_epochs else ()),
    ]
    allowed = [grid for grid in grids if most is None or int(grid.factors["plan.workers"][0]) <= most]
    return Study(
        "xin-ma",
        task={"data": size.data},
        plan={"threads": 1},
        grids=tuple(allowed),
        repeats=size.repeats,
        evaluate="end",
        analysis="xin-ma",
    )


def _build_grid(
    name: str,
    setting: NetworkSetting,
    variant: UpdateVariant,
    nodes: int,
    batch: int,
    transport: str | None = None,
    *,
    task: dict[str, Any] | None = None,
    **head: Any,
) -> FactorGrid:
    size = {"batch_per_worker": batch} if variant.own_batch else {"batch_size": batch}
    task_table = setting.task(nodes, own_batch=variant.own_batch) | size | (task or {})
    plan = {"strategy": variant.strategy, "workers": nodes} | ({"transport": transport} if transport else {})
    factors = {f"task.{k}": v if isinstance(v, tuple) else (v,) for k, v in task_table.items()}
    factors |= {f"plan.{k}": (v,) for k, v in plan.items()}
    # Within a budget, one cheap network answers the questions one after the other before the rest runs.
    first = (
        setting is (ANN_50 if name == TIME_BY_BATCH_GRID else ANN_50_CE)
        and variant is U1
        and batch in (SMALL_BATCH, LARGE_BATCH)
    )
    first |= setting is ANN_50_CE and name == EQUAL_SAMPLES_GRID
    return FactorGrid(factors, name, priority=_PRIORITY.get(name, 0) if first else 0, **head)


def _build_time_grids(size: ExperimentSize) -> Iterator[FactorGrid]:
    for setting in (CNN, ANN_50):
        task = {"steps": size.timed_steps[setting.model]}
        for variant in VARIANTS:
            yield _build_grid(TIME_BY_NODES_GRID, setting, variant, 2, CENTER_BATCH, task=task, evaluate="never")
        yield _build_grid(TIME_BY_NODES_GRID, setting, U1, 1, CENTER_BATCH, task=task, evaluate="never")
        for transport in ("gloo", "mpi"):
            yield _build_grid(TIME_BY_NODES_GRID, setting, U1, 2, CENTER_BATCH, transport, task=task, evaluate="never")
        for nodes in NODES_FOR_TIME:
            for batch in BATCH_SIZES:
                yield _build_grid(TIME_BY_BATCH_GRID, setting, U1, nodes, batch, task=task, evaluate="never")


def _build_accuracy_grids(size: ExperimentSize) -> Iterator[FactorGrid]:
    seeds = {"seed": tuple(range(size.seeds))}
    for setting in size.batch_settings:
        for batch in BATCH_SIZES:
            by_samples = {"epochs": size.epochs[setting.model], **seeds}
            yield _build_grid(EQUAL_SAMPLES_GRID, setting, U1, 1, batch, task=by_samples, repeats=1, timed=False)
            by_updates = {"steps": size.updates[setting.model], **seeds}
            yield _build_grid(EQUAL_UPDATES_GRID, setting, U1, 1, batch, task=by_updates, repeats=1, timed=False)
    for setting in size.node_settings:
        task = {"steps": size.updates[setting.model], **seeds}
        for nodes in NODES_FOR_ACCURACY:
            for batch in (SMALL_BATCH, LARGE_BATCH):
                yield _build_grid(ACCURACY_BY_NODES_GRID, setting, U1, nodes, batch, task=task, repeats=1, timed=False)


def _build_noise_grids(size: ExperimentSize) -> Iterator[FactorGrid]:
    for setting in size.noise_settings:
        task = {"steps": size.updates[setting.model], "seed": NOISE_SEEDS}
        yield _build_grid(NOISE_GRID, setting, U1, 1, SMALL_BATCH, task=task, repeats=1, measure="noise")
        for variant in VARIANTS:
            for nodes in NODES_FOR_ACCURACY[1:]:
                yield _build_grid(
                    NOISE_GRID, setting, variant, nodes, SMALL_BATCH, task=task, repeats=1, measure="noise"
                )


def _build_learning_grids(size: ExperimentSize) -> Iterator[FactorGrid]:
    """Yield the grids of runs that train the CNN of Xin Ma's slides to the end, with a decaying learning rate."""
    task = {
        "optimizer": LEARNING_OPTIMIZER,
        "schedule": "cosine",
        "epochs": size.learning_epochs,
        "seed": (0, 1),
    }
    for strategy in ("synchronous", U1.strategy):
        variant = UpdateVariant(strategy, strategy, False, "")
        yield _build_grid(
            LEARNING_GRID, CNN, variant, 2, CENTER_BATCH, task=task, repeats=1, evaluate="epoch", timed=False
        )

"""The runs of the study: one factor at a time is varied around a center, instead of all combinations.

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

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from manyhands.literature.xin_ma import ANN_10, ANN_50, ANN_50_CE, BATCHES, CNN, CNN_SQUARED, VARIANTS, Setting, Variant
from manyhands.studies.grid import Grid, Study

U1 = VARIANTS[0]
CENTRE_BATCH = 100
NODES_FOR_TIME = (1, 2)
NODES_FOR_ACCURACY = (1, 2, 4, 8)
#: The batches between which conclusions (b) and (c) differ.
SMALL, LARGE = BATCHES[0], BATCHES[-1]
#: Seeds of the trainings after which the noise is measured, so that its interval is over trainings.
NOISE_SEEDS = (0, 1, 2)
LEARNING_OPTIMIZER = "sgd(lr=0.05, momentum=0.9)"

TIME_NODES, TIME_BATCH = "time against nodes", "time against batch"
SAMPLES, UPDATES = "accuracy against batch, equal samples", "accuracy against batch, equal updates"
ACCURACY_NODES, NOISE, LEARNING = "accuracy against nodes", "noise of an update", "learning"
_PRIORITY = {SAMPLES: 4, NOISE: 3, ACCURACY_NODES: 2, TIME_BATCH: 1}


@dataclass(frozen=True)
class Size:
    """The data set, steps, seeds and repeats of the quick or the full study."""

    data: str
    seeds: int
    repeats: int
    timed_steps: dict[str, int]  # by model
    epochs: dict[str, int]  # for equal samples
    updates: dict[str, int]  # for equal updates
    batch_settings: tuple[Setting, ...]
    node_settings: tuple[Setting, ...]
    noise_settings: tuple[Setting, ...]
    learning_epochs: int


_ANN_10, _ANN_50, _CNN = ANN_10.model, ANN_50.model, CNN.model
QUICK = Size(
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
FULL = Size(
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


def xin_ma(most: int | None = None, *, quick: bool = False) -> Study:
    """The study of the 2018 slides; ``most`` is the largest number of nodes."""
    size = QUICK if quick else FULL
    grids = [
        *_time(size),
        *_accuracy(size),
        *_noise(size),
        *(_learning(size) if size.learning_epochs else ()),
    ]
    allowed = [grid for grid in grids if most is None or grid.factors["plan.workers"][0] <= most]
    return Study(
        "xin-ma",
        task={"data": size.data},
        plan={"threads": 1},
        grids=tuple(allowed),
        repeats=size.repeats,
        evaluate="end",
        analysis="xin-ma",
    )


def _cell(
    name: str,
    setting: Setting,
    variant: Variant,
    nodes: int,
    batch: int,
    transport: str | None = None,
    *,
    task: dict[str, Any] | None = None,
    **head: Any,
) -> Grid:
    size = {"batch_per_worker": batch} if variant.own_batch else {"batch_size": batch}
    task_table = setting.task(nodes, own_batch=variant.own_batch) | size | (task or {})
    plan = {"strategy": variant.strategy, "workers": nodes} | ({"transport": transport} if transport else {})
    factors = {f"task.{k}": v if isinstance(v, tuple) else (v,) for k, v in task_table.items()}
    factors |= {f"plan.{k}": (v,) for k, v in plan.items()}
    # Within a budget, one cheap network answers the questions one after the other before the rest runs.
    first = setting is (ANN_50 if name == TIME_BATCH else ANN_50_CE) and variant is U1 and batch in (SMALL, LARGE)
    first |= setting is ANN_50_CE and name == SAMPLES
    return Grid(factors, name, priority=_PRIORITY.get(name, 0) if first else 0, **head)


def _time(size: Size) -> Iterator[Grid]:
    for setting in (CNN, ANN_50):
        task = {"steps": size.timed_steps[setting.model]}
        for variant in VARIANTS:
            yield _cell(TIME_NODES, setting, variant, 2, CENTRE_BATCH, task=task, evaluate="never")
        yield _cell(TIME_NODES, setting, U1, 1, CENTRE_BATCH, task=task, evaluate="never")
        for transport in ("gloo", "mpi"):
            yield _cell(TIME_NODES, setting, U1, 2, CENTRE_BATCH, transport, task=task, evaluate="never")
        for nodes in NODES_FOR_TIME:
            for batch in BATCHES:
                yield _cell(TIME_BATCH, setting, U1, nodes, batch, task=task, evaluate="never")


def _accuracy(size: Size) -> Iterator[Grid]:
    seeds = {"seed": tuple(range(size.seeds))}
    for setting in size.batch_settings:
        for batch in BATCHES:
            by_samples = {"epochs": size.epochs[setting.model], **seeds}
            yield _cell(SAMPLES, setting, U1, 1, batch, task=by_samples, repeats=1, timed=False)
            by_updates = {"steps": size.updates[setting.model], **seeds}
            yield _cell(UPDATES, setting, U1, 1, batch, task=by_updates, repeats=1, timed=False)
    for setting in size.node_settings:
        task = {"steps": size.updates[setting.model], **seeds}
        for nodes in NODES_FOR_ACCURACY:
            for batch in (SMALL, LARGE):
                yield _cell(ACCURACY_NODES, setting, U1, nodes, batch, task=task, repeats=1, timed=False)


def _noise(size: Size) -> Iterator[Grid]:
    for setting in size.noise_settings:
        task = {"steps": size.updates[setting.model], "seed": NOISE_SEEDS}
        yield _cell(NOISE, setting, U1, 1, SMALL, task=task, repeats=1, measure="noise")
        for variant in VARIANTS:
            for nodes in NODES_FOR_ACCURACY[1:]:
                yield _cell(NOISE, setting, variant, nodes, SMALL, task=task, repeats=1, measure="noise")


def _learning(size: Size) -> Iterator[Grid]:
    """Yield the grids that train the slides' CNN fully, with a decaying learning rate."""
    task = {
        "optimizer": LEARNING_OPTIMIZER,
        "schedule": "cosine",
        "epochs": size.learning_epochs,
        "seed": (0, 1),
    }
    for strategy in ("synchronous", U1.strategy):
        variant = Variant(strategy, strategy, False, "")
        yield _cell(LEARNING, CNN, variant, 2, CENTRE_BATCH, task=task, repeats=1, evaluate="epoch", timed=False)

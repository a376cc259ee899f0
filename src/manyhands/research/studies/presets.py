"""The built-in studies, each adapted to this machine: by default the largest number of workers is that of its cores."""

import itertools
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch

from manyhands._internal.host import cpus
from manyhands.errors import ManyhandsError
from manyhands.parallel.strategies import strategies
from manyhands.planning.simulation.scaling import list_doublings
from manyhands.research.studies.analysis.plan_stats import MIN_SEEDS
from manyhands.research.studies.grid import BATCH_PER_WORKER, FactorGrid, Study, Value, apply_overrides
from manyhands.research.studies.runner.budget import DEFAULT_BUDGET_S
from manyhands.tasks.data.built_in import mnist
from manyhands.tasks.data.user_files.spec import get_spec_kind
from manyhands.training.plan.placement import FIXED_WORKERS
from manyhands.training.task import Task

Factors = dict[str, tuple[Value, ...]]

#: How often `build_compare_study` evaluates each run, so that the time to a target is known.
EVALUATIONS_PER_RUN = 10


@dataclass(frozen=True)
class DefaultStudyRecipe:
    """The default study on one data set: changes to its task, steps between evaluations, and the seeds that fit."""

    task: Mapping[str, Value]
    target_accuracy: float
    evaluate_every: int  # a multiple of the period of `local`, as an evaluation averages the replicas
    seeds: int


RECIPES = {
    "mnist": DefaultStudyRecipe(
        {
            "data": "mnist(normalize=True, test_every=5)",  # the whole test set would take longer than the training
            "schedule": "multistep(milestones=(160, 320), gamma=0.5)",
        },
        0.97,
        evaluate_every=64,
        seeds=3,
    ),
    # Without batch normalization the network ends within a point of 95 %, and some runs miss it.
    "digits": DefaultStudyRecipe({"model": "cnn(batch_norm=True)"}, 0.95, evaluate_every=16, seeds=7),
}


def _list_worker_counts(most: int | None) -> tuple[int, ...]:
    """Return 1, 2, 4 … up to ``most``; by default the core count, or 2 on one core so that every strategy can run."""
    return list_doublings(1, most or max(cpus.count_usable_cores(), 2))


def build_default_study(
    most: int | None = None,
    *,
    quick: bool = False,
    task: Mapping[str, Value] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
) -> Study:
    """How much faster than PyTorch a network trains on this machine, and with which plan.

    A small convolutional network trains to 97 % accuracy on MNIST if that is available, else to 95 % on the embedded
    digits. The baseline is eager PyTorch with its default threads; the other plans use the native engine, one for
    each family of parallelism. Every plan runs once per seed, so intervals also cover the chance in when a run reaches
    the target. If ``task`` changes more than seed, target or the choice between these data sets, runs have their full
    length and the target is what the baseline reaches. ``quick``: one seed.
    """
    changes = dict(task or {})
    data = changes.pop("data", "auto")
    if data == "auto":
        data = "mnist" if mnist.find_local_folder(None if data_dir is None else Path(data_dir)) else "digits"
    if get_spec_kind(data) in ("table", "arrays", "text"):  # which need not be images
        changes.setdefault("model", Task.model if "target_column" in changes else Task(data=data).model)
    recipe = RECIPES.get(str(data)) if changes.keys() <= {"seed", "target_accuracy"} else None
    table: dict[str, Value] = {"model": "cnn", "data": data, "optimizer": "adam(lr=0.004)", "batch_size": 32}
    table |= (
        {"steps": 400} if recipe is None else {**recipe.task, "target_accuracy": recipe.target_accuracy, "steps": 2000}
    )
    table = apply_overrides(table, changes)
    seeds = tuple(range(1 if quick else recipe.seeds if recipe else MIN_SEEDS))
    plans = _build_default_plans(most or FIXED_WORKERS, own_model="model" in changes)
    grids = []
    for name, plan in plans.items():
        factors: Factors = {f"plan.{key}": (value,) for key, value in plan.items()}
        # So small a network is slowest when partitioned, so that plan repeats only with the time that is left.
        first = 1 if "mesh" in plan else len(seeds)
        grids.append(FactorGrid({**factors, "task.seed": seeds[:first]}, name))
        if seeds[first:]:
            grids.append(FactorGrid({**factors, "task.seed": seeds[first:]}, name, priority=-1))
    return Study(
        "default",
        task=table,
        plan={"threads": 1},
        grids=tuple(grids),
        repeats=1,
        budget_s=DEFAULT_BUDGET_S,
        evaluate=recipe.evaluate_every if recipe else _choose_evaluation_interval(table, table.get("batch_size")),
        analysis="speedup",
    )


def _build_default_plans(workers: int, *, own_model: bool) -> dict[str, dict[str, Value]]:
    """Return the default study's plans by name, the baseline first."""
    threads = min(torch.get_num_threads(), cpus.count_physical_cores())  # more than a quota allows would slow it
    plans: dict[str, dict[str, Value]] = {
        "one process (PyTorch)": {"workers": 1, "threads": threads, "engine": "eager"},
        "one worker": {"workers": 1},
    }
    if workers == 1:
        return plans
    for strategy in ("synchronous", "local(every=8)", "asynchronous", "gossip"):
        plans[strategy] = {"strategy": strategy, "workers": workers}
    # P full updates in a step kill most ReLUs at the others' learning rate, and some runs then stall below the target.
    plans["asynchronous"]["strategy"] = "asynchronous(staleness_aware=True)"
    plans["int8 gradients"] = {"workers": workers, "compress": "int8"}
    plans["pipeline"] = {"workers": 2, "mesh": "pipeline=2", "micro_batches": 2}
    if not own_model:
        plans["pipeline"]["pipeline"] = "one_f_one_b(cut='conv2')"  # automatic stages are timed, and so may vary
    return plans


def _build_single_process_factors(threads: tuple[int, ...]) -> Factors:
    """Return the grid settings of a single-process baseline. One strategy suffices, as all reduce to plain SGD."""
    return {"plan.strategy": ("synchronous",), "plan.workers": (1,), "plan.threads": threads}


def build_quick_study(most: int | None = None) -> Study:
    """A first look in seconds: a perceptron on the embedded digits, two strategies on 1 … cores workers, run once."""
    return Study(
        "quick",
        task={"model": "perceptron", "data": "digits", "optimizer": "sgd(lr=0.1)", "batch_size": 100, "epochs": 20},
        plan={"threads": 1},
        grids=(
            FactorGrid(
                {"plan.strategy": ("synchronous", "replica_average"), "plan.workers": _list_worker_counts(most)}
            ),
        ),
        repeats=1,
        evaluate="epoch",
    )


def build_compare_study(
    most: int | None = None, *, quick: bool = False, task: Mapping[str, Value] | None = None
) -> Study:
    """Which plan to use for a model and data: every strategy on 2 … cores workers, beside one process.

    ``task`` replaces fields of the default task, a perceptron on the embedded digits. By default there are two batch
    sizes and two seeds; a batch size or seed in ``task`` is the only one. The workers of a plan share the cores: each
    has cores / workers threads. One process runs under one strategy only, as it is plain SGD under all. Each run is
    evaluated about `EVALUATIONS_PER_RUN` times. ``quick``: one batch size, one seed and one round.
    """
    cores, workers = cpus.count_usable_cores(), _subsample_counts(_list_worker_counts(most))
    table = apply_overrides(
        {"model": "perceptron", "data": "digits", "optimizer": "sgd(lr=0.1)", "epochs": EVALUATIONS_PER_RUN}, task or {}
    )
    batch_key = BATCH_PER_WORKER if BATCH_PER_WORKER in table else "batch_size"
    batches = (table.pop(batch_key),) if batch_key in table else (100,) if quick else (50, 200)
    seeds = (table.pop("seed"),) if "seed" in table else (0,) if quick else (0, 1)
    grids = []
    for batch in batches:
        task_factors: Factors = {f"task.{batch_key}": (batch,), "task.seed": seeds}
        evaluate = _choose_evaluation_interval(table, batch if batch_key == "batch_size" else None)
        single = _build_single_process_factors(_subsample_counts(list_doublings(1, cores)))
        grids.append(FactorGrid({**task_factors, **single}, "one process", evaluate=evaluate))
        parallel = tuple(count for count in workers if count > 1)
        if parallel:
            plans: Factors = {"plan.strategy": COMPARED_STRATEGIES, "plan.workers": parallel}
            grids.append(FactorGrid({**task_factors, **plans}, "several workers", evaluate=evaluate))
    return Study(
        "compare",
        task=table,
        plan={"threads": 0},
        grids=tuple(grids),
        repeats=1 if quick else 3,
        limit_s=150,
        evaluate="epoch",
        analysis="compare",
    )


def _subsample_counts(counts: tuple[int, ...], most: int = 4) -> tuple[int, ...]:
    """Pick at most ``most`` evenly spaced worker or thread counts, including the first and the last.

    >>> _subsample_counts((1, 2, 4, 8, 16, 32, 64))
    (1, 4, 16, 64)
    """
    if len(counts) <= most:
        return counts
    return tuple(counts[round(i * (len(counts) - 1) / (most - 1))] for i in range(most))


def _choose_evaluation_interval(table: Mapping[str, Value], batch: Value | None) -> str | int:
    """Choose an evaluation interval (``"epoch"`` or a number of steps) for about `EVALUATIONS_PER_RUN` evaluations.

    A few epochs are divided into steps only if the number of samples is cheap to know: for the embedded digits, and for
    the user's own data, which each run loads anyway. Data that cannot be loaded is rejected by its runs.
    """
    steps, epochs = table.get("steps"), table.get("epochs", 1)
    if isinstance(steps, int):
        return max(1, steps // EVALUATIONS_PER_RUN)
    if not isinstance(epochs, int) or epochs > EVALUATIONS_PER_RUN // 2 or not isinstance(batch, int) or batch < 1:
        return "epoch"
    data = str(table.get("data", ""))
    if not (":" in data or data.startswith("digits")):
        return "epoch"
    from manyhands.tasks import data as data_sets

    try:
        samples = len(data_sets.load(data).train)
    except ManyhandsError:
        return "epoch"
    return max(1, epochs * -(-samples // batch) // EVALUATIONS_PER_RUN)


#: Strategies that learn from small batches, at one learning rate. `sandblaster` needs all data in one batch: in
#: `build_spectrum_study`'s task its training loss exceeds 1e5, where that of `synchronous` reaches 1.
COMPARED_STRATEGIES = tuple(name for name in strategies if name != "sandblaster")

#: Variants of strategies that `build_spectrum_study` runs instead of, or beside, the defaults.
SPECTRUM_VARIANTS: Mapping[str, tuple[str, ...]] = {
    "synchronous": ("synchronous", "synchronous(aggregate=median)"),
    "backup_workers": ("backup_workers", "backup_workers(backups=0, aggregate=median)"),
    "elastic": ("elastic", "elastic(mode='round_robin')", "elastic(momentum=0.9)"),
    "downpour": ("downpour(fetch=4, push=4)",),  # at every step it would equal asynchronous
    "gossip": ("gossip(graph='one_peer')",),
}


def build_spectrum_study(most: int | None = None, *, quick: bool = False) -> Study:
    """Every strategy, from lock-step to lock-free: the cost of agreeing on 2 workers, and whether they still learn.

    A perceptron trains for three epochs on MNIST with plain SGD, so that no strategy has optimizer state to lose, at
    one learning rate for all strategies in `COMPARED_STRATEGIES`. There are three seeds; each runs under all strategies
    before the next. One process runs beside them. ``most`` is the number of workers. ``quick``: one seed, one epoch on
    10,000 images.
    """
    workers = most or 2
    shown = tuple(itertools.chain.from_iterable(SPECTRUM_VARIANTS.get(name, (name,)) for name in COMPARED_STRATEGIES))
    grids = []
    for seed in (0,) if quick else (0, 1, 2):
        task_factors: Factors = {"task.seed": (seed,)}
        grids.append(FactorGrid({**task_factors, **_build_single_process_factors((1,))}, "one process"))
        if workers > 1:
            grids.append(
                FactorGrid({**task_factors, "plan.strategy": shown, "plan.workers": (workers,)}, "several workers")
            )
    return Study(
        "spectrum",
        task={
            "model": "perceptron(hidden=50)",
            "data": "auto(limit=10000)" if quick else "auto",
            "optimizer": "sgd(lr=0.1)",
            "batch_size": 100,
            "epochs": 1 if quick else 3,
        },
        plan={"threads": 1},
        grids=tuple(grids),
        repeats=1,
        evaluate="epoch",
        keep="rows",
    )


def build_scaling_study(most: int | None = None, *, quick: bool = False) -> Study:
    """How synchronous training scales on each transport, with a fixed global batch and with a fixed batch per worker.

    Amdahl's law describes the first (strong scaling), Gustafson's the second (weak scaling). Their fits need two worker
    counts above one, and the universal law needs four counts in all, which a machine of four or more cores has.
    ``quick``: only shared memory, fewer steps, and two rounds, the least that gives a law an interval.
    """
    most_workers = max(_list_worker_counts(most))
    workers = tuple(sorted({*range(1, min(most_workers, 4) + 1), *list_doublings(1, most_workers)}))
    parallel = workers[1:]
    grids = []
    batches: dict[str, Factors] = {
        "strong scaling": {"task.batch_size": (240,)},
        "weak scaling": {"task.batch_per_worker": (60,)},
    }
    for name, batch in batches.items():
        factors: Factors = {**batch, "plan.strategy": ("synchronous",)}
        grids.append(FactorGrid({**factors, "plan.workers": workers}, name))
        if parallel and not quick:
            grids.append(FactorGrid({**factors, "plan.transport": ("threads", "gloo"), "plan.workers": parallel}, name))
    return Study(
        "scaling",
        task={
            "model": "cnn",
            "data": "auto(limit=4000)",
            "optimizer": "sgd(lr=0.05, momentum=0.9)",
            "steps": 20 if quick else 40,
        },
        plan={"threads": 1},
        grids=tuple(grids),
        repeats=2 if quick else 3,
        limit_s=150,
    )

"""Check that all ranks of a launcher have the same request and data."""

import dataclasses
from collections.abc import Sequence
from typing import Any

from torch import nn

from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.communication.communicator import Communicator
from manyhands.tasks.data import Splits
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.loaders.random_state import SeededScope
from manyhands.tasks.data.stream import SampleStream
from manyhands.tasks.optim import optimizers, schedules
from manyhands.training import callbacks as callback_objects
from manyhands.training.json_collectives import broadcast_value
from manyhands.training.plan import ResolvedPlan
from manyhands.training.rank_checks.settings import (
    RankSettings,
    check_same_samples,
    check_same_settings,
    describe_loader,
    describe_model,
    describe_optimizer,
    describe_options,
    describe_plan,
    describe_spec,
    warn_of_hash_seeds,
)
from manyhands.training.run import RunOptions
from manyhands.training.task import Task, format_metric_specs

#: Options of a run that decide when ranks synchronize. The others concern one host, or only what rank 0 writes.
_COMMON_OPTIONS = ("evaluate", "checkpoint", "keep_best", "patience")
#: Paths that only rank 0 needs. All ranks take part in collecting what it writes there.
_OUTPUTS = ("out", "trace")

_SETTINGS_ADVICE = (
    "All ranks train one task by one plan: start them with the same arguments and code. Paths, threads and timeouts "
    "may differ."
)
_DATA_ADVICE = (
    "Every rank needs the same data, of which it takes its share. Copy the same files to all hosts, and make a factory "
    "return the same samples everywhere."
)


def check_same_resume(resume: bool, comm: Communicator) -> None:
    """Raise `BadInput` on all ranks unless all or none of them resume. Collective.

    It has to be the first exchange, because ranks that resume connect earlier than others (`train.stored_run`).
    """
    check_same_settings({"resume": str(resume)}, comm, advice=_SETTINGS_ADVICE)


def adopt_outputs(options: RunOptions, comm: Communicator) -> RunOptions:
    """Return ``options`` with missing output paths taken from rank 0. Collective."""
    paths = broadcast_value(comm, {name: getattr(options, name) for name in _OUTPUTS})
    return dataclasses.replace(options, **{name: getattr(options, name) or path for name, path in paths.items()})


def check_same_request(
    decision: PlanResolver, options: RunOptions, callbacks: Sequence[Any], comm: Communicator
) -> None:
    """Raise `BadInput` on all ranks, with the differences, unless their training requests are equal. Collective."""
    settings = _describe_task(decision.task, decision.model) | describe_plan(decision.request)
    settings |= _describe_fetchers(decision.request)
    settings |= {name: str(getattr(options, name)) for name in _COMMON_OPTIONS}
    settings |= {name: "given" for name in _OUTPUTS if getattr(options, name) is not None}
    settings |= {"model, held": "in parts"} if options.in_parts else {}
    settings["methods of callbacks"] = ", ".join(callback_objects.check_callbacks(callbacks)) or "none"
    settings |= _describe_data(decision.task, decision.splits) | describe_model("model", decision.model)
    check_same_settings(settings, comm, advice=_SETTINGS_ADVICE)
    warn_of_hash_seeds(comm)
    check_same_samples("training data", decision.splits.train, comm, advice=_DATA_ADVICE)
    check_same_samples("test data", decision.splits.test, comm, advice=_DATA_ADVICE)


def _describe_task(task: Task, model: nn.Module) -> RankSettings:
    """Return a task's settings, except its data, as text to compare between ranks.

    Python objects such as optimizers are inspected, since their names do not show their options.
    """
    values = {field.name: getattr(task, field.name) for field in dataclasses.fields(task)} | task.length
    values["metrics"] = format_metric_specs(task.metrics)
    del values["data"], values["test_data"], values["recipe"]
    settings: RankSettings = {name: str(value) for name, value in values.items() if value is not None}
    for name in ("model", "loss", "optimizer", "schedule"):
        if values[name] is not None:
            settings[name] = describe_spec(values[name])
    if isinstance(task.loss, nn.Module) and type(task.loss).__module__.startswith("torch."):
        settings |= describe_options("loss", vars(task.loss))
    with SeededScope(task.seed):
        optimizer = optimizers.build_probe(task.optimizer, lambda: model)
        settings |= describe_optimizer("optimizer", optimizer)
        if (schedule := schedules.build(task.schedule, optimizer, steps=task.steps or 100)) is not None:
            settings |= describe_options("schedule", getattr(schedule, "__dict__", {}))
    return settings


def _describe_fetchers(plan: ResolvedPlan) -> RankSettings:
    """Return the ``fetchers`` setting to compare between ranks; empty unless several ranks read the same samples.

    Random augmentation depends on whether separate processes load the samples.
    """
    if plan.mesh["data"] == plan.workers and not plan.strategy.uses_whole_batch:
        return {}
    return {"fetchers": str(plan.fetchers) if plan.fetchers in ("auto", 0) else "1 or more"}


def _describe_data(task: Task, splits: Splits) -> RankSettings:
    """Return the data's name, sizes and shape as text to compare between ranks.

    The data spec is included only for a stream, whose samples cannot be compared.
    """
    settings: RankSettings = {
        "data": describe_spec(task.data) if isinstance(splits.train, SampleStream) else splits.name,
        "training samples": str(len(splits.train)),
        "test samples": str(0 if splits.test is None else len(splits.test)),
        "shape of inputs": str(splits.inputs),
        "classes": str(splits.classes),
    }
    if isinstance(splits.train, LoaderDataset):
        settings |= describe_loader("loader", splits.train.loader)
    return settings

"""Prepare a run from a task and a plan: data, model, optimizer, replica, worker."""

import contextlib
import dataclasses
import functools
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.host import process_memory
from manyhands._internal.probe import copy_model
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Strategy
from manyhands.tasks import data as data_sets
from manyhands.tasks import models
from manyhands.tasks.data import Splits
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.loaders.processes import can_fetch
from manyhands.tasks.data.loaders.random_state import (
    GENERATOR_LOCK,
    borrow_python_and_numpy,
    preserve,
    seed_all,
    seed_python_and_numpy,
)
from manyhands.tasks.data.loading import reopen_data
from manyhands.tasks.data.sequences import has_token_targets
from manyhands.tasks.data.stream import SampleStream
from manyhands.tasks.models import losses, metrics
from manyhands.tasks.models.deferred.initial import share_zeros
from manyhands.tasks.models.deferred.tensor import build_deferred
from manyhands.tasks.models.factory import adapt_to_data, copy_to_meta, has_parameter_values
from manyhands.tasks.models.labeled_logits import LabeledLogits
from manyhands.tasks.models.loss_counts import observe_label_rule
from manyhands.tasks.models.pretrained import attach_sample, list_base_parameters, recompute_layers
from manyhands.tasks.optim import optimizers, schedules
from manyhands.training.attribute_changes import AttributeTracker
from manyhands.training.checkpoints.compatibility import TensorSignature
from manyhands.training.checkpoints.model_record import describe_trained_model
from manyhands.training.checkpoints.run_state import has_own_process
from manyhands.training.checkpoints.save_and_resume import resume
from manyhands.training.evaluation.evaluator import to_device
from manyhands.training.evaluation.rare_class import build_rare_metrics
from manyhands.training.evaluation.weight_average import WeightAverage
from manyhands.training.json_collectives import broadcast_value
from manyhands.training.partitioning import build_on_all_ranks, map_stored_names, partition_model
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.plan.shares import EQUAL_SHARES, parse_proportions
from manyhands.training.plan.validation import WORKER_STATISTICS
from manyhands.training.run import (
    Membership,
    RunningLoss,
    RunOptions,
    RunProgress,
    RunSetup,
    RunState,
    get_device,
    get_replica_group,
)
from manyhands.training.sampling import batchnorm_min_batch
from manyhands.training.sampling.proportions import Proportions
from manyhands.training.sampling.sampler import LoaderSampler, Sampler, StreamSampler, derive_worker_seed
from manyhands.training.task import Task, format_spec


def prepare_run(member: WorkerContext, task: Task, plan: ResolvedPlan, options: RunOptions) -> RunState:
    """Build data, model, optimizer, replica and worker; on a resume, restore them from the newest checkpoint."""
    process_memory.reset_peak()
    comm = member.comm
    comm.mesh = plan.mesh
    strategy, device = plan.strategy, get_device(plan, comm)  # before any factory of the user's says "cuda"
    # Random numbers that a factory draws without a seed of its own are the same on all workers. A live data set draws
    # them when it is read, and there each worker has its own.
    is_live = not isinstance(task.data, str) and hasattr(task.data, "__getitem__")
    data_seed = derive_worker_seed(task.seed, comm.rank, 0) if is_live else task.seed
    if has_own_process(comm):
        seed_python_and_numpy(data_seed)
    data = reopen_data(task.data) if get_transport(comm.transport).has_concurrent_threads() else task.data
    factory_seed = task.seed if options.data_seed == "task" else options.data_seed
    splits = data_sets.load(data, folder=Path(options.data_dir) if options.data_dir else None, seed=factory_seed)
    check_same_data(splits, options.data, comm)
    cut = build_cut(plan)
    build = functools.partial(build_model, task, splits, comm, alike=strategy.uses_whole_batch, cut=cut.is_partitioned)
    on_meta = build_on_all_ranks(functools.partial(build, deferred=True), comm) if options.in_parts else None
    model, initial = on_meta or (build(), None)
    stored_names = None if initial is None else map_stored_names(model)
    if get_transport(
        comm.transport
    ).has_concurrent_threads():  # no thread may draw samples while another seeds the common generator
        with comm.count_as("control"):
            comm.barrier()
    shapes: dict[str, TensorSignature] = {
        name: (tuple(value.shape), value.dtype) for name, value in model.state_dict().items()
    }
    parameters = sum(p.numel() for p in model.parameters())
    record, base_parameters = describe_trained_model(task, model, splits), list_base_parameters(model)
    attributes = None if options.digests is None else AttributeTracker(model, is_partitioned=cut.is_partitioned)
    make_replica = partition_model(model, plan, task, splits.train, comm, initial)
    if plan.recompute and not cut.is_partitioned:
        recompute_layers(model)
    allows_any_shape = not cut.is_partitioned and plan.engine in ("eager", "native", "graph")
    model.to(device)
    loss = losses.build(task.loss, device=device)
    labeled_logits = None
    if has_token_targets(splits.train) and allows_any_shape and isinstance(loss, losses.CrossEntropy):
        labeled_logits = LabeledLogits.find(model, to_device(splits.train.rows(torch.tensor([0]))[0], device))
    optimizer = optimizers.build(task.optimizer, model)
    fetchers = plan.fetchers if isinstance(plan.fetchers, int) else 0
    sharing = 1 if strategy.uses_whole_batch else get_replica_group(comm).size
    divided = not cut.is_partitioned and sharing * plan.micro_batches > 1
    fewest = batchnorm_min_batch.find_min_samples(task, model, splits, sharing, plan.micro_batches) if divided else 1
    sampler = build_sampler(task, splits, strategy, comm, processes=fetchers, fewest=fewest)
    if plan.shares != EQUAL_SHARES and sampler.workers > 1:
        # Every worker makes all passes, in which layers may exchange rows, and a variance needs two samples.
        least = plan.micro_batches * (2 if batchnorm_min_batch.has_batchnorm(model) else 1)
        sampler.proportions = Proportions(parse_proportions(plan.shares) or (1,) * sampler.workers, least)
    schedule = schedules.build(task.schedule, optimizer, steps=count_total_steps(task, sampler))
    replica = make_replica(
        model,
        optimizer,
        loss,
        comm,
        common=strategy.parameters == "common",
        clip=task.clip,
        precision=plan.precision,
        shares=sampler.workers,
    )
    replica.min_micro_batch_size = fewest
    if plan.batch_norm != WORKER_STATISTICS and sharing > 1 and batchnorm_min_batch.has_batchnorm(model):
        replica.share_statistics()
    replica.labeled_logits = labeled_logits
    process_memory.trim_heap()
    with comm.count_as("control"):
        worker = strategy.start(replica, get_replica_group(comm) if strategy.supports_pipeline else comm)
    replica.terms.keeps = True
    if attributes is not None:
        attributes.begin(model)
    since = RunningLoss(sums=losses.get_reduction(loss) == "sum", terms=replica.terms)
    setup = RunSetup(
        model=model,
        loss=loss,
        metrics=metrics.build(task.metrics) | ({} if loss is None else build_rare_metrics(splits)),
        average=None if task.ema is None else WeightAverage(replica, comm, task.ema, identical=strategy.identical),
        shapes=shapes,
        parameters=parameters,
        fetchers=fetchers if can_fetch(splits.train) or isinstance(splits.train, SampleStream) else 0,
        stored_names=stored_names,
        attributes=attributes,
        record=record,
        base_parameters=base_parameters,
    )
    if options.first_steps is not None:
        task = dataclasses.replace(task, epochs=None, steps=options.first_steps)
    run = RunState(
        task=task,
        plan=plan,
        options=options,
        splits=splits,
        replica=replica,
        schedule=schedule,
        worker=worker,
        comm=comm,
        sampler=sampler,
        membership=Membership(list(range(comm.size)), worker.comm),
        setup=setup,
        progress=RunProgress(running_loss=since),
    )
    if options.resume:
        resume(run)
    return run


def build_sampler(
    task: Task, splits: Splits, strategy: Strategy, comm: Communicator, *, processes: int = 0, fewest: int = 1
) -> Sampler:
    """Return the sampler that divides the batches among the workers of ``comm``.

    A worker gets at least ``fewest`` samples of a batch, or none. ``processes`` read a stream ahead.
    """
    whole_batch, group = strategy.uses_whole_batch, get_replica_group(comm)
    common = {"workers": 1 if whole_batch else group.size, "rank": 0 if whole_batch else group.rank}
    common |= {"seed": task.seed, "fewest": fewest}
    if isinstance(splits.train, LoaderDataset):
        return LoaderSampler(splits.train, **common)
    if isinstance(splits.train, SampleStream):
        return StreamSampler(splits.train, batch_size=task.batch_size, processes=processes, **common)
    return Sampler(len(splits.train), batch_size=task.batch_size, **common)


def build_model(
    task: Task, splits: Splits, comm: Communicator, *, alike: bool = False, cut: bool = False, deferred: bool = False
) -> torch.nn.Module:
    """Build the model from the task's seed, and set the random generators of torch, Python and NumPy for training.

    Rank 0 continues drawing where a single process would, other ranks elsewhere. ``alike``: all continue as rank 0
    does, because they compute on the same samples; ranks of one replica always do. ``cut``: the model will be split, so
    a live model of the user's is copied for rank 0, too. ``deferred``: see `models.deferred`.
    """
    replica = get_replica_group(comm).rank
    with GENERATOR_LOCK:
        seed_all(task.seed, own_process=has_own_process(comm))
        spec = attach_sample(task.model, splits, loss=task.loss)
        build = functools.partial(models.build, spec, inputs=splits.inputs, classes=splits.classes)
        with contextlib.nullcontext() if has_own_process(comm) else borrow_python_and_numpy(task.seed):
            model = build_deferred(build) if deferred else build()
        adapt_to_data(model, splits, loss=task.loss, name=format_spec(task.model))
        if task.loss is None and not hasattr(model, "counted") and (deferred or has_parameter_values(model)):
            with preserve():
                inputs, target = splits.train.rows(torch.tensor([0]))
                observe_label_rule(model, inputs, target, (lambda: _copy_with_zeros(model)) if deferred else None)
        # Threads share one module, and splitting it would change the user's.
        races = get_transport(comm.transport).has_concurrent_threads()
        shared = races and isinstance(task.model, torch.nn.Module)
        if shared and (comm.rank > 0 or cut):
            model = copy_model(model)
        if replica > 0 and not races and not alike:
            own_seed = derive_worker_seed(task.seed, replica, 0)
            seed_all(own_seed, own_process=has_own_process(comm))
    if not any(p.requires_grad for p in model.parameters()):
        raise BadInput(f"model {format_spec(task.model)} has no trainable parameters; there is nothing to learn.")
    return model.train()


def _copy_with_zeros(model: torch.nn.Module) -> torch.nn.Module:
    """Return a copy of a model that runs with the memory of its largest parameter, since all are zero."""
    zeros = copy_to_meta(model)
    share_zeros(zeros, "cpu")
    return zeros


def get_data_signature(splits: Splits) -> list[Any]:
    """Return the name, sizes, input shape and class count of the data, by which ranks compare what they loaded."""
    tested = None if splits.test is None else len(splits.test)
    shape = None if splits.inputs is None else list(splits.inputs)
    return [splits.name, len(splits.train), tested, shape, splits.classes]


def check_same_data(splits: Splits, expected: list[Any] | None, comm: Communicator) -> None:
    """Raise `BadInput` if this worker has loaded different data than the launcher or rank 0. Collective."""
    own = get_data_signature(splits)
    first = broadcast_value(comm, own if expected is None else expected)
    if own != first:
        raise BadInput(
            f"worker {comm.rank} has loaded different data ({_format_signature(own)}, from {splits.source}) than "
            f"the first process ({_format_signature(first)}). All need the same: name the folder with data_dir= "
            "(--data-dir), and make a factory of your own return the same samples at every call."
        )


def _format_signature(signature: list[Any]) -> str:
    name, train, test, shape, classes = signature
    return f"{name}: {train} + {test or 0} samples of shape {shape}, {classes} classes"


def count_total_steps(task: Task, sampler: Sampler) -> int:
    """Return the number of steps of the whole run; 0 if it is unknown."""
    length = task.length
    if length["steps"] is not None:
        return length["steps"]
    if sampler.epoch_steps is None:
        if task.schedule is not None:
            raise BadInput(
                f"schedule {format_spec(task.schedule)} with data of unknown length: a schedule needs the number of "
                "steps of the whole run. Give steps= (--steps)."
            )
        return 0
    return (length["epochs"] or 1) * sampler.epoch_steps

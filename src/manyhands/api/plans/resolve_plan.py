"""Resolve every ``auto`` option of a plan: for this machine, for the ranks of a launcher, or for a simulated cluster.

`train`, `simulate`, `predict` and `outline_plan` use a `PlanResolver`; `search` decides many plans for one model.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import logging
import math
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from manyhands._internal import files
from manyhands._internal.host import cpus
from manyhands._internal.host.identity import is_launched_by_hosts
from manyhands._internal.number_checks import check_integer, is_int_at_least
from manyhands.api.plans import model_size, pass_size
from manyhands.api.plans.loader_processes import resolve_fetchers
from manyhands.api.tasks import held_out
from manyhands.api.tasks.recipes import apply_recipe, leaves_all_to_recipe, restore_recipe
from manyhands.api.tasks.resumed_data import restore_file_version
from manyhands.api.tasks.user_objects import (
    DRY_RUN_FROM_B,
    adopt_loader_batch_size,
    build_model_and_data,
    count_parameters_B,
    wrap_user_errors,
)
from manyhands.communication.communicator import Communicator
from manyhands.engine.acceleration import end_process_acceleration
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.tasks.data import Splits
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.stream import SampleStream
from manyhands.tasks.models import losses
from manyhands.tasks.models.pretrained import find_recomputation_obstacle, get_notes, is_pretrained
from manyhands.tasks.optim import optimizers, schedules
from manyhands.tasks.optim.update_rules import is_supported_by_server
from manyhands.training.checkpoints.migrations import read_run
from manyhands.training.json_collectives import broadcast_value, decide_on_rank_zero
from manyhands.training.machine_facts import collect_machine_environment, equalize_threads
from manyhands.training.partitioning import fit_partitioning
from manyhands.training.plan import Plan, PlanEnvironment, PlanResolution, ResolvedPlan, parse_strategy
from manyhands.training.plan.engines import AUTO, EAGER
from manyhands.training.plan.placement import MIN_SAMPLES_PER_WORKER
from manyhands.training.plan.shares import check_stream_shares
from manyhands.training.plan.validation import WORKER_STATISTICS
from manyhands.training.remaining_ranks import resolve_for_attempt
from manyhands.training.sampling.sample_mixing import find_mixing, format_mixing_warning
from manyhands.training.task import Task, format_spec

if TYPE_CHECKING:
    from manyhands.planning.cluster import Cluster

#: One logger for all API functions, so that a study can print a note once instead of once per run.
log = logging.getLogger("manyhands.api")
UNKNOWN_MIXING = "a trial could not show that several would learn the same. If they do, name their number (--workers)"


@dataclass
class PlanResolver:
    """Resolves the ``auto`` options of the requested plan, ``asked``, in three steps:

        decision = PlanResolver(task, Plan(workers=2))   # what depends on task and machine; raises `InvalidPlan`
        decision.build(data_dir)                         # the user's model and data
        decision.complete()                              # what depends on those
        decision.plan, decision.notes

    ``cluster``: decide for this cluster instead of this machine. ``resumed``: folder of a run that continues, with the
    workers, compressor, engine and fetchers that were chosen for it. ``starts``: whether the workers will be started.
    """

    task: Task
    asked: Plan
    cluster: Cluster | None = None
    resumed: Path | None = None
    starts: bool = True
    #: Whether a recipe is tried on rows that are held out. A launcher's ranks could round differently, and disagree.
    tries_recipe: bool = False
    #: Whether the task will be trained, and not only estimated.
    trains: bool = False
    resolved: PlanResolution = field(init=False)
    #: ``asked`` with its defaults filled in, before anything is timed: what the ranks of a launcher compare.
    request: ResolvedPlan = field(init=False)
    #: Notes on the partition. Under a launcher, rank 0's replace them.
    partition_notes: tuple[str, ...] = field(default=(), init=False)
    model: torch.nn.Module = field(init=False)
    splits: Splits = field(init=False)
    #: The seed of the data factory. A resumed run keeps the one that it stored, or none, and so its test set.
    data_seed: int | None = field(init=False)
    _data_notes: tuple[str, ...] = field(default=(), init=False)  # notes
    _predicts_on_meta: bool = field(default=False, init=False)
    _fitted_fields: dict[str, Any] = field(default_factory=dict, init=False)
    _kept_fields: dict[str, Any] = field(default_factory=dict, init=False)  # of a resumed run's plan
    _pass_fields: dict[str, Any] = field(default_factory=dict, init=False)
    _model_facts: dict[str, Any] = field(default_factory=dict, init=False)  # fields of `PlanEnvironment`

    def __post_init__(self) -> None:
        end_process_acceleration()
        stored = {} if self.resumed is None else read_run(self.resumed)[0]
        if stored:
            self.task = restore_recipe(self.task, stored.get("task", {}))
        if self.resumed is not None:
            self.task = restore_file_version(self.task, self.resumed)
        if self._chooses_workers and (workers := read_stored_choice(self.resumed, "workers", int)):
            self._kept_fields = {"workers": workers, "threads": self.asked.threads or get_resumed_threads(stored)}
        self.resolved = self._resolve(self.asked)
        self.request = self.plan
        self.data_seed = stored.get("machine", {}).get("data_seed") if stored else self.task.seed

    @property
    def plan(self) -> ResolvedPlan:
        """The plan with the ``auto`` options that have been resolved so far."""
        return self.resolved.plan

    @property
    def notes(self) -> tuple[str, ...]:
        """Messages for the user about how the plan and the batch size were chosen."""
        return (*self._data_notes, *self.resolved.notes)

    @property
    def _chooses_workers(self) -> bool:
        """Whether the number of workers is left to the default."""
        is_named = self.asked.workers is not None or self.asked.mesh is not None
        return not (is_named or self._kept_fields or environment.detect_launcher())

    def copy_with(self, **fields: Any) -> PlanResolver:
        """Return a copy with other ``fields``. Its further steps leave this one as it is."""
        twin = copy.copy(self)
        vars(twin).update(fields)
        return twin

    def copy_completed(self, comm: Communicator | None = None, *, launched: bool = False) -> PlanResolver:
        """Return a copy that has taken the step `complete`."""
        twin = self.copy_with()
        twin.complete(comm, launched=launched)
        return twin

    def with_notes(self, *notes: str) -> PlanResolver:
        """Return a copy with further notes for the user, leaving out empty ones."""
        return self.copy_with(resolved=_add_notes(self.resolved, *filter(None, notes)))

    def build(
        self, data_dir: str | os.PathLike[str] | None, builder: Callable[..., torch.nn.Module] | None = None
    ) -> None:
        """Build the model and load the data, as `build_model_and_data` does; a `DataLoader` sets the global batch."""
        folder = None if data_dir is None else Path(data_dir)
        self._adopt(*build_model_and_data(self.task, folder, builder, data_seed=self.data_seed))

    def build_for_prediction(self, data_dir: str | os.PathLike[str] | None, *, runs_here: bool) -> None:
        """Do as `build`, but leave a large model on the meta device; see `model_size.build_for_prediction`."""
        folder = None if data_dir is None else Path(data_dir)
        self._adopt(*model_size.build_for_prediction(self.task, self.plan, folder, runs_here=runs_here))
        self._predicts_on_meta = any(p.is_meta for p in self.model.parameters())

    def _adopt(self, model: torch.nn.Module, splits: Splits) -> None:
        self.model = model
        self.splits = splits
        self.task = self.task.with_default_loss(self.splits.loss)
        if read_stored_choice(self.resumed, "workers", int) is None:  # otherwise the weights are the checkpoint's
            self._data_notes = get_notes(self.model)
        task = adopt_loader_batch_size(self.task, self.splits)
        if task is not self.task:
            self.task = task
            self.resolved = self._resolve(self.asked)
            self._data_notes += (f"the global batch is the DataLoader's: {task.batch_size} samples",)
        is_open = leaves_all_to_recipe(self.task)
        check = functools.partial(self._resolve, self.asked)
        self.task, notes = apply_recipe(self.task, model, splits, check, trains=self.trains)
        is_plain = self.plan.mesh["data"] == self.plan.workers and self.asked.strategy == Plan().strategy
        if is_open and self.tries_recipe and is_plain and not (self.plan.compress or self.plan.shard):
            self.task, self.model, notes = held_out.choose_training(self.task, model, splits, notes)
        if notes:
            self.resolved = self._resolve(self.asked)
            self._data_notes += tuple(notes)
        self._fit_workers_to_model()
        self._fit_passes_to_memory()
        if isinstance(self.splits.train, SampleStream):
            check_stream_shares(self.plan)

    def _fit_workers_to_model(self) -> None:
        """Lower a default number of workers to what model and data allow; warn if a named one is too large for them."""
        batch_size, data = self.task.batch_size, self.splits.train
        if not isinstance(data, SampleStream | LoaderDataset):
            batch_size = min(batch_size, len(data))
        if self._chooses_workers:
            self._model_facts = {"replica_B": model_size.estimate_replica_B(self.model), "batch_size": batch_size}
            self._model_facts["is_tiny"] = held_out.is_tiny(self.task, self.model, self.splits)
            self.resolved = self._resolve(self.asked)
        replicas = self.plan.mesh["data"]
        is_deliberate = not (self._chooses_workers or is_launched_by_hosts())
        has_large_shares = batch_size >= MIN_SAMPLES_PER_WORKER * replicas
        if replicas == 1 or self.plan.strategy.uses_whole_batch or (is_deliberate and has_large_shares):
            return
        samples = min(MIN_SAMPLES_PER_WORKER, math.ceil(batch_size / self.plan.micro_batches))
        is_costly = is_pretrained(self.model) or count_parameters_B(self.model) >= DRY_RUN_FROM_B
        if is_costly and (self.plan.shard or self.plan.device != "cpu" or not self._chooses_workers):
            samples = 0
        shares_statistics = self.plan.batch_norm != WORKER_STATISTICS
        cause = find_mixing(self.task, self.model, data, samples=samples, shares_statistics=shares_statistics)
        if self._chooses_workers and (cause or (cause is None and self.plan.device == "cpu")):
            self._model_facts["mixes_samples"] = True
            self.resolved = self._resolve(self.asked)
        if self.plan.workers == 1:
            self._data_notes += (f"one worker computes each batch, since {cause or UNKNOWN_MIXING}",)
        elif cause:
            self._data_notes += (format_mixing_warning(cause, batch_size, self.plan.mesh["data"]),)

    def _fit_passes_to_memory(self) -> None:
        """Choose micro-batches and checkpointing where they are not named. A resumed run keeps its own."""
        plan, data = self.plan, self.splits.train
        if plan.recompute and plan.mesh["pipeline"] == 1 and (obstacle := find_recomputation_obstacle(self.model)):
            raise BadInput(f"recompute=True with model {format_spec(self.task.model)}: {obstacle}. Leave it out.")
        if self.cluster is not None or not pass_size.is_sized(plan, self.model, data):
            return
        may_divide = self.asked.micro_batches is None
        if may_divide and read_stored_choice(self.resumed, "workers", int) == plan.workers:
            kept = {name: read_stored_choice(self.resumed, name, int) for name in ("micro_batches", "recompute")}
            self._pass_fields = {name: value for name, value in kept.items() if value}
            self.resolved, may_divide = self._resolve(self.asked), False
        choice = pass_size.choose_passes(
            *(self.task, self.plan, self.model, data),
            may_divide=may_divide,
            # A launcher's ranks have to agree, whatever the memory of their hosts.
            adapts=environment.detect_launcher() is None,
            refuses=self.starts,
        )
        if choice.fields:
            self._pass_fields = self._pass_fields | choice.fields
            self.resolved = self._resolve(self.asked)
            self._data_notes += (choice.note,)

    def complete(self, comm: Communicator | None = None, *, launched: bool = False, simulated: bool = False) -> None:
        """Resolve the plan options that depend on the model and data: compressor, partitioning, fetchers and engine.

        The ranks of a launcher call it twice: with ``launched`` before they are connected, to reject what each can
        alone, and then with their ``comm`` (collective), where rank 0's timings decide for all. ``simulated``: workers
        are whole replicas that take their samples in this process, so partition and fetchers are skipped.
        """
        if self.starts and self.cluster is None:
            model_size.check_workers_fit(self.task, self.plan, self.model)
        chooses_compressor = self.asked.compress == AUTO
        if chooses_compressor and not launched:
            self._choose_compressor(comm)
        if (comm is None or chooses_compressor) and not simulated:
            self._fit()
        if comm is not None:
            self._adopt_fit(comm)
            # Collective, also if only some ranks have asked for threads.
            equal = equalize_threads(self.plan, comm, is_asked=bool(self.asked.threads))
            self.resolved = dataclasses.replace(self.resolved, plan=self.plan if self.asked.threads else equal)
        chooses_engine = self.plan.engine == AUTO
        if (chooses_engine and not launched) or (not chooses_engine and comm is None):
            self.resolved = resolve_engine(
                self.task, self.resolved, self.model, self.splits, resumed=self.resumed, comm=comm
            )

    def _fit(self) -> None:
        """Choose the model's partitioning and the number of loader processes; both may be timed, so they can vary."""
        before = self.resolved
        fit = model_size.fit_without_tensor_axis if self._predicts_on_meta else fit_partitioning
        fitted = fit(before, self.model, self.task, self.splits.train)
        self.partition_notes = fitted.notes[len(before.notes) :]
        kept = read_stored_choice(self.resumed, "fetchers", int)
        self.resolved = resolve_fetchers(
            fitted, self.task, self.splits, kept=kept, machine=collect_machine_environment()
        )
        self._fitted_fields = {
            name: value for name, value in vars(self.plan).items() if value != getattr(before.plan, name)
        }

    def _adopt_fit(self, comm: Communicator) -> None:
        """Replace this rank's choice of partitioning and fetchers by rank 0's, which a resume also uses. Collective."""
        fields, notes = broadcast_value(comm, [self._fitted_fields, list(self.partition_notes)])
        if self.asked.fetchers != AUTO:
            fields = fields | {"fetchers": self.plan.fetchers}
        other_notes = [note for note in self.resolved.notes if note not in self.partition_notes]
        self.partition_notes = tuple(notes)
        plan = dataclasses.replace(self.plan, **fields)
        self.resolved = dataclasses.replace(self.resolved, plan=plan, notes=(*other_notes, *notes))

    def _resolve(self, plan: Plan, task: Task | None = None) -> PlanResolution:
        plan = dataclasses.replace(plan, **self._kept_fields, **self._pass_fields)
        if self.cluster is None:
            return resolve_for_machine(task or self.task, plan, starts=self.starts, **self._model_facts)
        return resolve_for_cluster(self.cluster, task or self.task, plan, **self._model_facts)

    def _choose_compressor(self, comm: Communicator | None) -> None:
        """Resolve ``compress=auto`` to a compressor, or none, based on how long the plan's communication takes.

        That is computed from the links of the cluster, tried on the ranks of ``comm``, or tried here for a moment by
        workers on the plan's transport.
        """
        from manyhands.planning.prediction.auto import compressor_choice

        def with_compressor(compress: str) -> PlanResolution:
            return self._resolve(dataclasses.replace(self.asked, compress=compress))

        kept = _decide_on_first_rank(comm, lambda: read_stored_choice(self.resumed, "compress", str, "none"))
        if kept is not None:
            self.resolved = _add_notes(with_compressor(kept), f"compress=auto: {kept}, as at the beginning of this run")
            return
        plan, cluster, shapes = self.plan, self.cluster, compressor_choice.get_trainable_shapes(self.model)
        size = plan.mesh["data"]
        candidates = compressor_choice.list_allowed_compressors(with_compressor) if size > 1 else []
        strategy = with_compressor(candidates[0]).plan.strategy if candidates else None  # as it is with a compressor
        operations = compressor_choice.list_operations_to_measure(strategy, shapes, size, candidates)
        cost: compressor_choice.OperationCostFn = lambda operation: 0.0  # noqa: E731
        if cluster is not None:
            cost = compressor_choice.make_link_costs(cluster, size)
        elif comm is not None:
            cost = compressor_choice.measure_link_costs_in_worker(comm, operations)
        elif candidates:
            cost = compressor_choice.measure_link_costs(plan.transport, size, plan.threads, plan.timeout_s, operations)
        where = f"on {plan.transport if cluster is None else cluster.name}"

        def choose() -> list[str]:
            adaptive = compressor_choice.find_adaptive_optimizer(self.task, strategy)
            choice = compressor_choice.choose_compressor(
                shapes, size, cost, where, candidates, strategy=strategy, adaptive=adaptive
            )
            return [choice.compress, choice.note]

        compress, note = _decide_on_first_rank(comm, choose)
        self.resolved = _add_notes(with_compressor(compress), note)


def _add_notes(resolution: PlanResolution, *notes: str) -> PlanResolution:
    return dataclasses.replace(resolution, notes=(*resolution.notes, *notes))


def resolve_for_machine(
    task: Task, plan: Plan, *, nodes: int | None = None, starts: bool = True, **known: Any
) -> PlanResolution:
    """Return the plan with every ``auto`` decided for this machine; raise `InvalidPlan` with all problems.

    ``nodes``: decide for a simulated cluster of this many nodes instead. ``starts``, and what is ``known`` about the
    model, are fields of `PlanEnvironment`.
    """
    facts = dataclasses.replace(collect_plan_environment(task, nodes=nodes), starts=starts, **known)
    result = resolve_for_attempt(plan, facts)
    if plan.compress == AUTO:  # what the strategy decides depends on the compressor
        return dataclasses.replace(
            result, plan=dataclasses.replace(result.plan, strategy=parse_strategy(plan.strategy))
        )
    return result


def resolve_for_cluster(cluster: Cluster, task: Task, plan: Plan, **known: Any) -> PlanResolution:
    """Resolve the plan as `resolve_for_machine` does, but for as many nodes of ``cluster`` as its workers fill."""
    on_one_node = resolve_for_machine(task, plan, nodes=1, **known).plan
    return resolve_for_machine(task, plan, nodes=cluster.count_nodes(on_one_node.workers), **known)


def collect_plan_environment(task: Task, *, nodes: int | None = None) -> PlanEnvironment:
    """Collect the properties of ``task`` and this machine that plans are checked against; raise for an invalid task."""
    for name in ("batch_size", "epochs", "steps"):
        if is_int_at_least(value := getattr(task, name), 1):
            check_integer(name, value)  # the upper limit; `Task.check` reports all else
    task.check()
    with wrap_user_errors("loss", task.loss):
        losses.build(task.loss)
    with wrap_user_errors("optimizer", task.optimizer):
        trial = optimizers.build_probe(
            task.optimizer, lambda: model_size.build_for_prediction(task, Plan(), None, runs_here=True)[0]
        )
    with wrap_user_errors("schedule", task.schedule):
        schedules.build(task.schedule, trial, steps=task.steps or 100)
    return dataclasses.replace(
        collect_machine_environment(nodes=nodes),
        elementwise=optimizers.is_elementwise(trial),
        stateless=optimizers.is_stateless(trial),
        optimizer_problem=optimizers.find_gradient_problem(trial),
        clip=task.clip is not None,
        served=is_supported_by_server(trial),
        batch_size=task.batch_size,
        recomputes_layers=isinstance(task.model, str) and task.model.startswith("hf:"),
    )


def resolve_engine(
    task: Task,
    resolution: PlanResolution,
    model: torch.nn.Module,
    splits: Splits,
    *,
    resumed: Path | None = None,
    comm: Communicator | None = None,
) -> PlanResolution:
    """Resolve ``engine=auto`` to the execution engine that `prediction.auto.engine_choice` selects for the model.

    An engine that was requested is only checked. With ``comm``, the first rank decides for all (collective). A run that
    is resumed keeps its engine.
    """
    from manyhands.planning.prediction.auto import engine_choice

    plan = resolution.plan
    if plan.engine == EAGER:
        return resolution
    if plan.engine != AUTO:
        engine_choice.check_engine(task, plan, model, splits)
        return resolution

    def choose() -> list[str]:
        earlier = read_stored_choice(resumed, "engine", str, EAGER)  # runs from before there were engines used eager
        if earlier is None and (note := model_size.explain_slower_engine(task, plan, model, splits)):
            return [EAGER, note]
        if earlier is None:
            choice = engine_choice.choose_engine(model)
            return [choice.engine, choice.note]
        refusal = "" if earlier == EAGER else engine_choice.find_engine_problem(earlier, task, model, splits)
        if refusal:
            return [
                EAGER,
                f"the run began with engine={earlier}, which does not work here ({refusal}): it continues with eager",
            ]
        return [earlier, ""]

    engine, note = _decide_on_first_rank(comm, choose)
    notes = (*resolution.notes, note) if note else resolution.notes
    return dataclasses.replace(resolution, plan=dataclasses.replace(plan, engine=engine), notes=notes)


def _decide_on_first_rank(comm: Communicator | None, decide: Callable[[], Any]) -> Any:
    """Call ``decide`` here, or on the first rank of ``comm`` for all ranks (collective)."""
    return decide() if comm is None else decide_on_rank_zero(comm, decide)


def read_stored_choice(folder: Path | None, name: str, kind: type, default: Any = None) -> Any:
    """Read option ``name`` from the plan of the run in ``folder``: ``default`` if absent, None without a run."""
    if folder is None:
        return None
    try:
        value = files.parse_toml(files.read(folder / "plan.toml"))["plan"].get(name, default)
    except OSError, ValueError, KeyError:
        return None
    return value if isinstance(value, kind) else None


def get_resumed_threads(stored: Mapping[str, Any]) -> int:
    """Return the threads in a run's tables; 0, for the default, if it has moved to a machine with too few cores."""
    cores, plan = cpus.count_usable_cores(), stored.get("plan", {})
    workers, threads = plan.get("workers"), plan.get("threads")
    if not (isinstance(workers, int) and isinstance(threads, int)):
        return 0
    return threads if workers * threads <= cores or stored.get("machine", {}).get("cores") == cores else 0


def log_notes(notes: Sequence[str]) -> None:
    """Log notes for the user: the reason for ``engine=eager`` as information, all others as warnings."""
    from manyhands.planning.prediction.auto.engine_choice import EAGER_NOTE

    for note in notes:
        log.log(logging.INFO if note.startswith(EAGER_NOTE) else logging.WARNING, "%s", note)


def load_prediction_cluster(cluster: Cluster | str | os.PathLike[str] | None) -> tuple[Cluster, bool, tuple[str, ...]]:
    """Return the cluster that a prediction is for, whether it is this machine, and notes.

    None is this machine as `calibrate` measured it; if it was not measured, a laptop's speeds are assumed.
    """
    from manyhands.planning.cluster import Cluster, load
    from manyhands.planning.prediction import calibration

    if cluster is not None:
        given_cluster = cluster if isinstance(cluster, Cluster) else load(cluster)
        return given_cluster, given_cluster.measured is not None, ()
    calibrated = calibration.look_up_calibration()
    if calibrated.cluster is not None:
        return calibrated.cluster, True, ()
    return (
        build_uncalibrated_cluster(),
        True,
        (f"communication times are computed from assumed values: {calibrated.reason}",),
    )


def build_uncalibrated_cluster() -> Cluster:
    """Return a `Cluster` for this machine without a calibration: its real cores and memory, with a laptop's speeds."""
    from manyhands._internal.quantity import Quantity
    from manyhands.planning.cluster import load

    laptop, memory_B = load("laptop"), environment.get_memory_B()
    cores = Quantity(cpus.count_usable_cores(), "count", "the operating system")
    memory = laptop.node.memory if memory_B is None else Quantity(memory_B, "B", "the operating system")
    node = dataclasses.replace(laptop.node, devices=cores, cores=cores, memory=memory)
    return dataclasses.replace(laptop, name="this machine", node=node)

"""Decide every ``auto`` of a plan: for this machine, for the ranks of a launcher, or for a simulated cluster.

`train`, `simulate`, `predict` and `outline` begin with a `Decision`; `search` decides many plans for one model.
"""

from __future__ import annotations

import dataclasses
import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from manyhands._internal import files
from manyhands._internal.host import cpus
from manyhands._internal.number_checks import is_whole, whole
from manyhands.api.common.loader_processes import with_fetchers
from manyhands.api.common.user_objects import built, the_users, with_its_batches
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.shared import Shared
from manyhands.data import Splits
from manyhands.data.stream import Stream
from manyhands.launch import environment
from manyhands.models import losses
from manyhands.optim import optimizers, schedules
from manyhands.optim.update_rules import served
from manyhands.plan import Decided, Facts, Plan, Resolved, resolve, strategy_from
from manyhands.plan.engines import AUTO, EAGER
from manyhands.plan.shares import check_for_stream
from manyhands.task import Task
from manyhands.training.json_collectives import first_decides, from_first
from manyhands.training.partitioning import rehearsed

if TYPE_CHECKING:
    from manyhands.cluster import Cluster

#: One logger for all API functions, so that a study can print a note once instead of once per run.
log = logging.getLogger(__package__)


@dataclass
class Decision:
    """Turns the requested plan, ``asked``, into a decided one in three steps:

        decision = Decision(task, Plan(workers=2))   # what depends on task and machine; raises `InvalidPlan`
        decision.build(data_dir)                     # the user's model and data
        decision.complete()                          # what depends on those
        decision.plan, decision.notes

    ``cluster``: decide for this cluster instead of this machine. ``resumed``: folder of a run that continues, with the
    compressor, engine and fetchers that were chosen when it began. ``starts``: whether the workers will be started.
    """

    task: Task
    asked: Plan
    cluster: Cluster | None = None
    resumed: Path | None = None
    starts: bool = True
    resolved: Resolved = field(init=False)
    #: ``asked`` with its defaults filled in, before anything is timed: what the ranks of a launcher compare.
    request: Decided = field(init=False)
    #: Notes on the partition. Under a launcher, rank 0's replace them.
    partition_notes: tuple[str, ...] = field(default=(), init=False)
    model: torch.nn.Module = field(init=False)
    splits: Splits = field(init=False)
    _of_data: tuple[str, ...] = field(default=(), init=False)  # notes
    _fitted_fields: dict[str, Any] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        self.resolved = self._resolved(self.asked)
        self.request = self.plan

    @property
    def plan(self) -> Decided:
        """The plan, as far as it is decided."""
        return self.resolved.plan

    @property
    def notes(self) -> tuple[str, ...]:
        """What the user should know about the plan."""
        return (*self._of_data, *self.resolved.notes)

    def note(self, text: str) -> None:
        """Add a note for the user."""
        self.resolved = dataclasses.replace(self.resolved, notes=(*self.resolved.notes, text))

    def build(self, data_dir: str | os.PathLike[str] | None) -> None:
        """Build the model and load the data; a `DataLoader` sets the global batch."""
        self.model, self.splits = built(self.task, None if data_dir is None else Path(data_dir))
        if isinstance(self.splits.train, Stream):
            check_for_stream(self.plan)
        task = with_its_batches(self.task, self.splits)
        if task is not self.task:
            self.task = task
            self.resolved = self._resolved(self.asked)
            self._of_data = (f"the global batch is the DataLoader's: {task.batch_size} samples",)

    def complete(self, comm: Communicator | None = None, *, launched: bool = False, simulated: bool = False) -> None:
        """Decide what depends on model and data.

        The ranks of a launcher call it twice: with ``launched`` before they are connected, to reject what each can
        alone, and then with their ``comm`` (collective), where rank 0's timings decide for all. ``simulated``: workers
        are whole replicas that take their samples in this process, so partition and fetchers are skipped.
        """
        chooses_compressor = self.asked.compress == AUTO
        if chooses_compressor and not launched:
            self._choose_compressor(comm)
        if (comm is None or chooses_compressor) and not simulated:
            self._fit()
        if comm is not None:
            self._adopt_fit(comm)
            equal = with_equal_threads(self.plan, comm)  # collective, also if only some ranks have asked for threads
            self.resolved = dataclasses.replace(self.resolved, plan=self.plan if self.asked.threads else equal)
        chooses_engine = self.plan.engine == AUTO
        if (chooses_engine and not launched) or (not chooses_engine and comm is None):
            self.resolved = with_engine(
                self.task, self.resolved, self.model, self.splits, resumed=self.resumed, comm=comm
            )

    def _fit(self) -> None:
        """Fit the partition to the model and the fetchers to the data. Both may be timed, so results can vary."""
        before = self.resolved
        fitted = rehearsed(before, self.model, self.task, self.splits.train)
        self.partition_notes = fitted.notes[len(before.notes) :]
        kept = chosen_before(self.resumed, "fetchers", int)
        self.resolved = with_fetchers(fitted, self.task, self.splits, kept=kept, machine=machine_facts())
        self._fitted_fields = {
            name: value for name, value in vars(self.plan).items() if value != getattr(before.plan, name)
        }

    def _adopt_fit(self, comm: Communicator) -> None:
        """Replace this rank's results of `_fit` by rank 0's, which are also those that a resume finds. Collective."""
        fields, notes = from_first(comm, [self._fitted_fields, list(self.partition_notes)])
        if self.asked.fetchers != AUTO:
            fields = fields | {"fetchers": self.plan.fetchers}
        other_notes = [note for note in self.resolved.notes if note not in self.partition_notes]
        self.partition_notes = tuple(notes)
        plan = dataclasses.replace(self.plan, **fields)
        self.resolved = dataclasses.replace(self.resolved, plan=plan, notes=(*other_notes, *notes))

    def _resolved(self, plan: Plan) -> Resolved:
        if self.cluster is None:
            return resolved(self.task, plan, starts=self.starts)
        return resolved_on(self.cluster, self.task, plan)

    def _choose_compressor(self, comm: Communicator | None) -> None:
        """Decide ``compress=auto`` by how long exchanges take.

        That is computed from the links of the cluster, tried on the ranks of ``comm``, or tried here for a moment by
        workers on the plan's transport.
        """
        from manyhands.prediction.auto import compressor_choice

        def with_compressor(compress: str) -> Resolved:
            return self._resolved(dataclasses.replace(self.asked, compress=compress))

        kept = _decided_once(comm, lambda: chosen_before(self.resumed, "compress", str, "none"))
        if kept is not None:
            self.resolved = with_compressor(kept)
            self.note(f"compress=auto: {kept}, as at the beginning of this run")
            return
        plan, cluster, shapes = self.plan, self.cluster, compressor_choice.shapes_of(self.model)
        size = plan.mesh["data"]
        candidates = compressor_choice.allowed(with_compressor) if size > 1 else []
        strategy = with_compressor(candidates[0]).plan.strategy if candidates else None  # as it is with a compressor
        operations = compressor_choice.operations(strategy, shapes, size, candidates)
        cost: compressor_choice.Price = lambda operation: 0.0  # noqa: E731
        if cluster is not None:
            cost = compressor_choice.priced(cluster, size)
        elif comm is not None:
            cost = compressor_choice.tried(comm, operations)
        elif candidates:
            cost = compressor_choice.probed(plan.transport, size, plan.threads, plan.timeout_s, operations)
        where = f"on {plan.transport if cluster is None else cluster.name}"

        def choose() -> list[str]:
            adaptive = compressor_choice.adaptive(self.task, strategy)
            choice = compressor_choice.choose(
                shapes, size, cost, where, candidates, strategy=strategy, adaptive=adaptive
            )
            return [choice.compress, choice.note]

        compress, note = _decided_once(comm, choose)
        self.resolved = with_compressor(compress)
        self.note(note)


def resolved(task: Task, plan: Plan, *, nodes: int | None = None, starts: bool = True) -> Resolved:
    """Return the plan with every ``auto`` decided for this machine; raise `InvalidPlan` with all problems.

    ``nodes``: decide for a simulated cluster of this many nodes instead. ``starts``: as in `Facts`.
    """
    result = resolve(plan, dataclasses.replace(facts(task, nodes=nodes), starts=starts))
    if plan.compress == AUTO:  # what the strategy decides depends on the compressor
        return dataclasses.replace(result, plan=dataclasses.replace(result.plan, strategy=strategy_from(plan.strategy)))
    return result


def resolved_on(cluster: Cluster, task: Task, plan: Plan) -> Resolved:
    """Resolve the plan as `resolved` does, but for as many nodes of ``cluster`` as its workers fill."""
    on_one_node = resolved(task, plan, nodes=1).plan
    return resolved(task, plan, nodes=cluster.nodes_for(on_one_node.workers))


def facts(task: Task, *, nodes: int | None = None) -> Facts:
    """Collect the properties of ``task`` and this machine that plans are checked against; raise for an invalid task."""
    for name in ("batch_size", "epochs", "steps"):
        if is_whole(value := getattr(task, name), 1):
            whole(name, value)  # the upper limit; `Task.check` reports all else
    task.check()
    with the_users("loss", task.loss):
        losses.build(task.loss)
    with the_users("optimizer", task.optimizer):
        trial = optimizers.trial(task.optimizer, lambda: built(task, None)[0])
    with the_users("schedule", task.schedule):
        schedules.build(task.schedule, trial, steps=task.steps or 100)
    return dataclasses.replace(
        machine_facts(nodes=nodes),
        elementwise=optimizers.is_elementwise(trial),
        stateless=optimizers.is_stateless(trial),
        optimizer_problem=optimizers.gradients_problem(trial),
        clip=task.clip is not None,
        served=served(trial),
        batch_size=task.batch_size,
    )


def machine_facts(*, nodes: int | None = None) -> Facts:
    """Collect the part of `facts` that does not depend on a task."""
    started = environment.launched() if nodes is None else None
    return Facts(
        cores=cpus.cores(),
        gpus=torch.cuda.device_count() if torch.cuda.is_available() else 0,
        shared_memory=Shared.missing() is None,
        launched=started.size if started else None,
        launcher=started.launcher if started else None,
        memory_B=environment.memory_B() if nodes is None else None,
        nodes=nodes,
        host_ranks=started.local_size if started else None,
        host_cores=environment.host_cores(started) if started else None,
    )


def with_equal_threads(plan: Decided, comm: Communicator) -> Decided:
    """Return the plan with the fewest threads that any rank has chosen for its host. Collective.

    The rounding of a sum depends on the number of threads, so replicas could otherwise drift apart.
    """
    threads = torch.zeros(comm.size, dtype=torch.int64)
    threads[comm.rank] = plan.threads
    with comm.counting("control"):
        comm.all_reduce(threads).wait()
    return dataclasses.replace(plan, threads=int(threads.min()))


def with_engine(
    task: Task,
    resolution: Resolved,
    model: torch.nn.Module,
    splits: Splits,
    *,
    resumed: Path | None = None,
    comm: Communicator | None = None,
) -> Resolved:
    """Decide ``engine=auto`` by the rule of `prediction.auto.engine_choice`.

    An engine that was requested is only checked. With ``comm``, the first rank decides for all (collective). A run that
    is resumed keeps its engine.
    """
    from manyhands.prediction.auto import engine_choice

    plan = resolution.plan
    if plan.engine == EAGER:
        return resolution
    if plan.engine != AUTO:
        engine_choice.check(task, plan, model, splits)
        return resolution

    def choose() -> list[str]:
        earlier = chosen_before(resumed, "engine", str, EAGER)  # runs from before there were engines used eager
        if earlier is None:
            choice = engine_choice.choose(model)
            return [choice.engine, choice.note]
        refusal = "" if earlier == EAGER else engine_choice.refusal(earlier, task, model, splits)
        if refusal:
            return [
                EAGER,
                f"the run began with engine={earlier}, which does not work here ({refusal}): it continues with eager",
            ]
        return [earlier, ""]

    engine, note = _decided_once(comm, choose)
    notes = (*resolution.notes, note) if note else resolution.notes
    return dataclasses.replace(resolution, plan=dataclasses.replace(plan, engine=engine), notes=notes)


def _decided_once(comm: Communicator | None, decide: Callable[[], Any]) -> Any:
    """Call ``decide`` here, or on the first rank of ``comm`` for all ranks (collective)."""
    return decide() if comm is None else first_decides(comm, decide)


def chosen_before(folder: Path | None, name: str, kind: type, default: Any = None) -> Any:
    """Read option ``name`` from the plan of the run in ``folder``: ``default`` if absent, None without a run."""
    if folder is None:
        return None
    try:
        value = files.parse_toml(files.read(folder / "plan.toml"))["plan"].get(name, default)
    except (OSError, ValueError, KeyError):
        return None
    return value if isinstance(value, kind) else None


def log_notes(notes: Sequence[str]) -> None:
    """Log notes for the user: a missing native library as information, all others as warnings."""
    from manyhands.prediction.auto.engine_choice import NO_LIBRARY

    for note in notes:
        log.log(logging.INFO if note.startswith(NO_LIBRARY) else logging.WARNING, "%s", note)


def priced_machine(cluster: Cluster | str | os.PathLike[str] | None) -> tuple[Cluster, bool, tuple[str, ...]]:
    """Return the cluster that a prediction is for, whether it is this machine, and notes.

    None is this machine as `calibrate` measured it; if it was not measured, a laptop's speeds are assumed.
    """
    from manyhands.cluster import Cluster, load
    from manyhands.prediction import calibration

    if cluster is not None:
        given_cluster = cluster if isinstance(cluster, Cluster) else load(cluster)
        return given_cluster, given_cluster.measured is not None, ()
    calibrated = calibration.look()
    if calibrated.cluster is not None:
        return calibrated.cluster, True, ()
    return assumed_machine(), True, (f"communication times are computed from assumed values: {calibrated.reason}",)


def assumed_machine() -> Cluster:
    """Return this machine without a calibration: its own cores and memory, at a laptop's speeds."""
    from manyhands.cluster import load
    from manyhands.cluster.quantity import Figure

    laptop, memory_B = load("laptop"), environment.memory_B()
    cores = Figure(cpus.cores(), "count", "the operating system")
    memory = laptop.node.memory if memory_B is None else Figure(memory_B, "B", "the operating system")
    node = dataclasses.replace(laptop.node, devices=cores, cores=cores, memory=memory)
    return dataclasses.replace(laptop, name="this machine", node=node)

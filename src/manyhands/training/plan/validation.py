"""Resolve a plan's ``auto`` options and report all of its problems, before any process starts."""

import dataclasses
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from manyhands._internal import number_checks
from manyhands._internal.grammar import parse_call
from manyhands._internal.host.identity import has_default_workers
from manyhands._internal.number_checks import format_integer, is_int_at_least, is_positive
from manyhands.communication import get_transport, transports
from manyhands.communication.topology import Mesh
from manyhands.engine import engines
from manyhands.errors import BadInput, InvalidPlan, UnknownName
from manyhands.parallel.interfaces import PlanContext, Strategy
from manyhands.parallel.partitions.pipeline.options import DEFAULT_MICRO_BATCHES_PER_RANK, choose_host_schedule
from manyhands.parallel.strategies import strategies
from manyhands.parallel.strategies.common.compressed import CompressibleStrategy
from manyhands.parallel.strategies.common.gpu_step import can_guard
from manyhands.training.plan.context import (
    ALLOCATORS,
    BUFFER_POLICIES,
    DEVICES,
    PRECISIONS,
    PlanEnvironment,
    ProblemList,
)
from manyhands.training.plan.description import Plan, ResolvedPlan, parse_strategy
from manyhands.training.plan.engines import AUTO, choose_plan_engine, find_engine_class_error
from manyhands.training.plan.partitioning import apply_shard_option, build_cut, check_cuts
from manyhands.training.plan.placement import choose_device, choose_mesh, choose_transport, choose_worker_count
from manyhands.training.plan.shares import check_shares, choose_shares, parse_proportions

WORKER_STATISTICS = "worker"
#: ``auto`` is ``global``, except in a plan that does not allow that.
BATCH_NORM_CHOICES = (WORKER_STATISTICS, "global", AUTO)


@dataclass(frozen=True)
class PlanResolution:
    """A plan with its ``auto`` options resolved, the context it was validated in, and notes for the user."""

    plan: ResolvedPlan
    setting: PlanContext
    notes: tuple[str, ...] = field(default=())


def resolve(plan: Plan, facts: PlanEnvironment) -> PlanResolution:
    """Validate a plan and choose values for its ``auto`` options. Raise `InvalidPlan` with *all* problems, or
    `UnknownName` if a wrong name is the only one.

    ``engine=auto`` stays if there is a choice, because the choice depends on the model.
    """
    _check_limits(plan, facts)
    problems = ProblemList()
    notes: list[str] = []
    workers = choose_worker_count(plan, facts, problems)
    unknown = _check_names(plan, problems)
    device = choose_device(plan, facts, workers, problems, notes)
    transport = choose_transport(plan, facts, workers, device, problems, notes)
    kind = get_transport(transport)
    mesh = choose_mesh(plan, workers, problems)
    _check_options(plan, problems)
    if facts.optimizer_problem is not None:
        problems.append(facts.optimizer_problem)
    replicas = mesh["data"]
    setting = PlanContext(
        workers=replicas,
        transport=transport,
        shares_memory=kind.shares_memory and facts.nodes in (None, 1),
        elementwise=facts.elementwise,
        stateless=facts.stateless,
        clip=facts.clip,
        served=facts.served,
        one_sided=kind.one_sided or facts.nodes is not None,
    )
    strategy = _apply_compressor(plan, apply_shard_option(plan, problems), device, problems)
    problems.extend(strategy.problems(setting))
    check_cuts(plan, mesh, setting, strategy, problems, recomputes_layers=facts.recomputes_layers)
    check_shares(plan, mesh, strategy, device, problems)
    _check_precision(plan, mesh, strategy, setting, device, problems)
    engine = choose_plan_engine(plan, mesh, device, facts, problems)
    batch_norm = "" if problems else choose_batch_norm(plan, mesh, strategy, facts, problems)
    if len(problems) == len(unknown) == 1:
        raise unknown[0]
    if problems:
        raise InvalidPlan(problems)
    threads = plan.threads or facts.cores_per_worker(workers)
    equally = not strategy.uses_whole_batch and not parse_proportions(plan.shares)
    notes += _iter_plan_notes(facts, workers, threads, replicas, equally=equally)
    choices: dict[str, Any] = {
        "strategy": strategy.resolve(setting),
        "mesh": mesh,
        "workers": workers,
        "threads": threads,
        "transport": transport,
        "device": device,
        "micro_batches": build_cut(plan, mesh).micro_batches,
        "engine": engine,
        "batch_norm": batch_norm,
        "shares": choose_shares(plan, mesh, strategy, facts),
    }
    is_plain_pipeline = mesh["pipeline"] > 1 and plan.pipeline is None and not strategy.updates_during_passes
    if is_plain_pipeline and facts.has_several_hosts and device == "cpu":
        choices["pipeline"] = choose_host_schedule(mesh["pipeline"])
    return PlanResolution(ResolvedPlan(**vars(plan) | choices), setting, tuple(notes))


def _check_limits(plan: Plan, facts: PlanEnvironment) -> None:
    """Reject oversized counts, such as of workers, first: the other checks take time and memory that grow with them."""
    mesh = plan.mesh if isinstance(plan.mesh, Mesh) else Mesh()
    workers = plan.workers if isinstance(plan.workers, int) else mesh.size
    problems = ProblemList()
    for name, value, limit in (
        ("workers", plan.workers, number_checks.MAX_WORKERS),
        ("mesh size", mesh.size, number_checks.MAX_WORKERS),
        ("mesh axes", len(mesh.axes), number_checks.MAX_DEPTH),
        (
            "servers",
            parse_strategy(plan.strategy).count_server_ranks(in_memory=False),
            max(number_checks.MAX_SERVERS, workers),
        ),
        ("threads", plan.threads, number_checks.MAX_THREADS),
        ("fetchers", plan.fetchers, number_checks.MAX_THREADS),
        ("micro_batches", plan.micro_batches, number_checks.MAX_MICRO_BATCHES),
        ("pipeline stages × micro_batches", _count_passes(plan, mesh["pipeline"]), number_checks.MAX_PIPELINE_PASSES),
        ("batch_size", facts.batch_size, number_checks.MAX_BATCH_SIZE),
    ):
        if isinstance(value, int) and value > limit:
            problems.add(f"{name}={format_integer(value)}", f"the limit is {limit:,}.", "Use a smaller number.")
    if problems:
        raise InvalidPlan(problems)


def _count_passes(plan: Plan, ranks: int) -> int:
    """Return the number of forward passes per step (stages × micro-batches) in a pipeline; 0 if there is none."""
    if ranks == 1:
        return 0
    chunks = parse_call(plan.pipeline, kind="pipeline").kwargs.get("chunks") if plan.pipeline else None
    stages = ranks * chunks if isinstance(chunks, int) else ranks
    return stages * (
        plan.micro_batches if isinstance(plan.micro_batches, int) else DEFAULT_MICRO_BATCHES_PER_RANK * ranks
    )


def _iter_plan_notes(
    facts: PlanEnvironment, workers: int, threads: int, replicas: int, *, equally: bool
) -> Iterator[str]:
    """Yield notes about settings that work worse than the user may expect; ``equally``: batches are split evenly."""
    if not facts.elementwise and workers > 1:
        yield "the optimizer needs whole tensors, so every worker updates all parameters and holds all optimizer state"
    holders = "workers" if replicas == workers else "replicas of the model"
    if facts.batch_size < replicas and equally:
        yield (
            f"a batch of {facts.batch_size} over {replicas} {holders} leaves {replicas - facts.batch_size} of them "
            "idle in every step"
        )
    elif facts.batch_size % replicas and equally:
        yield (
            f"a batch of {facts.batch_size} cannot be divided equally among {replicas} {holders}: their shares differ "
            "by one sample, and are weighted by their size"
        )
    cores = max(facts.cores, facts.physical_cores)
    if workers * threads > cores and facts.launched is None and facts.nodes is None:
        yield f"{workers} workers × {threads} threads on {cores} cores: right, but not faster"


def _apply_compressor(plan: Plan, strategy: Strategy, device: str, problems: ProblemList) -> Strategy:
    """Return the strategy with the compressor that the plan's ``compress`` names."""
    options = {f.name for f in dataclasses.fields(strategy)}
    compress = plan.compress or strategy.compressor_spec
    option = f"compress={compress}"
    if compress == "none":
        return strategy
    if "compress" not in options and compress != AUTO:
        compressing_names = [name for name in strategies if issubclass(strategies.load(name), CompressibleStrategy)]
        fix = f"Use {', '.join(compressing_names)}, or leave compress out."
        problems.add(f"{option} with {strategy}", strategy.no_compression_reason, fix)
        return strategy
    if device == "cuda" and compress != AUTO:
        problems.add(
            f"{option} on cuda", "vectors are compressed in host memory.", "Use device=cpu, or leave compress out."
        )
    if strategy.compressor_spec not in ("none", compress):
        problems.add(f"{option} with {strategy}", "they contradict each other.", "Give only one of them.")
        return strategy
    if compress == AUTO:
        return strategy
    try:
        return dataclasses.replace(strategy, **{"compress": compress})
    except ValueError as e:  # another of the strategy's options excludes it
        problems.add(f"{option} with {strategy}", f"{e}.", "Change that option, or leave compress out.")
        return strategy


def _check_precision(
    plan: Plan, mesh: Mesh, strategy: Strategy, setting: PlanContext, device: str, problems: ProblemList
) -> None:
    named = plan.tensor is not None or plan.pipeline is not None or is_int_at_least(plan.shard, 2)
    is_partitioned = named or any(mesh[axis] > 1 for axis in mesh if axis != "data")
    if plan.precision == "flexpoint" and (is_partitioned or not strategy.identical):
        problems.add(
            f"precision='flexpoint' with strategy={strategy.name} on {mesh}",
            "between two steps, every worker rounds whole weight tensors, and all workers have to round identically.",
            "Use strategy=synchronous and a mesh with only a data axis, or precision=float32.",
        )
    elif plan.precision in ("float16", "tf32") and device != "cuda":
        fix = "Use device=cuda, or one of float32, bfloat16."
        problems.add(f"precision={plan.precision!r} on {device}", "this precision is for GPUs.", fix)
    elif plan.precision == "float16":
        resolved = strategy.resolve(setting)
        if is_partitioned or not can_guard(resolved, mesh["data"]):
            problems.add(
                f"precision='float16' with strategy={resolved} on {mesh}",
                "all workers have to use the same loss scale, so each needs the whole mean gradient in every step.",
                "Use strategy=synchronous with shard=0 and a mesh with only a data axis, or precision=bfloat16.",
            )


def _check_names(plan: Plan, problems: ProblemList) -> list[UnknownName]:
    unknown = []
    for kind, name, choices in (
        ("device", plan.device, DEVICES),
        ("transport", plan.transport, (*transports, "auto")),
        ("engine", plan.engine, (*engines, AUTO)),
    ):
        if name in choices:
            continue
        if kind == "transport" and ":" in str(name):  # a user's own class
            try:
                get_transport(name)
            except BadInput as e:
                problems.add(f"transport={name}", str(e), "E.g. transport=auto.")
        elif kind == "engine" and isinstance(name, str) and ":" in name:  # type: ignore[redundant-expr]
            if (error := find_engine_class_error(name)) is not None:
                problems.add(f"engine={name!r}", error, "E.g. engine=auto.")
        else:
            also = "Name your own as my_pkg.module:Name." if kind == "engine" else ""
            unknown.append(UnknownName(kind, str(name), choices, also=also))
            problems.add(f"{kind}={name!r}", str(unknown[-1]), f"E.g. {kind}=auto.")
    return unknown


def _check_options(plan: Plan, problems: ProblemList) -> None:
    """Append a problem for each numeric or enumerated plan option that has an invalid value."""

    def check(name: str, valid: bool, rule: str, example: object) -> None:
        if not valid:
            problems.add(f"{name}={getattr(plan, name)!r}", rule, f"E.g. {name}={example!r}.")

    for name, at_least in (("micro_batches", 1), ("threads", 0)):
        value = getattr(plan, name)
        check(
            name,
            value is None or is_int_at_least(value, at_least),
            f"{name} is an integer of at least {at_least}.",
            at_least + 1,
        )
    check(
        "fetchers",
        plan.fetchers == "auto" or is_int_at_least(plan.fetchers, 0),
        "it is auto or an integer of at least 0.",
        2,
    )
    check("timeout_s", is_positive(plan.timeout_s), "a deadline is a positive number of seconds.", 60)
    for name, choices in (
        ("buffers", BUFFER_POLICIES),
        ("precision", PRECISIONS),
        ("allocator", ALLOCATORS),
        ("batch_norm", BATCH_NORM_CHOICES),
    ):
        check(name, getattr(plan, name) in choices, f"{name} is one of {', '.join(choices)}.", choices[0])


def get_default_batch_norm() -> str:
    """Return the option of a command or script that names none: ``auto`` if the hardware has decided its workers."""
    return AUTO if has_default_workers() else WORKER_STATISTICS


def choose_batch_norm(plan: Plan, mesh: Mesh, strategy: Strategy, facts: PlanEnvironment, problems: ProblemList) -> str:
    """Return the option of an otherwise valid plan, or ``worker`` if its workers cannot share statistics."""
    if plan.batch_norm == WORKER_STATISTICS or strategy.uses_whole_batch:
        return WORKER_STATISTICS
    if not strategy.averages_gradients or build_cut(plan, mesh, strategy).is_partitioned:
        rule = "all workers have to run the whole model at the same time."
        fix = "Use strategy=synchronous on a mesh with only a data axis, with shard=0 or 1."
    elif plan.engine not in (AUTO, "eager", "native", "graph"):
        rule, fix = f"engine={plan.engine} cannot exchange statistics within a step.", "Use engine=auto."
    elif facts.nodes is not None:
        rule, fix = "simulated workers do not exchange statistics.", "Use batch_norm=worker."
    else:
        return plan.batch_norm
    if plan.batch_norm != AUTO:
        problems.add(f"batch_norm={plan.batch_norm}", rule, fix)
    return WORKER_STATISTICS

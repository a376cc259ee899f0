"""Build and validate a plan's `Cut`: how the model is partitioned among the workers.

The data axis of a partitioned model supports synchronous, local, diloco, elastic, gossip, push_sum, parallel_sgd,
replica_average and slice_update. With only a pipeline, asynchronous, downpour and ssp work too, on the transports
shared, threads and mpi.
"""

from manyhands._internal.factories import call_factory
from manyhands._internal.number_checks import is_int_at_least
from manyhands._internal.registry import import_object
from manyhands.communication.topology import Mesh
from manyhands.parallel.interfaces import PlanContext, Strategy
from manyhands.parallel.partitions import SHARDED, partitions
from manyhands.parallel.partitions.cut import Cut, CutOptions
from manyhands.parallel.partitions.tensor import parse_scheme, schemes
from manyhands.training.plan.context import ProblemList
from manyhands.training.plan.description import Plan, parse_strategy


def build_cut(plan: Plan, mesh: Mesh | None = None, strategy: Strategy | None = None) -> Cut:
    """Build the plan's model partitioning (`Cut`); pass ``mesh`` and ``strategy`` if the plan is not resolved yet."""
    if mesh is None:
        assert isinstance(plan.mesh, Mesh)
        mesh = plan.mesh
    strategy = strategy or parse_strategy(plan.strategy)
    # Stage 1 is implemented by the strategy, and an invalid value is reported by `apply_shard_option`.
    shard = plan.shard if plan.shard is not None and is_int_at_least(plan.shard, 2) else 0
    request = CutOptions(
        strategy,
        mesh,
        tensor=plan.tensor,
        pipeline=plan.pipeline,
        shard=shard,
        micro_batches=plan.micro_batches,
        recompute=plan.recompute,
        engine="eager" if plan.engine == "auto" else plan.engine,
    )
    scheme = None if strategy.cut else parse_scheme(plan.tensor)
    if scheme is not None and (scheme.name in schemes or ":" in scheme.name):
        scheme_class = schemes.load(scheme.name)
        if isinstance(scheme_class, type) and issubclass(scheme_class, Cut):  # others are functions that split layers
            cut_scheme: Cut = call_factory(
                schemes.kind, scheme.name, scheme_class, (request, *scheme.args), scheme.kwargs
            )
            return cut_scheme
    by_axis = partitions[next((axis for axis in ("pipeline", "tensor") if mesh[axis] > 1), "data")]
    path = strategy.cut or (SHARDED if request.shard and mesh.size > 1 else by_axis)
    cut: type[Cut] = import_object(path, kind="cut")
    return cut(request)


def check_cuts(
    plan: Plan,
    mesh: Mesh,
    setting: PlanContext,
    strategy: Strategy,
    problems: ProblemList,
    *,
    recomputes_layers: bool = False,
) -> None:
    """Append to ``problems`` what the plan's model partitioning does not support, and options for a
    missing mesh axis.
    """
    cut = build_cut(plan, mesh, strategy)
    needs_stages = plan.recompute and (cut.is_partitioned or not recomputes_layers)
    for name, value, axis, rule in (
        ("tensor", plan.tensor, cut.axis, "the model is split among the ranks of the mesh's tensor axis."),
        ("pipeline", plan.pipeline, "pipeline", "the stages run on the ranks of the mesh's pipeline axis."),
        ("recompute", needs_stages, "pipeline", "it needs a pipeline axis, or an hf: model that is not partitioned."),
    ):
        if value and axis != "data" and mesh[axis] == 1:
            fix = f"Add this axis, e.g. mesh={axis}=2 (--mesh {axis}=2), or leave {name} out."
            problems.add(f"{name}={value!r} on {mesh}", rule, fix)
    problems.extend(cut.find_problems(setting))


def apply_shard_option(plan: Plan, problems: ProblemList) -> Strategy:
    """Return the strategy with optimizer state sharded as ``plan.shard`` requests; append errors to ``problems``."""
    strategy = plan.strategy
    assert isinstance(strategy, Strategy)
    if plan.shard is None:
        return strategy
    if not is_int_at_least(plan.shard, 0) or plan.shard > 3:
        rule = "0 divides nothing among workers, 1 optimizer state, 2 also gradients, 3 also parameters."
        problems.add(f"shard={plan.shard!r}", rule, "Use shard=1, 2 or 3.")
        return strategy
    changed = strategy.with_sharded_state(plan.shard > 0)
    if changed is not None:
        if strategy == strategy.with_sharded_state(plan.shard == 0):
            problems.add(f"shard={plan.shard} with {strategy}", "they contradict each other.", "Give only one of them.")
        return changed
    if strategy.parameters == "common":
        rule = f"every worker of {strategy.name} updates a slice, so optimizer state is always divided."
        problems.add(f"shard={plan.shard} with {strategy}", rule, "Leave shard out.")
    elif plan.shard:
        problems.add(
            f"shard={plan.shard} with {strategy}",
            "only the synchronous strategy can divide optimizer state."
            if plan.shard == 1
            else "workers that divide gradients or parameters have to exchange them in every step.",
            "Use strategy=synchronous.",
        )
    return strategy

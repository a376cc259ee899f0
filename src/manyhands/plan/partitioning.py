"""Cuts: how a plan splits the model among workers, and what that excludes."""

from __future__ import annotations

from manyhands._internal.factories import call
from manyhands._internal.number_checks import is_whole
from manyhands._internal.registry import import_object
from manyhands.communication.topology import Mesh
from manyhands.errors import Problem
from manyhands.interfaces import Setting, Strategy
from manyhands.parallelism import SHARDED, partitions
from manyhands.parallelism.cut import Asked, Cut
from manyhands.parallelism.tensor import scheme_of, schemes
from manyhands.plan.description import Plan, strategy_from


def cut_of(plan: Plan, mesh: Mesh | None = None, strategy: Strategy | None = None) -> Cut:
    """Return the plan's cut; ``mesh`` and ``strategy`` replace the plan's where those are not decided yet."""
    if mesh is None:
        assert isinstance(plan.mesh, Mesh)
        mesh = plan.mesh
    strategy = strategy or strategy_from(plan.strategy)
    asked = Asked(
        strategy,
        mesh,
        tensor=plan.tensor,
        pipeline=plan.pipeline,
        shard=plan.shard or 0 if is_whole(plan.shard, 2) else 0,
        micro_batches=plan.micro_batches,
        recompute=plan.recompute,
        engine="eager" if plan.engine == "auto" else plan.engine,
    )
    scheme = None if strategy.cut else scheme_of(plan.tensor)
    if scheme is not None and (scheme.name in schemes or ":" in scheme.name):
        scheme_class = schemes.load(scheme.name)
        if isinstance(scheme_class, type) and issubclass(scheme_class, Cut):  # others are functions that split layers
            cut_scheme: Cut = call(schemes.kind, scheme.name, scheme_class, (asked, *scheme.args), scheme.kwargs)
            return cut_scheme
    by_axis = partitions[next((axis for axis in ("pipeline", "tensor") if mesh[axis] > 1), "data")]
    path = strategy.cut or (SHARDED if asked.shard and mesh.size > 1 else by_axis)
    cut: type[Cut] = import_object(path, kind="cut")
    return cut(asked)


def check_cuts(plan: Plan, mesh: Mesh, setting: Setting, strategy: Strategy, found: list[Problem]) -> None:
    """Add to ``found`` what does not work with this cut, and options for an axis that the mesh does not have."""
    cut = cut_of(plan, mesh, strategy)
    for name, value, axis, rule in (
        ("tensor", plan.tensor, cut.axis, "the model is split among the ranks of the mesh's tensor axis."),
        ("pipeline", plan.pipeline, "pipeline", "the stages run on the ranks of the mesh's pipeline axis."),
        ("recompute", plan.recompute, "pipeline", "the stages run on the ranks of the mesh's pipeline axis."),
    ):
        if value and axis != "data" and mesh[axis] == 1:
            cure = f"Add this axis, e.g. mesh={axis}=2 (--mesh {axis}=2), or leave {name} out."
            found.append(Problem(f"{name}={value!r} on {mesh}", rule, cure))
    found.extend(cut.problems(setting))


def sharded(plan: Plan, found: list[Problem]) -> Strategy:
    """Return the strategy, with optimizer state shared as the plan's ``shard`` says; problems go to ``found``."""
    strategy = plan.strategy
    assert isinstance(strategy, Strategy)
    if plan.shard is None:
        return strategy
    if not is_whole(plan.shard, 0) or plan.shard > 3:
        rule = "0 divides nothing among workers, 1 optimizer state, 2 also gradients, 3 also parameters."
        found.append(Problem(f"shard={plan.shard!r}", rule, "Use shard=1, 2 or 3."))
        return strategy
    changed = strategy.with_state_shared(plan.shard > 0)
    if changed is not None:
        if strategy == strategy.with_state_shared(plan.shard == 0):
            found.append(
                Problem(f"shard={plan.shard} with {strategy}", "they contradict each other.", "Give only one of them.")
            )
        return changed
    if strategy.parameters == "common":
        rule = f"every worker of {strategy.name} updates a slice, so optimizer state is always divided."
        found.append(Problem(f"shard={plan.shard} with {strategy}", rule, "Leave shard out."))
    elif plan.shard:
        found.append(
            Problem(
                f"shard={plan.shard} with {strategy}",
                "only the synchronous strategy can divide optimizer state."
                if plan.shard == 1
                else "workers that divide gradients or parameters have to exchange them in every step.",
                "Use strategy=synchronous.",
            )
        )
    return strategy

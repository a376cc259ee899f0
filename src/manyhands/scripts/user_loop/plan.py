"""Resolve the plan for a user's loop, and reject options that only `mh.train` supports."""

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from manyhands.communication import get_transport
from manyhands.errors import InvalidPlan, Problem, UnknownName
from manyhands.training.plan import Plan, PlanEnvironment, ResolvedPlan, parse_strategy
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.plan.shares import EQUAL_SHARES, parse_proportions
from manyhands.training.remaining_ranks import resolve_for_attempt

#: The deadline of a wait, as in torch.distributed: worker 0 may evaluate or download alone for a long time. A worker
#: that fails or leaves is noticed without it.
DEFAULT_TIMEOUT_S = 1800.0

_USE_TRAIN_HINT = "Use mh.train (manyhands train), whose loop does this."


def get_changed_options(plan: Plan) -> dict[str, Any]:
    """Return the options in which ``plan`` differs from the default."""
    default = vars(Plan())
    return {name: value for name, value in vars(plan).items() if value != default[name]}


def resolve_loop_plan(options: Mapping[str, Any], facts: PlanEnvironment) -> ResolvedPlan:
    """Build and resolve a plan, validating all that does not depend on the optimizer. Raises `BadInput`."""
    names = [field.name for field in dataclasses.fields(Plan)]
    for name in options.keys() - names:
        raise UnknownName("option of a plan", name, names)
    plan = Plan(**{"timeout_s": DEFAULT_TIMEOUT_S, **options})
    if plan.workers == 1 and parse_proportions(plan.shares):  # a script for several workers also runs by itself
        plan = dataclasses.replace(plan, shares=EQUAL_SHARES)
    strategy = parse_strategy(plan.strategy)
    if strategy.user_loop_unsupported_reason:
        raise InvalidPlan(
            [Problem(f"{strategy} in a user's loop", strategy.user_loop_unsupported_reason, _USE_TRAIN_HINT)]
        )
    if plan.shard is None and strategy != strategy.with_sharded_state(True):
        # Unless it is asked for, the update is not divided: the loop then sees whole gradients and optimizer state.
        plan = dataclasses.replace(plan, strategy=strategy.with_sharded_state(False) or strategy)
    decided = resolve_for_attempt(plan, dataclasses.replace(facts, stateless=True)).plan
    if problems := list(_find_problems(decided)):
        raise InvalidPlan(problems)
    return decided


def _find_problems(plan: ResolvedPlan) -> Iterator[Problem]:
    def make_problem(option: str, rule: str, fix: str) -> Problem:
        return Problem(f"{option}={getattr(plan, option)} in a user's loop", rule, fix)

    cut = build_cut(plan)
    if cut.user_loop_unsupported_reason:
        yield Problem(f"{cut} in a user's loop", cut.user_loop_unsupported_reason, _USE_TRAIN_HINT)
    elif cut.is_partitioned and not plan.strategy.aggregates_gradients:
        yield make_problem(
            "strategy", "workers that hold parts of a model synchronize in each of its calls.", _USE_TRAIN_HINT
        )
    if not get_transport(plan.transport).has_process_per_worker():
        yield make_problem("transport", "every worker runs the script in a process of its own.", "Use transport=auto.")
    if plan.precision != "float32":
        yield make_problem(
            "precision", "the loop decides how it computes.", "Use `with torch.autocast(…):` in the loop."
        )
    if plan.fetchers != "auto":
        yield make_problem("fetchers", "the loop's own loader fetches samples.", "Give the DataLoader num_workers.")
    if plan.compress == "auto":
        yield make_problem(
            "compress", "the choice is made before the model exists.", "Name a scheme, e.g. compress=int8."
        )
    if plan.engine not in ("auto", "eager", "native", "graph", "compiled"):
        yield make_problem("engine", "such an engine computes the loss, too.", _USE_TRAIN_HINT)

"""Resolve the plan for a user's loop, and reject options that only `mh.train` supports."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from manyhands.communication import transport_named
from manyhands.errors import InvalidPlan, Problem, UnknownName
from manyhands.plan import Decided, Facts, Plan, resolve, strategy_from
from manyhands.plan.partitioning import cut_of
from manyhands.plan.shares import EQUAL

#: The deadline of a wait, as in torch.distributed: worker 0 may evaluate or download alone for a long time. A worker
#: that fails or leaves is noticed without it.
TIMEOUT_S = 1800.0

_USE_TRAIN = "Use mh.train (manyhands train), whose loop does this."


def options_of(plan: Plan) -> dict[str, Any]:
    """Return the options in which ``plan`` differs from the default."""
    default = vars(Plan())
    return {name: value for name, value in vars(plan).items() if value != default[name]}


def decide(options: Mapping[str, Any], facts: Facts) -> Decided:
    """Build and resolve a plan, validating all that does not depend on the optimizer. Raises `BadInput`."""
    names = [field.name for field in dataclasses.fields(Plan)]
    for name in options.keys() - names:
        raise UnknownName("option of a plan", name, names)
    plan = Plan(**{"timeout_s": TIMEOUT_S, **options})
    strategy = strategy_from(plan.strategy)
    if strategy.needs_the_loop:
        raise InvalidPlan([Problem(f"{strategy} in a user's loop", strategy.needs_the_loop, _USE_TRAIN)])
    if plan.shard is None and strategy != strategy.with_state_shared(True):
        # Unless it is asked for, the update is not divided: the loop then sees whole gradients and optimizer state.
        plan = dataclasses.replace(plan, strategy=strategy.with_state_shared(False) or strategy)
    decided = resolve(plan, dataclasses.replace(facts, stateless=True)).plan
    if problems := list(_problems(decided)):
        raise InvalidPlan(problems)
    return decided


def _problems(plan: Decided) -> Iterator[Problem]:
    def make_problem(option: str, rule: str, fix: str) -> Problem:
        return Problem(f"{option}={getattr(plan, option)} in a user's loop", rule, fix)

    cut = cut_of(plan)
    if cut.needs_the_loop:
        yield Problem(f"{cut} in a user's loop", cut.needs_the_loop, _USE_TRAIN)
    elif cut.divides and not plan.strategy.joins_gradients:
        yield make_problem(
            "strategy", "workers that hold parts of a model synchronize in each of its calls.", _USE_TRAIN
        )
    if not transport_named(plan.transport).own_process():
        yield make_problem("transport", "every worker runs the script in a process of its own.", "Use transport=auto.")
    if plan.precision != "float32":
        yield make_problem(
            "precision", "the loop decides how it computes.", "Use `with torch.autocast(…):` in the loop."
        )
    if plan.fetchers != "auto":
        yield make_problem("fetchers", "the loop's own loader fetches samples.", "Give the DataLoader num_workers.")
    if plan.shares != EQUAL:
        yield make_problem("shares", "the loop's loaders divide every batch equally.", _USE_TRAIN)
    if plan.compress == "auto":
        yield make_problem(
            "compress", "the choice is made before the model exists.", "Name a scheme, e.g. compress=int8."
        )
    if plan.engine not in ("auto", "eager", "native", "compiled"):
        yield make_problem("engine", "such an engine computes the loss, too.", _USE_TRAIN)

"""Hooks through which a strategy checks and completes a plan before any worker starts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from manyhands._internal.renamed import keep_old_names
from manyhands.errors import Problem


@dataclass(frozen=True)
class PlanContext:
    """The facts about a plan that a strategy may check before any worker starts."""

    workers: int  # replicas of the model, each with batches of its own
    transport: str
    shares_memory: bool
    elementwise: bool  # the optimizer updates element by element, so that an update may be split anywhere
    stateless: bool  # the optimizer keeps no state between steps (plain SGD)
    clip: bool = False  # gradients are clipped by their global norm
    served: bool = True  # a parameter server can apply the optimizer
    one_sided: bool = False  # workers can access each other's memory

    @property
    def servers_in_memory(self) -> bool:
        """Whether workers access server shards directly, in shared memory or MPI windows, so no server ranks are
        needed.
        """
        return self.shares_memory or self.one_sided


@keep_old_names(after_warm_up="split_warmup", with_state_shared="with_sharded_state")
class PlanHooks:
    """A strategy's hooks to validate and complete a plan. By default it accepts every plan, has no options to resolve
    and does not claim to equal single-worker training.
    """

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Return the reasons why the strategy cannot run in this setting; the plan is rejected with these messages."""
        return []

    def exact(self, setting: PlanContext) -> bool:
        """Return whether N workers equal one worker on the combined batch, up to the order of summation."""
        return False

    def resolve(self, setting: PlanContext) -> Self:
        """Return this strategy with every ``auto`` option resolved."""
        return self

    def with_sharded_state(self, shared: bool) -> Self | None:
        """Return this strategy with its optimizer state sharded or replicated; None if it offers no such choice."""
        return None

    def split_warmup(self) -> tuple[int, Self]:
        """Return the number of warm-up steps, which all end with an exchange, and the strategy of the later steps."""
        return 0, self

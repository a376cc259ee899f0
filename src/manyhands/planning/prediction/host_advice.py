"""The advice on hosts that predictions and rankings carry. `hosts.advice` decides it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from manyhands.planning.cluster import Cluster
from manyhands.training.plan import ResolvedPlan


@dataclass(frozen=True)
class HostAdvice:
    """The answer to whether several hosts pay; `str` gives it in one line.

    hosts          the workers on each advised host; one entry means: stay on that machine
    plan           the advised plan; None if there is none that works
    gain           how many times as fast as one machine the best plan on several hosts is, also if it is not advised;
                   None if one of the two is missing
    cluster        all hosts, with their speeds at this task and their links
    alone_step_s   the mean step of each host's best plan of its own
    """

    sentence: str
    hosts: Mapping[str, int]
    plan: ResolvedPlan | None
    gain: float | None
    cluster: Cluster
    alone_step_s: Mapping[str, float]

    def __str__(self) -> str:
        return self.sentence

    def as_dict(self) -> dict[str, Any]:
        """Return the advice and its measurements as JSON-compatible values."""
        return {
            "sentence": self.sentence,
            "hosts": dict(self.hosts),
            "plan": None if self.plan is None else self.plan.as_table(),
            "gain": self.gain,
            "alone_step_s": dict(self.alone_step_s),
            **self.cluster.describe_hosts(),
        }

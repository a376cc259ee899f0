"""The interface of all rules: n workers' vectors in, one vector out.

    x = A(x_1, …, x_n),   at most f of the x_p arbitrary

Rules work on vectors of any kind, and know neither workers nor transports. They can be used wherever there is a row for
each worker (`RobustWorker`, a server). Every vector has the same weight: the number of samples behind it is a claim of
its sender, who may be faulty.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Self

from torch import Tensor

from manyhands._internal.factories import build_from_spec
from manyhands._internal.grammar import format_description
from manyhands._internal.registry import Reference, get_registry_name
from manyhands._internal.renamed import keep_old_names
from manyhands.errors import Problem
from manyhands.interfaces import is_finite
from manyhands.strategies.common.option_checks import check_integer_option
from manyhands.strategies.robust import aggregations


@keep_old_names(bears="count_tolerated", fewest="min_vectors", needs="requirement")
@dataclass(frozen=True)
class Aggregation(ABC):
    """A rule that combines the workers' vectors into one. It is stateless, comparable, and its `str` can be parsed
    back.
    """

    name: ClassVar[str]
    paper: ClassVar[Reference]
    #: The condition behind `min_vectors`, for messages.
    requirement: ClassVar[str] = "n ≥ 1"

    def __str__(self) -> str:
        return format_description(get_registry_name(self), self)

    @property
    def min_vectors(self) -> int:
        """How many vectors the rule needs for its guarantee."""
        return 1

    @abstractmethod
    def count_tolerated(self, vectors: int) -> int:
        """Return how many of ``vectors`` may be arbitrary without moving the result away from the others."""

    def without(self, failed: int) -> Self:
        """Return the same rule for the remaining vectors, after ``failed`` arbitrary ones have been detected and left
        out.
        """
        return self

    @abstractmethod
    def combine(self, parts: Sequence[Tensor]) -> list[Tensor]:
        """Combine vectors part by part: from ``(n, numel)``, with vector p in row p, to ``(numel,)``."""


@dataclass(frozen=True)
class BoundedFaultAggregation(Aggregation):
    """A rule that tolerates ``f`` arbitrary vectors."""

    f: int = 1

    def __post_init__(self) -> None:
        check_integer_option("f", self.f, 0, "the workers whose vectors may be arbitrary")

    def count_tolerated(self, vectors: int) -> int:
        """Return ``f``, the number of arbitrary vectors that the rule tolerates."""
        return self.f

    def without(self, failed: int) -> Self:
        """Return the same rule with a smaller f."""
        return replace(self, f=self.f - failed)


def parse_aggregation(value: str | Aggregation) -> Aggregation:
    """Parse an aggregation rule from text; `str` of the result parses back to an equal rule."""
    return build_from_spec("aggregation", value, aggregations, Aggregation, "median")  # type: ignore[type-abstract]


def is_row_finite(parts: Sequence[Tensor], row: int) -> bool:
    """Return whether vector ``row`` is finite; ``parts`` as in `Aggregation.combine`."""
    return all(is_finite(rows[row]) for rows in parts)


def check_enough_vectors(rule: Aggregation, vectors: int, whose: str, cure: str) -> list[Problem]:
    """Return a problem if ``rule`` needs more than ``vectors``; ``whose`` and ``cure`` complete its message."""
    if vectors >= rule.min_vectors:
        return []
    return [
        Problem(
            f"aggregate={rule} with {whose}",
            f"it needs {rule.requirement} vectors, here at least {rule.min_vectors}.",
            f"Use {cure}, a smaller f, or aggregate=median, which needs no f.",
        )
    ]

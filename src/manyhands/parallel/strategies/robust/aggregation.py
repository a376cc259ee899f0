"""The interface of gradient aggregation rules, which combine one vector per worker into a single vector.

    x = A(x_1, …, x_n),   at most f of the x_p arbitrary

Rules work on vectors of any kind, and know neither workers nor transports. They can be used wherever there is a row for
each worker (`RobustWorker`, a server). Every vector has the same weight: the number of samples behind it is a claim of
its sender, who may be faulty.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Self

from torch import Tensor

from manyhands._internal.factories import build_from_spec
from manyhands._internal.grammar import format_description
from manyhands._internal.registry import Reference, get_registry_name
from manyhands.errors import Problem
from manyhands.parallel.interfaces import is_finite
from manyhands.parallel.strategies.common.option_checks import check_integer_option
from manyhands.parallel.strategies.robust import aggregations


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
        """The minimum number of workers' vectors for which the rule's fault tolerance holds."""
        return 1

    @abstractmethod
    def count_tolerated(self, vectors: int) -> int:
        """Return how many faulty (Byzantine) vectors the rule tolerates among the given number of vectors."""

    def without(self, failed: int) -> Self:
        """Return the rule to apply to the remaining vectors after ``failed`` faulty ones have been removed."""
        return self

    @abstractmethod
    def combine(self, parts: Sequence[Tensor]) -> list[Tensor]:
        """Aggregate the workers' vectors: reduce each ``(workers, numel)`` matrix in ``parts`` to a ``(numel,)``
        vector.
        """


@dataclass(frozen=True)
class BoundedFaultAggregation(Aggregation):
    """An aggregation rule that tolerates a configured number ``f`` of faulty (Byzantine) vectors."""

    f: int = 1

    def __post_init__(self) -> None:
        check_integer_option("f", self.f, 0, "the workers whose vectors may be arbitrary")

    def count_tolerated(self, vectors: int) -> int:
        """Return ``f``, the number of arbitrary vectors that the rule tolerates."""
        return self.f

    def without(self, failed: int) -> Self:
        """Return a copy of this rule whose fault bound ``f`` is reduced by the number of faulty vectors removed."""
        return replace(self, f=self.f - failed)


def parse_aggregation(value: str | Aggregation) -> Aggregation:
    """Parse an aggregation rule from text; `str` of the result parses back to an equal rule."""
    return build_from_spec("aggregation", value, aggregations, Aggregation, "median")  # type: ignore[type-abstract]


def is_row_finite(parts: Sequence[Tensor], row: int) -> bool:
    """Return whether one worker's vector, which is row ``row`` of every matrix in ``parts``, is finite."""
    return all(is_finite(rows[row]) for rows in parts)


def check_enough_vectors(rule: Aggregation, vectors: int, whose: str, cure: str) -> list[Problem]:
    """Return a problem if an aggregation rule gets too few vectors; ``whose`` and ``cure`` complete its message."""
    if vectors >= rule.min_vectors:
        return []
    return [
        Problem(
            f"aggregate={rule} with {whose}",
            f"it needs {rule.requirement} vectors, here at least {rule.min_vectors}.",
            f"Use {cure}, a smaller f, or aggregate=median, which needs no f.",
        )
    ]

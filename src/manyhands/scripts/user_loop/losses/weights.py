"""Decides the weight of each worker's loss from the terms that all workers have read.

    ∇L = Σ_p c_p ∇L_p        c_p = 1 for a sum over samples

Each division by a count n_p multiplies c_p by n_p / Σ_q n_q, and each multiplication by one divides c_p by that; a mean
is such a division. A constant leaves c_p as it is. A term that is the same on all workers has any weights that add up
to 1.

A graph shows the value of a factor, not where it came from. A factor is a constant if it stays the same while the
number of samples differs, between workers or between steps, and a count if it follows that number. Until either is
observed, a divisor of a sum that equals a count of the summed values is that count. Other coincidences are doubts.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from manyhands.scripts.user_loop.losses.terms import LossFactor, LossTerm

#: A power of two from here on is the factor of a `torch.amp.GradScaler`.
MIN_LOSS_SCALE = 128


class LossWeights(NamedTuple):
    """The weights of the workers' losses in the whole batch's loss. For a sum over samples they are ``values``; for a
    mean, ``values`` normalized to add up to ``scale``.
    """

    values: list[float]
    is_sum: bool = False
    scale: float = 1.0

    def of(self, rank: int, copies: int = 1) -> float:
        """Return the weight of one rank's loss; ``copies`` ranks of one replica report the same loss."""
        own = self.values[rank]
        return own if self.is_sum else own * copies / (sum(self.values) or 1.0) * self.scale


class WeightDoubt(NamedTuple):
    """A reason why a loss's inferred weight is uncertain. ``text`` completes the warning "the loss …"."""

    text: str
    if_passes: int | None = None  # only if a step has this many backward passes
    unless_passes: tuple[int, ...] = ()
    fix: str = ""  # if declaring the loss does not help


class FactorRole(Enum):
    """How a factor of a local loss relates to its value on the whole batch."""

    CONSTANT = auto()  # the same
    COUNT = auto()  # the sum of the workers' values
    RECIPROCAL = auto()  # the reciprocal of the sum of their reciprocals


class _ObservedFactor(NamedTuple):
    """The value and inferred role of a loss factor in an earlier step."""

    role: FactorRole
    is_observed: bool
    value: float
    samples: float
    is_matched: bool


class _Count(NamedTuple):
    """A per-rank element count by which a loss term is divided or multiplied."""

    by_rank: dict[int, float]
    divides: bool
    excess: float = 0.0  # by which the sum of the ranks' counts exceeds the whole batch's


@dataclass
class FactorHistory:
    """What earlier steps have shown about the multipliers and divisors of one loss; the same on all workers."""

    factors: dict[tuple[int, int, str], _ObservedFactor] = field(default_factory=dict)
    varying: set[int] = field(default_factory=set)  # terms whose size has differed between workers
    sizes: dict[int, tuple[float, float | None]] = field(default_factory=dict)  # of a sum, with the samples then

    def copy(self) -> FactorHistory:
        """Return a copy that later passes do not change."""
        return FactorHistory(dict(self.factors), set(self.varying), dict(self.sizes))


def compute_sample_weights(samples: Sequence[float | None]) -> LossWeights:
    """Return the weights of a mean over samples; equal ones if some worker's number is unknown.

    >>> compute_sample_weights([3, 2, 0]).values, compute_sample_weights([None, 2, 0]).values
    ([3.0, 2.0, 0.0], [1.0, 1.0, 0.0])
    """
    return LossWeights([float(n != 0) if None in samples else float(n or 0) for n in samples])


class TermWeigher:
    """Computes the workers' weights for each term of the loss in one backward pass.

    ``samples`` has each rank's own samples: 0 for a rank without any or without a pass, None if unknown.
    ``lengths`` are those of the data sets.
    """

    def __init__(
        self, samples: Sequence[float | None], copies: int, history: FactorHistory, lengths: Sequence[int]
    ) -> None:
        self.doubts: list[WeightDoubt] = []
        self._samples = samples
        self._copies = copies
        self._history = history
        self._lengths = lengths

    def weigh(self, index: int, of_ranks: Sequence[LossTerm | None], *, siblings: int = 1) -> LossWeights:
        """Return the workers' weights for one loss term, given each rank's version of it. ``index`` is its position
        among the loss's ``siblings`` terms.
        """
        present = {rank: term for rank, term in enumerate(of_ranks) if term is not None and self._samples[rank] != 0}
        if not present:
            return LossWeights([0.0] * len(of_ranks))
        first = next(iter(present.values()))
        if first.doubt:
            self.doubts.append(WeightDoubt(first.doubt))
        counts: list[_Count] = []
        if first.reduction == "mean":
            counts.append(_Count({rank: term.size for rank, term in present.items()}, divides=True))
        elif first.reduction != "sum":
            by_samples = compute_sample_weights(self._samples).values
            counts.append(_Count({rank: by_samples[rank] for rank in present}, divides=True))
        correction = 1.0
        for position in reversed(range(len(first.factors))):  # the innermost divisor of a sum is the count
            factors = {rank: term.factors[position] for rank, term in present.items()}
            excess = {f.value - present[rank].size for rank, f in factors.items()}
            if excess == {1} and len({f.value for f in factors.values()}) > 1:  # `mask.sum() + 1`
                factors = {rank: f._replace(matched=f.value - 1) for rank, f in factors.items()}
            is_sum = sum(1 if count.divides else -1 for count in counts) <= 0
            role = self._role((index, position, first.operation), factors, present, is_sum=is_sum, siblings=siblings)
            if role is not FactorRole.CONSTANT:
                counts.append(_infer_count(factors, role))
        if not counts:
            correction = self._check_sum(index, present)
        return self._multiply(counts, list(present), len(of_ranks), correction)

    def _multiply(self, counts: Sequence[_Count], ranks: list[int], size: int, correction: float) -> LossWeights:
        if len(counts) == 1 and counts[0].divides:
            own, _, excess = counts[0]
            values = [float(own.get(rank, 0.0)) for rank in range(size)]
            total = sum(values) / self._copies
            return LossWeights(values, scale=total / (total - excess / self._copies) if excess and total else 1.0)
        values = [correction * (rank in ranks) for rank in range(size)]
        for own, divides, excess in counts:
            total = (sum(own.values()) - excess) / self._copies
            for rank, count in own.items():
                values[rank] = 0.0 if not count else values[rank] * (count / total if divides else total / count)
        return LossWeights(values, is_sum=True)

    def _check_sum(self, index: int, present: dict[int, LossTerm]) -> float:
        """Record warnings about a loss term that is a plain sum over samples; return a correction factor for its
        weight.
        """
        first, workers = next(iter(present.values())), len(self._samples) // self._copies
        if len({term.size for term in present.values()}) > 1:
            self._history.varying.add(index)
        now = {(term.size, self._samples[rank]) for rank, term in present.items()}
        seen = {self._history.sizes.setdefault(index, min(now, key=lambda pair: pair[0])), *now}
        ignores_batch = first.operation == "Sum" and len(seen) > 1 and len({size for size, _ in seen}) == 1
        if (first.partial or ignores_batch) and index not in self._history.varying:
            text = "has a sum over inputs that are not the batch's, and the workers' sums are added"
            self.doubts.append(WeightDoubt(text, if_passes=1))
        if any(f.kind == "total" for f in first.factors) and (False, workers) in [
            (f.divides, f.value) for f in first.factors
        ]:
            self.doubts.append(WeightDoubt(f"is multiplied by {workers}, which is taken for the number of workers"))
            return 1 / workers
        return 1.0

    def _role(
        self,
        key: tuple[int, int, str],
        factors: dict[int, LossFactor],
        terms: dict[int, LossTerm],
        *,
        is_sum: bool,
        siblings: int,
    ) -> FactorRole:
        rank, factor = next(iter(factors.items()))
        # A count may equal a known number by chance, but hardly on all workers.
        is_known = all(f.kind in ("total", "constant") and f.value == factor.value for f in factors.values())
        if is_known or (factor.kind == "length" and terms[rank].operation != "loop"):
            return FactorRole.CONSTANT
        samples = {rank: self._samples[rank] or 0.0 for rank in factors}
        is_matched = not any(math.isnan(f.matched) for f in factors.values())
        now = _ObservedFactor(FactorRole.CONSTANT, False, factor.value, samples[rank], is_matched)
        before = self._history.factors.get(key)
        if before is not None and before.is_observed and _are_close([f.value for f in factors.values()]):
            return before.role
        if len(factors) == self._copies:  # a single worker has weight 1 either way, but micro-batches have not
            return _get_matched_role(factor) if is_sum and is_matched and factor.divides else FactorRole.CONSTANT
        role = self._observe_workers(factors, terms, samples, is_sum=is_sum)
        if role is None and before is not None:
            role = _observe_steps(before, now, factor)
        if role is not None and before is not None and not before.is_observed and role is not before.role:
            was, is_ = ("a constant", "a count") if before.role is FactorRole.CONSTANT else ("a count", "a constant")
            text = f"has a factor {before.value:g} that was taken for {was} until now, but is {is_}"
            self.doubts.append(WeightDoubt(text + ", so the earlier steps were scaled wrongly"))
        is_observed = role is not None
        if role is None:
            role = self._assume(factor, terms, sum(samples.values()), is_matched, is_sum=is_sum, siblings=siblings)
        has_changed = before is not None and not _are_close([before.value, now.value])
        if is_sum and factor.divides and has_changed and role is FactorRole.CONSTANT:
            self.doubts.append(
                WeightDoubt("is a sum divided by a changing number, which is taken for the whole batch's")
            )
        self._history.factors[key] = now._replace(role=role, is_observed=is_observed)
        return role

    def _observe_workers(
        self, factors: dict[int, LossFactor], terms: dict[int, LossTerm], samples: dict[int, float], *, is_sum: bool
    ) -> FactorRole | None:
        """Infer whether a loss factor is a constant or a count by comparing it across workers; None if inconclusive."""
        first, values = next(iter(factors.values())), [f.value for f in factors.values()]
        is_matched = not any(math.isnan(f.matched) for f in factors.values())
        if _are_close(values):
            # Masks may keep equally many values of unequal shares by chance; products of dims cannot.
            is_size = all(
                terms[rank].operation == "MaskedSum" or _are_close([f.matched, terms[rank].size])
                for rank, f in factors.items()
            )
            may_count = (is_matched and is_size) or (is_sum and _is_average(first, terms))
            return None if may_count or _are_close(list(samples.values())) else FactorRole.CONSTANT
        if first.kind != "vector":
            if is_matched:
                return _get_matched_role(next(f for f in factors.values() if f.value != 1))
            if all(samples.values()) and _are_close([f.value / samples[rank] for rank, f in factors.items()]):
                return FactorRole.COUNT
            if all(samples.values()) and _are_close([f.value * samples[rank] for rank, f in factors.items()]):
                return FactorRole.RECIPROCAL
            if is_sum and first.divides and all(abs(value - round(value)) < 1e-3 for value in values if value < 2**53):
                return FactorRole.COUNT
        self.doubts.append(WeightDoubt("has a factor that differs between workers and counts nothing"))
        return FactorRole.CONSTANT

    def _assume(
        self,
        factor: LossFactor,
        terms: dict[int, LossTerm],
        samples: float,
        is_matched: bool,
        *,
        is_sum: bool,
        siblings: int,
    ) -> FactorRole:
        """Guess whether a loss factor is a constant or a count when all workers have equal factors and batch sizes."""
        value, term = factor.value, next(iter(terms.values()))
        workers = len(terms) // self._copies
        if factor.kind == "vector" or not 0 < value < math.inf:
            return FactorRole.CONSTANT
        how = f"is {'divided' if factor.divides else 'multiplied'} by {value:g}"
        as_count = WeightDoubt(f"{how}, which may be a constant, but is taken for this worker's number of values")
        as_constant = WeightDoubt(f"{how}, which may count this worker's values, but is taken for a constant")
        rows = samples / len(terms)
        if factor.divides and not is_matched and value in self._lengths:
            return FactorRole.CONSTANT
        if is_sum and not is_matched and _is_average(factor, terms):
            self.doubts.append(WeightDoubt(f"{how}, which is taken for the mean of the workers' numbers of values"))
            return FactorRole.COUNT
        if is_sum and (factor.divides or value < 1):
            if is_matched and factor.divides:
                if value > 1:  # it may count accumulated batches
                    self.doubts.append(as_count._replace(if_passes=round(value)))
                return FactorRole.COUNT
            if is_matched:
                self.doubts.append(as_constant if _is_typical(value) else as_count)
                return FactorRole.CONSTANT if _is_typical(value) else FactorRole.RECIPROCAL
            multiple = (value if factor.divides else 1 / value) / (rows or term.size or 1)
            if not _are_close([multiple, round(multiple)]) or (not factor.divides and _is_round(value)):
                return FactorRole.CONSTANT
            batches, rest = divmod(round(multiple), workers)
            is_global = not rest
            passes = (round(value), batches) if batches > 1 else (round(value),)  # it may count accumulated batches
            self.doubts.append(as_constant._replace(unless_passes=passes) if is_global else as_count)
            return FactorRole.CONSTANT if is_global else _get_matched_role(factor)
        if term.reduction == "replicated" and not factor.divides and not _is_round(value) and _is_round(value * rows):
            self.doubts.append(as_constant)  # as in λ / m · Σ w²
        is_half = factor.divides and rows > 1 and value == 2 * rows  # as in λ / 2m · Σ w²
        if not (is_matched or is_half) or (value == 1 and (factor.divides or factor.kind == "float")):
            return FactorRole.CONSTANT
        if factor.divides or value < 1:
            length = round(value if factor.divides else 1 / value)
            if length != siblings and (factor.divides or not _is_typical(value)):  # not the mean of the terms
                self.doubts.append(as_constant._replace(unless_passes=(length,)))
            return FactorRole.CONSTANT
        if factor.kind == "float" and value >= MIN_LOSS_SCALE and math.log2(value).is_integer():
            return FactorRole.CONSTANT
        is_count = factor.kind == "integer" and not _is_typical(value)
        self.doubts.append(as_count if is_count else as_constant)
        return FactorRole.COUNT if is_count else FactorRole.CONSTANT


def _observe_steps(before: _ObservedFactor, now: _ObservedFactor, factor: LossFactor) -> FactorRole | None:
    """Infer whether a loss factor is a constant or a count by comparing two steps; None if inconclusive."""
    is_same = _are_close([before.value, now.value])
    if is_same:
        is_constant = before.is_matched != now.is_matched or (before.samples != now.samples and not now.is_matched)
        return FactorRole.CONSTANT if is_constant else None
    if before.is_matched and now.is_matched:
        return _get_matched_role(factor if factor.value != 1 else factor._replace(value=before.value))
    if before.samples and now.samples and before.samples != now.samples:
        if _are_close([before.value / before.samples, now.value / now.samples]):
            return FactorRole.COUNT
        if _are_close([before.value * before.samples, now.value * now.samples]):
            return FactorRole.RECIPROCAL
    return None


def _is_average(factor: LossFactor, terms: dict[int, LossTerm]) -> bool:
    """Return whether a divisor is the mean of the workers' counts, as in scripts for DistributedDataParallel."""
    return factor.divides and _are_close([factor.value, sum(term.size for term in terms.values()) / len(terms)])


def _get_matched_role(factor: LossFactor) -> FactorRole:
    return FactorRole.RECIPROCAL if 0 < factor.value < 1 and not factor.divides else FactorRole.COUNT


def _infer_count(factors: dict[int, LossFactor], role: FactorRole) -> _Count:
    """Return the per-rank element counts that a loss factor represents."""
    divides = next(iter(factors.values())).divides
    if role is FactorRole.RECIPROCAL:
        reciprocals = {rank: 1 / f.value if math.isnan(f.matched) else f.matched for rank, f in factors.items()}
        return _Count(reciprocals, divides=not divides)
    # A worker that counts nothing has no gradient. An epsilon is added once on the whole batch, but by each worker.
    counts = {rank: 0.0 if f.matched == 0 else f.value for rank, f in factors.items()}
    epsilons = [f.value - f.matched for f in factors.values() if f.matched > 0 and f.matched == round(f.matched)]
    return _Count(counts, divides=divides, excess=sum(epsilons[1:]))


def _are_close(values: Sequence[float]) -> bool:
    """Return whether numbers are equal but for rounding to float32."""
    return all(value == values[0] or math.isclose(value, values[0], rel_tol=1e-6) for value in values)


def _is_round(value: float) -> bool:
    """Return whether a number has at most two significant digits, as constants that people type have."""
    return _are_close([value, float(f"{value:.1e}")])


def _is_typical(value: float) -> bool:
    """Return whether a number is 1, 2 or 5 times a power of ten, as most coefficients are."""
    return _are_close([value, float(f"{value:.0e}")]) and f"{value:.0e}"[0] in "125"

"""Predicts the time of a sweep, the effective mini-batch and the staleness of asynchronous SGD.

    time of a sweep      N / (samples per second of all workers), unless updates are slower
    effective batch      W·b·T_u/T_g on average:  W·b·⌊r⌋ + b·Binomial(W, r − ⌊r⌋),  r = T_u/T_g
    staleness            T_g/T_u on average:  ⌊q⌋ or ⌊q⌋ + 1,  q = T_g/T_u

Y. Oyama, A. Nomura, I. Sato, H. Nishimura, Y. Tamatsu, S. Matsuoka 2016, "Predicting Statistics of Asynchronous SGD
Parameters for a Large-Scale Distributed Deep Learning System on GPU Supercomputers", IEEE BigData, 66-75. In their
system (SPRINT), W workers compute a gradient of b samples every T_g without waiting; every T_u, an update collects the
gradients that arrived since the last one. The three quantities are the paper's. The distributions are derived here from
that description, with constant times and a uniformly random phase of each worker, so that an interval of length T
contains ⌊T/T_g⌋ gradients of a worker, or one more. The paper reports errors of 5, 9 and 19 % for the three.

`server_staleness` is the same for a parameter server, where each gradient is an update.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from manyhands._internal.registry import Reference


@dataclass(frozen=True)
class DiscreteDistribution:
    """A probability distribution over the evenly spaced integers ``first``, ``first + step``, and so on."""

    first: int
    probabilities: tuple[float, ...]
    step: int = 1

    @property
    def values(self) -> range:
        """The possible values of the distribution, in the order of their probabilities."""
        return range(self.first, self.first + self.step * len(self.probabilities), self.step)

    @property
    def mean(self) -> float:
        """The expected value, Σ p·x."""
        return math.fsum(p * x for p, x in zip(self.probabilities, self.values, strict=True))

    @property
    def variance(self) -> float:
        """The variance, Σ p·(x − mean)²."""
        mean = self.mean
        return math.fsum(p * (x - mean) ** 2 for p, x in zip(self.probabilities, self.values, strict=True))

    def quantile(self, q: float) -> int:
        """Return the smallest value that is not exceeded with probability ``q``."""
        cumulative = 0.0
        for p, x in zip(self.probabilities, self.values, strict=True):
            cumulative += p
            if cumulative >= q - 1e-12:
                return x
        return self.values[-1]

    def __add__(self, other: DiscreteDistribution) -> DiscreteDistribution:
        """Return the distribution of the sum of two independent values with equal steps."""
        joint = [0.0] * (len(self.probabilities) + len(other.probabilities) - 1)
        for i, p in enumerate(self.probabilities):
            for j, q in enumerate(other.probabilities):
                joint[i + j] += p * q
        return DiscreteDistribution(self.first + other.first, tuple(joint), self.step)


def count_events_in_interval(length_s: float, period_s: float) -> DiscreteDistribution:
    """Return the distribution of how many periodic events, with a random phase, fall into an interval."""
    ratio = length_s / period_s
    events = math.floor(ratio * (1 + 1e-12))
    extra = max(0.0, ratio - events)
    return DiscreteDistribution(events, (1.0 - extra, extra) if extra > 0 else (1.0,))


def effective_batch(workers: int, batch: int, gradient_s: float, update_s: float) -> DiscreteDistribution:
    """Return the distribution of the samples in an update, which collects the gradients of ``update_s`` seconds.

    Each of ``workers`` computes a gradient of ``batch`` samples every ``gradient_s``.
    """
    gradients = count_events_in_interval(update_s, gradient_s)
    extra = gradients.probabilities[1] if len(gradients.probabilities) > 1 else 0.0
    binomial = tuple(math.comb(workers, k) * extra**k * (1 - extra) ** (workers - k) for k in range(workers + 1))
    return DiscreteDistribution(workers * batch * gradients.first, binomial if extra else (1.0,), batch)


def staleness_distribution(gradient_s: float, update_s: float) -> DiscreteDistribution:
    """Return the distribution of the number of updates between reading the parameters and finishing the gradient."""
    return count_events_in_interval(gradient_s, update_s)


def sweep_s(samples: int, workers: int, batch: int, gradient_s: float, *, slowed: float = 1.0) -> float:
    """Return the seconds that asynchronous workers need for one sweep (epoch) over the given number of samples.

    ``slowed``: the factor by which updates on the same device slow them down.
    """
    return samples / (workers * batch) * gradient_s * slowed


def server_cycle_s(workers: int, gradient_s: float, service_s: float) -> float:
    """Return the seconds per cycle of computing and exchanging a gradient, if the parameter server serves one worker at
    a time, each for ``service_s``.

    max(t + s, W·s): below saturation nobody waits, above it the server is never idle. Exact for constant times.
    """
    return max(gradient_s + service_s, workers * service_s)


def server_staleness(cycles_s: Sequence[float], worker: int) -> DiscreteDistribution:
    """Return the distribution of a worker's staleness on a parameter server, given all workers' cycle times: the number
    of other workers' updates between two of its own.

    Each gradient is an update. The result is the sum over the others of how often they fall into its cycle, with
    independent phases. If all cycles are equal, it is always exactly W − 1.
    """
    total = DiscreteDistribution(0, (1.0,))
    for other, cycle_s in enumerate(cycles_s):
        if other != worker:
            total += count_events_in_interval(cycles_s[worker], cycle_s)
    return total


vars(effective_batch)["paper"] = Reference(
    "Y. Oyama, A. Nomura, I. Sato, H. Nishimura, Y. Tamatsu, S. Matsuoka",
    "Predicting statistics of asynchronous SGD parameters for a large-scale distributed deep learning system on GPU "
    "supercomputers",
    2016,
    "IEEE BigData, 66-75",
    survey="VI-A",
)

"""Measures during training what compression costs and how much of the gradient it keeps.

    ratio     bytes that a dense exchange of the same vectors would have sent, over the bytes sent
    coding    time in `Compressor.aggregate` outside communication: encoding and decoding
    error     ‖x − C(x)‖ / ‖x‖          x the gradient plus what had not been sent before, C(x) its decoded payload
    kept      ‖C(x)‖² / ‖x‖²            above 1 for random, unbiased schemes

Bytes and time cover every exchange. Error and kept mass need copies of the vector and passes over it, so they are
measured in one exchange out of `MEASURE_EVERY`, which takes 1 % of a step or less. They are about this rank's own
vector. PowerSGD's C(x) is that of all workers together, so differences between the workers' gradients count as error.
Votes have no magnitude, so they have no error either.
"""

import math
from dataclasses import dataclass, replace

from torch import Tensor, linalg

#: The error is measured in one exchange out of this many.
MEASURE_EVERY = 64
#: The index of the first measured exchange; the residual has filled by then.
FIRST_MEASURED = 5


@dataclass
class CompressionMeter:
    """Compression statistics, summed over a rank's vectors so far; subtract two meters to get an interval."""

    dense_B: int = 0
    sent_B: int = 0
    coding_s: float = 0.0
    whole_squared: float = 0.0  # ‖x‖² of the measured vectors
    unsent_squared: float = 0.0  # ‖x − C(x)‖²
    sent_squared: float = 0.0  # ‖C(x)‖²

    def __sub__(self, before: CompressionMeter) -> CompressionMeter:
        return CompressionMeter(*(getattr(self, f) - getattr(before, f) for f in self.__dataclass_fields__))

    def add(self, other: CompressionMeter) -> None:
        """Add the values of ``other`` to this meter."""
        for name in self.__dataclass_fields__:
            setattr(self, name, getattr(self, name) + getattr(other, name))

    def copy(self) -> CompressionMeter:
        """Return the current values, as a new meter."""
        return replace(self)

    def record(self, whole: Tensor, unsent: Tensor) -> None:
        """Accumulate the squared norms of a vector and of its sent and unsent parts; ``whole`` is overwritten."""
        self.whole_squared += _squared_norm(whole)
        self.unsent_squared += _squared_norm(unsent)
        self.sent_squared += _squared_norm(whole.sub_(unsent))

    @property
    def used(self) -> bool:
        """Whether anything was compressed."""
        return self.dense_B > 0

    @property
    def ratio(self) -> float | None:
        """The compression ratio, dense bytes divided by bytes sent; None if nothing was sent."""
        return self.dense_B / self.sent_B if self.sent_B else None

    @property
    def error(self) -> float | None:
        """The relative L2 compression error over all measured vectors; None if there were none or all were zero."""
        return math.sqrt(self.unsent_squared / self.whole_squared) if self.whole_squared else None

    @property
    def kept(self) -> float | None:
        """The measured vectors' squared norm after compression divided by that before; None if the latter is 0."""
        return self.sent_squared / self.whole_squared if self.whole_squared else None


def _squared_norm(x: Tensor) -> float:
    return float(linalg.vector_norm(x)) ** 2

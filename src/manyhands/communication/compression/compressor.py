"""The base class of all gradient compressors, which averages compressed gradients with optional error feedback.

    x_p = g_p + e_p;   ḡ = (1/P) Σ_p C(x_p);   e_p ← x_p − C(x_p)

g_p is worker p's gradient, already multiplied by P·n_p / Σ n (its share; 1 where shares are even), C the compressor,
and e_p the *residual*: what has not been sent yet (Seide et al. 2014; Stich, Cordonnier & Jaggi 2018, arXiv:1809.07599;
Karimireddy et al. 2019, arXiv:1901.09847). Without ``feedback`` e_p is 0, and what C leaves out is lost.

Guarantee, with feedback: everything sent plus the residuals is the sum of all gradients, up to rounding. Always: every
worker ends with the same bits, because all do the same arithmetic on the same bytes in rank order.

`Compressor.exchange` defines how payloads are combined; `one_shot` has the common case, one payload per worker.

The interface is ``aggregate``, not encode and decode, because low-rank schemes need two rounds and votes happen inside
a collective.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.factories import build_from_spec
from manyhands._internal.grammar import format_description
from manyhands._internal.registry import Reference, get_registry_name
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression import compressors
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.counting import compute_reference_bytes
from manyhands.errors import BadInput

#: The publication of a scheme; the survey covers them all in one section.
Paper = partial(Reference, survey="VI-B")
#: Subtracts what was sent from the vector that was compressed.
SubtractSent = Callable[[Tensor], None]


class ExchangeCost(NamedTuple):
    """The nominal bytes and messages that one rank sends per gradient exchange, and the communication pattern used."""

    sent_B: int
    messages: int
    route: Literal["nothing", "sum", "gather", "scatter", "dense"]


ZERO_COST = ExchangeCost(0, 0, "nothing")
#: A collective, and the bytes of one rank's tensor in it.
CollectiveCall = tuple[Literal["all_reduce", "all_gather", "all_to_all"], int]


def compute_all_reduce_cost(route: Literal["sum", "dense"], size: int, *nbytes: int) -> ExchangeCost:
    """Compute the bytes and messages that one rank sends in a series of ring all-reduces of the given sizes."""
    return ExchangeCost(
        sum(compute_reference_bytes("all_reduce", n, size) for n in nbytes), 2 * (size - 1) * len(nbytes), route
    )


@dataclass(frozen=True)
class Compressor(ABC):
    """Base class of gradient compressors: an immutable, comparable configuration whose `str` can be parsed back.

    ``feedback``: what was left out of one step is added to the next.
    """

    name: ClassVar[str]
    paper: ClassVar[Reference]
    #: Payloads of several workers can be added without decoding them, by an all-reduce.
    summable: ClassVar[bool] = False
    #: E C(x) = x over the scheme's random numbers, without feedback.
    unbiased: ClassVar[bool] = False
    #: C(x) = x.
    lossless: ClassVar[bool] = False
    #: It does the optimizer's work, so the optimizer must be plain SGD; also on one worker.
    replaces_optimizer: ClassVar[bool] = False
    #: It treats tensors, or parts of them, one by one. So each bucket may leave as soon as it is final.
    is_separable: ClassVar[bool] = False
    #: The longest vector, for schemes whose indices have a limited range.
    max_numel: ClassVar[int | None] = None

    feedback: bool = field(default=True, kw_only=True)

    def __post_init__(self) -> None:
        self._require("feedback", isinstance(self.feedback, bool), "True or False")

    def _require(self, option: str, valid: bool, rule: str) -> None:
        """Raise ValueError for ``option`` unless it is ``valid``; ``rule`` completes "it must be …"."""
        if not valid:
            raise ValueError(f"{option}={getattr(self, option)!r}: it must be {rule}")

    def __str__(self) -> str:
        return format_description(get_registry_name(self), self)

    @property
    def variable(self) -> bool:
        """Whether a payload's length depends on the values; `payload_B` and `cost` are then upper bounds."""
        return False

    @property
    def is_contractive(self) -> bool:
        """Whether the compression error never exceeds the input in norm, up to rounding, so that repeatedly sending the
        remaining error converges.
        """
        return True

    @property
    def is_sign_vote(self) -> bool:
        """Whether the aggregated gradient is a majority vote of signs, which discards the gradients' magnitudes."""
        return False

    def contraction(self, numel: int) -> float:
        """Return the guaranteed contraction factor δ of the compressor C: ‖x − C(x)‖² ≤ (1 − δ) ‖x‖² for every vector x
        of ``numel`` values (in expectation if C is random).

        0 means that nothing is guaranteed.
        """
        return 0.0

    def variance(self, numel: int) -> float:
        """Return the variance bound ω of an unbiased compressor C, E ‖x − C(x)‖² ≤ ω ‖x‖²; inf if there is no bound."""
        return math.inf

    @abstractmethod
    def payload_B(self, layout: VectorLayout) -> int:
        """Return the size in bytes of one compressed vector; an upper bound if the size depends on the values."""

    def cost(self, layout: VectorLayout, size: int) -> ExchangeCost:
        """Return the bytes and messages that each of ``size`` ranks sends per step; an upper bound if payload sizes
        vary.

        The default is for schemes whose `rounds` are all-reduces.
        """
        rounds = self.rounds(layout, size, self.payload_B(layout))
        return compute_all_reduce_cost("sum", size, *(n_B for _, n_B in rounds)) if rounds else ZERO_COST

    def rounds(self, layout: VectorLayout, size: int, payload_B: int) -> list[CollectiveCall]:
        """List the collectives, with their sizes in bytes, of one gradient exchange, excluding control messages."""
        return [("all_reduce", payload_B)] if size > 1 and layout.numel else []

    @abstractmethod
    def exchange(self, x: Tensor, out: Tensor, comm: Communicator, state: CompressorState) -> SubtractSent:
        """Fill ``out`` with the mean of all ranks' compressed ``x``. Collective; ``x`` may be ``out``.

        Returns a function that subtracts from a copy of ``x`` the part of it that was sent.
        """

    def start(self, layout: VectorLayout, rank: int = 0, size: int = 1, index: int = 0) -> CompressorState:
        """Create a worker's initial state for compressing one vector; raise `BadInput` if the vector is too long."""
        if self.max_numel is not None and layout.numel > self.max_numel:
            raise BadInput(
                f"compress={self} of {layout.numel} values in one tensor group: its indices can number at most "
                f"{self.max_numel} values. Use a scheme that sends no indices (e.g. int8), or smaller parameter groups."
            )
        state = CompressorState(layout, rank, size, index)
        self.prepare(state)
        return state

    def prepare(self, state: CompressorState) -> None:
        """Add the compressor's buffers to a new state; by default the zeroed error-feedback residual, if needed."""
        if self.feedback and state.size > 1:
            state.tensors["residual"] = torch.zeros(state.layout.numel, dtype=state.layout.dtype)

    def aggregate(self, gradient: Tensor, comm: Communicator, state: CompressorState) -> Tensor:
        """Replace ``gradient`` by the mean of all ranks' compressed gradients, and return it. Collective.

        Every ``gradient`` is finite and already multiplied by its rank's share. A rank that is alone sends nothing and
        keeps its gradient unchanged.
        """
        state.touched = None
        if comm.size == 1:
            return gradient
        counters = comm.counters
        t0 = time.perf_counter()
        sent_before_B = counters.sent_B(comm.context.purpose)
        exchange_before_s = counters.communicate_s + counters.wait_s
        x = gradient.to(state.layout.dtype)
        if self.feedback:
            unsent = state.tensors["residual"].add_(x)
            original = unsent.clone() if state.begin_exchange() else None
            self.exchange(unsent, x, comm, state)(unsent)
        else:
            original = x.clone() if state.begin_exchange() and not self.is_sign_vote else None
            unsent = x if original is None else x.clone()
            subtract = self.exchange(x, x, comm, state)
            if original is not None:
                subtract(unsent)
        meter = counters.compression
        meter.dense_B += compute_reference_bytes("all_reduce", gradient.nbytes, comm.size)
        meter.sent_B += counters.sent_B(comm.context.purpose) - sent_before_B
        meter.coding_s += time.perf_counter() - t0 - (counters.communicate_s + counters.wait_s - exchange_before_s)
        if original is not None:
            meter.record(original, unsent)
        return x if x is gradient else gradient.copy_(x)


def parse_compressor(value: str | Compressor) -> Compressor:
    """Build a compressor from text such as ``top_k(ratio=0.01)``; `str` of the result parses back to an equal one."""
    return _parse_cached(value) if isinstance(value, str) else _parse(value)


def _parse(value: str | Compressor) -> Compressor:
    return build_from_spec("compressor", value, compressors, Compressor, "top_k(ratio=0.01)")  # type: ignore[type-abstract]


#: Cached, because strategies parse their text at every access.
_parse_cached = lru_cache(maxsize=256)(_parse)

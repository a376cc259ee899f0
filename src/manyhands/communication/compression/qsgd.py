"""QSGD: values rounded at random to ``levels`` steps of their bucket's norm (Alistarh et al. 2017).

    C(x)_i = ‖x‖ · sign(x_i) · ξ_i / s,   ξ_i = ⌊s |x_i| / ‖x‖⌋ or one more, so that E C(x) = x

‖x‖ is the two-norm of a bucket of ``bucket`` values, s = ``levels``. There are two codings of ξ:

    fixed    a sign and ⌈log₂(s+1)⌉ bits per value
    elias    for each value that is not 0: the gap to the previous one, the sign and ξ, with gaps and ξ in Elias gamma
             code; shorter where most values are 0 (few levels, large buckets). The paper uses Elias omega code, which
             is shorter only for numbers above 15; here both halves of a codeword are stored apart (`bits`)

Payload: (1 + ⌈log₂(s+1)⌉) n/8 bytes and one value per bucket; with elias at most that, plus 1 byte that names the
coding.
Guarantee: unbiased; E ‖x − C(x)‖² ≤ min(d/s², √d/s) ‖x‖² for buckets of d. No feedback by default, because feedback is
for schemes whose errors keep the same direction.

D. Alistarh, D. Grubic, J. Li, R. Tomioka & M. Vojnović (2017), QSGD: communication-efficient SGD via gradient
quantization and encoding, arXiv:1610.02132, lemma 3.1.
"""

import math
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least
from manyhands.communication.compression.common import bits
from manyhands.communication.compression.common.one_shot import OneShot, check_finite, check_length
from manyhands.communication.compression.common.sparse_entries import MAX_NUMEL, check_indices
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper
from manyhands.errors import DamagedPayload

FIXED, ELIAS = 0, 1
#: Bits of a level's fraction that are compared with a random number: together with 255 levels they fit in 31 bits.
FRACTION_BITS = 23


@dataclass(frozen=True)
class QSGD(OneShot):
    """Unbiased random rounding to ``levels`` steps per sign, for each ``bucket``; ``coding`` is fixed or elias."""

    name = "qsgd"
    is_separable = True
    paper = Paper(
        "Alistarh, Grubic, Li, Tomioka & Vojnović",
        "QSGD: communication-efficient SGD via gradient quantization and encoding",
        2017,
        "NeurIPS, arXiv:1610.02132",
    )
    unbiased = True
    max_numel = MAX_NUMEL
    is_contractive = False  # random rounding may end farther from x than 0 is

    levels: int = 7
    bucket: int = 512
    coding: Literal["fixed", "elias"] = "fixed"
    seed: int = 0
    feedback: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._require("levels", is_int_at_least(self.levels, 1) and self.levels <= 255, "an integer from 1 to 255")
        self._require("bucket", is_int_at_least(self.bucket, 1), "an integer of values from 1")
        self._require("coding", self.coding in ("fixed", "elias"), "fixed or elias")
        self._require("seed", is_int_at_least(self.seed, 0), "an integer from 0")

    @property
    def variable(self) -> bool:
        """Whether the payload size depends on the values, which it does with Elias coding."""
        return self.coding == "elias"

    @property
    def level_bits(self) -> int:
        """The number of bits that store one value's quantization level, excluding its sign."""
        return math.ceil(math.log2(self.levels + 1))

    def variance(self, numel: int) -> float:
        """Return the relative quantization variance bound: min(d/s², √d/s) for buckets of d values and s levels."""
        d = min(self.bucket, numel)
        return min(d / self.levels**2, math.sqrt(d) / self.levels)

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the maximum payload size in bytes: a sign and quantization level per value, and a norm per bucket."""
        return int(self.variable) + self._head_B(layout) + bits.planes_B(layout.numel, 1 + self.level_bits)

    def _head_B(self, layout: VectorLayout) -> int:
        return layout.itemsize * len(layout.blocks(self.bucket))

    def quantize(self, x: NDArray[Any], random: np.random.BitGenerator) -> tuple[NDArray[Any], NDArray[np.uint8]]:
        """Quantize ``x`` by stochastic rounding; return each bucket's L2 norm and each value's unsigned integer level.

        Computed in integers of 2^−23 of a level: a random number below one level is added to s·|x|/norm, and the
        fraction is then truncated.
        """
        level = np.empty(x.size, np.uint8)
        norms = []
        for part in bits.split_into_chunks(x.size, self.bucket):
            values = x[part]
            starts = np.arange(0, values.size, self.bucket)
            with np.errstate(over="ignore"):
                squares = np.add.reduceat(np.square(values), starts)
            if not np.isfinite(squares).all():
                squares = np.add.reduceat(np.square(values, dtype=np.float64), starts)
            # Unbiased with any norm that no value exceeds. A norm so small that its factor would be infinite becomes 0;
            # its square has left the dtype's range long before.
            norm = np.nextafter(np.sqrt(squares).astype(x.dtype), x.dtype.type(np.inf))
            usable = norm > 2.0 ** (FRACTION_BITS + 16) * np.finfo(x.dtype).tiny
            per_norm = np.where(usable, self.levels * 2.0**FRACTION_BITS / np.where(usable, norm, 1), 0).astype(x.dtype)
            scaled = np.abs(values)
            scaled *= np.repeat(per_norm, self.bucket)[: values.size]
            whole = scaled.astype(np.int32).view(np.uint32)
            random_bits = random.random_raw((values.size + 1) // 2).view(np.uint32)[: values.size]
            random_bits >>= np.uint32(32 - FRACTION_BITS)
            whole += random_bits
            whole >>= np.uint32(FRACTION_BITS)
            # A value equal to its bucket's norm rounds to s, and rounding of the norm must not make it more.
            if whole.max() > self.levels:
                np.minimum(whole, self.levels, out=whole)
            level[part] = whole
            norms.append(norm)
        return np.concatenate(norms), level

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        values = x.numpy()
        norms, level = self.quantize(values, state.random(self.seed).bit_generator)
        parts = [norms]
        if self.coding == "elias":
            coded = to_elias(level, values < 0)
            fixed_B = bits.planes_B(values.size, 1 + self.level_bits)
            if coded.size < fixed_B:
                return bits.as_payload(np.array([ELIAS], np.uint8), *parts, coded)
            parts.insert(0, np.array([FIXED], np.uint8))
        return bits.as_payload(*parts, np.packbits(values < 0), bits.to_planes(level, self.level_bits))

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        layout = state.layout
        values = out.numpy()
        coded = payload.numpy()
        head = int(self.variable) + self._head_B(layout)
        if coded.size < head:
            raise DamagedPayload(f"qsgd: the payload has {coded.size} bytes; its norms alone need {head}")
        norms = coded[int(self.variable) : head].view(values.dtype)
        check_finite(norms, self.name)
        steps = norms * values.dtype.type(sign / self.levels)
        if self.variable and coded[0] == ELIAS:
            indices, signed = from_elias(coded[head:], values.size, self.levels)
            values[indices] += signed.astype(values.dtype) * steps[indices // self.bucket]
            return
        check_length(coded, self.payload_B(layout), self.name)
        bitmaps = coded[head:].reshape(1 + self.level_bits, -1)
        integer: np.dtype[Any] = np.dtype(np.int8 if self.levels < 128 else np.int16)
        for part in bits.split_into_chunks(values.size, self.bucket):
            negative, *planes = bitmaps[:, part.start // 8 : -(-part.stop // 8)]
            size = part.stop - part.start
            whole = bits.from_planes(np.concatenate(planes), size, self.level_bits)
            if self.levels < 2**self.level_bits - 1 and whole.max() > self.levels:
                raise DamagedPayload(f"qsgd: the payload has a level of {whole.max()}; the highest is {self.levels}")
            minus = -np.unpackbits(negative, count=size).astype(integer)  # 0 or −1, which has all bits set
            level = ((whole.astype(integer) ^ minus) - minus).astype(values.dtype)
            level *= np.repeat(steps[part.start // self.bucket : -(-part.stop // self.bucket)], self.bucket)[:size]
            values[part] += level


def to_elias(level: NDArray[np.uint8], negative: NDArray[np.bool_]) -> bits.Bytes:
    """Encode the non-zero quantization levels as Elias-coded index gaps, sign bits and Elias-coded levels. A header
    gives their count and the size of the coded gaps, in 4 bytes each.
    """
    indices = np.flatnonzero(level)
    gaps = bits.to_gamma(np.diff(indices, prepend=-1))
    head = np.array([indices.size, gaps.size], np.uint32)
    return bits.as_bytes(head, gaps, np.packbits(negative[indices]), bits.to_gamma(level[indices].astype(np.int64)))


def from_elias(coded: bits.Bytes, numel: int, levels: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Decode the output of `to_elias` into the indices and signed values of the non-zero quantization levels."""
    if coded.size < 8:
        raise DamagedPayload(f"qsgd: the Elias code has {coded.size} bytes; its lengths alone need 8")
    count, gaps_B = coded[:8].view(np.uint32).tolist()
    signs_B = bits.planes_B(count, 1)
    if count > numel or gaps_B + signs_B > coded.size - 8:
        raise DamagedPayload(f"qsgd: {count} levels in {coded.size} bytes do not fit a vector of {numel} values")
    indices = np.cumsum(bits.from_gamma(coded[8 : 8 + gaps_B], count)) - 1
    check_indices(indices, numel, "qsgd")
    negative = np.unpackbits(coded[8 + gaps_B :][:signs_B], count=count).view(np.bool_)
    level = bits.from_gamma(coded[8 + gaps_B + signs_B :], count)
    if count and level.max() > levels:
        raise DamagedPayload(f"qsgd: the payload has a level of {level.max()}; the highest is {levels}")
    return indices, np.where(negative, -level, level)

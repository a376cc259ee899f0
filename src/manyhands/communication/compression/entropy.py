"""Lossless coding on top of another scheme: the same payload in fewer bytes (Rice 1979; Huffman 1952).

    indices    ascending, so their gaps are small: gaps in Rice code, with the parameter fitted to their mean
    the rest   Huffman code for each byte of a word separately (exponents repeat, mantissas do not), if shorter

``of`` is the scheme. Strom's indices shrink from 32 bits to about log₂(n/k) + 2.5, which is 2 to 3 times smaller at a
density of 1/1000; floats shrink by a tenth or two, through their exponents. Huffman code is first tried on a sample of
each plane of bytes. If nothing gets shorter, the payload is sent unchanged after one byte that says so.

Payload: at most that of ``of`` plus 1 byte.
Guarantee: that of ``of``, because decoding restores its payload bit for bit. Feedback is that of ``of``.

R. F. Rice (1979), Some practical universal noiseless coding techniques, JPL 79-22; D. A. Huffman (1952), A method for
the construction of minimum-redundancy codes; both codes on gradients: N. Strom (2015).
"""

import zlib
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from manyhands.communication.compression.common.bits import (
    Bytes,
    as_bytes,
    as_payload,
    choose_rice_parameter,
    from_rice,
    to_rice,
)
from manyhands.communication.compression.common.one_shot import OneShot, SparseEntries
from manyhands.communication.compression.common.sparse_entries import Sparsifier, check_indices
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Compressor, Paper, parse_compressor
from manyhands.communication.compression.strom import SIGN_BIT, Strom
from manyhands.communication.compression.top_k import TopK
from manyhands.errors import DamagedPayload

RAW, GAPS, PLANES = 0, 1, 2
#: This bit of a plane's length says that the plane is coded; vectors are limited to fewer bytes.
CODED_FLAG = 1 << 31
#: Huffman code is tried on this many bytes of a plane.
SAMPLE_B = 65_536
#: It is used if it saves at least this fraction of the sample.
MIN_SAVING = 0.03


@dataclass(frozen=True)
class Entropy(OneShot):
    """The payload of the scheme ``of`` in fewer bytes, without loss: Rice code for indices, Huffman code for others."""

    name = "entropy"
    paper = Paper("Rice", "Some practical universal noiseless coding techniques", 1979, "JPL publication 79-22")
    variable = True  # how well a payload can be coded depends on its content

    of: str = "strom"

    def __post_init__(self) -> None:
        inner = parse_compressor(self.of)
        plain = isinstance(inner, OneShot) and type(inner).exchange is OneShot.exchange and inner.name != self.name
        if not plain or type(inner).aggregate is not Compressor.aggregate:
            raise ValueError(
                f"of={self.of!r}: it must be a scheme whose payloads are gathered as they are: strom, top_k, one_bit, "
                "qsgd, two_bit, int8, flexpoint or none"
            )
        object.__setattr__(self, "of", str(inner))
        object.__setattr__(self, "feedback", inner.feedback)

    @cached_property
    def inner(self) -> OneShot:
        """The wrapped compressor, whose payloads are entropy-coded."""
        inner = parse_compressor(self.of)
        assert isinstance(inner, OneShot)
        return inner

    @property
    def unbiased(self) -> bool:  # type: ignore[override]
        """Whether the inner scheme is unbiased."""
        return self.inner.unbiased

    @property
    def lossless(self) -> bool:  # type: ignore[override]
        """Whether the inner scheme is lossless."""
        return self.inner.lossless

    @property
    def max_numel(self) -> int | None:  # type: ignore[override]
        """The inner scheme's limit on the length of a vector."""
        return self.inner.max_numel

    def contraction(self, numel: int) -> float:
        return self.inner.contraction(numel)

    def variance(self, numel: int) -> float:
        return self.inner.variance(numel)

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the maximum payload size: that of the wrapped compressor plus one header byte."""
        return self.inner.payload_B(layout) + 1

    def prepare(self, state: CompressorState) -> None:
        self.inner.prepare(state)

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        payload = self.inner.encode(x, state).numpy()
        if isinstance(self.inner, Strom):
            head_B = self.inner.head_B
            kind = GAPS
            coded = as_bytes(payload[:head_B], _encode_words(payload[head_B:]))
        elif isinstance(self.inner, TopK):
            k = payload.size // (4 + state.layout.itemsize)
            indices = payload[: 4 * k].view(np.uint32).astype(np.int64)
            gaps = _encode_gaps(indices)
            values = encode_planes(payload[4 * k :], state.layout.itemsize)
            kind = GAPS
            coded = as_bytes(np.array([gaps.size], np.uint32), gaps, values)
        else:
            kind = PLANES
            coded = encode_planes(payload, self._word_B(state))
        if coded.size >= payload.size:
            kind = RAW
            coded = payload
        return as_payload(np.array([kind], np.uint8), coded)

    def _word_B(self, state: CompressorState) -> int:
        return state.layout.itemsize if self.inner.lossless else 1

    def entries(self, payload: Tensor, state: CompressorState) -> SparseEntries | None:
        return (
            self.inner.entries(self._inner_payload(payload, state), state)
            if isinstance(self.inner, Sparsifier)
            else None
        )

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        self.inner.add_(out, self._inner_payload(payload, state), state, sign)

    def _inner_payload(self, payload: Tensor, state: CompressorState) -> Tensor:
        coded = payload.numpy()
        if not coded.size or coded[0] > PLANES:
            raise DamagedPayload(f"entropy: a payload of {coded.size} bytes does not say how it is coded")
        kind, coded = int(coded[0]), coded[1:]
        numel = state.layout.numel
        most = self.inner.payload_B(state.layout)
        if kind == GAPS and isinstance(self.inner, Strom):
            head_B = self.inner.head_B
            coded = as_bytes(coded[:head_B], _decode_words(coded[head_B:], numel))
        elif kind == GAPS:
            if coded.size < 4 or int(coded[:4].view(np.uint32)[0]) > coded.size - 4:
                raise DamagedPayload(f"entropy: {coded.size} bytes are too few for the gaps and values")
            at = 4 + int(coded[:4].view(np.uint32)[0])
            indices = _decode_gaps(coded[4:at], numel)
            values = decode_planes(coded[at:], state.layout.itemsize, most)
            coded = as_bytes(indices.astype(np.int32), values)
        elif kind == PLANES:
            coded = decode_planes(coded, self._word_B(state), most)
        # A copy, so that the bytes are aligned and can be viewed as words.
        return torch.from_numpy(np.array(coded))


def _encode_gaps(indices: np.ndarray) -> Bytes:
    """Encode ascending indices: their number (4 bytes), the Rice parameter (1 byte), then the gaps."""
    gaps = np.diff(indices, prepend=-1) - 1
    r = choose_rice_parameter(gaps)
    return as_bytes(np.array([indices.size], np.uint32), np.array([r], np.uint8), to_rice(gaps, r))


def _decode_gaps(coded: Bytes, numel: int) -> np.ndarray:
    count = _read_count(coded, numel)
    indices = np.cumsum(from_rice(coded[5:], count, int(coded[4])) + 1) - 1
    check_indices(indices, numel, "entropy")
    return indices


def _read_count(coded: Bytes, numel: int) -> int:
    count = int(coded[:4].view(np.uint32)[0]) if coded.size >= 5 else numel + 1
    if count > numel:
        raise DamagedPayload(f"entropy: gaps of {coded.size} bytes do not fit a vector of {numel} values")
    return count


def _encode_words(payload: Bytes) -> Bytes:
    """Entropy-code a `Strom` payload of 32-bit entries as Rice-coded index gaps followed by a bitmap of signs."""
    words = payload.view(np.uint32)
    return np.concatenate([_encode_gaps((words & ~SIGN_BIT).astype(np.int64)), np.packbits(words >= SIGN_BIT)])


def _decode_words(coded: Bytes, numel: int) -> Bytes:
    count = _read_count(coded, numel)
    at = coded.size - -(-count // 8)
    if at < 5:
        raise DamagedPayload(f"entropy: {coded.size} bytes are too few for {count} words")
    signs = np.unpackbits(coded[at:], count=count).astype(np.uint32) << np.uint32(31)
    return (_decode_gaps(coded[:at], numel).astype(np.uint32) | signs).view(np.uint8)


def encode_planes(payload: Bytes, word: int) -> Bytes:
    """Split a payload of ``word``-byte values into one plane per byte position, and Huffman-code the planes that
    shrink. A 4-byte header gives each plane's length and whether it is coded.
    """
    parts = []
    for plane in payload.reshape(-1, word).T:
        data = plane.tobytes()
        coded = b""
        if len(_huffman(data[:SAMPLE_B])) < (1 - MIN_SAVING) * len(data[:SAMPLE_B]):
            coded = _huffman(data)
        head = len(coded) | CODED_FLAG if coded else len(data)
        parts += [np.array([head], np.uint32).view(np.uint8), np.frombuffer(coded or data, np.uint8)]
    return np.concatenate(parts)


def decode_planes(coded: Bytes, word: int, most_B: int) -> Bytes:
    """Decode the result of `encode_planes` into a payload of at most ``most_B`` bytes."""
    planes = list[Bytes]()
    at = 0
    for _ in range(word):
        # A missing head counts as too long for anything.
        head = int(coded[at : at + 4].view(np.uint32)[0]) if at + 4 <= coded.size else 2 * CODED_FLAG
        at, length = at + 4, head & ~CODED_FLAG
        if at + length > coded.size:
            raise DamagedPayload(f"entropy: {coded.size} bytes are too few for {word} planes")
        plane = coded[at : at + length]
        planes.append(_from_huffman(plane.tobytes(), most_B // word) if head & CODED_FLAG else plane)
        at += length
    if at != coded.size or len({plane.size for plane in planes}) != 1:
        raise DamagedPayload("entropy: the planes of bytes differ in length, or bytes are left over")
    return np.ascontiguousarray(np.stack(planes, axis=1)).ravel()


def _huffman(data: bytes) -> bytes:
    coder = zlib.compressobj(1, zlib.DEFLATED, -15, 9, zlib.Z_HUFFMAN_ONLY)
    return coder.compress(data) + coder.flush()


def _from_huffman(coded: bytes, most_B: int) -> Bytes:
    decoder = zlib.decompressobj(-15)
    try:
        data = decoder.decompress(coded, most_B + 1)
    except zlib.error as e:
        raise DamagedPayload(f"entropy: {e}") from None
    if len(data) > most_B or not decoder.eof:
        raise DamagedPayload(f"entropy: a plane is truncated, or longer than {most_B} bytes")
    return np.frombuffer(data, np.uint8)

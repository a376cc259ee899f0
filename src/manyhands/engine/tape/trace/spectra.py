"""Turns Fourier transforms of which a step uses only the lowest modes into matrix products, as in neural operators.

Such a spectrum is recorded without its higher modes. It keeps one spare column, so that its slices have gaps like
torch's, and later calls copy or share memory alike.
"""

import functools
import math
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, fft
from torch.nn import functional as F

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.torch_compat.modes import without_dispatch_modes
from manyhands.engine.tape.ir.calls import CallEffect, SlotRole, TensorMetadata, Transcript, TranscriptCall, iter_slots

#: A product is faster than the transform up to this many modes, if they are at most this share of the points.
MAX_MODES, MAX_MODE_SHARE = 64, 1 / 4
MAX_BASIS_ELEMENTS = 2**20
#: With the dims that each transforms by default.
_FORWARD = {fft.rfft: (-1,), fft.rfft2: (-2, -1), fft.rfftn: None}
_INVERSE = {fft.irfft: (-1,), fft.irfft2: (-2, -1), fft.irfftn: None}
#: For each ``norm``, the power of the number of points by which the forward transform divides.
_POWERS = {None: 0.0, "backward": 0.0, "ortho": 0.5, "forward": 1.0}
#: The calls that may lie between the two transforms. None of them can tell an exact zero from a rounding error.
_MIXING = frozenset({
    "getitem", "setitem", "einsum", "matmul", "bmm", "mul", "add", "sub", "neg", "sum", "mean", "real", "imag",
    "view_as_real", "view_as_complex", "view", "reshape", "permute", "transpose", "unsqueeze", "squeeze", "flatten",
    "contiguous", "clone", "to", "cat", "stack", "pad", "complex",
})  # fmt: skip


class _Transform(NamedTuple):
    """The arguments of a real transform whose halved dim is the last."""

    #: The other dims, and the sizes of all if they are given.
    others: tuple[int, ...]
    sizes: tuple[int, ...] | None
    norm: str | None


class NarrowSpectra(NamedTuple):
    """The ``slots`` that are recorded without their higher modes, and by position what stands for some ``calls``."""

    slots: set[int]
    calls: dict[int, Callable[..., Tensor]]


def narrow_spectra(transcript: Transcript, kept: Collection[int]) -> NarrowSpectra:
    """Find the spectra of a step with constant sizes that are only sliced, or only filled and transformed back."""
    slots, found = transcript.slots, NarrowSpectra(set(), {})
    for position, call in enumerate(transcript.calls):
        number = call.result
        if (call.func is not torch.zeros and call.func not in _FORWARD) or type(number) is not int:
            continue
        form = slots[number].value
        if form.dtype is not torch.complex64 or number < call.first_slot or not math.prod(form.shape):
            continue
        uses = dict(_iter_uses(transcript, number))
        is_exported = any(
            x.effect is CallEffect.EXPORTS and number in transcript.find_bases(x) for x in transcript.calls
        )
        if is_exported or any(slots[n].base == number for n in kept):
            continue
        if call.func is not torch.zeros and not _is_only_mixed(transcript, position, kept):
            continue
        plan = _plan_inverse if call.func is torch.zeros else _plan_forward
        if calls := plan(transcript, position, uses):
            found.slots.add(number)
            found.calls.update(calls)
    return found


def _is_only_mixed(transcript: Transcript, position: int, kept: Collection[int]) -> bool:
    """Return whether the modes from a transform are only mixed and transformed back.

    Those that a signal lacks may be exactly zero in torch. A product leaves rounding errors, which have a phase.
    """
    slots, modes = transcript.slots, set(iter_slots([transcript.calls[position].result]))
    for call in transcript.calls[position + 1 :]:
        uses_modes = any(slots[n].base in modes for n in iter_slots(call.arguments) if slots[n].base >= 0)
        if uses_modes and call.func not in _INVERSE and call.effect is not CallEffect.DESCRIBES:
            if get_function_name(call.func).strip("_") not in _MIXING:
                return False
            modes.update(call.writes, (slots[n].base for n in iter_slots([call.result])))
    return modes.isdisjoint(slots[n].base for n in (*kept, *transcript.written))


def _iter_uses(transcript: Transcript, number: int) -> Iterator[tuple[int, TranscriptCall]]:
    for position, call in enumerate(transcript.calls):
        if call.effect is not CallEffect.DESCRIBES and number in iter_slots(call.arguments):
            yield position, call


def _plan_forward(transcript: Transcript, position: int, uses: dict[int, TranscriptCall]) -> dict[int, Any]:
    call = transcript.calls[position]
    transform, number = _read_transform(transcript, call), next(iter_slots([call.result]))
    modes = _count_modes(transcript, number, uses.values(), Tensor.__getitem__)
    if transform is None or transform.sizes is not None:
        return {}
    signal = transcript.slots[next(iter_slots(call.arguments))].value
    if signal.dtype is not torch.float32 or not _pays(modes, signal.shape[-1]):
        return {}
    return {position: functools.partial(_transform, transform, modes, transcript.slots[number].value)}


def _plan_inverse(transcript: Transcript, position: int, uses: dict[int, TranscriptCall]) -> dict[int, Any]:
    number = next(iter_slots([transcript.calls[position].result]))
    form = transcript.slots[number].value
    modes = _count_modes(transcript, number, [x for x in uses.values() if x.func not in _INVERSE], Tensor.__setitem__)
    calls: dict[int, Any] = {}
    for index, call in uses.items():
        if call.func in _INVERSE:
            transform, result = _read_transform(transcript, call), transcript.slots[next(iter_slots([call.result]))]
            if transform is None or transform.sizes is None or not _pays(modes, result.value.shape[-1]):
                return {}
            calls[index] = functools.partial(_transform_back, transform, modes, result.value)
    if not calls or form.requires_grad or modes >= form.shape[-1]:
        return {}
    return calls | {position: lambda *_, **__: _make_spectrum(form, modes)}


def _pays(modes: int, points: int) -> bool:
    return 0 < modes <= min(MAX_MODES, MAX_MODE_SHARE * points) and 2 * modes * points <= MAX_BASIS_ELEMENTS


def _read_transform(transcript: Transcript, call: TranscriptCall) -> _Transform | None:
    first, *options = call.arguments
    slots = transcript.slots
    if len(call.keywords) > len(options) or any(
        type(n) is not int or slots[n].role is not SlotRole.CONSTANT for n in options
    ):
        return None
    names = *("s", "dim", "norm")[: len(options) - len(call.keywords)], *call.keywords
    given = dict(zip(names, (slots[n].value for n in iter_slots(options)), strict=True))
    sizes, dims = given.get("s", given.get("n")), given.get("dim", (_FORWARD | _INVERSE)[call.func])
    sizes, dims = ((x,) if type(x) is int else x and tuple(x) for x in (sizes, dims))
    ndim = len(slots[next(iter_slots([first]))].value.shape)
    *others, last = (dim % ndim for dim in dims or range(ndim - len(sizes or range(ndim)), ndim))
    return _Transform(tuple(others), sizes, given.get("norm")) if last == ndim - 1 else None


def _count_modes(transcript: Transcript, number: int, calls: Collection[TranscriptCall], func: Any) -> int:
    """Return how far the calls index the last dim of a slot, or 0 unless all are ``func`` with plain slices of it."""
    slots, modes = transcript.slots, 0
    for call in calls:
        if call.func is not func or call.arguments[0] != number or number in iter_slots(call.arguments[1:]):
            return 0
        index = slots[n].value if type(n := call.arguments[1]) is int and slots[n].role is SlotRole.CONSTANT else None
        *leading, last = index if type(index) is tuple and index else [index]
        reaches_last = ... in leading or len(leading) == len(slots[number].value.shape) - 1
        if not (type(last) is slice and all(type(x) in (int, slice, type(...)) for x in leading) and reaches_last):
            return 0
        if type(last.stop) is not int or min(last.start or 0, last.stop) < 0:
            return 0
        modes = max(modes, last.stop)
    return modes


def _make_spectrum(form: TensorMetadata, modes: int) -> Tensor:
    """Return zeros whose dims lie in the order of the logged tensor."""
    order = sorted(range(len(form.shape)), key=lambda dim: -form.stride[dim])
    return torch.empty_permuted((*form.shape[:-1], modes + 1), order, dtype=form.dtype, device="cpu").zero_()


def _transform(transform: _Transform, modes: int, form: TensorMetadata, x: Tensor, *_: Any, **__: Any) -> Tensor:
    points, power = x.shape[-1], _POWERS[transform.norm]
    level = x.detach()[..., :1]  # subtracting it gives a constant signal exact zeros, and so keeps its ties
    parts = _multiply(x - level, _load_basis(points, modes, power, is_inverse=False))
    parts = parts + F.pad(level * points ** (1 - power), (0, 2 * modes - 1))
    lowest = torch.view_as_complex(parts.view(*parts.shape[:-1], modes, 2))
    spectrum = _make_spectrum(form, modes)
    spectrum[..., :modes] = fft.fftn(lowest, dim=transform.others, norm=transform.norm) if transform.others else lowest
    return spectrum


def _transform_back(transform: _Transform, modes: int, form: TensorMetadata, x: Tensor, *_: Any, **__: Any) -> Tensor:
    lowest = x[..., :modes]
    if transform.others and transform.sizes:
        lowest = fft.ifftn(lowest, s=transform.sizes[:-1], dim=transform.others, norm=transform.norm)
    basis = _load_basis(form.shape[-1], modes, 1 - _POWERS[transform.norm], is_inverse=True)
    signal = _multiply(torch.view_as_real(lowest).flatten(-2), basis)
    return signal if signal.stride() == form.stride else form.allocate().copy_(signal)


def _multiply(x: Tensor, basis: Tensor) -> Tensor:
    """Multiply the last dim. A batch of matrices is not flattened, so that a convolution may choose its layout."""
    return torch.bmm(x, basis.expand(len(x), -1, -1)) if x.dim() == 3 else x @ basis


@functools.lru_cache(maxsize=8)
def _load_basis(points: int, modes: int, power: float, *, is_inverse: bool) -> Tensor:
    """Return the matrix from a signal to the real and imaginary parts of its modes, or the one for the way back."""
    with without_dispatch_modes(), torch.inference_mode(False):
        turns = torch.outer(*(torch.arange(n, device="cpu") for n in (points, modes))) % points
        angles = turns.double() * (-2 * math.pi / points)
        basis: Tensor = torch.stack([angles.cos(), angles.sin()], 2) / points**power
        if is_inverse:  # each mode but the first also stands for its conjugate
            basis[:, 1:] *= 2
        return (basis.flatten(1).T if is_inverse else basis.flatten(1)).float().contiguous()

"""Native optimizer updates, each fused into one pass over the parameters, the gradient and the optimizer state.

Results equal those of the rules in `optim.update_rules`, bit for bit. That requires that torch's kernels round as the
library does, which depends on the processor and on torch's build. So each rule is compared with its native form once in
a process, and torch computes the rule if a single bit differs.
"""

import ctypes
import functools
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.bindings.kernels import load_kernel, point_to
from manyhands.tasks.optim.update_rules import UpdateFunction, adadelta_, adagrad_, adam_, rmsprop_, sgd_

#: Number of elements from which torch spreads an operation over its threads (at::internal::GRAIN_SIZE). The library
#: uses one thread.
TORCH_GRAIN_SIZE = 32768
#: Number of threads with which torch is about as fast on such vectors: on one core its operations take 3.4 ms for
#: AdamW's update of a million elements, the library 0.9 ms (Zen 3, torch 2.13).
BREAK_EVEN_THREADS = 4
#: Number of elements that are compared. If products and sums are fused differently, at least one in 400 differs.
COMPARED_ELEMENTS = 8191
#: A few units in the last place.
MAX_DEVIATION = 1e-6


def choose_fastest_update(apply: UpdateFunction, vectors: Sequence[Tensor]) -> UpdateFunction:
    """Return the optimizer update ``apply`` or its native equivalent, whichever is expected to be faster.

    ``vectors`` are the parameters, the gradient and all optimizer state vectors.
    """
    n = vectors[0].numel()
    if apply not in NATIVE_UPDATES or (n > TORCH_GRAIN_SIZE and torch.get_num_threads() >= BREAK_EVEN_THREADS):
        return apply
    plain = all(
        type(x) is Tensor and x.dtype == torch.float32 and x.device.type == "cpu" and x.is_contiguous() for x in vectors
    )
    return NATIVE_UPDATES[apply][0] if plain and is_exact(apply) else apply


def _apply_sgd(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    momentum = group["momentum"]
    load_kernel("mh_sgd", "pppliiffff")(
        point_to(theta), point_to(g), point_to(state[0]) if momentum else None, theta.numel(),
        t == 1, group["nesterov"], group["lr"], group["weight_decay"], momentum, 1 - group["dampening"],
    )  # fmt: skip


def _apply_adagrad(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    (squares,) = state
    if t == 1 and group["initial_accumulator_value"]:
        squares.fill_(group["initial_accumulator_value"])
    rate = group["lr"] / (1 + (float(t) - 1) * group["lr_decay"])
    load_kernel("mh_adagrad", "lppplfff")(
        find_square_root() or 0,
        point_to(theta),
        point_to(g),
        point_to(squares),
        theta.numel(),
        rate,
        group["weight_decay"],
        group["eps"],
    )


def _apply_adam(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    (beta1, beta2), lr, decay = group["betas"], group["lr"], group["weight_decay"]
    shrink = 1.0
    if group["decoupled_weight_decay"]:
        shrink, decay = 1 - lr * decay, 0.0
    load_kernel("mh_adam", "lppppplffffffff")(
        find_square_root() or 0, point_to(theta), point_to(g), point_to(state[0]), point_to(state[1]),
        point_to(state[2]) if len(state) > 2 else None, theta.numel(),
        shrink, decay, 1 - beta1, beta2, 1 - beta2, (1 - beta2 ** float(t)) ** 0.5, group["eps"],
        lr / (1 - beta1 ** float(t)),
    )  # fmt: skip


def _apply_rmsprop(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    momentum, alpha = group["momentum"], group["alpha"]
    load_kernel("mh_rmsprop", "lppppplffffff")(
        find_square_root() or 0, point_to(theta), point_to(g), point_to(state[0]),
        point_to(state[1]) if momentum > 0 else None,
        point_to(state[-1]) if group["centered"] else None, theta.numel(),
        group["lr"], group["weight_decay"], alpha, 1 - alpha, group["eps"], momentum,
    )  # fmt: skip


def _apply_adadelta(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    load_kernel("mh_adadelta", "lpppplfffff")(
        find_square_root() or 0, point_to(theta), point_to(g), point_to(state[0]), point_to(state[1]), theta.numel(),
        group["lr"], group["weight_decay"], group["rho"], 1 - group["rho"], group["eps"],
    )  # fmt: skip


@functools.cache
def find_square_root() -> int | None:
    """Return the address of MKL's square root in torch's own library; None if torch uses the processor's."""
    path = Path(torch.__file__).parent / "lib" / "libtorch_cpu.so"
    function = getattr(ctypes.CDLL(str(path)), "vmsSqrt", None) if path.exists() else None
    return None if function is None else ctypes.cast(function, ctypes.c_void_p).value


_OPTIONS = {"lr": 0.01, "weight_decay": 0.1, "momentum": 0.9, "eps": 1e-8}
#: For each rule: its native form, the number of state vectors, and options that use all of its features, for the
#: comparison.
NATIVE_UPDATES: Mapping[UpdateFunction, tuple[UpdateFunction, int, Mapping[str, Any]]] = {
    sgd_: (_apply_sgd, 1, {"dampening": 0.1, "nesterov": True}),
    adagrad_: (_apply_adagrad, 1, {"lr_decay": 0.1, "initial_accumulator_value": 0.1}),
    adam_: (_apply_adam, 3, {"betas": (0.9, 0.999), "decoupled_weight_decay": False}),
    rmsprop_: (_apply_rmsprop, 3, {"alpha": 0.99, "centered": True}),
    adadelta_: (_apply_adadelta, 2, {"rho": 0.9}),
}


def is_exact(apply: UpdateFunction) -> bool:
    """Return whether the native form of an optimizer update is available and matches it bit for bit over
    three steps.
    """
    return _measure_deviation(apply) == 0


def is_usable(apply: UpdateFunction) -> bool:
    """Return whether the native form may replace a step of torch's optimizer.

    It has to be exact where torch exports the square root whose rounding it copies. Builds for Windows, macOS and Arm
    round in ways of their own, so there it has to agree up to rounding.
    """
    return _measure_deviation(apply) <= (0 if find_square_root() else MAX_DEVIATION)


@functools.cache
def _measure_deviation(apply: UpdateFunction) -> float:
    """Return the mean relative difference between the two forms, in the vector where it is largest."""
    native_library = library.load()
    if native_library is None or not hasattr(native_library, "mh_update"):
        return math.inf
    native, slots, options = NATIVE_UPDATES[apply]
    generator = torch.Generator().manual_seed(0)
    start, *gradients = torch.randn(4, COMPARED_ELEMENTS, generator=generator, dtype=torch.float32, device="cpu")
    start[:1].sqrt()  # MKL rounds differently if several threads make its first call at once
    results = []
    for update in (apply, native):
        vectors = [start.clone(), *(torch.zeros_like(start) for _ in range(slots))]
        for t, g in enumerate(gradients, start=1):
            update(vectors[0], g, vectors[1:], t, {**_OPTIONS, **options})
        results.append(torch.stack(vectors))
    theirs, ours = (result.double() for result in results)
    return float(((ours - theirs).abs().sum(1) / theirs.abs().sum(1).clamp(min=1e-300)).max())

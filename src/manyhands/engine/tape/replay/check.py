"""Computes what a step's native program is compared with, and finds the results that may differ more than others."""

import math
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.comparison import StepResults
from manyhands._internal.tensor_trees import is_parameter_type
from manyhands._internal.torch_compat.autograd import run_engine
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.tape.ir.calls import SlotRole, TensorMetadata, Transcript, copy_values_
from manyhands.engine.tape.ir.instructions import Instruction, ProgramBuffer, TorchCall
from manyhands.engine.tape.ir.memory import copy_with_strides
from manyhands.engine.tape.ir.reasons import match_step_errors
from manyhands.engine.tape.ir.sizes import get_hint
from manyhands.engine.tape.lower.exactness import DISCONTINUOUS

#: Torch adds up a row of a softmax one vector after another. Over GPT-2's vocabulary its gradients are then 1e-3 off
#: those in float64, and a program's 1e-5. So longer rows than this get the wide tolerance, too.
MAX_ACCURATE_ROW = 2**14
#: Parameters are changed by this fraction, which is about eight roundings, to see how much rounding can matter.
NUDGE = 1e-6
#: In a step with half precision, by about one rounding of bfloat16.
HALF_NUDGE = 2**-8
#: Drawing takes longer than many a backward pass, so a seed repeats after this many values. Few sizes share its factor.
SEED_PERIOD = 4099

_distrusted: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()


def distrust(parameters: Iterable[Tensor]) -> None:
    """Note that a program on these parameters has failed its check, which leaves single calls on them to torch."""
    _distrusted.update({id(p): p for p in parameters})


def is_distrusted(x: Tensor) -> bool:
    """Return whether `distrust` has got this tensor."""
    return id(x) in _distrusted


def find_discontinuous(code: Sequence[Instruction]) -> set[ProgramBuffer]:
    """Return the buffers that depend on a `DISCONTINUOUS` operator, half precision, or a badly rounded sum."""
    rough: set[ProgramBuffer] = set()
    for call in code:
        if isinstance(call, TorchCall) and (call.reads & rough or call.has_half or _is_rough(call)):
            rough |= call.writes
    return rough


def _is_rough(call: TorchCall) -> bool:
    name = operator_name(call.operator).strip("_")
    if name == "log_softmax_backward_data" and call.args[0].shape:
        return bool(get_hint(call.args[0].shape[call.args[2]]) > MAX_ACCURATE_ROW)
    return name in DISCONTINUOUS


def make_leaves(transcript: Transcript, given: Mapping[int, Any]) -> tuple[dict[int, Any], dict[int, Tensor]]:
    """Return ``given`` values by slot on which a step can be repeated without a trace, and those with gradients."""
    values, leaves = dict(given), {}
    for number, x in given.items():
        if isinstance(x, Tensor):
            x = x.detach()
            values[number] = copy_with_strides(x) if number in transcript.written else x
            if transcript.slots[number].value.requires_grad:
                leaves[number] = values[number].requires_grad_()
    return values, leaves


def nudge_parameters(transcript: Transcript, given: Mapping[int, Any]) -> dict[int, Any]:
    """Return ``given`` values by slot with those that have gradients changed by up to `NUDGE`, always alike."""
    generator, values = torch.Generator().manual_seed(0), dict(given)
    nudge = HALF_NUDGE if (has_half := transcript.has_half) else NUDGE
    for number, x in given.items():
        # A new adapter changes nothing, so only the frozen model's own vectors can show the noise of its roundings.
        is_vector = has_half and is_parameter_type(type(x)) and x.dim() == 1 and x.is_floating_point()
        if is_vector or (isinstance(x, Tensor) and transcript.slots[number].value.requires_grad):
            # An input is scaled as a whole, which keeps its ties.
            shape = x.shape if transcript.slots[number].role is SlotRole.PARAMETER else ()
            factors = torch.empty(shape, dtype=torch.float32, device="cpu").uniform_(
                1 - nudge, 1 + nudge, generator=generator
            )
            values[number] = copy_values_(TensorMetadata.of(x).allocate(), x.detach() * factors.to(x.device))
    return values


def play_precisely(play: Callable[[dict[int, Any]], StepResults], given: Mapping[int, Any]) -> StepResults | None:
    """Return what ``play`` computes from ``given`` values by slot in float64; None if the calls need float32."""
    try:
        return play({n: x.detach().double() if _is_single(x) else x for n, x in given.items()})
    except match_step_errors():  # any call may reject the mixture of types
        return None


def _is_single(x: Any) -> bool:
    return isinstance(x, Tensor) and x.dtype is torch.float32


def differentiate(
    roots: Sequence[Tensor],
    leaves: Mapping[int, Tensor],
    seeds: Sequence[Tensor],
    *,
    retain: bool,
    creates_graph: bool = False,
) -> dict[int, Tensor]:
    """Return the gradients of those ``leaves`` on which the ``roots`` depend."""
    gradients: Sequence[Tensor | None]
    inputs = tuple(leaves.values())
    if run_engine is None or not inputs:
        gradients = torch.autograd.grad(roots, inputs, seeds, retain, creates_graph, allow_unused=True)
    else:  # the public function imports SymPy to compare shapes, which takes 35 MB
        gradients = run_engine(
            tuple(roots), tuple(seeds), retain, creates_graph, inputs, allow_unreachable=True, accumulate_grad=False
        )
    return {number: g for number, g in zip(leaves, gradients, strict=True) if g is not None}


def draw_seed(shape: Sequence[int], dtype: torch.dtype, slot: int, device: torch.device) -> Tensor:
    """Return the gradient of an output with which a backward program is checked, without torch's generator."""
    size, generator = math.prod(shape), torch.Generator().manual_seed(slot)
    period = torch.rand(min(size, SEED_PERIOD), dtype=dtype, device="cpu", generator=generator).sub_(0.25).to(device)
    whole, rest = divmod(size, SEED_PERIOD)
    return torch.cat([*[period] * whole, period[:rest]]).view(shape)


def differentiate_results(
    results: Mapping[int, Tensor], leaves: Mapping[int, Tensor], *, retain: bool = False
) -> dict[int, Tensor]:
    """Run one backward pass from all ``results`` that have a history; return the gradients of those and the leaves."""
    roots = {number: x for number, x in results.items() if x.grad_fn is not None}
    if not roots:
        return {}
    # The same seeds serve a repetition in float64.
    seeds = [
        draw_seed(x.shape, x.dtype if x.is_complex() else torch.float32, n, x.device).to(x.dtype)
        for n, x in roots.items()
    ]
    return differentiate(list(roots.values()), {**leaves, **roots}, seeds, retain=retain)


def describe_forms(results: StepResults) -> dict[Any, tuple[torch.Size, torch.dtype]]:
    """Return what has to be equal before values can be compared."""
    return {key: (x.shape, x.dtype) for key, x in results.values.items()}

"""A faster ``loss.backward()`` that calls the autograd engine directly, saving 6 µs of a step that may take 120 µs.

`torch.Tensor.backward` looks for tensor subclasses, checks shapes and makes a tensor of ones before it calls the
engine. Here the loss is a plain 0-dim tensor, and the tensor of ones is reused. The engine's entry point is private to
torch; if this version does not have it, the public function is used.
"""

import torch
from torch import Tensor

from manyhands._internal.torch_compat.autograd import run_engine
from manyhands.engine.tape import interception

_ones: dict[tuple[torch.dtype, torch.device], Tensor] = {}


def backward(loss: Tensor) -> None:
    """Accumulate the gradients of a 0-dim ``loss`` into the leaves; equal to ``loss.backward()``."""
    if interception.backward(loss):
        return
    if run_engine is None or type(loss) is not Tensor or loss.dim() != 0:
        loss.backward()  # type: ignore[no-untyped-call]
        return
    key = loss.dtype, loss.device
    ones = _ones.get(key)
    if ones is None:
        ones = _ones[key] = torch.ones((), dtype=loss.dtype, device=loss.device)
    run_engine((loss,), (ones,), False, False, (), allow_unreachable=True, accumulate_grad=True)


def backward_from(outputs: tuple[Tensor, ...], gradients: tuple[Tensor, ...]) -> None:
    """Backpropagate from ``outputs``, given a gradient of the same shape, dtype and device for each.

    Equal to `torch.autograd.backward`, but without its checks of these (35 µs for one output).
    """
    if run_engine is None:
        torch.autograd.backward(outputs, gradients)
        return
    run_engine(outputs, gradients, False, False, (), allow_unreachable=True, accumulate_grad=True)

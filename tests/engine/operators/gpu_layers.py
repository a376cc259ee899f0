"""Recurrent layers for the tests of the GPU's operators, and what torch's own modules compute for them."""

import torch
from torch import nn

from manyhands.engine.operators.gpu.recurrent import GATES


def operands(mode, steps=3, batch=2, hidden=5, *, bias=True, device="cpu"):
    """x, h0, c0, w_ih, w_hh, b_ih, b_hh."""
    generator = torch.Generator().manual_seed(0)
    rows = GATES[mode] * hidden

    def draw(*shape, scale=0.5):
        return (scale * torch.randn(shape, generator=generator)).to(device).requires_grad_()

    states = draw(batch, hidden), draw(batch, hidden) if mode == "LSTM" else None
    weights = draw(rows, 3), draw(rows, hidden, scale=0.7 * hidden**-0.5)
    return [draw(steps, batch, 3), *states, *weights, *(draw(rows) if bias else None for _ in range(2))]


def present(tensors):
    return [t for t in tensors if t is not None]


def compute_with_torch(mode, *inputs):
    """By torch's module, in float64 on the CPU."""
    x, h0, c0, *parameters = (None if t is None else t.cpu().double() for t in inputs)
    options = {"nonlinearity": mode[4:].lower()} if mode.startswith("RNN") else {}
    module = getattr(nn, mode.partition("_")[0])(x.shape[2], h0.shape[1], bias=parameters[2] is not None, **options)
    named = dict(zip(module.state_dict(), present(parameters), strict=True))
    y, last = torch.func.functional_call(module, named, (x, h0[None] if c0 is None else (h0[None], c0[None])))
    h, c = (last[0], None) if c0 is None else (last[0][0], last[1][0])
    return tuple(None if t is None else t.to(inputs[0]) for t in (y, h, c))


def loss(outputs):
    return sum((t + shift).sin().sum() for shift, t in enumerate(present(outputs)))


def results(layer, mode, inputs, **options):
    """The outputs, then the gradients."""
    outputs = present(layer(mode, *inputs))
    return [*outputs, *torch.autograd.grad(loss(outputs), [t for t in present(inputs) if t.requires_grad], **options)]


def assert_close(ours, expected):
    """Sums in float32 err in proportion to their largest terms."""
    for a, b in zip(present(ours), present(expected), strict=True):
        torch.testing.assert_close(a, b, rtol=0, atol=2e-5 * b.nan_to_num(0, 0, 0).abs().max().item(), equal_nan=True)

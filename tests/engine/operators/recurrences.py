"""Calls of recurrent layers in all their forms, and their comparison with torch in float64."""

import copy
from dataclasses import dataclass
from unittest import mock

import pytest
import torch
from hypothesis import strategies as st
from torch.nn.utils.rnn import PackedSequence, pack_padded_sequence

from manyhands._internal.timing import use_torch_threads as use_torch_threads
from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators.recurrence import fused
from manyhands.engine.operators.recurrence.modules import GRU, LSTM, RNN

KINDS = {"lstm": LSTM, "gru": GRU, "tanh": RNN, "relu": RNN}
native = pytest.mark.skipif(library.load() is None, reason="the native library is not compiled")


@dataclass(frozen=True)
class Case:
    kind: str = "lstm"
    inputs: int = 5
    hidden: int = 11
    layers: int = 2
    steps: int = 9
    batch: int = 3
    form: str = "plain"
    bias: bool = True
    bidirectional: bool = False
    states: bool = True
    dropout: float = 0.0

    def make(self, algorithm="fused", dtype=torch.float32):
        """The module and its arguments."""
        torch.manual_seed(0)
        options = {"nonlinearity": "relu"} if self.kind == "relu" else {}
        options |= {"bias": self.bias, "bidirectional": self.bidirectional, "batch_first": self.form == "batch_first"}
        options |= {"dropout": self.dropout if self.layers > 1 else 0.0, "algorithm": algorithm}
        module = KINDS[self.kind](self.inputs, self.hidden, self.layers, **options).to(dtype)
        # Torch scales weights by the units alone. The sums of many inputs to few units would be so large that their
        # order changes torch's own gradients by 1e-5.
        scale = min(1, 4 * (self.hidden / self.inputs) ** 0.5)
        x = (scale * torch.randn(self.steps, self.batch, self.inputs)).to(dtype)
        states = torch.randn(2, self.layers * (1 + self.bidirectional), self.batch, self.hidden).to(dtype)
        if self.form == "batch_first":
            x = x.transpose(0, 1).contiguous()
        elif self.form == "strided":
            x, states = x.mT.contiguous().mT, states.mT.contiguous().mT
        elif self.form == "unbatched":
            x, states = x[:, 0], states[:, :, 0]
        elif self.form == "packed":
            x = pack_padded_sequence(
                x, [*torch.randint(1, self.steps + 1, (self.batch - 1,)), self.steps], False, False
            )
        hx = None if not self.states else (states[0], states[1]) if self.kind == "lstm" else states[0]
        for tensor in flat((x, hx)):
            tensor.requires_grad_()
        return module, (x, hx)


cases = st.builds(
    Case,
    kind=st.sampled_from(list(KINDS)),
    inputs=st.sampled_from([1, 5, 16, 37, 261]),
    hidden=st.sampled_from([1, 7, 16, 33, 70]),
    layers=st.integers(1, 3),
    steps=st.integers(1, 14),
    batch=st.integers(1, 11),
    form=st.sampled_from(["plain", "batch_first", "strided", "unbatched", "packed"]),
    bias=st.booleans(),
    bidirectional=st.booleans(),
    states=st.booleans(),
    dropout=st.sampled_from([0.0, 0.3, 1.0]),
)


def flat(value):
    if isinstance(value, PackedSequence):
        return [value.data]
    if isinstance(value, tuple):
        return [tensor for part in value for tensor in flat(part)]
    return [] if value is None else [value]


def make_torch_module(module):
    twin = copy.deepcopy(module)
    twin.__class__ = module.replaces
    return twin


def leaves(module, arguments):
    return [x for x in (*flat(arguments), *module.parameters()) if x.requires_grad]


def results(module, arguments):
    """The outputs, and the gradients of a random loss."""
    torch.manual_seed(1)
    outputs = flat(module(*arguments))
    torch.manual_seed(2)
    doutputs = [torch.randn(y.mT.shape).to(y).mT for y in outputs]
    return [*outputs, *torch.autograd.grad(outputs, leaves(module, arguments), doutputs)]


def exact(case):
    module, arguments = case.make(dtype=torch.float64)
    return results(make_torch_module(module), arguments)


def assert_close(actual, expected, tolerance=3e-5):
    """The default allows for float32's rounding in sums of some thousand terms, relative to the largest entry."""
    for ours, theirs in zip(actual, expected, strict=True):
        assert ours.shape == theirs.shape
        assert (ours - theirs).abs().max() <= tolerance * (0.1 + theirs.abs().max())


def divided(*division):
    """Forces a division on sizes that are too small to get it."""
    return mock.patch.object(fused, "split_among_threads", return_value=fused.ThreadSplit(*division))

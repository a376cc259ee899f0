"""Feature maps get their channels last, and nothing else changes."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.tape.ir.instructions import View, get_buffers
from manyhands.engine.tape.lower.layout import FeatureMapLayout, arrange_feature_maps
from manyhands.engine.tape.trace.recorder import AtenRecorder
from tests.engine.tape.programs import Recorded, copy_of, differentiate, draw_seeds, needs_library

pytestmark = needs_library


def excite(x):
    return x * torch.sigmoid(x.mean((2, 3), keepdim=True))


def change_through_alias(x):
    x = x * 2
    x.contiguous().add_(1)
    x.flatten(1)[:, 7:50].mul_(3)
    return x


def shuffle_channels(x):
    return x.view(2, 2, 4, 6, 6).transpose(1, 2).contiguous().view(x.shape)


KEEPING = {
    "activation": torch.tanh,
    "chomp": lambda x: x[..., :-2].contiguous(),
    "padding": lambda x: F.pad(x, (2, 0, 1, 1)),
    "reflection": lambda x: F.pad(x, (1, 1, 1, 1), mode="reflect"),
    "cat": lambda x: torch.cat([x[:, :3].tanh(), x[:, 3:]], 1),
    "gate": lambda x: torch.cat([x.chunk(2, 1)[0] * x.chunk(2, 1)[1].sigmoid()] * 2, 1),
    "max pooling": lambda x: F.max_pool2d(x, 2),
    "mean pooling": lambda x: F.avg_pool2d(x, 2),
    "upsampling": lambda x: F.interpolate(x, scale_factor=2),
    "squeeze and excite": excite,
    "batch norm": lambda x: F.batch_norm(x, None, None, training=True),
    "group norm": lambda x: F.group_norm(x, 2),
    "shuffle": shuffle_channels,
}
OTHERS = {
    "view": lambda x: x.relu().view(len(x), -1).tanh().view(x.shape),
    "alias": change_through_alias,
    "instance norm": F.instance_norm,
    "layer norm": lambda x: F.layer_norm(x.permute(0, 2, 3, 1), (8,)).permute(0, 3, 1, 2),
    "layer norm of rows": lambda x: F.layer_norm(x, (6,)),
    "group norm of sequences": lambda x: F.group_norm(x.flatten(2), 2).view(x.shape),
    "group norm before a view": lambda x: F.group_norm(x, 2).flatten(1).tanh().view(x.shape),
    "pixel shuffle": lambda x: F.pixel_unshuffle(F.pixel_shuffle(x, 2).tanh(), 2),
    "softmax": lambda x: x.softmax(1),
    "strided": lambda x: x.as_strided((2, 8, 3, 3), (288, 30, 7, 2), 5),
}


def between_convolutions(function):
    torch.manual_seed(0)
    tensors = [torch.randn(2, 3, 6, 6), torch.randn(8, 3, 3, 3) / 5, torch.randn(5, 8, 3, 3)]

    def network(x, first, second):
        return F.conv2d(function(F.conv2d(x, first, padding=1)), second, padding=1)

    return network, [x.requires_grad_() for x in tensors]


@pytest.mark.parametrize("name", KEEPING)
def test_channels_stay_last_between_convolutions(name):
    network, tensors = between_convolutions(KEEPING[name])
    seeds = draw_seeds(network, tensors)
    with AtenRecorder() as recorder:
        results = differentiate(network, tensors, seeds)
    code = arrange_feature_maps(recorder.code, get_buffers(map(recorder.view_of, results)))
    views = [x for call in code for x in call.results if x is not None and x.shape[:2] == (2, 8) and x.size > 16]
    assert len(views) >= 2
    assert all(view.stride[1] == 1 for view in views)
    gradients = [call.results[1] for call in code if operator_name(call.operator) == "convolution_backward"]
    assert [view.is_dense() for view in gradients] == [True, True]


@pytest.mark.parametrize("name", KEEPING | OTHERS)
def test_values_and_aliasing_do_not_change(name):
    network, tensors = between_convolutions((KEEPING | OTHERS)[name])
    recorded = Recorded(network, tensors)
    expected = differentiate(network, [copy_of(x, torch.float64) for x in tensors], [recorded.seeds[0].double()])
    for ours, exact in zip(recorded(*tensors), expected, strict=True):
        assert (ours - exact).abs().max() <= 2e-5 * exact.abs().max()


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.lists(st.tuples(st.integers(1, 3), st.integers(0, 30)), max_size=3), st.integers(0, 20))
def test_a_transposed_view_has_the_same_elements(dims, offset):
    numbers = torch.arange(17 * 12.0)
    view = View(View.of(numbers).buffer, offset, tuple(size for size, _ in dims), tuple(step for _, step in dims))
    moved = FeatureMapLayout(channels=3, pixels=4).transpose(view)
    if moved is None:
        assert any(size > 1 and step % 12 for size, step in dims)
    else:
        transposed = numbers.view(17, 3, 4).transpose(1, 2).flatten()
        assert torch.equal(transposed.as_strided(moved.shape, moved.stride, moved.offset), view.to_tensor())

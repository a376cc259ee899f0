"""The workspace that an algorithm of convolution states is what torch's allocator gives it."""

import itertools

import pytest
import torch

from manyhands.engine.operators.convolution import algorithms
from manyhands.engine.operators.convolution.algorithm import ConvOperands, get_conv_algorithm
from manyhands.engine.operators.convolution.problem import ConvPass
from tests.engine.operators.convolutions import make_layer, needs_library, threads

pytestmark = needs_library
#: Torch wraps some numbers in tensors.
SCALARS_B = 64


def peak_B(function, *arguments):
    config = torch.autograd.ProfilerConfig(
        torch.autograd.ProfilerState.CPU, False, True, False, False, False, torch._C._profiler._ExperimentalConfig()
    )
    torch.autograd._enable_profiler_legacy(config)  # the newer one starts threads and takes a second
    try:
        function(*arguments)
    finally:
        events = torch.autograd._disable_profiler_legacy()
    return max(itertools.accumulate((e.cpu_memory_usage() for thread in events for e in thread), initial=0))


@pytest.mark.covering
@pytest.mark.parametrize(("layout", "count"), [(torch.contiguous_format, 1), (torch.channels_last, 2)], ids=str)
@pytest.mark.parametrize("name", algorithms)
def test_each_pass_allocates_what_it_states(name, layout, count):
    layer, x = make_layer(name, 12, 40).to(memory_format=layout), torch.randn(4, 12, 13, 15).to(memory_format=layout)
    with threads(count), torch.no_grad():
        problem, tensors = layer.get_problem(x), ConvOperands(x, layer.weight, layer(x))
        for which in ConvPass:
            stated_B = get_conv_algorithm(name).workspace_B(problem, which)
            least_B = 0.7 * stated_B if name == "fft" else stated_B  # its copies depend on torch's library of FFTs
            assert least_B <= peak_B(get_conv_algorithm(name).compute_, problem, which, tensors) <= stated_B + SCALARS_B


@pytest.mark.parametrize("mode", ["zeros", "reflect", "circular"])
@pytest.mark.parametrize("name", ["direct", "winograd4"])
def test_call_with_input_copies_stays_within_its_workspace(name, mode):
    layer, x = make_layer(name, padding_mode=mode), torch.randn(4, 20, 13, 13).mT.requires_grad_()
    leaves, gradient = [x, *layer.parameters()], layer(x).detach()
    results_B = sum(tensor.nbytes for tensor in (*leaves, gradient))
    used_B = peak_B(lambda: torch.autograd.grad(layer(x), leaves, gradient))
    assert layer.workspace_B(name, x) <= used_B <= layer.workspace_B(name, x) + results_B + SCALARS_B
    with torch.no_grad():  # a copy made before the padding is counted with it
        assert 0.9 * layer.workspace_B(name, x) <= peak_B(layer, x) <= layer.workspace_B(name, x) + gradient.nbytes


def test_workspace_is_zero_for_direct_and_grows_only_for_im2col_and_fft():
    with threads(2):
        small, large = (make_layer("direct").get_workspaces(torch.empty(n, 20, 56, 56)) for n in (32, 64))
    assert large["direct"] == 0
    assert {name for name in small if large[name] > small[name]} == {"im2col", "fft"}

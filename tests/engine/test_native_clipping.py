"""Native clipping by the norm has torch's semantics."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad, clip_grad_norm_, clip_grads_with_norm_

from manyhands.engine.kernels.bindings import library
from manyhands.engine.patches.clipping import use_native_clipping
from manyhands.scripts.user_loop.step.torch_hooks import intercept_total_norm

pytestmark = pytest.mark.skipif(library.load() is None, reason="no native library")


def make_parameters(shapes=((5, 3), (), (0,), (63,), (8193,), (100_001,))):
    torch.manual_seed(0)
    parameters = [nn.Parameter(torch.zeros(shape)) for shape in shapes]
    for p in parameters:
        p.grad = torch.randn_like(p)
    return [*parameters, nn.Parameter(torch.zeros(1))]


def gradients(parameters):
    return [p.grad for p in parameters]


def is_native() -> bool:
    clip_grad_norm_(make_parameters([(2,)]), 1.0)  # which torch repeats as a check
    with mock.patch.object(torch.linalg, "vector_norm", wraps=torch.linalg.vector_norm) as norm:
        clip_grad_norm_(make_parameters([(2,)]), 1.0)
    return not norm.called


@pytest.mark.parametrize("max_norm", [0.3, 1e6, torch.inf, 0.0])
def test_norm_is_accurate_and_scaling_matches_torch(max_norm):
    actual, expected = make_parameters(), make_parameters()
    exact = torch.cat([p.grad.double().flatten() for p in expected[:-1]]).norm().float()
    with use_native_clipping():
        norm = clip_grad_norm_(iter(actual), max_norm)
    torch.testing.assert_close(norm, exact, rtol=2e-7, atol=0)  # one rounding of a float
    clip_grads_with_norm_(expected, max_norm, norm)
    torch.testing.assert_close(gradients(actual), gradients(expected), rtol=0, atol=0)


def test_threads_do_not_change_the_result():
    before, results = torch.get_num_threads(), []
    try:
        for threads in (1, 3):
            torch.set_num_threads(threads)
            parameters = make_parameters()
            with use_native_clipping():
                results.append([clip_grad_norm_(parameters, 1.0), *gradients(parameters)])
    finally:
        torch.set_num_threads(before)
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.parametrize("value", [torch.nan, torch.inf, 1e30])
def test_nonfinite_norms_behave_as_in_torch(value):
    actual, expected = make_parameters(), make_parameters()
    actual[3].grad[62] = expected[3].grad[62] = value
    with use_native_clipping():
        with pytest.raises(RuntimeError, match="non-finite"):
            clip_grad_norm_(actual, 1.0, error_if_nonfinite=True)
        norm = clip_grad_norm_(actual, 1.0)
    reference = clip_grad_norm_(expected, 1.0)
    torch.testing.assert_close([norm, gradients(actual)], [reference, gradients(expected)], equal_nan=True)


@pytest.mark.parametrize("case", ["order", "repeated", "strided", "float64", "none"])
def test_other_cases_equal_torch(case):
    def clip():
        parameters = make_parameters([(4, 2), (3,)])
        if case == "strided":
            parameters[0].grad = torch.randn(4, 4)[:, ::2]
        if case == "float64":
            parameters[0].data = parameters[0].data.double()
            parameters[0].grad = torch.randn(4, 2, dtype=torch.float64)
        chosen = {"repeated": parameters * 2, "none": parameters[2:]}.get(case, parameters)
        return [clip_grad_norm_(chosen, 0.1, 1 if case == "order" else 2), gradients(parameters)]

    expected = clip()
    with use_native_clipping():
        torch.testing.assert_close(clip(), expected, rtol=0, atol=0)


def test_contexts_exit_in_any_order_and_affect_one_thread():
    before = dict(vars(clip_grad))
    with contextlib.ExitStack() as first, contextlib.ExitStack() as second, ThreadPoolExecutor(1) as pool:
        first.enter_context(use_native_clipping())
        second.enter_context(use_native_clipping())
        assert not pool.submit(is_native).result(timeout=30)
        first.close()
        assert is_native()
    assert vars(clip_grad) == before


@pytest.mark.parametrize("is_first", [True, False])
def test_wrapper_of_the_norm_is_never_bypassed(is_first):
    contexts = [use_native_clipping(), intercept_total_norm(lambda *_: [torch.tensor([3.0, 4.0])])]
    with contexts[not is_first], contexts[is_first]:
        assert clip_grad_norm_(make_parameters(), 1.0) == 5
        assert is_native() == is_first

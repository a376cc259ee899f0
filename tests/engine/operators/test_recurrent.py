"""The recurrent operators compute what torch's modules do, however they are called and divided among threads."""

import copy
import importlib.util
import io
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn.utils.rnn import PackedSequence

from manyhands.engine.operators.recurrence.modules import GRU, LSTM
from tests.engine.operators.builds import OTHER_BUILDS, use_build
from tests.engine.operators.recurrences import (
    KINDS,
    Case,
    assert_close,
    cases,
    divided,
    exact,
    flat,
    leaves,
    make_torch_module,
    native,
    results,
    use_torch_threads,
)

pytestmark = native
divisions = st.tuples(st.integers(1, 3), st.integers(1, 3), st.booleans(), st.integers(1, 5))


@pytest.fixture(autouse=True)
def one_thread():
    with use_torch_threads(1):
        yield


def compare(examples):
    @settings(max_examples=examples, deadline=None, derandomize=True, database=None)
    @given(cases, divisions)
    def check(case, division):
        module, arguments = case.make()
        assert module.choose_algorithm(*arguments) == "fused"
        with divided(*division):
            ours, again = results(module, arguments), results(module, arguments)
            torch.manual_seed(1)
            with torch.inference_mode():
                outputs = flat(module(*arguments))
        assert_close(ours, exact(case))
        assert all(map(torch.equal, ours, again))
        assert all(map(torch.equal, ours, outputs))

    check()


def in_new_process(code, **environment):
    head = "import os\nfrom tests.engine.operators.recurrences import *\ntorch.set_num_threads(1)\n"
    subprocess.run([sys.executable, "-c", head + code], env=os.environ | environment, check=True, timeout=250)


@pytest.mark.parametrize("examples", [15, pytest.param(250, marks=[pytest.mark.slow, pytest.mark.timeout(300)])])
def test_results_equal_torchs_in_float64_and_repeat_exactly(examples):
    compare(examples)


@pytest.mark.slow
@pytest.mark.extra
@pytest.mark.timeout(300)
@pytest.mark.parametrize("build", OTHER_BUILDS)
def test_kernels_for_other_processors_are_correct(build, pytestconfig):
    with use_build(build, pytestconfig, "recurrent/recurrent.cpp"):
        compare(50)


@pytest.mark.parametrize("algorithm", ["fused", "wavefront"])
@pytest.mark.parametrize("case", [Case("gru", hidden=270, batch=2, steps=4), Case(hidden=24, batch=271, steps=3)])
def test_sizes_beyond_one_block_of_the_product_on_two_threads(case, algorithm):
    with use_torch_threads(2):
        ours = results(*case.make(algorithm))
    assert_close(ours, exact(case))


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("limit", ["1", "3"])
def test_fewer_threads_and_cores_than_asked_for_are_enough(limit):
    code = """
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
case = Case(hidden=40, layers=4, steps=30, batch=8)
for division in (4, 1, True, 2), (8, 2, True, 2), (4, 4, False, 2), (4, 1, False, 8):
    with divided(*division):
        assert_close(results(*case.make()), exact(case))
"""
    in_new_process(code, OMP_THREAD_LIMIT=limit)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_triton_computes_the_same_when_asked():
    if importlib.util.find_spec("triton") is None:
        pytest.skip("Triton is not installed")
    code = """
for kind, form in zip(KINDS, ("batch_first", "plain", "unbatched", "strided")):
    case = Case(kind, form=form, steps=3, batch=2, bias=kind != "gru", bidirectional=kind == "lstm", dropout=0.3)
    module, arguments = case.make("triton")
    assert module.choose_algorithm(*arguments) == "triton" != module.suggest_algorithm(*arguments)
    assert_close(results(module, arguments), exact(case))
module, arguments = Case(form="packed").make("triton")
assert module.choose_algorithm(*arguments) == "torch"
"""
    in_new_process(code, TRITON_INTERPRET="1")


@pytest.mark.parametrize("form", ["plain", "batch_first", "unbatched", "packed"])
@pytest.mark.parametrize("kind", ["lstm", "gru"])
def test_strides_and_masks_are_torchs_and_outputs_may_be_changed_in_place(kind, form):
    module, arguments = Case(kind, layers=3, form=form, dropout=0.5).make()
    torch.manual_seed(0)
    theirs, generator = flat(make_torch_module(module)(*arguments)), torch.get_rng_state()
    torch.manual_seed(0)
    ours = flat(module(*arguments))
    assert torch.equal(torch.get_rng_state(), generator)
    assert [y.stride() for y in ours] == [y.stride() for y in theirs]
    expected = torch.autograd.grad(sum(y.relu().sum() for y in theirs), flat(arguments))
    loss = sum(y.relu_().sum() for y in ours)
    for _ in range(2):
        assert_close(torch.autograd.grad(loss, flat(arguments), retain_graph=True), expected)


@pytest.mark.parametrize(
    "case", [Case(dropout=0.5), Case("gru", form="packed", bidirectional=True), Case("tanh", bias=False), Case("relu")]
)
def test_second_derivatives_are_torchs_also_with_a_carried_state(case):
    def penalty(module, arguments):
        torch.manual_seed(0)
        y = flat(module(arguments[0], module(*arguments)[1]))[0]
        gradients = torch.autograd.grad(y.square().sum(), leaves(module, arguments), create_graph=True)
        return torch.autograd.grad(sum(g.square().sum() for g in gradients), leaves(module, arguments))

    module, arguments = case.make(dtype=torch.float64)
    assert_close(penalty(*case.make()), penalty(make_torch_module(module), arguments))


def test_batched_gradients_are_torchs():
    module, (x, _) = Case("gru", steps=2, hidden=2).make()
    ours, theirs = (
        torch.autograd.functional.jacobian(m, x, vectorize=True) for m in (module, make_torch_module(module))
    )
    assert_close(ours, theirs)


@pytest.mark.parametrize("frozen", ["weight_ih", "weight_hh", "bias", "l0", "_"])
def test_frozen_parameters_leave_the_other_gradients_right(frozen):
    module, (x, hx) = Case("gru").make()
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(frozen not in name)
    assert_close(results(module, (x.detach(), hx)), results(make_torch_module(module), (x.detach(), hx)))


@pytest.mark.parametrize("value", [torch.nan, torch.inf, 1e30])
@pytest.mark.parametrize("kind", KINDS)
def test_extreme_numbers_spread_as_in_torch(kind, value):
    module, (x, _) = Case(kind).make()
    x.data[4, 1, 2] = value
    expected = make_torch_module(module).double()(x.double())[0].float()
    torch.testing.assert_close(module(x)[0], expected, equal_nan=True, rtol=1e-3, atol=1e-5)


def test_a_live_module_becomes_an_operator_and_reads_its_parameters_anew():
    module, x = nn.GRU(4, 8, 2), torch.randn(32, 4, 4)
    module.__class__ = GRU
    assert module.choose_algorithm(x) == "fused"
    module(x)
    module.weight_hh_l1.detach().numpy()[:] *= 2
    file = io.BytesIO()
    torch.save(module, file)
    for same in (
        module,
        copy.deepcopy(module).double().float(),
        torch.load(io.BytesIO(file.getvalue()), weights_only=False),
    ):
        assert_close(same(x), make_torch_module(module)(x))


def test_python_threads_share_a_module():
    module, _ = Case(hidden=32).make()
    inputs = torch.randn(8, 40, 4, 5).unbind()

    def gradient(x):
        return torch.autograd.grad(module(x)[1][1].sum(), module.weight_hh_l0)[0]

    with ThreadPoolExecutor(3) as pool:
        assert_close(list(pool.map(gradient, inputs)), map(gradient, inputs))


@pytest.mark.parametrize(
    "arguments",
    [
        (torch.ones(3, 2, 6),),
        (torch.ones(5),),
        (torch.ones(0, 2, 5),),
        (torch.ones(3, 2, 5).double(),),
        (torch.ones(3, 2, 5), torch.ones(1, 3, 4)),
        (torch.ones(3, 5), torch.ones(1, 1, 4)),
        (PackedSequence(torch.ones(3, 5), torch.tensor([2, 2])),),
    ],
)
@pytest.mark.parametrize("memory", [None, "1MB"])
def test_torch_reports_wrong_arguments(arguments, memory):
    module = GRU(5, 4, algorithm="fused", memory=memory)
    assert module.get_workspaces(*arguments) == {}
    with pytest.raises((RuntimeError, ValueError)):
        module(*arguments)


def test_torch_computes_projections_empty_batches_and_autocast():
    x = torch.ones(3, 2, 5)
    assert LSTM(5, 4, proj_size=2, algorithm="fused").choose_algorithm(x) == "torch"
    for memory in (None, "1MB"):
        assert GRU(5, 4, algorithm="fused", memory=memory)(x[:, :0])[0].shape == (3, 0, 4)
    with torch.autocast("cpu"):
        assert GRU(5, 4, algorithm="fused").choose_algorithm(x) == "torch"


def test_offsets_beyond_two_to_the_31_are_reached(tmp_path):
    module, (x, _) = Case("gru", steps=2).make()
    path = tmp_path / "sparse"
    with path.open("wb") as file:
        file.truncate(4 * (2**31 + 64))
    far = torch.from_file(str(path), shared=True, size=2**31 + 64).as_strided(x.shape, (2**31 + 8, 5, 1))
    path.unlink()
    assert torch.equal(module(far.copy_(x.detach()))[0], module(x)[0])


@pytest.mark.parametrize(
    ("count", "steps", "expected"), [(1, 1, "torch"), (1, 200, "fused"), (2, 200, "wavefront"), (2, 8, "fused")]
)
def test_heuristic_depends_on_length_and_threads(count, steps, expected):
    module, x = GRU(64, 64, 2), torch.empty(steps, 8, 64)
    with use_torch_threads(count):
        assert module.suggest_algorithm(x) == expected
        training_B = module.workspace_B("fused", x)
        with torch.no_grad():
            assert 0 < module.workspace_B("fused", x) < training_B

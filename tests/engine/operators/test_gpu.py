"""What can be known about the GPU's operators without a GPU."""

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from manyhands.engine.operators.gpu import recurrent
from manyhands.errors import BadInput
from tests.engine.operators.gpu_layers import assert_close, compute_with_torch, operands, results

needs_triton = pytest.mark.skipif(importlib.util.find_spec("triton") is None, reason="needs the extra triton")


def python(*arguments, **variables):
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": ""} | variables
    root = Path(__file__).parents[3]
    done = subprocess.run([sys.executable, *arguments], cwd=root, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("mode", recurrent.GATES)
def test_unsupported_calls_fall_back_to_the_reference(mode, monkeypatch):
    monkeypatch.delenv("TRITON_INTERPRET", raising=False)
    inputs = operands(mode)
    assert not recurrent.supports_tensors(*inputs)
    assert_close(results(recurrent.run_layer, mode, inputs), results(compute_with_torch, mode, inputs))
    assert recurrent.run_layer(mode, *operands(mode, batch=0))[0].shape == (3, 0, 5)


@pytest.mark.parametrize("triton", [None, SimpleNamespace(__version__="3.6.0+git1")])
def test_old_or_missing_triton_disables_the_kernels(triton, monkeypatch):
    monkeypatch.setenv("TRITON_INTERPRET", "1")
    monkeypatch.setitem(sys.modules, "triton", triton)
    monkeypatch.setattr(recurrent, "_load_kernels", recurrent._load_kernels.__wrapped__)
    assert not recurrent.supports_tensors(torch.ones(1))


@pytest.mark.parametrize(("place", "name"), list(enumerate(["x", "h0", "c0", "w_ih", "w_hh", "b_ih", "b_hh"])))
def test_a_wrong_shape_is_named(place, name):
    inputs = operands("LSTM")
    inputs[place] = inputs[place][:0]
    with pytest.raises(BadInput, match=f"got {name} as"):
        recurrent.run_layer("LSTM", *inputs)


@pytest.mark.parametrize(("mode", "message"), [("gru", "GRU"), ("LSTM", "c0 as None")])
def test_a_wrong_mode_is_rejected(mode, message):
    with pytest.raises(BadInput, match=message):
        recurrent.run_layer(mode, *operands("GRU"))


@pytest.mark.parametrize(
    ("mode", "resident", "streamed"), [("LSTM", 64, 256), ("GRU", 128, 295), ("RNN_TANH", 128, 512)]
)
def test_launch_form_depends_on_the_sizes(mode, resident, streamed):
    forms = [
        recurrent.choose_launch(mode, 8, hidden).form for hidden in (resident, resident + 1, streamed, streamed + 1)
    ]
    assert forms == ["resident", "streamed", "streamed", "stepwise"]
    assert recurrent.choose_launch(mode, 128, streamed).form == "stepwise"


@needs_triton
@pytest.mark.slow
@pytest.mark.extra
def test_the_kernels_pass_their_tests_in_the_interpreter():
    file = "tests/engine/operators/test_gpu_recurrent.py"
    assert "skipped" not in python("-m", "pytest", "-q", "-p", "no:cacheprovider", file, TRITON_INTERPRET="1")


@needs_triton
@pytest.mark.slow
@pytest.mark.extra
@pytest.mark.parametrize("capability", [80, 90])
@pytest.mark.parametrize(
    ("mode", "hidden"),
    [
        *(("LSTM", hidden) for hidden in (1, 64, 255, 1024)),
        *(("GRU", hidden) for hidden in (127, 128, 256, 601)),
        *((mode, hidden) for mode in ("RNN_TANH", "RNN_RELU") for hidden in (128, 512, 513)),
    ],
)
def test_the_kernels_compile_and_fit_on_a_device(mode, hidden, capability, tmp_path, monkeypatch):
    from tests.engine.operators.gpu_compiling import compiling_for, usage

    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    with compiling_for(capability) as kernels:
        for steps, batch in ((1, 1), (3, 16)):
            inputs = operands(mode, steps, batch, hidden)
            results(recurrent.run_layer, mode, inputs)
        assert len(kernels) == 2  # other lengths and batches compile nothing new
        with torch.no_grad():
            recurrent.run_layer(mode, *inputs)
    for kernel in kernels:
        used, ptx = usage(kernel), kernel.asm["ptx"]
        assert f".target sm_{capability}" in ptx
        assert used.spilled_B == 0
        assert used.registers * used.threads <= 65_536
        assert used.shared_B <= 48 * 1024  # what every device gives a block
        assert not re.search(r"ld\.global\S*\.nc|cp\.async", ptx)  # loads that a barrier does not order
        if recurrent.choose_launch(mode, batch, hidden).form == "streamed":
            assert re.search(r"(ttg|gpu)\.barrier", kernel.asm["ttgir"])


@pytest.mark.slow
def test_benchmark_without_a_device_prints_one_line():
    assert re.fullmatch(r"No CUDA device.*\n", python("-m", "benchmarks.gpu.operators", TRITON_INTERPRET="0"))

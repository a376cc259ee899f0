"""Records a function with its backward pass as a program, and compares that with torch in float64."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from manyhands.engine.kernels.bindings import library
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.executable import NativeProgram
from manyhands.engine.tape.compile.passes import optimize
from manyhands.engine.tape.ir.instructions import flatten, get_buffers
from manyhands.engine.tape.lower import rules
from manyhands.engine.tape.lower.attention_fusion import fuse_attention
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.lower.exactness import find_exactness
from manyhands.engine.tape.lower.layout import arrange_feature_maps
from manyhands.engine.tape.lower.widening import widen_operators
from manyhands.engine.tape.trace.recorder import AtenRecorder

HERE = Path(__file__).parent
TIMEOUT_S = 1500

needs_library = pytest.mark.skipif(library.load() is None, reason="there is no native library")


def copy_of(x, dtype=None):
    """A leaf with the strides of ``x``."""
    dtype = dtype if x.is_floating_point() and dtype else x.dtype
    storage = torch.empty(0, dtype=x.dtype).set_(x.untyped_storage()).to(dtype, copy=True)
    return storage.as_strided(x.shape, x.stride(), x.storage_offset()).detach().requires_grad_(x.requires_grad)


def draw_seeds(function, tensors):
    """A gradient for each differentiable result."""
    generator = torch.Generator().manual_seed(1)
    results = flatten(function(*map(copy_of, tensors)))
    return [torch.randn(y.shape, generator=generator) for y in results if y.requires_grad]


def differentiate(function, tensors, seeds):
    """The results, the arguments afterwards, and the gradients."""
    results = flatten(function(*tensors))
    outputs = [y for y in results if y.requires_grad]
    leaves = [x for x in tensors if x.requires_grad]
    gradients = torch.autograd.grad(outputs, leaves, seeds, allow_unused=True) if outputs else ()
    return [*results, *tensors, *(g for g in gradients if g is not None)]


def compile_code(code, arena, *, kept, threads, **options):
    return NativeProgram(optimize(code, kept, threads), arena, kept=kept, threads=threads, **options)


class Recorded:
    """``function(*tensors)`` and its backward pass as a program. Calling it returns what `differentiate` does."""

    def __init__(self, function, tensors, *, threads=1, channels_last=True, is_exact=False):
        self.seeds = draw_seeds(function, tensors)
        self.tensors = [copy_of(x) for x in tensors]
        with AtenRecorder() as recorder:
            results = differentiate(function, self.tensors, self.seeds)
        self.views = [recorder.view_of(y) for y in results]
        code = widen_operators(recorder.code, get_buffers(self.views))
        builder = Builder(threads, find_exactness(code, get_buffers(self.views)) if is_exact else None)
        code = arrange_feature_maps(code, get_buffers(self.views)) if channels_last else code
        rules.lower(fuse_attention(code, get_buffers(self.views)), builder)
        self.arena = Arena()
        self.program = compile_code(builder.code, self.arena, kept=get_buffers(self.views), threads=threads)

    def __call__(self, *tensors):
        for own, x in zip(self.tensors, tensors, strict=True):
            own.untyped_storage().copy_(x.untyped_storage())
        self.arena._storage[: self.program.arena_B].fill_(255)  # NaN, so that nothing relies on what was there
        self.program.draw_from(torch.get_rng_state())
        for part in range(len(self.program.parts)):
            self.program.run(part)
        torch.set_rng_state(self.program.generator_state)
        return [self.program.to_tensor(view).clone() for view in self.views]


def assert_lowered(
    function, *tensors, by_torch=(), tolerance=1e-5, threads=(1, 3), channels_last=True, has_offsets=False
):
    """Assert that only the operators ``by_torch`` stay torch's, and that results and gradients are those of float64.

    ``tolerance`` is relative to a tensor's largest number; the default is a hundred roundings of float32.
    ``has_offsets`` tells `other_sizes` that the last tensor divides the rows of the first into groups.
    """
    assert not has_offsets or bool((tensors[-1].diff() >= 0).all())
    for count in threads:
        recorded = Recorded(function, tensors, threads=count, channels_last=channels_last)
        assert set(recorded.program.count_torch_calls()) == set(by_torch), recorded.program.count_torch_calls()
        torch.manual_seed(0)
        actual = recorded(*tensors)
        torch.manual_seed(0)
        doubles = [copy_of(x, torch.float64) for x in tensors]
        expected = differentiate(function, doubles, [seed.double() for seed in recorded.seeds])
        assert_all_close(actual, expected, tolerance)


def assert_all_close(actual, expected, tolerance, context=""):
    for index, (ours, exact) in enumerate(zip(actual, expected, strict=True)):
        exact = exact.detach().double()
        scale = float(exact.nan_to_num(0, 0, 0).abs().max()) if exact.numel() else 0
        message = f"{context}tensor {index}: {{}}".format
        torch.testing.assert_close(ours.double(), exact, rtol=0, atol=tolerance * scale, equal_nan=True, msg=message)


def run_rule_tests(*options):
    """Assert that the quick tests of programs pass in another process, with these options of pytest."""
    marks = ("Recorded", "assert_lowered", "SymbolicProgram")
    files = [path for path in sorted(HERE.glob("test_*.py")) if any(mark in path.read_text() for mark in marks)]
    line = [sys.executable, "-m", "pytest", "-q", "-m", "not slow", "--timeout=250"]
    line += ["--hypothesis-profile=manyhands"]  # with all examples
    result = subprocess.run(
        [*line, *options, *files],
        cwd=HERE.parents[2],
        env={**os.environ, "ASAN_OPTIONS": "detect_leaks=0"},  # the leak checker needs ptrace, which containers deny
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stdout[-8000:] + result.stderr

"""The printer shows a program at each stage, and the verifier finds the faults that a pass could make."""

import pytest
import torch

from manyhands.engine.tape.compile import arena, passes
from manyhands.engine.tape.ir import verifier
from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.printer import format_code
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.trace.recorder import AtenRecorder
from tests.engine.tape.programs import Recorded, needs_library

pytestmark = needs_library


def record_products():
    return Recorded(lambda x: (x @ x).tanh() @ x @ x, [torch.ones(4, 4)])


def test_recorded_operators_are_printed():
    x = torch.ones(2, 3)
    with AtenRecorder() as recorder:
        recorder.pause([recorder.view_of(x[:, 1:].sin().bernoulli_(0.5))])
    assert format_code(recorder.code).splitlines() == [
        "0: aten.sin.default(@0+1:float32[2, 2](3, 1)) -> %1:float32[2, 2]",
        "1: aten.bernoulli_.float(%1:float32[2, 2]) -> in place !",
        "2: pause(%1)",
    ]


def test_loops_and_kernels_are_printed():
    builder = Builder(1)
    builder.assign(View.new([2, 3]), View.of(torch.ones(3)) * 2)
    assert format_code(builder.code) == "0: map 6 {mul(@0:float32((1, 1), (3, 0)), 2.0) -> %1:float32}"
    assert str(Recorded(torch.sin, [torch.ones(3)]).program) == "0: kernel map(@0, %1) -> %1"


def test_a_pass_that_drops_a_needed_instruction_is_named(monkeypatch):
    monkeypatch.setattr(passes, "fuse_maps", lambda code: code[1:])
    with pytest.raises(verifier.InvalidProgram, match="After fusion, instruction 0 reads a buffer that nothing"):
        record_products()


@pytest.mark.parametrize("start", [-1, 0, 1])
@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])  # a loop, and a copy
def test_an_access_one_element_out_of_bounds_is_found(start, dtype):
    builder = Builder(1)
    builder.assign(View.new([2, 3], dtype=dtype), View.new([2, 3], dtype=dtype).narrow(1, start, 3))
    assert verifier.find_out_of_bounds(builder.code) == (0 if start else None)


def test_overlapping_live_buffers_are_found(monkeypatch):
    monkeypatch.setattr(arena.Placement, "place", lambda self, sizes_B: int(sizes_B.sum()))
    with pytest.raises(verifier.InvalidProgram, match="overlaps a live one"):
        record_products()

"""Records a function once with a symbol for each dim, and compares the program with float64 at other sizes.

As a plugin for pytest (``-p tests.engine.tape.other_sizes``), it takes the place of `assert_lowered`.
"""

import random

import pytest
import torch

from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.ir.instructions import flatten, get_buffers
from manyhands.engine.tape.ir.sizes import SizeSpace, get_hint
from manyhands.engine.tape.ir.tables import compile_table
from manyhands.engine.tape.lower import rules
from manyhands.engine.tape.lower.attention_fusion import fuse_attention
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.lower.layout import arrange_feature_maps
from manyhands.engine.tape.trace.recorder import LazyConjugate
from manyhands.engine.tape.trace.symbolic import SymbolicRecorder
from tests.engine.tape import programs
from tests.engine.tape.symbolic.traces import Calls

#: Of the largest input at other sizes, unless the recorded one has more.
MAX_ELEMENTS = 60_000
#: Some sizes are ill-conditioned, as a normalization of two numbers. Errors may then be so many times those of torch.
MAX_ERROR_RATIO = 10
#: The last makes rows longer than a tile of an elementwise loop.
CHANGES = [lambda n: max(3, n // 3), lambda n: n + 1, lambda n: 2 * n + 3, lambda n: n + 1030]


def pytest_configure(config):
    programs.assert_lowered = assert_right_at_other_sizes


class SymbolicProgram:
    """The program of a recorder, from the views ``inputs`` to the views ``results``."""

    def __init__(self, recorder, space, inputs, results, threads):
        self.inputs = inputs = list(inputs)
        self.results = results
        self.arena = Arena()
        kept = get_buffers(results)
        builder = Builder(threads)
        rules.lower(fuse_attention(arrange_feature_maps(recorder.code, kept), kept), builder)
        self.hints = [symbol.value for symbol in space.symbols]
        self.program = programs.compile_code(
            builder.code, self.arena, kept=kept, threads=threads, sizes=self.hints, movable=get_buffers(inputs)
        )
        self.guards = [compile_table([guard]) for guard in space.guards]

    def accepts(self, sizes):
        return all(guard(sizes)[0] for guard in self.guards)

    def __call__(self, sizes, tensors):
        self.program.bind(list(sizes))
        self.program.move((view.buffer, programs.copy_of(x)) for view, x in zip(self.inputs, tensors, strict=True))
        self.arena._storage[: self.program.arena_B].fill_(255)
        self.program.draw_from(torch.manual_seed(0).get_state())
        self.program.run(0)
        return [self.program.to_tensor(view).clone() for view in self.results]


def derive_strides(x, shape):
    """Strides for another shape, with the order, the gaps and the expanded dims of ``x``."""
    strides = [0] * x.ndim
    extent = 1
    for dim in sorted(range(x.ndim), key=lambda dim: (x.stride(dim), x.shape[dim])):
        if x.stride(dim):
            strides[dim] = extent + max(0, x.stride(dim) - get_hint(extent))
            extent = strides[dim] * (shape[dim] or 1)
    return tuple(strides)


def resize(x, shape, strides):
    """A leaf whose values are drawn from those of ``x``."""
    y = torch.empty_strided(shape, strides, dtype=x.dtype)
    own = tuple(slice(None if stride else 1) for stride in strides)
    values = x.detach()
    if shape != x.shape and x.numel():
        values = values.flatten()[torch.randint(x.numel(), shape, generator=torch.Generator().manual_seed(0))]
    if x.numel():
        y[own] = values[own]
    return y.requires_grad_(x.requires_grad)


def stretch_offsets(offsets, length, rows, new_rows):
    """``length`` offsets into ``new_rows`` rows, in order, and with the ends that ``offsets`` have in ``rows`` rows."""
    return offsets[torch.linspace(0, len(offsets) - 1, length).round().long()] * new_rows // rows


def record(function, tensors, seeds, threads):
    recorder = SymbolicRecorder(SizeSpace())

    def wrap(x, shape):
        strides = derive_strides(x, shape)
        y = recorder.wrap(resize(x, x.shape, tuple(map(get_hint, strides))), shape, strides)
        return y.requires_grad_(x.requires_grad)

    inputs = [wrap(x, [recorder.space.add_symbol(n) if n > 1 else n for n in x.shape]) for x in tensors]
    with recorder, Calls(recorder):
        results = flatten(function(*inputs))
    outputs = [y for y in results if y.requires_grad]
    seeds = [wrap(seed, recorder.view_of(y).shape) for seed, y in zip(seeds, outputs, strict=True)]
    with recorder:
        results = programs.differentiate(lambda *_: results, inputs, seeds)
    recorder.finish()
    views = ([recorder.view_of(x) for x in group] for group in (inputs + seeds, results))
    return SymbolicProgram(recorder, recorder.space, *views, threads)


def change_sizes(program, change):
    """Apply ``change`` to as many groups of equal symbols, or else single ones, as the guards allow."""
    hints = sizes = program.hints
    count_elements = compile_table([view.size for view in program.inputs])
    limit = max([MAX_ELEMENTS, *count_elements(hints)])
    groups = [{i for i, n in enumerate(hints) if n == value} for value in sorted(set(hints))]
    random.Random(change(sum(hints))).shuffle(groups)
    for group in [*groups, *({i} for i in range(len(hints)))]:
        changed = [change(hints[i]) if i in group else n for i, n in enumerate(sizes)]
        if program.accepts(changed) and max(count_elements(changed)) <= limit:
            sizes = changed
    return tuple(sizes)


def measure_error(x, exact):
    """The largest finite error, relative to the largest number."""
    exact = exact.detach().double()
    error, scale = (y.nan_to_num(0, 0, 0).abs() for y in (x.detach().double() - exact, exact))
    return float(error.max() / scale.max()) if scale.any() else 0


def assert_right_at_other_sizes(function, *tensors, tolerance=1e-5, threads=(3,), has_offsets=False, **_options):
    """Like `assert_lowered`, but any operator may stay torch's. Return how many sizes were compared."""
    seeds = programs.draw_seeds(function, tensors)
    try:
        program = record(function, tensors, seeds, max(threads))
    except LazyConjugate:
        pytest.skip("a step with lazy conjugates is recorded for constant sizes only")
    find_layouts = compile_table([(view.shape, view.stride) for view in program.inputs])
    compared = 0
    for sizes in dict.fromkeys([tuple(program.hints), *(change_sizes(program, change) for change in CHANGES)]):
        inputs = [resize(x, *layout) for x, layout in zip([*tensors, *seeds], find_layouts(sizes), strict=True)]
        if has_offsets:
            last = len(tensors) - 1
            inputs[last] = stretch_offsets(tensors[last], len(inputs[last]), len(tensors[0]), len(inputs[0]))
        doubles = [programs.copy_of(x, torch.float64) for x in inputs]
        singles = list(map(programs.copy_of, inputs))
        try:
            torch.manual_seed(0)
            expected = programs.differentiate(function, doubles[: len(tensors)], doubles[len(tensors) :])
            torch.manual_seed(0)
            torchs = programs.differentiate(function, singles[: len(tensors)], singles[len(tensors) :])
        except IndexError, RuntimeError:
            if not compared or all(x.is_floating_point() for x in tensors):
                raise
            continue  # an index exceeds a smaller table, or torch's grouped product refuses the width
        for index, (ours, theirs, exact) in enumerate(zip(program(sizes, inputs), torchs, expected, strict=True)):
            allowed = max(tolerance, MAX_ERROR_RATIO * measure_error(theirs, exact))
            programs.assert_all_close([ours], [exact], allowed, f"result {index} at {sizes} after {program.hints}, ")
        compared += 1
    assert compared > 1 or not has_offsets, "torch has refused all other sizes"
    return compared

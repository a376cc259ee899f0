"""One program gives torch's results at all sizes, with the kernels of a program for fixed sizes."""

import collections
import functools
import itertools

import pytest
import torch
from torch.nn import functional as F

from manyhands.engine.tape.ir import verifier
from manyhands.engine.tape.ir.instructions import Kernel
from manyhands.engine.tape.lower import builder
from tests.engine.tape.other_sizes import SymbolicProgram, assert_right_at_other_sizes
from tests.engine.tape.programs import assert_all_close, needs_library, run_rule_tests
from tests.engine.tape.symbolic.steps import CALLS, MODELS, published
from tests.engine.tape.symbolic.traces import Trace
from tests.engine.tape.test_elementwise import draw

pytestmark = needs_library

QUICK_MODELS = ("encoder", "graph network", "lstm", "unet")


class Step(Trace):
    """A trace that keeps its inputs, which leave the generator to dropout."""

    def __init__(self, *args, **options):
        self.inputs = []
        super().__init__(*args, **options)

    def new(self, *shape, **options):
        state = torch.default_generator.get_state()
        torch.default_generator.manual_seed(len(self.inputs) + 1)
        self.inputs.append(super().new(*shape, **options))
        torch.default_generator.set_state(state)
        return self.inputs[-1]

    def lower(self, threads=3):
        return SymbolicProgram(self.recorder, self.space, map(self.recorder.view_of, self.inputs), self.views, threads)


def count_kernels(program):
    names = (x.name if isinstance(x, Kernel) else str(x.operator) for x in program.program.code)
    return collections.Counter(
        name.partition("2d_")[0] for name in names if name not in ("write_integers", "list_taps")
    )


def check_step(step, parameters=(), recorded=(6, 6, 8), others=((2, 2, 2), (9, 23, 5)), threads=3):
    """Return the program for all sizes, and that for the recorded ones."""
    record = functools.partial(Step, step, parameters=list(parameters))
    program = record(recorded).lower(threads)
    assert all(map(program.accepts, itertools.product([2, 3, 8, 61], repeat=3)))
    for sizes in [*others, recorded]:
        static = record(sizes, is_symbolic=False)
        actual = program(sizes, static.inputs)
        assert [x.shape for x in actual] == [x.shape for x in static.values]
        # Both are float32, and some gradients are zero but for rounding, so all share one scale.
        joined = ([torch.cat([x.flatten().float() for x in values])] for values in (actual, static.values))
        assert_all_close(*joined, 1e-4, f"at {sizes}, ")
    return program, static.lower()


def check_model(net, step):
    program, static = check_step(step, net.parameters())
    assert count_kernels(program) == count_kernels(static)


@pytest.mark.parametrize("name", [pytest.param(n, marks=() if n in QUICK_MODELS else pytest.mark.slow) for n in MODELS])
def test_model_has_one_program_for_all_sizes(name):
    torch.manual_seed(0)
    check_model(*MODELS[name]())


@pytest.mark.slow
@pytest.mark.parametrize(("name", "attention"), [("bert", "sdpa"), ("gpt2", "eager"), ("llama", "sdpa")])
def test_published_model_has_one_program_for_all_sizes(name, attention):
    pytest.importorskip("peft")
    torch.manual_seed(0)
    check_model(*published(name, attention))


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_function_has_one_program_for_all_sizes(name):
    check_step(CALLS[name])


SAMPLES = {
    "rows": lambda x: (x * x[0, 0]).softmax(-1) - x.var(1, keepdim=True),
    "slices": lambda x: F.pad(x[:, 1:], (1, x.shape[0])).mT.contiguous().tril(),
    "integers": lambda x: [torch.arange(x.shape[1]) + 2**40 - x.shape[0], torch.full((2,), x.shape[2])],
    "pooling": lambda x: F.max_pool2d(F.dropout(x + 9), 3, 2, 1) + F.avg_pool2d(x, 3, 2, 1),
}


@pytest.mark.parametrize("name", SAMPLES)
def test_function_matches_float64_at_other_sizes(name):
    assert assert_right_at_other_sizes(SAMPLES[name], draw(4, 9, 9)) == 5


def test_threads_follow_the_sizes():
    program = Step(lambda new, n: new(n, 8).softmax(1), [4]).lower().program
    softmax = next(x for x in program.code if x.name == "softmax")
    for rows, threads in (3, 0), (4096, 4), (65536, 64):
        program.bind([rows])
        assert program.evaluate(softmax.threads) == threads


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("threads", [3, 16, 64])
@pytest.mark.parametrize("name", MODELS)
def test_model_is_right_when_instructions_take_different_numbers_of_threads(name, threads, monkeypatch):
    monkeypatch.setattr(builder, "MIN_PARALLEL_ELEMENTS", 256)
    torch.manual_seed(0)
    net, step = MODELS[name]()
    check_step(step, net.parameters(), others=[(19, 23, 21)], threads=threads)


def test_verifying_and_printing_leave_no_guards():
    trace = Step(lambda new, a, b: new(a, b).cumsum(0)[-2:].mean(), (2, 5))
    guards = list(trace.space.guards)
    verifier.after("recording", trace.recorder.code)
    str(trace.lower().program)
    assert list(trace.space.guards) == guards


@pytest.mark.extra
@pytest.mark.slow
@pytest.mark.timeout(3000)
def test_cases_of_all_rules_match_float64_at_other_sizes():
    run_rule_tests("-p", "tests.engine.tape.other_sizes")

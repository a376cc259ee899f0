"""Chains of layers in the native library against the same layers of torch in float64.

ReLU and max-pooling decide: where a number and zero, or the two largest of a window, are equal up to rounding, two
right programs may send a gradient to different places. The reference knows how near it was to that, sample by sample,
and a sample that was too near is replaced by one that was not. So what is left is rounding, whatever the processor.
"""

import copy
import threading
from dataclasses import dataclass

import pytest
import torch
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F
from torch.nn.modules.utils import _pair

from manyhands.engine.chain.lowering import lower_model
from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.bindings.chain import (
    CROSS_ENTROPY,
    SQUARED_ERROR,
    NativeChain,
    make_pointer_array,
)
from tests.engine.operators.builds import BUILDS, PRODUCT_SOURCES, use_build


@pytest.fixture(scope="module", autouse=True, params=BUILDS)
def build(request, pytestconfig):
    """Load the installed library or, in the slow tests, a build for another processor."""
    if library.load() is None:
        pytest.skip(library.explain_missing())
    with use_build(request.param, pytestconfig, "chain/*.cpp", *PRODUCT_SOURCES):
        yield


# -- the same chain by torch in float64 --------------------------------------------------------------------------------

#: A kink nearer than this share of a layer's typical number is a tie. Single numbers are off by some 1e-6 of that.
TIE = 2e-5


@dataclass
class Problem:
    """Layers, a batch and a loss; ``drawn``: what each dropout layer multiplies with."""

    model: nn.Sequential
    inputs: torch.Tensor
    target: torch.Tensor
    loss: int
    drawn: list[torch.Tensor]

    def draw(self) -> None:
        """What torch's dropout layers would multiply with."""
        x = self.inputs[:1]
        for module in self.model:
            x = module(x)
            if isinstance(module, nn.Dropout):
                self.drawn.append(torch.empty(len(self.inputs), *x.shape[1:]).bernoulli_(0.5) * 2)

    def replace_ties(self) -> bool:
        """Take another sample for each that comes too near to a kink; returns whether there is any other."""
        with torch.no_grad():
            _, tied = self.forward()
        if tied.all():
            return False
        chosen = torch.where(tied, (~tied).int().argmax(), torch.arange(len(tied)))
        self.inputs, self.target = self.inputs[chosen], self.target[chosen]
        self.drawn = [factors[chosen] for factors in self.drawn]
        return True

    def forward(self, model=None, inputs=None):
        """The outputs in float64, and which samples come too near to a kink."""
        x, drawn = self.inputs.double() if inputs is None else inputs, iter(self.drawn)
        tied = torch.zeros(len(x), dtype=torch.bool)
        for module in model or copy.deepcopy(self.model).double():
            typical = x.square().mean().sqrt()
            if isinstance(module, nn.Dropout):
                x = x * next(drawn)
                continue
            if isinstance(module, nn.ReLU):
                margin = x.abs()
            elif isinstance(module, nn.MaxPool2d):
                (high, wide), (down, right), (py, px) = map(_pair, (module.kernel_size, module.stride, module.padding))
                framed = F.pad(x, (px, px, py, py), value=-1e9)
                windows = framed.unfold(2, high, down).unfold(3, wide, right).flatten(4)
                largest = windows.topk(min(2, windows.shape[-1]), -1).values
                margin = largest[..., 0] - largest[..., -1]
            else:
                margin = None
            if margin is not None:
                # Exactly equal ones are copies, or see padding alone: it makes no difference which gets the gradient.
                tied |= ((margin > 0) & (margin < TIE * typical)).flatten(1).any(1)
            x = module(x)
        return x, tied

    def total(self, outputs):
        """The sum of the samples' losses."""
        if self.loss == CROSS_ENTROPY:
            return F.cross_entropy(outputs, self.target, reduction="sum")
        by_class = self.target.dtype == torch.int64
        target = F.one_hot(self.target, outputs.shape[1]) if by_class else self.target
        return (outputs - target).square().sum()

    def expected(self, dtype=torch.float64):
        """The loss, and its gradient in each parameter."""
        model, inputs = copy.deepcopy(self.model).to(dtype), self.inputs.to(dtype)
        loss = self.total(self.forward(model, inputs)[0])
        loss.backward()
        return loss.item(), [p.grad for p in model.parameters()]

    def chain(self) -> NativeChain:
        """The native one, with room for gradients."""
        for p in self.model.parameters():
            p.grad = torch.full_like(p, torch.nan) if p.requires_grad else None
        lowered = lower_model(self.model.train(), self.inputs[:1].repeat(2, *(1,) * (self.inputs.dim() - 1)))
        return NativeChain(lowered.layers, lowered.shape)

    def step(self, chain: NativeChain, scale: float = 1.0, *, add: bool = False) -> float:
        """What `NativeChain.step` returns for the whole batch."""
        return chain.step(
            self.inputs,
            self.target,
            len(self.inputs),
            loss=self.loss,
            by_class=self.target.dtype == torch.int64,
            scale=scale,
            add=add,
            drawn=make_pointer_array(self.drawn),
        )

    def evaluate(self, chain: NativeChain) -> float:
        """The same from the chain's outputs, with a loss of torch's."""
        outputs = torch.empty(len(self.inputs), self.model[-1].out_features)
        chain.forward(self.inputs, outputs, make_pointer_array(self.drawn))
        return self.total(outputs.double()).item()

    def gradients(self) -> list[torch.Tensor | None]:
        return [None if p.grad is None else p.grad.clone() for p in self.model.parameters()]


# -- random chains -----------------------------------------------------------------------------------------------------

sides = st.tuples(st.integers(1, 7), st.integers(1, 7))
steps = st.tuples(st.integers(1, 3), st.integers(1, 3))


@st.composite
def convolutions(draw, channels, height, width):
    padding = draw(st.tuples(st.integers(0, 3), st.integers(0, 3)))
    square = draw(st.booleans())  # half of them have what Winograd's tiles are for
    kernel = (draw(st.sampled_from((3, 5))),) * 2 if square else draw(sides)
    kernel = min(kernel[0], height + 2 * padding[0]), min(kernel[1], width + 2 * padding[1])
    stride = (1, 1) if square else draw(steps)
    return nn.Conv2d(channels, draw(st.integers(1, 40)), kernel, stride, padding, bias=draw(st.booleans()))


@st.composite
def poolings(draw, channels, height, width):
    kernel = (2, 2) if draw(st.booleans()) else draw(sides)
    kernel = min(kernel[0], height), min(kernel[1], width)
    stride = kernel if draw(st.booleans()) else draw(steps)
    padding = draw(st.tuples(st.integers(0, kernel[0] // 2), st.integers(0, kernel[1] // 2)))
    if draw(st.booleans()):
        return nn.MaxPool2d(kernel, stride, padding)
    return nn.AvgPool2d(kernel, stride, padding, count_include_pad=draw(st.booleans()))


def number_by_number(*_):
    return st.sampled_from((nn.ReLU, nn.ReLU, nn.Tanh, nn.Sigmoid, nn.GELU, nn.Dropout)).map(lambda cls: cls())


@st.composite
def problems(draw):
    """Up to five layers of maps, then up to three of vectors; or vectors alone."""
    torch.manual_seed(draw(st.integers(0, 2**16)))
    shape = draw(st.tuples(st.sampled_from((1, 3, 8, 19)), st.integers(1, 33), st.integers(1, 15)))
    samples = draw(st.sampled_from((1, 2, 15, 16, 17, 33, 70)))
    modules, x = [], torch.zeros(1, *shape)
    if draw(st.integers(0, 3)):
        for kind in draw(
            st.lists(st.sampled_from((convolutions, convolutions, poolings, number_by_number)), max_size=5)
        ):
            modules.append(draw(kind(*x.shape[1:])))
            x = modules[-1](x)
    modules.append(nn.Flatten())
    size = x[0].numel()
    for _ in range(draw(st.integers(0, 2))):
        modules += [
            nn.Linear(size, size := draw(st.integers(1, 70)), bias=draw(st.booleans())),
            draw(number_by_number()),
        ]
    modules.append(nn.Linear(size, outputs := draw(st.integers(2, 20))))
    model = nn.Sequential(*modules)
    if draw(st.booleans()):
        model.to(memory_format=torch.channels_last)
    parameters = list(model.parameters())
    for frozen in draw(st.sets(st.integers(0, 9), max_size=2)):
        if frozen < len(parameters) - 1:
            parameters[frozen].requires_grad_(False)
    loss = draw(st.sampled_from((CROSS_ENTROPY, SQUARED_ERROR)))
    by_class = loss == CROSS_ENTROPY or draw(st.booleans())
    target = torch.randint(0, outputs, (samples,)) if by_class else torch.randn(samples, outputs)
    inputs = torch.randn(samples, *shape)
    if draw(st.booleans()):  # mostly zeros, as images of handwriting
        inputs *= torch.rand(inputs.shape) < 0.2
    problem = Problem(model, inputs, target, loss, [])
    problem.draw()
    assume(problem.replace_ties())
    return problem


def iter_errors(gradients, expected):
    """Each error, and 1e-5 of the norm; a gradient that is small beside the others is a difference of larger ones."""
    whole = sum(float(g.norm()) ** 2 for g in expected if g is not None) ** 0.5
    for mine, theirs in zip(gradients, expected, strict=True):
        assert (mine is None) == (theirs is None)
        if mine is not None:
            yield float((mine - theirs).norm()), 1e-5 * float(theirs.norm()) + 1e-7 * whole


def assert_near(gradients, expected):
    for error, bound in iter_errors(gradients, expected):
        assert error <= bound


@settings(max_examples=100, suppress_health_check=[HealthCheck.too_slow])
@given(problems())
def test_loss_and_gradients_are_those_of_float64_up_to_rounding(problem):
    total, expected = problem.expected()
    by_torch = problem.expected(torch.float32)[1]
    chain = problem.chain()
    loss = problem.step(chain)
    found = problem.gradients()
    assert loss == pytest.approx(total, rel=1e-5)
    assert problem.step(chain) == loss
    assert same(problem.gradients(), found), "a second step gives other bits"
    assert problem.evaluate(chain) == pytest.approx(total, rel=1e-5)
    # Where a few samples' gradients cancel, as behind a single channel, torch's float32 misses the bound just as often.
    assume(all(error <= bound / 4 for error, bound in iter_errors(by_torch, expected)))
    assert_near(found, expected)


def same(a, b):
    return all(x is y is None or torch.equal(x, y) for x, y in zip(a, b, strict=True))


@pytest.mark.parametrize(
    ("first", "size"),
    [
        ((nn.Flatten(), nn.Linear(84, 40, bias=False), nn.BatchNorm1d(40)), 40),
        ((nn.Conv2d(2, 9, 3, bias=False), nn.BatchNorm2d(9), nn.MaxPool2d(2)), 36),
    ],
    ids=["vectors", "images"],
)
def test_batches_that_are_normalized_may_grow(first, size):
    """They go through as one group, whose memory is made when it is needed."""
    torch.manual_seed(5)
    model = nn.Sequential(*first, nn.ReLU(), nn.Flatten(), nn.Linear(size, 4))
    chain = None
    for samples in (3, 200, 1000, 20):
        inputs = torch.randn(samples, 2, 7, 6) * (torch.rand(samples, 2, 7, 6) < 0.2)
        problem = Problem(model, inputs, torch.randint(0, 4, (samples,)), CROSS_ENTROPY, [])
        assert problem.replace_ties()
        chain = chain or problem.chain()
        total, expected = problem.expected()
        assert problem.step(chain) == pytest.approx(total, rel=1e-5)
        assert_near(problem.gradients(), expected)
        assert problem.evaluate(chain) == pytest.approx(total, rel=1e-5)


# -- whole numbers, which float32 adds up exactly to 16 million: here equal means equal --------------------------------


def whole_numbers(*modules, samples=37, shape=(2, 7, 6)):
    """A problem in which everything is a whole number: squared errors and kernels that no Winograd tile is for."""
    torch.manual_seed(len(modules))
    model = nn.Sequential(*modules)
    with torch.no_grad():
        for p in model.parameters():
            p.copy_(torch.randint(-1, 2, p.shape))
        outputs = model(torch.zeros(1, *shape)).shape[1]
    inputs = torch.randint(-2, 3, (samples, *shape)).float()
    return Problem(model, inputs, torch.randint(0, outputs, (samples,)), SQUARED_ERROR, [])


def images():
    return whole_numbers(
        nn.Conv2d(2, 9, 2), nn.ReLU(), nn.MaxPool2d(2), nn.MaxPool2d(2, 1), nn.Flatten(), nn.Linear(18, 4)
    )


def test_ties_go_where_torch_sends_them():
    """To the first of the largest, and nowhere from a ReLU at zero."""
    problem = images()
    total, expected = problem.expected()
    assert problem.step(problem.chain()) == total
    assert same([g.double() for g in problem.gradients()], expected)


def test_a_step_adds_to_the_gradients_or_writes_over_them():
    problem = images()
    chain = problem.chain()
    problem.step(chain, 2.0)
    once = problem.gradients()
    problem.step(chain, 2.0, add=True)
    assert same(problem.gradients(), [2 * g for g in once])
    problem.step(chain, 2.0)
    assert same(problem.gradients(), once)


@pytest.mark.parametrize("number", range(4))
def test_a_frozen_parameter_changes_nothing_for_the_others(number):
    problem = images()
    problem.step(problem.chain())
    expected = problem.gradients()
    frozen = list(problem.model.parameters())[number]
    frozen.requires_grad_(False)
    before = [p.clone() for p in problem.model.parameters()]
    problem.step(problem.chain())
    expected[number] = None
    assert same(problem.gradients(), expected)
    assert same(list(problem.model.parameters()), before)


def test_a_parameter_of_several_layers_gets_the_sum():
    convolution, linear = nn.Conv2d(2, 2, 1), nn.Linear(12, 12)
    problem = whole_numbers(
        *(convolution, nn.ReLU(), convolution, nn.MaxPool2d(2), nn.Flatten()),
        *(linear, nn.ReLU(), linear),
        shape=(2, 4, 6),
    )
    total, expected = problem.expected()
    chain = problem.chain()
    for _ in range(2):
        assert problem.step(chain) == total
        assert same([g.double() for g in problem.gradients()], expected)


def test_out_of_range_label_is_reported_and_changes_nothing():
    for loss in (CROSS_ENTROPY, SQUARED_ERROR):
        for label in (-100, -1, 4):
            problem = images()
            chain = problem.chain()
            problem.loss = loss
            problem.step(chain)
            before = problem.gradients()
            problem.target[36] = label
            assert problem.step(chain) is None
            assert same(problem.gradients(), before)


@pytest.mark.wide
def test_chains_in_two_threads_do_not_disturb_each_other():
    problems = [images(), images()]
    problems[1].inputs = problems[1].inputs.flip(0).contiguous()
    alone = []
    for problem in problems:
        alone.append((problem.step(problem.chain()), problem.gradients()))
    chains = [problem.chain() for problem in problems]
    wrong = []

    def work(i):
        for _ in range(200):
            loss = problems[i].step(chains[i])
            if loss != alone[i][0] or not same(problems[i].gradients(), alone[i][1]):
                wrong.append(i)

    threads = [threading.Thread(target=work, args=(i,)) for i in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not wrong


# -- numbers that are none ---------------------------------------------------------------------------------------------

HIDING = {
    "relu": (nn.Conv2d(2, 8, 2), nn.ReLU()),
    "relu alone": (nn.ReLU(),),
    "winograd": (nn.Conv2d(2, 8, 1), nn.Conv2d(8, 8, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
    "pooling with a convolution": (nn.Conv2d(2, 8, 2, padding=1), nn.MaxPool2d(2), nn.ReLU()),
    "pooling": (nn.MaxPool2d(3, 1, 1), nn.ReLU()),
    "average": (nn.AvgPool2d(2), nn.ReLU()),
    "gelu": (nn.GELU(),),
    "sigmoid": (nn.Sigmoid(),),
    "tanh": (nn.Tanh(),),
    "linear": (nn.Flatten(), nn.Linear(84, 9), nn.ReLU()),
}


@pytest.mark.parametrize("modules", HIDING.values(), ids=HIDING)
def test_nan_makes_the_loss_none_and_is_gone_in_the_next_step(modules):
    """Wherever it is among the inputs; ReLU, pooling and saturation would hide it if they compared carelessly."""
    torch.manual_seed(1)
    size = nn.Sequential(*modules, nn.Flatten())(torch.zeros(1, 2, 7, 6)).shape[1]
    model = nn.Sequential(*modules, nn.Flatten(), nn.Linear(size, 4))
    problem = Problem(model, torch.randn(18, 2, 7, 6), torch.randint(0, 4, (18,)), CROSS_ENTROPY, [])
    chain = problem.chain()
    clean = problem.step(chain), problem.gradients()
    whole = problem.inputs
    for loss in (CROSS_ENTROPY, SQUARED_ERROR):
        for place in range(0, 72, 7):  # no module leaves out the first six rows
            problem.loss = loss
            problem.inputs = whole.clone()
            problem.inputs[place % 18, place % 2].view(-1)[place % 36] = torch.nan
            assert problem.step(chain) != problem.step(chain), place
    problem.loss, problem.inputs = CROSS_ENTROPY, whole
    assert problem.step(chain) == clean[0]
    assert same(problem.gradients(), clean[1])

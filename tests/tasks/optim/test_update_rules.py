"""Update rules: torch's own optimizers, bit for bit, on vectors and state that somebody else holds."""

import copy

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.tasks.optim.optimizers import ELEMENTWISE
from manyhands.tasks.optim.update_rules import find_local_rule, find_server_rule, is_supported_by_server
from tests.matrices import halved

RECIPES = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.1),
    "decay": lambda p: torch.optim.SGD(p, lr=0.1, weight_decay=0.05),
    "momentum": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, dampening=0.3, weight_decay=0.05),
    "nesterov": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=0.1, lr_decay=0.1, initial_accumulator_value=0.2, weight_decay=0.01),
    "adam": lambda p: torch.optim.Adam(p, lr=0.01, weight_decay=0.1),
    "adamw": lambda p: torch.optim.AdamW(p, lr=0.01, weight_decay=0.1),
}

#: What is updated in slices only, not by a server.
OTHERS = {
    "amsgrad": lambda p: torch.optim.Adam(p, lr=0.01, weight_decay=0.1, amsgrad=True),
    "rmsprop": lambda p: torch.optim.RMSprop(p, lr=0.01, weight_decay=0.1),
    "rmsprop, momentum": lambda p: torch.optim.RMSprop(p, lr=0.01, momentum=0.9),
    "rmsprop, centered": lambda p: torch.optim.RMSprop(p, lr=0.01, centered=True),
    "rmsprop, both": lambda p: torch.optim.RMSprop(p, lr=0.01, momentum=0.9, centered=True),
    "adadelta": lambda p: torch.optim.Adadelta(p, weight_decay=0.1),
    "adamax": lambda p: torch.optim.Adamax(p, weight_decay=0.1),
    "nadam": lambda p: torch.optim.NAdam(p, weight_decay=0.1),
    "nadam, decoupled": lambda p: torch.optim.NAdam(p, weight_decay=0.1, decoupled_weight_decay=True),
    "radam": lambda p: torch.optim.RAdam(p, weight_decay=0.1),
    "radam, decoupled": lambda p: torch.optim.RAdam(p, weight_decay=0.1, decoupled_weight_decay=True),
    "rprop": lambda p: torch.optim.Rprop(p, lr=0.01),
    "asgd": lambda p: torch.optim.ASGD(p, lr=0.01, weight_decay=0.1),
    "asgd, averaging": lambda p: torch.optim.ASGD(p, lr=0.01, t0=2),
}


@pytest.mark.covering
@pytest.mark.parametrize(("name", "dtype"), halved(RECIPES | OTHERS, [torch.float32, torch.float64, torch.bfloat16]))
@given(seed=st.integers(0, 10_000), numel=st.sampled_from([1, 7, 64, 1000]))
@settings(max_examples=5)
def test_parameters_and_state_are_torchs_bit_for_bit(name, dtype, seed, numel):
    generator = torch.Generator().manual_seed(seed)
    theirs = torch.nn.Parameter(torch.randn(numel, generator=generator).to(dtype))
    mine = theirs.detach().clone()
    optimizer = (RECIPES | OTHERS)[name]([theirs])
    group, rule = optimizer.param_groups[0], find_local_rule(optimizer)
    state = [torch.zeros_like(mine) for _ in rule.vectors] + [torch.zeros(()) for _ in rule.scalars]
    for t in range(1, 9):  # radam changes its rule at the sixth
        group["lr"] *= 0.9
        g = torch.randn(numel, generator=generator).to(dtype)
        theirs.grad = g.clone()
        optimizer.step()
        rule.apply(mine, g, state, t, group)
        assert torch.equal(mine, theirs.detach())
        assert rule.vectors + rule.scalars == tuple(state_of(optimizer, theirs))
        for x, wanted in zip(state, state_of(optimizer, theirs).values(), strict=True):
            assert torch.equal(x, wanted)


def state_of(optimizer, parameter):
    """But for the count of steps: vectors, then numbers."""
    torch_state = {name: x for name, x in optimizer.state[parameter].items() if name != "step" and x is not None}
    return dict(sorted(torch_state.items(), key=lambda item: item[1].dim() == 0))


def test_there_is_a_rule_for_every_optimizer_that_works_element_by_element():
    recipes = [recipe([torch.nn.Parameter(torch.zeros(1))]) for recipe in (RECIPES | OTHERS).values()]
    assert {type(optimizer) for optimizer in recipes} == ELEMENTWISE


@pytest.mark.parametrize(
    "form",
    [{"foreach": True}, {"fused": True}, {"differentiable": True}, {"capturable": True}, {"lr": torch.tensor(0.1)}],
)
def test_forms_that_round_otherwise_have_no_rule(form):
    assert find_local_rule(torch.optim.Adam([torch.nn.Parameter(torch.zeros(1))], **form)) is None


@pytest.mark.parametrize(("name", "dtype"), halved(RECIPES, [torch.float32, torch.float64]))
@given(seed=st.integers(0, 10_000), numel=st.sampled_from([1, 7, 64, 1000]), steps=st.integers(1, 5))
def test_a_rule_is_torchs_optimizer_bit_for_bit(name, dtype, seed, numel, steps):
    generator = torch.Generator().manual_seed(seed)
    start = torch.randn(numel, generator=generator, dtype=dtype)
    theirs = torch.nn.Parameter(start.clone())
    optimizer = RECIPES[name]([theirs])
    rule = find_server_rule(optimizer)
    mine, state = start.clone(), [torch.zeros_like(start) for _ in range(rule.slots)]
    for t in range(1, steps + 1):
        g = torch.randn(numel, generator=generator, dtype=dtype)
        theirs.grad = g.clone()
        optimizer.step()
        kept = g.clone()
        rule.apply(mine, g, state, t, optimizer.param_groups[0])
        assert torch.equal(g, kept)  # a gradient is read, not used up
        assert torch.equal(mine, theirs.detach())


@pytest.mark.parametrize("name", RECIPES)
def test_vector_may_be_split_at_any_multiple_of_64(name):
    start, g = torch.randn(1000), torch.randn(3, 1000)
    optimizer = RECIPES[name]([torch.nn.Parameter(start.clone())])
    rule, group = find_server_rule(optimizer), optimizer.param_groups[0]

    def updated(cuts):
        theta, state = start.clone(), [torch.zeros(1000) for _ in range(rule.slots)]
        for t in range(3):
            for lo, hi in cuts:
                rule.apply(theta[lo:hi], g[t, lo:hi], [s[lo:hi] for s in state], t + 1, group)
        return theta

    assert torch.equal(updated([(0, 1000)]), updated([(0, 64), (64, 640), (640, 1000)]))


def test_what_a_server_cannot_do_is_known_beforehand():
    parameter = [torch.nn.Parameter(torch.zeros(2, 2))]
    assert all(is_supported_by_server(recipe(parameter)) for recipe in RECIPES.values())
    assert not is_supported_by_server(torch.optim.RMSprop(parameter))
    assert not is_supported_by_server(torch.optim.SGD(parameter, lr=0.1, maximize=True))
    assert not is_supported_by_server(torch.optim.Adam(parameter, amsgrad=True))
    assert not is_supported_by_server(torch.optim.SGD(parameter, lr=torch.tensor(0.1)))
    hooked = torch.optim.SGD(parameter, lr=0.1)
    hooked.register_step_pre_hook(lambda *_: None)
    assert not is_supported_by_server(hooked)

    class Own(torch.optim.SGD):
        pass

    assert not is_supported_by_server(Own(parameter, lr=0.1))
    groups = torch.optim.SGD([{"params": parameter}, {"params": [copy.deepcopy(parameter[0])], "maximize": True}], lr=1)
    assert not is_supported_by_server(groups)

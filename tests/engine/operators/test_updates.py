"""Native updates: torch's numbers, bit for bit, or torch's form."""

import sys

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from manyhands.engine.kernels.bindings import library, updates
from manyhands.tasks.optim.update_rules import adam_, find_local_rule, nadam_

RECIPES = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.1),
    "sgd, decay": lambda p: torch.optim.SGD(p, lr=0.1, weight_decay=0.05),
    "sgd, momentum": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, dampening=0.3, weight_decay=0.05),
    "sgd, nesterov": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=0.1, lr_decay=0.1, initial_accumulator_value=0.2),
    "adagrad, decay": lambda p: torch.optim.Adagrad(p, lr=0.1, weight_decay=0.01),
    "adam": lambda p: torch.optim.Adam(p, lr=0.01, betas=(0.4, 0.99)),  # a mean that mostly is the new gradient
    "adam, amsgrad": lambda p: torch.optim.Adam(p, lr=0.01, weight_decay=0.1, amsgrad=True),
    "adamw": lambda p: torch.optim.AdamW(p, lr=0.01, weight_decay=0.1),
    "rmsprop": lambda p: torch.optim.RMSprop(p, lr=0.01),
    "rmsprop, momentum": lambda p: torch.optim.RMSprop(p, lr=0.01, momentum=0.9, weight_decay=0.1),
    "rmsprop, centered": lambda p: torch.optim.RMSprop(p, lr=0.01, centered=True),
    "rmsprop, both": lambda p: torch.optim.RMSprop(p, lr=0.01, centered=True, momentum=0.9, alpha=0.4),
    "adadelta": lambda p: torch.optim.Adadelta(p),
    "adadelta, decay": lambda p: torch.optim.Adadelta(p, lr=0.5, rho=0.4, weight_decay=0.1),
}
#: One of each rule, with as much as it can do at once.
PER_COMMIT = ("sgd, momentum", "adagrad, decay", "adam, amsgrad", "adamw", "rmsprop, both", "adadelta, decay")
#: Around a vector of the processor's, four of them, and a block of the library's.
LENGTHS = [1, 7, 8, 9, 31, 33, 64, 1023, 1024, 1025, 5000]


def native(optimizer, vectors):
    """The rule of ``optimizer`` and its native form."""
    rule = find_local_rule(optimizer)
    form = updates.choose_fastest_update(rule.apply, vectors)
    if form is rule.apply:
        if sys.platform == "win32":
            pytest.skip("torch's build for Windows rounds the last elements of a tensor unlike the others")
        assert library.load() is None, "on this processor torch rounds otherwise than the library"
        pytest.skip(library.explain_missing())
    return rule, form


def both(name, start, gradients):
    """θ and all state after updates by torch's operations, and after the same by the library, as bits."""
    optimizer = RECIPES[name]([torch.nn.Parameter(torch.zeros(1))])
    rule, form = native(optimizer, [start])
    results = []
    for apply in (rule.apply, form):
        vectors = [start.clone(), *(torch.zeros_like(start) for _ in rule.vectors)]
        for t, g in enumerate(gradients, start=1):
            kept = g.clone()
            apply(vectors[0], g, vectors[1:], t, optimizer.param_groups[0])
            assert torch.equal(g.view(torch.int32), kept.view(torch.int32))  # read, not used up
        results.append(torch.stack(vectors))
    return results


@pytest.mark.parametrize(
    "name", [name if name in PER_COMMIT else pytest.param(name, marks=pytest.mark.slow) for name in RECIPES]
)
@given(seed=st.integers(0, 10_000), numel=st.sampled_from(LENGTHS), small=st.integers(0, 12))
def test_a_native_update_is_torchs_bit_for_bit(name, seed, numel, small):
    generator = torch.Generator().manual_seed(seed)
    start, *gradients = torch.randn(4, numel, generator=generator)
    torchs, own = both(name, start, [g * 10.0**-small for g in gradients])
    assert torch.equal(torchs.view(torch.int32), own.view(torch.int32))


@pytest.mark.parametrize("flushed", [False, True])
@pytest.mark.parametrize("name", ["sgd, momentum", "adagrad", "adamw", "rmsprop, both"])
def test_denormals_are_kept_if_torch_keeps_them(name, flushed):
    start, *gradients = torch.randn(4, 1500, generator=torch.Generator().manual_seed(0)) * 1e-38
    gradients[1][::3] = 1e-25  # of which the square is too small
    if not torch.set_flush_denormal(flushed):
        pytest.skip("this processor always keeps them")
    try:
        torchs, own = both(name, start, gradients)
    finally:
        torch.set_flush_denormal(False)
    assert torch.equal(torchs.view(torch.int32), own.view(torch.int32))


@pytest.mark.parametrize("name", RECIPES)
def test_nonfinite_values_spread_as_in_torch(name):
    start, *gradients = torch.randn(4, 100, generator=torch.Generator().manual_seed(0))
    gradients[0][:3] = torch.tensor([torch.inf, -torch.inf, torch.nan])
    gradients[1][3:5] = torch.tensor([torch.inf, 1e30])
    torchs, own = both(name, start, gradients)
    torch.testing.assert_close(own, torchs, rtol=0, atol=0, equal_nan=True)


def test_a_view_into_memory_of_several_processes_is_updated_in_place():
    memory = torch.zeros(3000).share_memory_()
    optimizer = RECIPES["adamw"]([torch.nn.Parameter(torch.zeros(1))])
    vectors = [memory[at : at + 700] for at in (5, 705, 1405, 2105)]
    vectors[1].fill_(1)
    _, form = native(optimizer, vectors)
    form(vectors[0], vectors[1], vectors[2:], 1, optimizer.param_groups[0])
    assert (memory[:5] == 0).all()
    assert (memory[5:705] < 0).all()
    assert (memory[2805:] == 0).all()


def test_unsupported_updates_fall_back_to_torch(monkeypatch):
    assert updates.choose_fastest_update(adam_, [torch.zeros(4, dtype=torch.float64)] * 4) is adam_
    assert updates.choose_fastest_update(adam_, [torch.zeros(8)[::2]] * 4) is adam_
    assert updates.choose_fastest_update(adam_, [torch.zeros(4, device="meta")] * 4) is adam_
    assert updates.choose_fastest_update(nadam_, [torch.zeros(4)] * 4) is nadam_
    monkeypatch.setattr(library, "load", lambda: None)
    monkeypatch.setattr(updates, "_measure_deviation", updates._measure_deviation.__wrapped__)
    assert not updates.is_exact(adam_)


def test_any_bit_difference_falls_back_to_torch(monkeypatch):
    _, form = native(RECIPES["adamw"]([torch.nn.Parameter(torch.zeros(1))]), [torch.zeros(4)])

    def rounds_otherwise(theta, g, state, t, group):
        form(theta, g, state, t, group)
        theta.view(torch.int32)[-1] += 1

    monkeypatch.setattr(updates, "NATIVE_UPDATES", {adam_: (rounds_otherwise, *updates.NATIVE_UPDATES[adam_][1:])})
    monkeypatch.setattr(updates, "_measure_deviation", updates._measure_deviation.__wrapped__)
    assert not updates.is_exact(adam_)
    for root, is_usable in ((1, False), (None, True)):  # rounding may differ only if torch's square root is not found
        deviation = updates._measure_deviation(adam_)
        with monkeypatch.context() as patch:
            patch.setattr(updates, "_measure_deviation", {adam_: deviation}.get)
            patch.setattr(updates, "find_square_root", lambda root=root: root)
            assert updates.is_usable(adam_) is is_usable

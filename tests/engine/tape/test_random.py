"""Dropout's masks and the generator's state are bit for bit torch's."""

import pytest
import torch
from torch.nn import functional as F

from manyhands.engine.tape.lower.rules import random
from tests.engine.tape.programs import Recorded, assert_lowered, needs_library
from tests.engine.tape.test_elementwise import draw


@pytest.fixture(autouse=True)
def _skip_other_generators():
    torch.manual_seed(0)
    mask = torch.empty(100).bernoulli_(0.3)
    torch.manual_seed(0)
    if not torch.equal(mask.bool(), torch.rand(100, dtype=torch.float64) < 0.3):
        pytest.skip("this build of torch draws masks with another generator")


pytestmark = needs_library


def assert_same_draws(function, x, *, threads=1, skipped_words=(0,)):
    recorded = Recorded(function, [x], threads=threads)
    assert not recorded.program.count_torch_calls()
    for words in skipped_words:
        torch.manual_seed(0)
        torch.rand(words)
        before = torch.get_rng_state()
        expected = function(x)
        after = torch.get_rng_state()
        torch.set_rng_state(before)
        assert torch.equal(recorded(x)[0], expected)
        assert torch.equal(torch.get_rng_state(), after)


@pytest.mark.parametrize(
    ("size", "threads"), [(1, 1), (17, 1), (311, 1), (312, 1), (313, 1), (2184, 1), (5000, 1), (40_001, 2), (20_000, 7)]
)
def test_masks_from_any_place_in_the_state(size, threads):
    places = (0, 1, 2, 622, 623, 624, 625)
    assert_same_draws(
        lambda x: F.dropout(F.dropout(x, 0.3), 0.6), torch.ones(size), threads=threads, skipped_words=places
    )


@pytest.mark.parametrize("p", [0, 1e-9, 0.5, 1 - 1e-9, 1])
def test_extreme_probabilities(p):
    assert_same_draws(lambda x: torch.empty_like(x).bernoulli_(p), torch.ones(1000))


@pytest.mark.parametrize("margin", [0, 2**-53])
def test_second_word_decides_a_tie(margin):
    torch.manual_seed(0)
    p = float(torch.rand(100, dtype=torch.float64)[37]) + margin
    assert_same_draws(lambda x: torch.empty_like(x, dtype=torch.bool).bernoulli_(p), torch.ones(100))


def test_draws_follow_the_order_of_memory():
    x = draw(6, 7, 40).detach().permute(2, 0, 1)
    assert_same_draws(lambda x: F.dropout(x, 0.4), x)
    assert_same_draws(lambda x: F.dropout1d(x, 0.4), x)
    assert_same_draws(lambda x: x.clone()[::2, 1:].bernoulli_(), x)


def test_mask_for_another_layout():
    def drop(x):
        noise = torch.empty(3, 35, 50).bernoulli_(0.7).div_(0.7)
        return x * noise.transpose(1, 2)

    x = draw(3, 50, 35).detach()
    assert_same_draws(drop, x)


def test_gradient_uses_the_same_mask():
    assert_lowered(lambda x: F.dropout(F.gelu(x), 0.1) + x, draw(300, 70))


def test_unused_mask_still_advances_the_generator():
    assert_same_draws(lambda x: (F.dropout(x), x + 1)[1], torch.ones(100))


def test_other_draws_stay_in_torch(monkeypatch):
    assert_lowered(lambda x: x.clone().bernoulli_(x), torch.ones(9), by_torch=["bernoulli_"])
    assert_lowered(torch.bernoulli, torch.ones(9), by_torch=["bernoulli"])
    assert_lowered(
        lambda x: x.clone().bernoulli_(1, generator=torch.Generator()), torch.ones(9), by_torch=["bernoulli_"]
    )
    monkeypatch.setattr(random, "matches_torch", lambda: False)
    assert_lowered(F.dropout, draw(50), by_torch=["bernoulli_"])


def test_comparison_with_torch_leaves_the_generator_alone():
    before = torch.get_rng_state()
    assert random.matches_torch.__wrapped__()
    assert torch.equal(torch.get_rng_state(), before)


@pytest.fixture
def plain_exponentials():
    torch.manual_seed(0)
    noise = torch.empty(100).exponential_()
    torch.manual_seed(0)
    if not torch.allclose(noise, -torch.log1p(-torch.rand(100, dtype=torch.float64)).float()):
        pytest.skip("this build of torch draws exponentials with another generator")


@pytest.mark.parametrize(
    ("size", "threads", "rate"), [(1, 1, 1), (313, 1, 0.7), (5000, 1, 1e40), (70, 1, 1e-40), (1_000_003, 3, 1)]
)
def test_exponential_noise_from_any_place_in_the_state(plain_exponentials, size, threads, rate):
    assert_same_draws(
        lambda x: x.clone().exponential_(rate), torch.ones(size), threads=threads, skipped_words=(0, 1, 623, 624)
    )


def test_exponential_noise_follows_the_order_of_memory(plain_exponentials):
    assert_same_draws(lambda x: x.clone()[::2, 1:].exponential_(), draw(6, 7, 40).detach().permute(2, 0, 1))

"""Stages compute what the model does, share its parameters and are balanced; invalid splits are rejected."""

import itertools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from manyhands.errors import BadInput, UnknownName
from manyhands.parallel.partitions.pipeline.splitting.replay import build_replay_stages
from manyhands.parallel.partitions.pipeline.splitting.replay_layout import ReplayPlanner
from manyhands.parallel.partitions.pipeline.splitting.sequential import (
    find_split_points,
    has_plain_stages,
    split_into_stages,
)
from manyhands.parallel.partitions.pipeline.splitting.stages import balance_stages
from manyhands.tasks import models


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(width), nn.Linear(width, 2 * width), nn.Linear(2 * width, width)
        self.scale = nn.Parameter(torch.ones(width))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.scale * self.down(torch.tanh(self.up(self.norm(x))))


class Transformerish(nn.Module):
    """Has a bare position parameter, residual blocks, a skip over all of them, and shape queries."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(11, 8)
        self.position = nn.Parameter(torch.randn(5, 8))
        self.blocks = nn.ModuleList(Block(8) for _ in range(3))
        self.head = nn.Linear(8, 11, bias=False)
        self.register_buffer("shift", torch.ones(()))

    def forward(self, tokens: torch.Tensor, mask: None = None) -> torch.Tensor:
        n, length = tokens.size()
        first = x = self.embedding(tokens) + self.position[:length] + self.shift
        for block in self.blocks:
            x = block(x)
        x = (x + first + self.shift).view(n * length, 8)
        return self.head(x).view(n, length, 11)


class Derived(nn.Sequential):
    """A chain under a name of its own."""


class Masked(nn.Module):
    """torch's encoder as people use it, with a causal mask that is made on the way."""

    def __init__(self, *, padded: bool = False) -> None:
        super().__init__()
        self.embedding, self.padded = nn.Embedding(11, 8), padded
        layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 3, norm=nn.LayerNorm(8), enable_nested_tensor=False)
        self.head = nn.Linear(8, 11)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.size(1), dtype=torch.float64) < 0
        padding = tokens == 0 if self.padded else None
        return self.head(self.encoder(self.embedding(tokens), mask=mask, src_key_padding_mask=padding))


class EncoderDecoder(nn.Module):
    """torch's whole transformer: what the encoder makes of the source goes to every layer of the decoder."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(11, 8)
        self.transformer = nn.Transformer(8, 2, 2, 2, 16, dropout=0.0, batch_first=True)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.embedding(tokens)
        return self.transformer(x, x.flip(1))


class Stacked(nn.Module):
    """A list of layers and a loop over them."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = x + layer(x).tanh()
        return x


class Uncalled(nn.Module):
    """Reads the parameters of a module that it never calls."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b, self.head = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return nn.functional.linear(self.b(self.a(x)), self.head.weight, self.head.bias)


def split(model: nn.Module, at, x: torch.Tensor):
    names = at.split(", ") if isinstance(at, str) else at
    if has_plain_stages(model, names):
        return split_into_stages(model, names)
    return build_replay_stages(model, ReplayPlanner(model, (x,), returns_loss=False).build_layout(names))


def build_encoder_chain() -> nn.Sequential:
    layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
    return nn.Sequential(nn.Embedding(11, 8), nn.TransformerEncoder(layer, 3), nn.Linear(8, 3))


def tokens() -> torch.Tensor:
    return torch.arange(15).view(3, 5) % 11


def chain() -> nn.Sequential:
    return Derived(nn.Linear(4, 8), Derived(nn.ReLU(), nn.Linear(8, 8), nn.ReLU()), nn.BatchNorm1d(8), nn.Linear(8, 3))


CASES = {
    "chain": (chain, lambda: torch.ones(5, 4), ["1", "1.1, 2", "1.0, 1.1, 1.2, 2, 3"]),
    "perceptron": (
        lambda: models.build("perceptron(hidden=(16, 16))", inputs=(1, 4, 4), classes=3),
        lambda: torch.ones(5, 1, 4, 4),
        ["hidden2", "activation1, output"],
    ),
    "cnn": (
        lambda: models.build("cnn", inputs=(1, 28, 28), classes=10),
        lambda: torch.ones(2, 1, 28, 28),
        None,
    ),
    "transformer": (
        Transformerish,
        tokens,
        ["blocks.1", "blocks.0, blocks.2, head", "blocks.1.up", "blocks, blocks.1.norm, blocks.1.down"],
    ),
    "torch's encoder": (Masked, tokens, ["encoder.layers.1, encoder.norm", "encoder, encoder.layers.2, head"]),
    "with padding": (lambda: Masked(padded=True), tokens, ["encoder.layers.1"]),
    "torch's transformer": (
        EncoderDecoder,
        tokens,
        ["transformer.encoder.layers.1, transformer.decoder.layers.1", "transformer.decoder"],
    ),
    "a module that is not called": (Uncalled, lambda: torch.ones(5, 4), ["head"]),
    "an encoder in a chain": (build_encoder_chain, tokens, ["1.layers.1", "1, 1.layers.2, 2"]),
    "a list in a chain": (
        lambda: nn.Sequential(nn.Linear(4, 4), Stacked(), nn.Linear(4, 2)),
        lambda: torch.ones(5, 4),
        ["1.layers.1", "1, 1.layers.2, 2"],
    ),
}


@pytest.mark.parametrize("case", CASES.values(), ids=list(CASES))
@pytest.mark.parametrize("training", [False, True])
def test_stages_in_sequence_equal_the_model(case, training):
    make, sample, cuts = case
    torch.manual_seed(0)
    model = make().double().train(training)
    x = sample() if sample is tokens else sample().double()
    for at in cuts if cuts is not None else [find_split_points(model, 3, x)]:
        stages = split(model, at, x)
        activations = x
        for stage in stages.stages:
            assert all(m.training == training for m in stage.modules())
            activations = stage(activations)
        assert torch.equal(activations, model(x))
        own = [id(p) for stage in stages.stages for p in stage.parameters()]
        assert sorted(own) == sorted(id(p) for p in model.parameters())  # the same objects, each once
        assert len(str(stages).splitlines()) == len(stages.stages) == len(stages.first_modules)


def test_stage_outputs_only_what_later_stages_need():
    first, second = split(Transformerish(), "blocks.1", tokens()).stages
    activations = first(tokens())
    assert [tuple(t.shape) for t in activations.tensors] == [(3, 5, 8)] * 2  # the skip and the stream
    assert second(activations).shape == (3, 5, 11)
    assert isinstance(split_into_stages(chain(), "1.1").stages[0](torch.ones(2, 4)), torch.Tensor)


def test_finding_split_points_leaves_model_and_rng_unchanged():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.ReLU(inplace=True), nn.Linear(8, 3))
    before = {k: v.clone() for k, v in model.state_dict().items()}
    rng_state = torch.get_rng_state()
    points = find_split_points(model, 3, torch.randn(6, 4, generator=torch.Generator().manual_seed(1)))
    assert len(split_into_stages(model, points).stages) == 3
    assert torch.equal(rng_state, torch.get_rng_state())
    assert all(torch.equal(v, before[k]) for k, v in model.state_dict().items())
    assert all(p.grad is None for p in model.parameters())


def test_expensive_layer_gets_its_own_stage():
    wide = 512
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, wide), nn.Linear(wide, 8 * wide), nn.Linear(8 * wide, 4))
    model.insert(3, nn.Sequential(nn.Linear(8 * wide, 8 * wide)))
    assert find_split_points(model, 3, torch.ones(64, 4))[0] in ("2", "3.0")


# -- balance -----------------------------------------------------------------------------------------------------------

ROW = st.lists(st.integers(0, 9), min_size=1, max_size=8)


@settings(max_examples=60)
@given(costs=ROW, data=st.data())
def test_balance_matches_exhaustive_search(costs, data):
    n = len(costs)
    parameters = data.draw(st.lists(st.integers(0, 9), min_size=n, max_size=n))
    forbidden = data.draw(st.sets(st.integers(1, n), max_size=3))
    free = [b for b in range(1, n) if b not in forbidden]
    trains = data.draw(st.lists(st.booleans(), min_size=n, max_size=n).filter(any))
    bounds = [0, *free, n]
    stages = data.draw(st.integers(1, sum(any(trains[a:b]) for a, b in itertools.pairwise(bounds))))

    def all_stages_train(starts):
        return all(any(trains[a:b]) for a, b in itertools.pairwise([*starts, n]))

    def largest(weights, starts):
        return max(sum(weights[a:b]) for a, b in itertools.pairwise([*starts, n]))

    chosen = balance_stages(costs, parameters, stages, forbidden, trains)
    candidates = [s for inner in itertools.combinations(free, stages - 1) if all_stages_train(s := (0, *inner))]
    assert tuple(chosen) in candidates
    best = min((largest(costs, s), largest(parameters, s)) for s in candidates)
    assert (largest(costs, chosen), largest(parameters, chosen)) == best


# -- what cannot be split ----------------------------------------------------------------------------------------------


def test_tied_weights_stay_in_one_stage():
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(4)))
    model[2].weight = model[1].weight
    assert len(split_into_stages(model, "1, 3").stages) == 3
    with pytest.raises(BadInput, match=r"share parameters \(1\.weight = 2\.weight\)"):
        split_into_stages(model, "2")
    for stages in (2, 3):
        assert "2" not in find_split_points(model, stages, torch.ones(2, 4))
    with pytest.raises(BadInput, match="share parameters"):
        find_split_points(model, 4, torch.ones(2, 4))


@pytest.mark.parametrize(
    ("at", "why"),
    [("9", "no module to split before named '9'"), ("0", "is the first module"), ("3, 1", "does not come after")],
)
def test_invalid_split_points_are_rejected(at, why):
    with pytest.raises(BadInput, match=why) as caught:
        split_into_stages(chain(), at)
    if at == "9":
        assert isinstance(caught.value, UnknownName)


def test_more_stages_than_parts_are_rejected():
    with pytest.raises(BadInput, match="can be divided into 6 parts"):
        find_split_points(chain(), 7, torch.ones(2, 4))
    with pytest.raises(BadInput, match="stages=0"):
        find_split_points(chain(), 0, torch.ones(2, 4))


def test_sample_of_wrong_shape_names_the_module():
    with pytest.raises(BadInput, match="timing 0 on the sample"):
        find_split_points(chain(), 2, torch.ones(2, 5))

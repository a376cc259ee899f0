"""One program serves a step at all sizes, and torch takes over where its guards end."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import STEPS, assert_as_torch, plain

pytestmark = needs_library

#: Some equal a width by chance, and some each other. The largest outgrows the arena.
FIRST = [5, 7, 8, 2, 16, 3, 9, 61, 4, 8]
SECOND = [6, 11, 8, 9, 3, 3, 300, 2, 16, 7]


@pytest.fixture(autouse=True)
def unchecked():
    with without_budget(), without_periodic_checks():
        yield


def build_text_model():
    layer = nn.TransformerEncoderLayer(8, 2, 16, activation="gelu", batch_first=True)
    return nn.ModuleList([nn.Embedding(20, 8), layer, nn.LSTM(8, 8, batch_first=True), nn.Conv2d(2, 4, 3, padding=1)])


def padded(model, x, y, step, kept):
    tokens = torch.randint(20, (FIRST[step], min(SECOND[step], 40)))
    hidden = model[1](model[0](tokens), src_key_padding_mask=tokens.cumsum(1) > 80)
    kept.append(hidden[:, 1])
    return hidden.sin().mean()


def two_lengths(model, x, y, step, kept):
    question, answer = (model[0](torch.randint(20, (300, sizes[step]))).tanh() for sizes in (FIRST, SECOND))
    return (question @ answer.mT).logsumexp(2).mean()


def graph(model, x, y, step, kept):
    nodes = model[0](torch.randint(20, (FIRST[step],)))
    source, target = torch.randint(len(nodes), (2, SECOND[step]))
    return nodes.new_zeros(nodes.shape).index_add_(0, target, nodes[source]).tanh().sum() / nodes.numel()


def shifted_tokens(model, x, y, step, kept):
    tokens = torch.randint(8, (3, 1 + FIRST[step]))
    logits, _ = model[2](model[0](tokens[:, :-1]))
    batch, length, classes = logits.shape
    return F.cross_entropy(logits.reshape(batch * length, classes), tokens[:, 1:].flatten())


def last_tokens(model, x, y, step, kept):
    return model[0](torch.randint(20, (64,)))[-FIRST[step] :].sin().mean()


def images(model, x, y, step, kept):
    image = torch.randn(2, 2, 2 + FIRST[step], 2 + SECOND[step], requires_grad=True)
    F.avg_pool2d(model[3](image).tanh(), 2).square().mean().backward()
    kept.append(image.grad)


@pytest.mark.parametrize("compute", [padded, two_lengths, graph, shifted_tokens, last_tokens, images])
def test_the_second_program_serves_all_sizes(compute):
    report = assert_as_torch(compute, build=build_text_model)
    assert (report.programs, report.native_steps) == (2, STEPS)


def test_sizes_that_were_equal_by_chance_may_part():
    def compute(model, x, y, step, kept):
        rows = 2 + step
        return (model[0](x[:rows]) @ model[0](x[: rows if step < 4 else 16 - step]).T).tanh().mean()

    report = assert_as_torch(compute)
    assert (report.programs, report.native_steps) == (3, STEPS)


def test_an_integer_that_stops_following_a_size_is_noticed():
    def compute(model, x, y, step, kept):
        rows = 3 + step
        return model(x[:rows])[: rows if step < 6 else 4].square().mean()

    assert assert_as_torch(compute).programs == 3


@pytest.mark.parametrize(("rows", "labels"), [(1, 1), (5, 6)])
def test_sizes_that_torch_rejects_raise_its_error(rows, labels):
    def compute(model, x, y, step, kept):
        if step == 6:
            with pytest.raises(ValueError, match=r"more than 1 value per channel|to match target"):
                plain(model, x[:rows], y[:labels], step, kept)
        return plain(model, x[: 4 + step], y[: 4 + step], step, kept)

    assert assert_as_torch(compute).native_steps == STEPS - 1


def test_a_result_has_its_present_shape_where_no_mode_answers():
    def compute(model, x, y, step, kept):
        logits = model(x[: 4 + step])
        with torch._C.DisableTorchFunction():
            assert logits.shape == (4 + step, 5)
        return logits.square().mean()

    assert assert_as_torch(compute).native_steps == STEPS

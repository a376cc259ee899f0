"""A model with several inputs trains as it would be called in a plain loop, on any number of workers."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.errors import BadInput

N = 24
A = torch.randn(N, 3, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
B = A.flip(0)
Y = (A[:, 0] > B[:, 1]).long()


class Two(nn.Module):
    """Takes two inputs; what is made of them does not depend on how they come."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.last = nn.Linear(6, 2).double()

    def both(self, a: Tensor, b: Tensor) -> Tensor:
        return self.last(torch.cat([a, b], 1))


class Apart(Two):
    def forward(self, a: Tensor, b: Tensor) -> Tensor:
        return self.both(a, b)


class WithOption(Two):
    def forward(self, a: Tensor, b: Tensor | None = None) -> Tensor:
        return self.both(a, a if b is None else b)


class Named(Two):
    def forward(self, **inputs: Tensor) -> Tensor:
        return self.both(inputs["a"], inputs["b"])


class AsMapping(Two):
    def forward(self, inputs: dict[str, Tensor], scale: float = 1.0) -> Tensor:
        return self.both(inputs["a"], inputs["b"]) * scale


class AsPair(Two):
    def forward(self, inputs: tuple[Tensor, Tensor], scale: float = 1.0) -> Tensor:
        return self.both(*inputs) * scale


class OwnLoss(Two):
    """Returns its loss in an output, as Hugging Face's models do."""

    def forward(self, a: Tensor, b: Tensor, labels: Tensor | None = None) -> Any:
        assert labels is not None
        return _Output(self.both(a, b), labels)


class _Output:
    def __init__(self, logits: Tensor, labels: Tensor) -> None:
        self.loss, self.logits = F.cross_entropy(logits, labels), logits


MAPPING = {"a": A, "b": B}
ITEMS = [({"a": a, "b": b}, y) for a, b, y in zip(A, B, Y, strict=True)]
PAIRS = [((a, b), y) for a, b, y in zip(A, B, Y, strict=True)]
WHOLE = [{"a": a, "b": b, "labels": y} for a, b, y in zip(A, B, Y, strict=True)]


def plain() -> nn.Module:
    model = Apart()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(4):
        optimizer.zero_grad()
        F.cross_entropy(model(A, B), Y).backward()
        optimizer.step()
    return model


@pytest.mark.covering
@pytest.mark.parametrize(
    ("model", "data", "loss"),
    [
        (Apart, (MAPPING, Y), "cross_entropy"),
        (Apart, ITEMS, "cross_entropy"),
        (Apart, PAIRS, "cross_entropy"),
        (WithOption, PAIRS, "cross_entropy"),
        (Named, ITEMS, "cross_entropy"),
        (AsMapping, ITEMS, "cross_entropy"),
        (AsPair, PAIRS, "cross_entropy"),
        (OwnLoss, WHOLE, None),
        (OwnLoss, ITEMS, None),
    ],
)
def test_inputs_are_passed_according_to_the_signature(model: type[nn.Module], data: Any, loss: Any):
    live = model()
    task = mh.Task(model=live, data=(data, data), loss=loss, optimizer="sgd(lr=0.1)", batch_size=N, steps=4)
    found = mh.train(task, mh.Plan(workers=2, threads=1, transport="threads"), progress=False)
    assert found.model is live
    torch.testing.assert_close(dict(live.state_dict()), dict(plain().state_dict()), rtol=0, atol=1e-12)
    assert not live._forward_pre_hooks, "the model is the user's again"


def test_mappings_without_a_target_require_a_model_with_a_loss():
    with pytest.raises(BadInput, match="use loss=None"):
        mh.train(mh.Task(model=OwnLoss(), data=WHOLE, steps=1), mh.Plan(workers=1), progress=False)


@pytest.mark.slow
def test_a_transformer_of_hugging_face_trains_as_in_a_plain_loop():
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    config = transformers.BertConfig(
        vocab_size=40,
        hidden_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=16,
        hidden_dropout_prob=0.0,
        attention_probs_dropout_prob=0.0,
    )
    model = transformers.BertForSequenceClassification(config).double()
    words = torch.randint(40, (16, 7), generator=torch.Generator().manual_seed(1))
    mask = torch.ones_like(words)
    items = [{"input_ids": w, "attention_mask": m, "labels": w[0] % 2} for w, m in zip(words, mask, strict=True)]
    expected = copy.deepcopy(model).train()
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        expected(input_ids=words, attention_mask=mask, labels=words[:, 0] % 2).loss.backward()
        optimizer.step()
    for workers, transport in ((1, "single"), (2, "threads")):
        task = mh.Task(copy.deepcopy(model), items, None, "sgd(lr=0.1)", batch_size=16, steps=3)
        found = mh.train(task, mh.Plan(workers=workers, threads=1, transport=transport), progress=False)
        assert found.model is not None
        torch.testing.assert_close(dict(found.model.state_dict()), dict(expected.state_dict()), rtol=0, atol=1e-9)

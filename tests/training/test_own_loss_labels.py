"""A model that returns its own loss is weighted by the labels that this loss counts, whatever its class is called."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.api.train import deferred_model

WORDS = 7


class Tagger(nn.Module):
    def __init__(self, shift, ignored, weighted, width=4):
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.head = nn.Embedding(WORDS, width).double(), nn.Linear(width, WORDS).double()
        self.shift, self.ignored = shift, ignored
        self.register_buffer("weights", torch.arange(1.0, WORDS + 1).double() if weighted else None)

    def forward(self, tokens, labels):
        logits = self.head(self.embedding(tokens))
        if self.shift:
            logits, labels = logits[:, :-1], labels[:, 1:]
        return F.cross_entropy(logits.flatten(0, 1), labels.flatten(), self.weights, ignore_index=self.ignored)


class TaggerForCausalLM(Tagger):
    """Has the name of a model that shifts its labels, whether or not it does."""


@pytest.mark.parametrize(
    "options", [{"workers": 2}, {"workers": 1, "micro_batches": 3}, {"mesh": "pipeline=2"}], ids=str
)
@pytest.mark.parametrize(
    ("kind", "shift", "ignored", "weighted", "as_mapping"),
    [
        (Tagger, True, -100, False, True),
        (Tagger, False, -1, False, False),
        (Tagger, True, 0, True, False),
        (TaggerForCausalLM, False, -100, False, True),
    ],
)
def test_unevenly_masked_labels_train_as_in_one_process(kind, shift, ignored, weighted, as_mapping, options):
    tokens = torch.randint(1, WORDS, (6, 8), generator=torch.Generator().manual_seed(0))
    labels = tokens.masked_fill(torch.arange(8) >= torch.tensor([[8], [2], [3], [8], [7], [2]]), ignored)
    labels[0, 0] = ignored  # so the first sample alone does not show a shift
    model = kind(shift, ignored, weighted)
    expected = copy.deepcopy(model)
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.5)
    for _ in range(2):
        optimizer.zero_grad()
        expected(tokens, labels).backward()
        optimizer.step()

    rows = [{"tokens": x, "labels": y} if as_mapping else (x, y) for x, y in zip(tokens, labels, strict=True)]
    task = mh.Task(model=model, data=(rows, rows), loss=None, optimizer="sgd(lr=0.5)", batch_size=6, steps=2)
    mh.train(task, mh.Plan(transport="threads", **options), progress=False)

    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-12)
    assert vars(model).keys() == vars(expected).keys()


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"workers": 2, "shard": 3}, {"mesh": "pipeline=2"}], ids=str)
def test_labels_of_a_model_that_no_process_holds_are_observed_too(options, monkeypatch):
    tokens = torch.randint(1, WORDS, (6, 8), generator=torch.Generator().manual_seed(0))
    labels = tokens.masked_fill(torch.arange(8) >= torch.tensor([[8], [2], [3], [8], [7], [2]]), 0)
    factory = partial(Tagger, shift=True, ignored=0, weighted=True, width=4096)
    expected = factory()
    expected(tokens, labels).backward()
    torch.optim.SGD(expected.parameters(), lr=0.5).step()

    rows = list(zip(tokens, labels, strict=True))
    task = mh.Task(model=factory, data=(rows, rows), loss=None, optimizer="sgd(lr=0.5)", batch_size=6, steps=1)
    monkeypatch.setattr(deferred_model, "LARGE_MODEL_B", 1)
    result = mh.train(task, mh.Plan(**options), progress=False)

    assert not any("builds the whole model" in note for note in result.notes)
    torch.testing.assert_close(dict(result.state), dict(expected.state_dict()), rtol=0, atol=1e-12)

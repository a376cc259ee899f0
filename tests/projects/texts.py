"""Sequences: tied embeddings, an LSTM, an encoder of padded texts, labels that are left out, a small GPT."""

import dataclasses
import functools

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pack_padded_sequence

from tests.projects.project import ADAM, Project

PADDING, WORDS = 0, 11


def texts(n=16, length=7):
    """Texts of different lengths, padded, and whether the first word comes again."""
    generator = torch.Generator().manual_seed(3)
    words = torch.randint(1, WORDS, (n, length), generator=generator)
    lengths = torch.randint(2, length + 1, (n, 1), generator=generator)
    words[torch.arange(length) >= lengths] = PADDING
    return words, (words[:, 1:] == words[:, :1]).any(1).long()


class Tied(nn.Module):
    """Predicts the next word, with tied input and output embeddings."""

    def __init__(self):
        super().__init__()
        self.embedding, self.inner = nn.Embedding(WORDS, 8), nn.Linear(8, 8)
        self.output = nn.Linear(8, WORDS, bias=False)
        self.output.weight = self.embedding.weight

    def forward(self, words):
        return self.output(self.inner(self.embedding(words)).tanh()).transpose(1, 2)


def tied_weights():
    words = torch.randint(WORDS, (12, 6), generator=torch.Generator().manual_seed(4))
    return Project(Tied, (words[:, :-1], words[:, 1:]))


class Reader(nn.Module):
    """An LSTM that classifies by its last state."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 6, padding_idx=PADDING)
        self.lstm = nn.LSTM(6, 8, num_layers=2, batch_first=True, bidirectional=True)
        self.last = nn.Linear(16, 2)

    def forward(self, words):
        _, (state, _) = self.lstm(self.embedding(words))
        return self.last(torch.cat([state[-2], state[-1]], dim=1))


def lstm():
    return Project(Reader, texts(), optimizer=ADAM)


class Packed(nn.Module):
    """A GRU that never sees padding."""

    def __init__(self):
        super().__init__()
        self.embedding, self.gru, self.last = nn.Embedding(WORDS, 6), nn.GRU(6, 8, batch_first=True), nn.Linear(8, 2)

    def forward(self, words):
        lengths = (words != PADDING).sum(1)
        _, state = self.gru(pack_padded_sequence(self.embedding(words), lengths, True, enforce_sorted=False))
        return self.last(state[-1])


def packed_texts():
    return Project(Packed, texts())


class Encoder(nn.Module):
    """Attends to words and not to padding."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 8)
        layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.last = nn.Linear(8, 2)

    def forward(self, words):
        padded = words == PADDING
        states = self.layers(self.embedding(words), src_key_padding_mask=padded)
        return self.last(states.masked_fill(padded[..., None], 0).sum(1) / (~padded).sum(1, keepdim=True))


def padded_texts():
    return Project(Encoder, texts(), optimizer=ADAM)


def labels_left_out():
    """A tag for each word, and −100 for padding: the workers keep different numbers of labels."""
    words, _ = texts()
    return Project(Tied, (words, torch.where(words == PADDING, -100, words % 3)))


def of_each_word(outputs, tags):
    return F.cross_entropy(outputs.transpose(1, 2).flatten(0, 1), tags.flatten())


def own_loss_of_words():
    """The same by a function that only torch's loss within it knows to leave labels out."""
    return dataclasses.replace(labels_left_out(), loss=of_each_word)


class Tagger(nn.Module):
    """Has the call signature and the outputs of a Hugging Face model."""

    def __init__(self):
        super().__init__()
        self.inner = Tied()

    def forward(self, input_ids, labels=None):
        logits = self.inner(input_ids)
        return {"logits": logits} if labels is None else {"loss": F.cross_entropy(logits, labels), "logits": logits}


def items_with_labels():
    words, tags = labels_left_out().data
    return Project(Tagger, [{"input_ids": w, "labels": t} for w, t in zip(words, tags, strict=True)], loss=None)


class Block(nn.Module):
    def __init__(self, width, heads):
        super().__init__()
        self.heads = heads
        self.norms = nn.ModuleList([nn.LayerNorm(width), nn.LayerNorm(width)])
        self.attention, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.inner = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x):
        n, t, width = x.shape
        split = self.attention(self.norms[0](x)).view(n, t, 3, self.heads, -1).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(*split, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(n, t, width))
        return x + self.inner(self.norms[1](x))


class GPT(nn.Module):
    """Returns its outputs and their loss."""

    def __init__(self, width=16, length=8):
        super().__init__()
        self.words, self.places = nn.Embedding(WORDS, width), nn.Embedding(length, width)
        self.blocks = nn.Sequential(Block(width, 2), Block(width, 2))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, WORDS, bias=False)
        self.head.weight = self.words.weight

    def forward(self, words, target):
        x = self.words(words) + self.places(torch.arange(words.shape[1], device=words.device))
        outputs = self.head(self.norm(self.blocks(x)))
        return outputs, F.cross_entropy(outputs.flatten(0, 1), target.flatten())


def matrices_decay(params):
    """Two groups, as nanoGPT has them."""
    params = list(params)
    groups = [
        {"params": [p for p in params if p.dim() > 1], "weight_decay": 0.1},
        {"params": [p for p in params if p.dim() < 2], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, lr=0.01, betas=(0.9, 0.95), eps=1e-4)


class Windows:
    """Windows of one long text, with the same windows shifted by one word as targets."""

    def __init__(self, length=8):
        self.text = torch.arange(60).square().remainder(WORDS)
        self.length = length

    def __len__(self):
        return len(self.text) - self.length

    def __getitem__(self, i):
        return self.text[i : i + self.length], self.text[i + 1 : i + 1 + self.length]


def gpt():
    warm_up = functools.partial(torch.optim.lr_scheduler.LinearLR, start_factor=0.1, total_iters=4)
    options = {"optimizer": matrices_decay, "schedule": warm_up, "clip": 1.0}
    return Project(GPT, Windows(), loss=None, batch_size=16, epochs=2, **options)

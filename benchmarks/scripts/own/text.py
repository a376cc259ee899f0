"""A transformer encoder classifies sentences, padded to the longest in each batch."""

from functools import partial

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from .data import draw_lengths, draw_words

VOCABULARY = 8000
CLASSES = 4
MAX_LENGTH = 128
#: About the mean of a batch's longest sentence.
FIXED_LENGTH = 52


def make_sentences(count):
    samples = []
    for length, label in zip(
        draw_lengths(count, median=20, longest=MAX_LENGTH), torch.randint(CLASSES, (count,)).tolist(), strict=True
    ):
        topical = 100 * (label + 1) + draw_words(length, 100)
        samples.append((torch.where(torch.rand(length) < 0.2, topical, draw_words(length, VOCABULARY)), label))
    return samples


def collate(samples, length):
    sentences, labels = zip(*samples, strict=True)
    tokens = pad_sequence(sentences, batch_first=True)
    if length:
        tokens = F.pad(tokens, (0, length - tokens.size(1)))
    return tokens, torch.tensor(labels)


class Classifier(nn.Module):
    def __init__(self, width=128):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, width, padding_idx=0)
        self.position = nn.Embedding(MAX_LENGTH, width)
        layer = nn.TransformerEncoderLayer(width, nhead=4, dim_feedforward=2 * width, dropout=0.1, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, num_layers=2)
        self.head = nn.Linear(width, CLASSES)

    def forward(self, tokens):
        padding = tokens == 0
        x = self.embedding(tokens) + self.position(torch.arange(tokens.size(1), device=tokens.device))
        x = self.encoder(x, src_key_padding_mask=padding)
        mask = (~padding).unsqueeze(-1).float()
        return self.head((x * mask).sum(1) / mask.sum(1).clamp(min=1))


def train(run):
    epochs, train_size, val_size = run.scale_length(3, 1800, 360)
    collate_fn = partial(collate, length=FIXED_LENGTH if run.has_fixed_shapes else None)
    train_loader = DataLoader(make_sentences(train_size), batch_size=32, shuffle=True, collate_fn=collate_fn)
    val_loader = DataLoader(make_sentences(val_size), batch_size=64, collate_fn=collate_fn)
    model = Classifier()
    criterion = nn.CrossEntropyLoss()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=run.fused)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * len(train_loader))
    run.start(model, optimizer)

    for epoch in range(epochs):
        model.train()
        total_loss = 0.0
        for tokens, labels in train_loader:
            optimizer.zero_grad()
            loss = criterion(model(tokens), labels)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            total_loss += loss.item() * len(labels)

        model.eval()
        with run.time_evaluation(), torch.no_grad():
            correct = sum((model(tokens).argmax(1) == labels).sum().item() for tokens, labels in val_loader)
        metrics = {"loss": total_loss / train_size, "accuracy": correct / val_size}
        print(epoch, metrics)
    return metrics

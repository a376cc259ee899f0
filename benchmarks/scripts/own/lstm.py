"""A bidirectional LSTM tags the words of packed sentences."""

import torch
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence, pad_packed_sequence, pad_sequence
from torch.utils.data import DataLoader

from .data import draw_lengths, draw_words

VOCABULARY = 5000
TAGS = 12
#: About the mean length.
FIXED_LENGTH = 20


def make_sentence(length):
    words = draw_words(length, VOCABULARY)
    return words, (words + (words.roll(1) < 4)) % TAGS


def collate(samples):
    words, tags = zip(*samples, strict=True)
    lengths = torch.tensor([len(sentence) for sentence in words])
    return pad_sequence(words, batch_first=True), lengths, pad_sequence(tags, batch_first=True, padding_value=-100)


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 100, padding_idx=0)
        self.lstm = nn.LSTM(100, 128, batch_first=True, bidirectional=True)
        self.dropout = nn.Dropout(0.25)
        self.head = nn.Linear(256, TAGS)

    def forward(self, words, lengths):
        embedded = self.dropout(self.embedding(words))
        packed, _ = self.lstm(pack_padded_sequence(embedded, lengths.cpu(), batch_first=True, enforce_sorted=False))
        output, _ = pad_packed_sequence(packed, batch_first=True)
        return self.head(self.dropout(output))


def train(run):
    epochs, train_size, val_size = run.scale_length(3, 1500, 300)
    sentences = [
        make_sentence(FIXED_LENGTH if run.has_fixed_shapes else length)
        for length in draw_lengths(train_size + val_size, median=18, longest=80)
    ]
    train_loader = DataLoader(sentences[:train_size], batch_size=32, shuffle=True, collate_fn=collate)
    val_loader = DataLoader(sentences[train_size:], batch_size=32, collate_fn=collate)
    model = Tagger()
    criterion = nn.CrossEntropyLoss()
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3, fused=run.fused)
    run.start(model, optimizer)

    for epoch in range(epochs):
        model.train()
        total_loss = 0.0
        for words, lengths, tags in train_loader:
            optimizer.zero_grad()
            loss = criterion(model(words, lengths).view(-1, TAGS), tags.view(-1))
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 5.0)
            optimizer.step()
            total_loss += loss.item()

        model.eval()
        correct = total = 0
        with run.time_evaluation(), torch.no_grad():
            for words, lengths, tags in val_loader:
                mask = tags != -100
                correct += (model(words, lengths).argmax(-1)[mask] == tags[mask]).sum().item()
                total += mask.sum().item()
        metrics = {"loss": total_loss / len(train_loader), "accuracy": correct / total}
        print(epoch, metrics)
    return metrics

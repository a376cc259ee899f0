"""Train a small character-level GPT, then sample from it.

    manyhands run --workers 2 gpt.py
    manyhands run --workers 2 --strategy "local(every=8)" gpt.py

The text is the part of the Python documentation that every Python has for `help()` (Python Software Foundation, PSF
License).
"""

from pydoc_data.topics import topics

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, random_split

import manyhands as mh

CONTEXT = 32  # characters
EPOCHS = 2


class Block(nn.Module):
    """Causal self-attention and a perceptron, each with a residual connection."""

    def __init__(self, width, heads):
        super().__init__()
        self.heads = heads
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.projection = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)  # each: batch, head, time, dim
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.projection(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(nn.Module):
    """Maps tokens (batch, time) to the logits of each next token (batch, time, vocabulary)."""

    def __init__(self, vocabulary_size, width=64, heads=4, layers=2):
        super().__init__()
        self.embedding = nn.Embedding(vocabulary_size, width)
        self.positions = nn.Parameter(torch.randn(CONTEXT, width))
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(layers)))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, vocabulary_size))

    def forward(self, tokens):
        return self.head(self.blocks(self.embedding(tokens) + self.positions[: tokens.shape[1]]))


def next_token_loss(model, windows):
    return F.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


@torch.no_grad()
def generate(model, tokens, length, temperature=0.6):
    for _ in range(length):
        logits = model(tokens[None, -CONTEXT:])[0, -1]
        tokens = torch.cat([tokens, torch.multinomial((logits / temperature).softmax(0), 1)])
    return tokens


def main():
    worker = mh.join()  # before the random split, so that all workers make the same one
    torch.manual_seed(0)

    paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))  # topics overlap: keep each paragraph once
    text = " ".join(" ".join(paragraphs).split())[:200_000]
    alphabet = sorted(set(text))
    token_of = {character: i for i, character in enumerate(alphabet)}
    windows = torch.tensor([token_of[c] for c in text]).unfold(0, CONTEXT + 1, CONTEXT)
    train, test = random_split(windows, [0.95, 0.05])
    test_windows = windows[test.indices].to(worker.device)

    loader = DataLoader(train, batch_size=32, shuffle=True)
    model = GPT(len(alphabet))
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=1e-2, total_steps=EPOCHS * len(loader))
    model, optimizer, scheduler, loader = worker.prepare(model, optimizer, scheduler, loader)

    for epoch in range(1, EPOCHS + 1):
        for batch in loader:
            optimizer.zero_grad()
            next_token_loss(model, batch).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
        with torch.no_grad():
            print(f"epoch {epoch}: test loss {next_token_loss(model, test_windows):.3f} nats per character")

    prompt = torch.tensor([token_of[c] for c in "The "], device=worker.device)
    print("sample:", "".join(alphabet[i] for i in generate(model, prompt, length=200)))


if __name__ == "__main__":
    main()

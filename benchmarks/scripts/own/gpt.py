"""A character-level GPT with activation checkpointing, on random windows of one text."""

import math

import torch
from torch import nn

from benchmarks.models.gpt import CONTEXT, GPT, VOCABULARY

from .data import draw_text


def draw_batch(text):
    starts = torch.randint(len(text) - CONTEXT, (12,))
    return [torch.stack([text[i : i + CONTEXT] for i in starts + shift]) for shift in (0, 1)]


def train(run):
    evaluations, interval, val_batches = run.scale_length(4, 36, 8)
    steps = evaluations * interval
    train_text, val_text = draw_text(200_000, VOCABULARY).split(180_000)
    model = GPT(dropout=0.1, checkpoints=True)
    groups = [
        {"params": [p for p in model.parameters() if p.dim() >= 2], "weight_decay": 0.1},
        {"params": [p for p in model.parameters() if p.dim() < 2], "weight_decay": 0.0},
    ]
    optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.95), fused=run.fused)
    run.start(model, optimizer)

    for step in range(1, steps + 1):
        for group in optimizer.param_groups:
            group["lr"] = 1e-3 * min(step / 10, 0.55 + 0.45 * math.cos(math.pi * step / steps))
        _, loss = model(*draw_batch(train_text))
        optimizer.zero_grad(set_to_none=True)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if step % 10 == 0:
            print(f"step {step}: loss {loss.item():.4f}")

        if step % interval == 0:
            model.eval()
            with run.time_evaluation(), torch.no_grad():
                val_loss = sum(model(*draw_batch(val_text))[1].item() for _ in range(val_batches)) / val_batches
            model.train()
            print(f"step {step}: validation loss {val_loss:.4f}")
    return {"loss": loss.item(), "validation loss": val_loss}

"""The loop of the image models."""

import torch
from torch.nn import functional as F

STEPS, SIDE, CLASSES = 50, 224, 10


def fit(run, model, targets, criterion=F.cross_entropy):
    """Train with AdamW for `STEPS` steps, and return the mean loss."""
    _, steps = run.scale_length(1, STEPS)
    optimizer, total = torch.optim.AdamW(model.parameters(), 1e-4), 0.0
    run.start()
    for _ in range(steps):
        optimizer.zero_grad()
        loss = criterion(model(torch.randn(len(targets), 3, SIDE, SIDE)), targets)
        loss.backward()
        optimizer.step()
        total += loss.item()
    return {"loss": total / steps}


def classify(run, build):
    """Train one of torchvision's models on batches of 8."""
    return fit(run, build(num_classes=CLASSES), torch.randint(CLASSES, (8,)))

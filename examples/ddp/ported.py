"""Train a perceptron on 8×8 digits and save its weights.

Start it with: manyhands run --workers 2 ported.py runs/ported.pt
"""

import sys
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import manyhands as mh
from manyhands.data import load

BATCH_SIZE = 64  # of all workers together


def main(path):
    worker = mh.join(device="cpu")
    torch.manual_seed(0)

    digits = load("digits")
    sampler = DistributedSampler(digits.train, worker.size, worker.rank)
    loader = DataLoader(digits.train, BATCH_SIZE // worker.size, sampler=sampler, drop_last=True)
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)

    for epoch in range(10):
        sampler.set_epoch(epoch)
        for images, labels in loader:
            optimizer.zero_grad()
            F.cross_entropy(model(images), labels).backward()
            optimizer.step()

    if worker.is_main:
        images, labels = next(iter(DataLoader(digits.test, len(digits.test))))
        with torch.no_grad():
            print(f"test accuracy {(model(images).argmax(1) == labels).float().mean():.3f}")
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.save(model.state_dict(), path)


if __name__ == "__main__":
    main(Path(sys.argv[1]))

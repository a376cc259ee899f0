"""Train a perceptron on 8×8 digits and save its weights.

Start it with: torchrun --standalone --nproc-per-node 2 original.py runs/original.pt
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from manyhands.data import load

BATCH_SIZE = 64  # of all workers together


def main(path):
    dist.init_process_group("gloo")
    torch.manual_seed(0)

    digits = load("digits")
    sampler = DistributedSampler(digits.train)
    loader = DataLoader(digits.train, BATCH_SIZE // dist.get_world_size(), sampler=sampler, drop_last=True)
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    model = DistributedDataParallel(model)

    for epoch in range(10):
        sampler.set_epoch(epoch)
        for images, labels in loader:
            optimizer.zero_grad()
            F.cross_entropy(model(images), labels).backward()
            optimizer.step()

    if dist.get_rank() == 0:
        images, labels = next(iter(DataLoader(digits.test, len(digits.test))))
        with torch.no_grad():
            print(f"test accuracy {(model(images).argmax(1) == labels).float().mean():.3f}")
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.save(model.module.state_dict(), path)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))

"""A user's file for runs that meet with faults: factories for ``manyhands train``, and a script with its own loop.

The task is a linear regression in float64 with a small learning rate. Rounding errors do not grow, and the trace of one
skipped or repeated batch does not fade. Files in the folder ``$CONTROL`` steer and observe the ranks:

slow     while it exists, a step sleeps
steps    gets a line for each step of each worker: attempt, rank, pid, host
hold     ``HOST N``: in its N-th flush of a file from now, that host renames this to ``held``, and waits while it exists
"""

import json
import os
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from tests.waiting import perturb_order, wait_until

STEP_S = 0.2
SAMPLES, BATCH_SIZE, EPOCHS, SAVE_EVERY = 600, 12, 12, 10
STEPS = EPOCHS * SAMPLES // BATCH_SIZE
LR, MOMENTUM = 1e-4, 0.9


class PacedLinear(nn.Linear):
    has_stepped = False

    def forward(self, x):
        if self.training and "CONTROL" in os.environ:
            control = Path(os.environ["CONTROL"])
            if self.has_stepped:
                attempt = json.loads(os.environ["MANYHANDS_ATTEMPT"])["number"]
                with (control / "steps").open("a") as steps:
                    steps.write(f"{attempt} {os.environ['RANK']} {os.getpid()} {os.environ['MANYHANDS_HOST']}\n")
            self.has_stepped = True
            perturb_order(STEP_S if (control / "slow").exists() else 0.0)
        return super().forward(x)


class HoldingFsync:
    def __init__(self, control):
        self._control = control
        self._fsync = os.fsync
        self._count = 0

    def __call__(self, file):
        try:
            host, number = (self._control / "hold").read_text().split()
        except FileNotFoundError, ValueError:
            host = number = None
        self._count = self._count + 1 if host == os.environ["MANYHANDS_HOST"] else 0
        if self._count and self._count >= int(number):
            (self._control / "hold").replace(self._control / "held")
            wait_until(lambda: not (self._control / "held").exists())
        self._fsync(file)


def model():
    if "CONTROL" in os.environ and not isinstance(os.fsync, HoldingFsync):
        os.fsync = HoldingFsync(Path(os.environ["CONTROL"]))
    return PacedLinear(8, 2, dtype=torch.float64)


def data():
    x = torch.randn(SAMPLES, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    return TensorDataset(x, x[:, :2].sin() + x[:, 2:4])


def main():
    torch.manual_seed(0)
    worker = mh.join(engine="eager")
    net = model()
    optimizer = torch.optim.SGD(net.parameters(), lr=LR, momentum=MOMENTUM)
    net, optimizer, loader = worker.prepare(net, optimizer, DataLoader(data(), BATCH_SIZE, shuffle=True))
    worker.load("run", missing_ok=True)
    for _ in range(worker.epoch, EPOCHS):
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(net(x), y).backward()
            optimizer.step()
            if worker.step % SAVE_EVERY == 0:
                worker.save("run")


if __name__ == "__main__":
    main()

"""A script without checkpoints for runs that meet with faults. It trains until ``$CONTROL/stop`` exists.

Each worker appends what happens to ``$CONTROL/journal``. Its gradients take long enough to be hit on the way.
"""

import json
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands.communication.transports.gloo.abandonable import AbandonableGroup

SAMPLES, BATCH_SIZE = 300, 30


def note(**values):
    with Path(os.environ["CONTROL"], "journal").open("a") as file:
        file.write(json.dumps({"host": os.environ["MANYHANDS_HOST"], "at_s": time.monotonic(), **values}) + "\n")


def count_workers(worker):
    """A script that reads `worker.size` is restarted after a loss."""
    return worker._comm.size - len(worker._comm.lost_ranks)


def main():
    abandon = AbandonableGroup.abandon
    AbandonableGroup.abandon = lambda group: (note(detected=True), abandon(group))
    worker = mh.join()
    model = nn.Sequential(nn.Linear(200, 200), nn.Tanh(), nn.Linear(200, 1))
    data = TensorDataset(torch.randn(SAMPLES, 200), torch.arange(SAMPLES))
    loader = DataLoader(data, BATCH_SIZE, shuffle=True, num_workers=int(os.environ["LOADER_PROCESSES"]))
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
    while not worker.any(Path(os.environ["CONTROL"], "stop").exists()):
        for x, indices in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), x[:, :1]).backward()
            optimizer.step()
            note(step=worker.step, samples=indices.tolist(), size=count_workers(worker), pid=os.getpid())
        Path("run", f"steps-{os.environ['MANYHANDS_HOST']}").write_text(str(worker.step))
        worker.barrier()
        assert int(Path("run/steps-node1").read_text()) >= worker.step
    note(checksum=sum(parameter.double().sum().item() for parameter in model.parameters()))


if __name__ == "__main__":
    main()

"""A script with early stopping, a plateau schedule and gathered predictions, for runs that meet with faults.

With the argument ``sum`` it adds up its validation loss by `worker.sum`; with ``gather`` it takes the mean of gathered
losses. It waits wherever ``$CONTROL`` has a file ``hold-EPOCH-PHASE-BATCH``, and appends to ``$CONTROL/journal``.
"""

import json
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from tests.waiting import wait_until

ROWS, BATCH_SIZE, PATIENCE = 120, 24, 4
BATCHES = ROWS // BATCH_SIZE


def note(**values):
    with Path(os.environ["CONTROL"], "journal").open("a") as file:
        file.write(json.dumps({"host": os.environ.get("MANYHANDS_HOST"), **values}) + "\n")


def hold(*place):
    path = Path(os.environ["CONTROL"], "-".join(map(str, ("hold", *place))))
    if path.exists():
        note(held=path.name, pid=os.getpid())
    wait_until(lambda: not path.exists())


def draw_rows():
    x = torch.randn(ROWS, 8, dtype=torch.float64)
    return x, (x[:, :3] + torch.randn(ROWS, 3)).argmax(1), torch.arange(ROWS)


def main():
    worker = mh.join()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 3)).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1, factor=0.5, threshold=0.01)
    loader = DataLoader(TensorDataset(*draw_rows()), BATCH_SIZE, shuffle=True)
    held_out = DataLoader(TensorDataset(*(rows := draw_rows())), BATCH_SIZE)
    model, optimizer, plateau, loader, held_out = worker.prepare(model, optimizer, plateau, loader, held_out)
    state = {"epoch": 0, "best": 1e9, "patience": PATIENCE} | worker.load("run/checkpoints", missing_ok=True)
    while state["patience"]:
        for batch, (x, y, _) in enumerate(loader):
            hold(state["epoch"], "training", batch)
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()
        with torch.no_grad():
            results = []
            for batch, (x, y, numbers) in enumerate(held_out):
                hold(state["epoch"], "validation", batch)
                results.append((cross_entropy(output := model(x), y, reduction="none"), output.argmax(1), numbers))
            own = tuple(map(torch.cat, zip(*results, strict=True)))
            if sys.argv[1] == "sum":
                note(rows=worker.sum(len(own[0])))
                loss = worker.sum(own[0].sum().item()) / ROWS
            losses, predictions, numbers = worker.gather(own)
            if sys.argv[1] == "gather":
                loss = losses.mean().item()
            whole = model(rows[0])
            is_whole = torch.equal(numbers, rows[2]) and torch.equal(predictions, whole.argmax(1))
            note(rows=len(numbers), is_whole=is_whole, error=abs(loss - cross_entropy(whole, rows[1]).item()))
        plateau.step(loss)
        state["patience"] = PATIENCE if loss < 0.995 * state["best"] else state["patience"] - 1
        state |= {"epoch": state["epoch"] + 1, "best": min(loss, state["best"])}
        worker.save("run/checkpoints", **state)
    note(ending=[state["epoch"], state["best"], optimizer.param_groups[0]["lr"]])


if __name__ == "__main__":
    main()

"""One job through one interface: ``loop WAY JOB STEPS FOLDER``.

The ways are plain, accelerate, ddp, join and train. The jobs are training, checkpoints, evaluation and loading.
"""

import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from benchmarks.scripts.features.networks import GatedNetwork

BATCH, EPOCH_STEPS, FEATURES, CLASSES = 128, 50, 40, 5
SAVE_EVERY = 5


def main(way: str, job: str, steps: int, folder: str) -> None:
    """Do the job."""
    torch.manual_seed(0)
    x = torch.randn(BATCH * EPOCH_STEPS, FEATURES)
    y = x[:, :CLASSES].argmax(1)
    data, model, epochs = TensorDataset(x, y), GatedNetwork([FEATURES], CLASSES), max(steps // EPOCH_STEPS, 1)
    if way in ("accelerate", "join", "train"):
        import manyhands as mh
    if way == "train":
        options = {"out": folder, "checkpoint": SAVE_EVERY, "keep": 1, "log": "none"} if job == "checkpoints" else {}
        splits = (x, y), (x[:BATCH], y[:BATCH])
        task = mh.Task(model=model, data=splits, optimizer="adam(lr=0.001)", batch_size=BATCH, epochs=epochs)
        mh.train(task, evaluate="end", progress=False, **options)
        return
    loader = DataLoader(data, BATCH, shuffle=True)
    optimizer = torch.optim.Adam(model.parameters(), 0.001) if job in ("training", "checkpoints") else None
    if way == "accelerate":
        mh.accelerate()
    elif way == "join":
        worker = mh.join()
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    elif way == "ddp":
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
        loader = DataLoader(data, BATCH // torch.distributed.get_world_size(), sampler=DistributedSampler(data))
    for _ in range(epochs):
        for step, (inputs, labels) in enumerate(loader, 1):
            if job == "evaluation":
                with torch.no_grad():
                    (model(inputs).argmax(1) == labels).sum().item()
            elif optimizer:
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(inputs), labels).backward()
                optimizer.step()
            if job == "checkpoints" and not step % SAVE_EVERY:
                if way == "join":
                    worker.save(folder)
                else:
                    os.makedirs(folder, exist_ok=True)
                    torch.save([model.state_dict(), optimizer.state_dict()], os.path.join(folder, "last.pt"))
    if way == "ddp":
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4])

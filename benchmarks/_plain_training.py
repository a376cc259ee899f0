"""Train the cnn on MNIST to an accuracy in plain PyTorch: one process with all threads, or two ranks of DDP.

    python benchmarks/_plain_training.py START.npz --ranks 1|2 --batch-size N --lr RATE --momentum M --target A

What `manyhands train` does, as short and fast as PyTorch allows: the data stands in memory and a batch is one
index_select; the second rank is forked after the imports; SGD is fused; memory is channels-last. START.npz has the
first weights and the order of samples that `manyhands train` draws from its seed, so that both get as far in as many
steps up to rounding, and names the folder of MNIST's files. Prints the steps and the accuracy as JSON.
"""

from __future__ import annotations

import argparse
import gzip
import json
import math
import multiprocessing
import os
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

#: Images of one forward pass of the evaluation, as `manyhands train` has it.
CHUNK = 500


class ChannelsLast(nn.Module):
    """With one channel both layouts are the same bytes; torch must be told which one is meant."""

    def forward(self, images: Tensor) -> Tensor:
        """Convert images of shape ``(n, 1, height, width)``."""
        return images.reshape(len(images), *images.shape[2:], 1).permute(0, 3, 1, 2)


def network(weights: list[Tensor]) -> nn.Module:
    """The cnn of 28,938 parameters."""
    model = nn.Sequential(
        ChannelsLast(),
        *(nn.Conv2d(1, 16, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(1568, 10)),
    )
    with torch.no_grad():
        for parameter, first in zip(model.parameters(), weights, strict=True):
            parameter.copy_(first)
    return model.to(memory_format=torch.channels_last)  # type: ignore[call-overload, no-any-return]


def read(folder: Path, name: str, header: int) -> Tensor:
    """The bytes of an idx file, plain or compressed, as float32."""
    plain = folder / name
    data = plain.read_bytes() if plain.is_file() else gzip.decompress((folder / f"{name}.gz").read_bytes())
    return torch.from_numpy(np.frombuffer(data, np.uint8, offset=header).astype(np.float32))


def samples(folder: Path, kind: str) -> tuple[Tensor, Tensor]:
    """Images from 0 to 1, and labels."""
    images = read(folder, f"{kind}-images-idx3-ubyte", 16).div_(255).view(-1, 1, 28, 28)
    return images, read(folder, f"{kind}-labels-idx1-ubyte", 8).long()


def train(rank: int, options: argparse.Namespace) -> None:
    """Train one rank until it reaches the target accuracy."""
    ranks = options.ranks
    start = np.load(options.start)
    if ranks > 1:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[rank % len(cores)]})
        torch.set_num_threads(1)
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        meeting = f"file://{options.start}.{os.getppid() if rank else os.getpid()}"
        torch.distributed.init_process_group("gloo", init_method=meeting, rank=rank, world_size=ranks)
    folder = Path(str(start["folder"]))
    images, labels = samples(folder, "train")
    tests = samples(folder, "t10k")
    model = network([torch.from_numpy(start[f"weight{i}"]) for i in range(6)])
    called: nn.Module = model
    if ranks > 1:
        called = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, static_graph=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=options.lr, momentum=options.momentum, fused=True)
    orders = torch.from_numpy(start["orders"]).long()
    step, steps = 0, len(orders) * -(-orders.shape[1] // options.batch_size)
    for order in orders:
        for batch in order.split(options.batch_size):
            # CosineAnnealingLR's rate without its 10 µs a step.
            optimizer.param_groups[0]["lr"] = options.lr * (1 + math.cos(math.pi * step / steps)) / 2
            share = batch.tensor_split(ranks)[rank]
            optimizer.zero_grad(set_to_none=True)
            loss = F.cross_entropy(called(images[share]), labels[share])
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            step += 1
        accuracy = evaluate(model, *(x.tensor_split(ranks)[rank] for x in tests), ranks)
        if accuracy >= options.target:
            break
    if rank == 0:
        print(json.dumps({"steps": step, "test_accuracy": accuracy}))


def evaluate(model: Callable[[Tensor], Tensor], images: Tensor, labels: Tensor, ranks: int) -> float:
    """Compute the accuracy over all ranks."""
    with torch.inference_mode():
        pairs = zip(images.split(CHUNK), labels.split(CHUNK), strict=True)
        right = torch.stack([(model(x).argmax(1) == y).sum() for x, y in pairs]).sum()
        count = torch.tensor([int(right), len(labels)])
        if ranks > 1:
            torch.distributed.all_reduce(count)
    return int(count[0]) / int(count[1])


def main() -> None:
    """Train, with this process as rank 0."""
    parser = argparse.ArgumentParser()
    parser.add_argument("start")
    for flag in ("ranks", "batch-size"):
        parser.add_argument(f"--{flag}", type=int, required=True)
    for flag in ("lr", "momentum", "target"):
        parser.add_argument(f"--{flag}", type=float, required=True)
    options = parser.parse_args()
    others = [
        multiprocessing.get_context("fork").Process(target=train, args=(rank, options))
        for rank in range(1, options.ranks)
    ]
    for process in others:
        process.start()
    train(0, options)
    for process in others:
        process.join()


if __name__ == "__main__":
    main()

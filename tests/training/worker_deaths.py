"""A model that kills its worker, and a reader for the events of a run."""

import json
import multiprocessing
import os

import torch
from torch import nn


class Doomed(nn.Module):
    """In the processes of some workers it kills its own in a forward pass, as ``kill -9`` would."""

    def __init__(self, ranks: tuple[int, ...] = (1,), at: int = 30) -> None:
        super().__init__()
        self.layer = nn.Linear(64, 10)
        name = multiprocessing.current_process().name
        self.left = at if any(name == f"manyhands-worker-{rank}" for rank in ranks) else -1

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.left -= 1 if self.training else 0
        if self.left == 0:
            os.kill(os.getpid(), 9)  # Windows has no name for it
        return self.layer(x.flatten(1))


def events(out, kind: str) -> list[dict]:
    return [e for e in map(json.loads, (out / "events.jsonl").read_text().splitlines()) if e["event"] == kind]

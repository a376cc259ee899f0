"""A run that trains until a test ends it, whose workers write down their samples and die on request."""

import contextlib
import dataclasses
import multiprocessing
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import manyhands as mh
from manyhands.launch.add_worker_requests import request_worker
from tests.waiting import perturb_order, wait_until

N, BATCH = 6000, 12


def numbered():
    """A sample's first feature is its number."""
    x = torch.randn(N, 4, generator=torch.Generator().manual_seed(0))
    x[:, 0] = torch.arange(N)
    return TensorDataset(x, (x[:, 1] > 0).long())


class Recording(nn.Module):
    """Appends a line for each step to ``samples-PID``; the file ``kill-RANK`` kills that worker."""

    def __init__(self, folder):
        super().__init__()
        self.layer, self.folder = nn.Linear(3, 2), Path(folder)

    def forward(self, x):
        if self.training and torch.is_grad_enabled() and (rank := own_rank()):
            with contextlib.suppress(FileNotFoundError):
                (self.folder / f"kill-{rank}").unlink()
                os.kill(os.getpid(), signal.SIGKILL)
            with open(self.folder / f"samples-{os.getpid()}", "a") as file:
                print(*x[:, 0].long().tolist(), file=file)
            perturb_order(0.003)
        return self.layer(x[:, 1:])


def own_rank():
    return multiprocessing.current_process().name.partition("manyhands-worker-")[2]


class Counting:
    """Fails if it misses a step or holds a model that is not trained; ends the run when the file ``stop`` exists."""

    def __init__(self, model):
        self.model, self.steps = model, torch.zeros((), dtype=torch.int64)
        self.earlier = None

    def on_step(self, moment):
        self.steps += 1
        assert self.steps == moment.step
        if moment.step % 16 == 0:
            assert self.earlier != self.model.layer.weight.tolist()
            self.earlier = self.model.layer.weight.tolist()
        return (self.model.folder / "stop").exists()


class Going:
    def __init__(self, folder, strategy, transport="shared", workers=2, **task):
        self.folder, self.out = folder, folder / "run"
        usual = mh.Task(Recording(folder), numbered(), optimizer="adam(lr=0.01)", batch_size=BATCH, epochs=1000)
        self.task = dataclasses.replace(usual, **task)
        self.plan = mh.Plan(strategy, workers=workers, transport=transport, engine="eager", fetchers=0, threads=1)

    def train(self, meanwhile, *callbacks, stops=True, **options):
        """Train on this thread, which gets signals, and call ``meanwhile`` on another; return both results."""

        def beside():
            try:
                wait_until((self.out / ".join").exists)
                return meanwhile()
            finally:
                if stops:
                    (self.folder / "stop").touch()

        options = {"log": "none", "callbacks": [Counting(self.task.model), *callbacks], **options}
        with ThreadPoolExecutor(1) as pool:
            answer = pool.submit(beside)
            return mh.train(self.task, self.plan, out=self.out, progress=False, **options), answer.result()

    def join(self):
        return request_worker(self.out, timeout_s=40)

    def kill(self, rank):
        (self.folder / f"kill-{rank}").touch()
        wait_until(lambda: not (self.folder / f"kill-{rank}").exists())

    def samples(self):
        return [int(word) for path in self.folder.glob("samples-*") for word in path.read_text().split()]

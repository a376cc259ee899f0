"""A typical user project, and the plain PyTorch loop that defines its expected training result."""

import functools
import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.func import functional_call
from torch.utils.data import DataLoader, IterableDataset, default_collate

import manyhands as mh
from manyhands.training.sampling.sampler import make_permutation

SGD = functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9)
#: Where a gradient is zero but for rounding, Adam would make steps of rounding errors with a smaller ``eps``.
ADAM = functools.partial(torch.optim.Adam, lr=0.01, eps=1e-4)


@dataclass(frozen=True)
class Project:
    """``data`` is ``(x, y)``, a data set of such pairs or a loader; a ``batch_size`` of None is all of it."""

    model: Callable[[], nn.Module]
    data: Any
    loss: Any = field(default_factory=nn.CrossEntropyLoss)
    optimizer: Callable[..., torch.optim.Optimizer] = SGD
    schedule: Any = None
    clip: float | None = None
    batch_size: int | None = None
    epochs: int = 5
    #: The model looks at the batch as a whole (BatchNorm), so workers compute what one does on each part by itself.
    in_parts: bool = False
    #: Its loss on test samples does not depend on how many are looked at together.
    tested: bool = True

    def __len__(self) -> int:
        return len(self.data[1] if isinstance(self.data, tuple) else self.data)

    @property
    def is_fed(self) -> bool:
        """Whether somebody else makes the batches, and there is no saying which samples there are."""
        return isinstance(self.data, DataLoader | IterableDataset)

    def batches(self, epoch: int) -> Any:
        """In the order in which workers see them: the one thing that the plain loop takes from us."""
        if self.is_fed:
            loader = self.data if isinstance(self.data, DataLoader) else DataLoader(self.data, self.batch_size)
            return iter(loader)
        return map(self.rows, make_permutation(len(self), 0, epoch).split(self.batch_size or len(self)))

    def rows(self, indices: torch.Tensor) -> Any:
        """A batch, as a `DataLoader` would make it."""
        if not isinstance(self.data, tuple):
            batch = default_collate([self.data[i] for i in indices.tolist()])
            return (batch, None) if isinstance(batch, dict) else batch
        x, y = self.data
        return {k: v[indices] for k, v in x.items()} if isinstance(x, dict) else x[indices], y[indices]


def build_model(project: Project) -> nn.Module:
    """Build the model in its initial state."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return project.model()


def train_plain_loop(project: Project, workers: int) -> nn.Module:
    """Train with a plain PyTorch loop."""
    model = build_model(project)
    if "named_parameters" in inspect.signature(project.optimizer).parameters:
        optimizer = project.optimizer(named_parameters=model.named_parameters())
    else:
        optimizer = project.optimizer(model.parameters())
    schedule = project.schedule and project.schedule(optimizer)
    parts = workers if project.in_parts else 1
    buffers = [{name: b.clone() for name, b in model.named_buffers()} for _ in range(parts)]
    for epoch in range(project.epochs):
        for x, y in project.batches(epoch):
            optimizer.zero_grad()
            if project.in_parts:
                for part, target, own in zip(x.tensor_split(parts), y.tensor_split(parts), buffers, strict=True):
                    loss = project.loss(functional_call(model, own, part), target)
                    (loss * len(part) / len(x)).backward()
            else:
                compute_loss(project, model, x, y).backward()
            if project.clip:
                nn.utils.clip_grad_norm_(model.parameters(), project.clip)
            optimizer.step()
            if schedule:
                schedule.step()
    if project.in_parts:
        model.load_state_dict({name: sum(b[name] for b in buffers) / parts for name in buffers[0]}, strict=False)
    return model


def compute_loss(project: Project, model: Callable[..., Any], x: Any, y: Any) -> torch.Tensor:
    """Compute the mean loss of a batch."""
    if project.loss is None:
        loss = model(**x)["loss"] if y is None else model(x, y)
        loss = loss[1] if isinstance(loss, tuple) else loss
    else:
        loss = project.loss(model(**x) if isinstance(x, dict) else model(x), y)
    if isinstance(loss, dict):
        return sum(loss.values())
    return loss[0] / loss[1] if isinstance(loss, tuple) else loss


def compute_final_loss(project: Project, model: nn.Module) -> float:
    """Compute the loss over all samples, in evaluation mode."""
    model.eval()
    with torch.no_grad():
        return float(compute_loss(project, model, *project.rows(torch.arange(len(project)))))


def train_on_workers(project: Project, plan: mh.Plan, *, live: bool = True) -> mh.Result:
    """Train with manyhands, from a ``live`` model or a factory; the training data is also the test data."""
    task = mh.Task(
        model=build_model(project) if live else project.model,
        data=project.data if project.is_fed else (project.data, project.data),
        loss=project.loss,
        optimizer=project.optimizer,
        schedule=project.schedule,
        clip=project.clip,
        **({} if isinstance(project.data, DataLoader) else {"batch_size": project.batch_size or len(project)}),
        epochs=project.epochs,
    )
    return mh.train(task, plan, progress=False)

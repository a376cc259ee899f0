"""The rival that an expert would write: the whole step of a training in one CUDA graph, with fused optimizers.

Batches are copied into static inputs, and what a schedule changes lives in tensors that are filled before a replay.
On the CPU the same step is called instead of replayed, which tests all of this but the capture.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from benchmarks.gpu.trainings import FUSED, Bert, LoRA, Training

#: Real steps before the capture, which create the optimizers' state and the libraries' workspaces.
WARM_UP_STEPS = 3


def expand_mask(_: object, args: tuple, kwargs: dict[str, Any], *, is_causal: bool) -> tuple[tuple, dict[str, Any]]:
    """Give Transformers a finished attention mask. To make one itself, it asks the host whether there is padding."""
    batch, length = kwargs["attention_mask"].shape
    mask = kwargs["attention_mask"].bool()[:, None, None, :].expand(batch, 1, length, length)
    return args, kwargs | {"attention_mask": mask.tril() if is_causal else mask}


class _Hyperparameters:
    """The rate and the momentum of a parameter group, on the device."""

    def __init__(self, optimizer: torch.optim.Optimizer, group: dict[str, Any], device: str) -> None:
        self._group = group
        self._captured = {key: group[key] for key in ("lr", "momentum") if key in group}
        self._last_lr = group["lr"]
        self._lr = torch.tensor(group["lr"], device=device)
        # Fused SGD takes no tensor for the momentum, so a cycled one scales the buffers before the update instead.
        is_cycled = "momentum" in group and "max_momentum" in group
        self._buffers = [optimizer.state[p]["momentum_buffer"] for p in group["params"]] if is_cycled else []
        self._scale = torch.ones((), device=device)

    def upload(self) -> None:
        if self._group["lr"] != self._last_lr:
            self._last_lr = self._group["lr"]
            self._lr.fill_(self._last_lr)
        if self._buffers:
            self._scale.fill_(self._group["momentum"] / self._captured["momentum"])

    @contextlib.contextmanager
    def apply(self) -> Iterator[None]:
        scheduled = {key: self._group[key] for key in self._captured}
        self._group.update(self._captured, lr=self._lr)
        if self._buffers:
            torch._foreach_mul_(self._buffers, self._scale)
        yield
        self._group.update(scheduled)


class CapturedTraining:
    """A training whose `step` replays a graph, after `WARM_UP_STEPS` ordinary ones."""

    def __init__(self, kind: type[Training], device: str, *, quick: bool) -> None:
        self._is_cuda = device == "cuda"
        capturable = {name: partial(getattr(FUSED, name), capturable=self._is_cuda) for name in ("Adam", "AdamW")}
        self.training = kind(device, quick=quick, optim=SimpleNamespace(SGD=FUSED.SGD, **capturable))
        torch.distributions.Distribution.set_default_validate_args(False)  # it reads a flag back to the host
        if kind in (Bert, LoRA):
            hook = partial(expand_mask, is_causal=kind is LoRA)
            self.training.model.register_forward_pre_hook(hook, with_kwargs=True)
        self._stream = torch.cuda.Stream() if self._is_cuda else None
        self._graph: torch.cuda.CUDAGraph | None = None
        self._inputs: list[Tensor] = []
        self._hyperparameters: list[_Hyperparameters] = []
        self._steps = 0

    def step(self) -> float:
        """Learn from the next batch, and return the loss."""
        self._steps += 1
        if self._steps <= WARM_UP_STEPS:
            return self._warm_up()
        batch = next(self.training.batches)
        if not self._inputs:
            self._capture(batch)
        for static, x in zip(self._inputs, batch, strict=True):
            static.copy_(x, non_blocking=True)
        for group in self._hyperparameters:
            group.upload()
        if self._graph is None:
            self._loss = self.learn()
        else:
            self._graph.replay()
        self.training.schedule()
        return self._loss.item()

    def learn(self) -> Tensor:
        """Run what the graph holds."""
        carried = self.training.carried
        with contextlib.ExitStack() as stack:
            for group in self._hyperparameters:
                stack.enter_context(group.apply())
            loss = self.training.learn(*self._inputs).detach()
        for static, new in zip(carried, self.training.carried, strict=True):
            static.copy_(new)
        self.training.carried = carried
        return loss

    def _warm_up(self) -> float:
        if not self._is_cuda:
            return self.training.step()
        torch.cuda.synchronize()
        with torch.cuda.stream(self._stream):
            loss = self.training.step()
        torch.cuda.synchronize()
        return loss

    def _capture(self, batch: list[Tensor]) -> None:
        device = self.training.device
        self._inputs = [x.to(device, copy=True) for x in batch]
        optimizers = [x for x in vars(self.training).values() if isinstance(x, torch.optim.Optimizer)]
        self._hyperparameters = [_Hyperparameters(x, group, device) for x in optimizers for group in x.param_groups]
        self.training.model.zero_grad()
        if self._is_cuda:
            self._graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(self._graph, stream=self._stream):
                self._loss = self.learn()

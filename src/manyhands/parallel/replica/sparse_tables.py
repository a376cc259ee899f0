"""Sparse updates of embedding tables: only the rows that a batch looks up have a gradient and are updated.

A table is the weight of an ``nn.Embedding`` or ``nn.EmbeddingBag`` made with ``sparse=True``. It becomes a separate
flat buffer; after backward ``piece.rows`` lists the rows and ``piece.grad`` holds their gradients, one after the other.
No work is done for unused rows, so a step takes as long for a table of a gigabyte as for a small one.

The result is exact. Rows are used only with optimizers that leave all other rows unchanged: plain SGD and Adagrad, both
without weight decay. With any other optimizer the table is dense like every parameter.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.optimizers import has_step_hooks
from manyhands.parallel.interfaces import Piece, StateSlice
from manyhands.tasks.optim.update_rules import has_unknown_options


def find_sparse_tables(model: nn.Module) -> dict[int, nn.Module]:
    """Return the model's embedding modules that have ``sparse=True``, keyed by the ``id`` of their weight."""
    modules: dict[int, nn.Module] = {}
    for module in model.modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse:
            modules[id(module.weight)] = module
    return modules


def supports_row_updates(optimizer: torch.optim.Optimizer, group: int) -> bool:
    """Return whether the optimizer leaves rows without a gradient unchanged, and `RowUpdate` can update the others."""
    options = optimizer.param_groups[group]
    if type(optimizer) not in (torch.optim.SGD, torch.optim.Adagrad) or isinstance(options["lr"], Tensor):
        return False
    plain = not (options["weight_decay"] or options["maximize"] or options["differentiable"] or options.get("momentum"))
    return plain and not has_step_hooks(optimizer) and not has_unknown_options(optimizer, options)


def take_gradient(piece: Piece, parameter: nn.Parameter) -> None:
    """Move an embedding table's gradient from ``parameter.grad`` into its flat buffer, as row indices and values."""
    gradient, parameter.grad = parameter.grad, None
    if gradient is None:
        piece.rows, piece.grad = piece.flat.new_empty(0, dtype=torch.int64), piece.flat.new_empty(0)
    elif gradient.layout is torch.strided:  # the model has also used the table as a whole
        piece.rows, piece.grad = torch.arange(len(parameter), device=gradient.device), gradient.reshape(-1)
    else:
        gradient = gradient.coalesce()
        piece.rows, piece.grad = gradient.indices()[0], gradient.values().reshape(-1)


def register_lookup_hook(module: nn.Module, tell: Callable[[Tensor], None]) -> None:
    """Register a hook that calls ``tell`` before every training forward, with the unique rows that it will look up."""

    def report_rows(module: nn.Module, inputs: tuple[Any, ...]) -> None:
        if module.training and torch.is_grad_enabled():
            tell(torch.unique(inputs[0]))

    module.register_forward_pre_hook(report_rows)


class RowUpdate:
    """SGD or Adagrad on the rows of one table that a batch has used, with torch's arithmetic for sparse gradients."""

    def __init__(self, optimizer: torch.optim.Optimizer, piece: Piece, parameter: str) -> None:
        self._optimizer, self._piece, self._parameter = optimizer, piece, parameter
        self._squares: Tensor | None = None  # Adagrad's
        self._steps = 0

    def __call__(self) -> None:
        """Apply one SGD or Adagrad step to the embedding rows that have a gradient."""
        piece, group = self._piece, self._optimizer.param_groups[self._piece.group]
        assert piece.rows is not None
        table, values = piece.flat.view(-1, piece.width), piece.grad.view(-1, piece.width)
        self._steps += 1
        if isinstance(self._optimizer, torch.optim.SGD):
            table.index_add_(0, piece.rows, values, alpha=-group["lr"])
            return
        if self._squares is None:
            self._squares = torch.full_like(piece.flat, group["initial_accumulator_value"])
        squares = self._squares.view(-1, piece.width)
        squares.index_add_(0, piece.rows, values.square())
        rate = group["lr"] / (1 + (self._steps - 1) * group["lr_decay"])
        table.index_add_(0, piece.rows, values / squares[piece.rows].sqrt_().add_(group["eps"]), alpha=-rate)

    def state(self) -> list[StateSlice]:
        """Return the embedding table's optimizer state, under the keys of torch's Adagrad."""
        if self._squares is None:
            return [StateSlice(self._parameter, "used", -1, -1, torch.ones(()))] if self._steps else []
        return [
            StateSlice(self._parameter, "sum", 0, self._squares.numel(), self._squares),
            StateSlice(self._parameter, "step", -1, -1, torch.tensor(float(self._steps))),
        ]

    def load(self, state: Sequence[StateSlice]) -> None:
        """Load the embedding table's optimizer state, which may have been saved in slices with any bounds."""
        for part in state:
            if part.parameter != self._parameter:
                continue
            if part.key == "sum":
                if self._squares is None:
                    self._squares = torch.zeros_like(self._piece.flat)
                self._squares[part.lo : part.hi] = part.values.reshape(-1)
            elif part.key == "step":
                self._steps = int(part.values)

"""Lets stages on several ranks use one trainable parameter, such as an embedding that is tied to the output layer.

The rank of its last user *owns* the parameter: only that rank updates, synchronizes and saves it. Before a batch the
owner lends it to the other users, and afterwards they return their gradients, which it adds to its own.

A borrower that only looks up the batch's tokens gets only their rows. Both ranks have the batch, so they need not tell
each other which. Payload per borrower and step: those rows, or the whole parameter, once in each direction.

With one owner instead of a copy on each stage, norms, optimizers and checkpoints never see the parameter twice.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.tensor_trees import list_tensors
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.parallel.partitions.pipeline.splitting.replay import ReplayStage
from manyhands.parallel.partitions.pipeline.splitting.replay_layout import ReplayLayout
from manyhands.parallel.partitions.pipeline.splitting.transcript import AbsentTensor
from manyhands.parallel.partitions.pipeline.stage_p2p import get_stages_device

_TAG = 7102


@dataclass(frozen=True)
class ParameterLoan:
    """A tied parameter that one rank of the pipeline owns and another uses."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    owner: int
    borrower: int
    by_rows: bool

    def find_rows(self, arguments: Any) -> Tensor | None:
        """Return the sorted rows that the integers of a batch name; None if the whole parameter is lent."""
        if not self.by_rows:
            return None
        integers = [x for x in list_tensors(arguments) if not (x.is_floating_point() or x.is_complex())]
        rows: Tensor = torch.cat([x.flatten().long() for x in integers]).unique()  # type: ignore[no-untyped-call]
        return rows[(rows >= 0) & (rows < self.shape[0])]

    def get_sent_shape(self, rows: Tensor | None) -> tuple[int, ...]:
        """Return the shape of what is sent, given the result of `find_rows`."""
        return self.shape if rows is None else (len(rows), *self.shape[1:])

    def count_sent_B(self, arguments: Any) -> int:
        """Return the bytes that owner and borrower each send for a batch."""
        return math.prod(self.get_sent_shape(self.find_rows(arguments))) * self.dtype.itemsize


def find_loans(
    model: nn.Module, layout: ReplayLayout, schedule: PipelineSchedule, partitioned: Collection[str] = ()
) -> list[ParameterLoan]:
    """Return the loans between all ranks. ``partitioned``: the parameters that tensor parallelism has sharded."""
    loans = []
    for name, p in model.named_parameters():
        users = layout.find_users(name)
        if not p.requires_grad or len(users) < 2:  # every rank keeps its own copy of a frozen one
            continue
        owner = schedule.stage_rank(max(users))
        dense_ranks = {schedule.stage_rank(stage) for stage in layout.dense_users.get(name, ())}
        for rank in sorted({schedule.stage_rank(stage) for stage in users} - {owner}):
            by_rows = rank not in dense_ranks and name not in partitioned and p.dim() == 2
            loans.append(ParameterLoan(name, tuple(p.shape), p.dtype, owner, rank, by_rows))
    return loans


class _BorrowedRows(AbsentTensor):
    """An embedding table of which only some rows are present."""

    rows: Tensor
    table: Tensor

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not F.embedding:
            return super().__torch_function__(func, types, args, kwargs)
        indices, weight = args
        positions = torch.searchsorted(weight.rows, indices.long().contiguous()).clamp_(max=len(weight.rows) - 1)
        if not len(weight.rows) or (weight.rows[positions] != indices).any():
            raise BadInput(f"pipeline: {weight.origin} has {len(weight)} rows, and is asked for one not in the batch.")
        padding = kwargs["padding_idx"]
        padded = [] if padding is None else (weight.rows == padding % len(weight)).nonzero().flatten().tolist()
        options = {"padding_idx": padded[0] if padded else None, "sparse": False}
        return F.embedding(positions, weight.table, **kwargs | options)


class TiedWeights:
    """Carries out the ``loans`` that concern this rank, whose ``stages`` give up the parameters that they borrow."""

    def __init__(
        self, model: nn.Module, stages: Mapping[int, ReplayStage], loans: Sequence[ParameterLoan], group: Communicator
    ) -> None:
        self._model = model
        self._stages = stages
        self._group = group
        self._loans = [loan for loan in loans if group.rank in (loan.owner, loan.borrower)]
        self._rows: dict[ParameterLoan, Tensor | None] = {}
        self._copies: dict[ParameterLoan, Tensor] = {}
        for loan in self._loans:
            for stage in stages.values() if loan.borrower == group.rank else ():
                stage.disown(loan.name)

    def lend(self, arguments: Any) -> None:
        """Give the borrowers the current values, for a batch of the model's ``arguments``. Collective."""
        for loan in self._loans:
            rows = self._rows[loan] = loan.find_rows(arguments)
            if loan.owner == self._group.rank:
                weight = self._model.get_parameter(loan.name).detach()
                self._group.send(weight.contiguous() if rows is None else weight[rows], loan.borrower, _TAG).wait()
                continue
            copy = self._copies[loan] = self._receive(loan, loan.owner).requires_grad_()
            if rows is not None:
                table, copy = copy, _BorrowedRows.create(loan.shape, loan.dtype, copy.device, loan.name)
                vars(copy).update(rows=rows, table=table)
            for stage in self._stages.values():
                stage.borrowed[loan.name] = copy

    def return_gradients(self) -> None:
        """Add the borrowers' gradients to those of the owners, and release the copies. Collective."""
        for loan in self._loans:
            if loan.borrower == self._group.rank:
                copy = self._copies[loan]
                gradient = torch.zeros_like(copy) if copy.grad is None else copy.grad.to_dense().contiguous()
                self._group.send(gradient, loan.owner, _TAG).wait()
                continue
            weight = self._model.get_parameter(loan.name)
            rows = self._rows[loan]
            # Through autograd, so that the parameter's hooks see the gradient.
            lent = weight if rows is None else F.embedding(rows, weight, sparse=True)
            torch.autograd.backward(lent, self._receive(loan, loan.borrower))
        self.release()

    def release(self) -> None:
        """Free the borrowed copies."""
        self._copies.clear()
        for stage in self._stages.values():
            stage.borrowed.clear()

    def _receive(self, loan: ParameterLoan, peer: int) -> Tensor:
        like = torch.zeros(
            loan.get_sent_shape(self._rows[loan]), dtype=loan.dtype, device=get_stages_device(self._stages)
        )
        return self._group.recv(like, peer, _TAG).tensor

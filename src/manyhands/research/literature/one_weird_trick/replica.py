"""A worker's part of a network that is split into convolutions and dense layers."""

import math
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.autograd_collectives import all_gather_values
from manyhands.parallel.interfaces import Batch, Piece, slice_samples
from manyhands.parallel.replica.backward import backward
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.replica.passes import LastPassHook
from manyhands.research.literature.one_weird_trick.network import AXIS, SplitNetwork
from manyhands.research.literature.one_weird_trick.passes import plan_passes


class SplitNetworkReplica(DataReplica):
    """A `DataReplica` with replicated convolutions and sharded dense layers, as `split_network` produces. A step runs
    the dense layers in one or more passes, depending on the scheme.

    The dense layers' flat buffers are on this rank alone, with the gradient of all workers' images. The strategy
    averages the convolutions' gradients, so all workers must take part in every step. Each returns the global loss.
    """

    def __init__(self, *arguments: Any, network: SplitNetwork, **options: Any) -> None:
        assert network.rows is not None
        super().__init__(*arguments, **options)
        self._network = network
        self._rows = network.rows
        self._group = network.rows.group
        self._dense = [piece for piece in self.pieces if AXIS not in piece.replicated_over]
        weight = next(p for p in network.dense.parameters())
        bfloat16 = options.get("precision") == "bfloat16"
        self._empty_features = weight.new_empty(
            0, network.widths[0], dtype=torch.bfloat16 if bfloat16 else weight.dtype
        )
        self._trains_convolutions = any(p.requires_grad for p in network.convolutions.parameters())
        self._updates_each_pass = network.updates == "each"
        self._updating = False

    def _run_passes(self, batch: Batch, last_pass: LastPassHook) -> tuple[Tensor, float]:
        features = self._empty_features
        rank = self._group.rank
        if batch.count:
            with self._autocast():
                features = self._network.convolutions(batch.inputs).to(features.dtype)
        counts = [int(n) for n in all_gather_values([batch.count], self._group)[:, 0]]
        loss_sums = torch.zeros(2, dtype=torch.float64)
        grads = [self._empty_features]
        for rows in plan_passes(self._network.scheme, counts):
            lo, hi = rows[rank]
            part = features.detach()[lo:hi].requires_grad_(self._trains_convolutions)
            pass_sums = self._run_dense_pass(part, slice_samples(batch.target, lo, hi), [b - a for a, b in rows])
            loss_sums += pass_sums
            if part.grad is not None:
                grads.append(part.grad)
            if self._updates_each_pass and not self._update_dense(pass_sums):
                break
        total, counted = all_gather_values(loss_sums.tolist(), self._group).sum(0).tolist()
        is_sum = self._is_loss_summed()
        local_count = float(loss_sums[1])
        # The strategy takes the mean over workers; a loss that is a sum has to become the sum over them.
        count, weight = (1.0, 1.0 / self._group.size) if is_sum else (local_count, local_count or 1.0)
        loss = torch.tensor(total / (self._group.size if is_sum else counted or 1.0), dtype=torch.float64)
        if not math.isfinite(total):
            return loss, count
        if not is_sum:
            for piece in self._dense:
                piece.grad.div_(counted or 1.0)
        last_pass(loss, count)
        if features.requires_grad:
            torch.autograd.backward(features, torch.cat(grads).div_(weight))
        return loss, count

    def _run_dense_pass(self, part: Tensor, target: Any, lengths: list[int]) -> Tensor:
        """Run the dense layers forward and backward; return this rank's total loss and its count."""
        with self._rows.use_lengths(lengths):
            with self._autocast():
                outputs = self._network.dense(part)
                if len(part):
                    assert self.loss is not None
                    total, counted = self._compute_total_loss(self.loss(outputs, target), None, target, len(part))
                else:  # this worker has no image in this pass, but has to take part in backward
                    total, counted = outputs.sum(), 0.0
            backward(total)
        return torch.tensor([float(total.detach()), counted], dtype=torch.float64)

    def _update_dense(self, pass_sums: Tensor) -> bool:
        """Update the dense layers with the mean gradient of one pass through them and return True; if its loss is not
        finite, return False without updating.
        """
        total, counted = all_gather_values(pass_sums.tolist(), self._group).sum(0).tolist()
        if not math.isfinite(total):
            return False
        before = self.update_s
        self._updating = True
        for piece in self._dense:
            if not self._is_loss_summed():
                piece.grad.div_(counted or 1.0)
            self.apply(piece, 0, piece.flat.numel())
            piece.grad.zero_()
        self._updating = False
        self.compute_s -= self.update_s - before
        return True

    def apply(self, piece: Piece, lo: int, hi: int) -> None:
        """Apply the optimizer, except to dense layers that ``updates=each`` has updated already."""
        if self._updating or not self._updates_each_pass or AXIS in piece.replicated_over:
            super().apply(piece, lo, hi)

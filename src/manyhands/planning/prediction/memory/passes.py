"""Traces the memory of one pass of an unpartitioned model as training makes it, on the samples that need the most."""

from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.probe import probe
from manyhands.planning.prediction.large.layout import is_on_meta
from manyhands.planning.prediction.memory.liveness import PassMemory, trace_passes
from manyhands.tasks.data import Dataset
from manyhands.tasks.data.sequences import TokenSequences, has_token_targets
from manyhands.tasks.models.labeled_logits import LabeledLogits
from manyhands.tasks.models.losses import CrossEntropy
from manyhands.tasks.models.pretrained import recompute_layers


def take_largest(data: Dataset, count: int) -> tuple[Any, Any]:
    """Return a batch of ``count`` samples: the longest if they are sequences of different lengths, else the first."""
    order = data.lengths.argsort(descending=True, stable=True) if isinstance(data, TokenSequences) else None
    indices = torch.arange(count) % len(data)
    return data.rows(indices if order is None else order[indices])


def trace_whole_pass(
    model: nn.Module, data: Dataset, loss: Any, samples: int, *, recomputes: bool, precision: str = "float32"
) -> PassMemory:
    """Trace the forward and backward pass over ``samples`` samples. Every position is assumed to have a label."""
    inputs, target = take_largest(data, samples)
    has_chunks = has_token_targets(data) and isinstance(loss, CrossEntropy) and loss.ignore_index is None
    if not (has_chunks or recomputes):
        return trace_passes([model], inputs, target, loss, precision=precision)[0]
    with probe(model) as model:
        if recomputes:
            recompute_layers(model)
        logits = LabeledLogits.find(model, inputs) if has_chunks and not is_on_meta(model) else None
        if logits is not None and logits.chunk_rows is not None:
            model, loss = _WithChunkedLoss(model, logits, loss), None
        return trace_passes([model], inputs, target, loss, precision=precision)[0]


class _WithChunkedLoss(nn.Module):
    def __init__(self, model: nn.Module, logits: LabeledLogits, loss: CrossEntropy) -> None:
        super().__init__()
        self.model = model
        self._logits = logits
        self._loss = loss

    def forward(self, inputs: Any, target: Tensor) -> Any:
        return self._logits.compute_in_chunks(self.model, inputs, target, self._loss, lambda x: x.flatten(0, 1))

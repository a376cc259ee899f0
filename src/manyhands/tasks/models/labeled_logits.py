"""Spares a language model the logits that its loss does not need, and keeps the others from existing all at once.

In a small model the output layer and the softmax are about half of a step, and most of its memory.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands.tasks.models.hooks import LOGITS, has_auxiliary_loss, returns_logits

#: The maximum size of a chunk's logits, and the minimum number of its rows, which pays for reading the weights.
CHUNK_B, MIN_CHUNK_ROWS = 2**25, 128


@dataclass(frozen=True)
class LabeledLogits:
    """Computes the logits of a language model only where there is a label, and not for prompts and padding."""

    output_layer: Any
    #: How many positions go through the output layer and the loss at once; None if the model changes its logits.
    chunk_rows: int | None = None

    @classmethod
    def find(cls, model: Any, inputs: Mapping[str, Tensor]) -> LabeledLogits | None:
        """Return the selector for a model with `return_logits`; None if it has no output layer for tokens. The model is
        tried on the first token of ``inputs``.
        """
        layer = model.get_output_embeddings() if returns_logits(model) else None
        if layer is None:
            return None
        results: list[tuple[Tensor, Tensor]] = []
        modes = {module: module.training for module in model.modules()}
        try:
            with torch.no_grad(), layer.register_forward_hook(lambda _, __, y: results.append((y, y.clone()))):
                logits = model.eval()({name: x[:1, :1] for name, x in inputs.items()})
        finally:
            for module, mode in modes.items():
                module.training = mode
        (result, values), *others = results or [(logits.new_empty(0), logits)]
        is_plain = logits.data_ptr() == result.data_ptr() and torch.equal(logits.flatten(), values.flatten())
        if others or not is_plain or has_auxiliary_loss(model):
            return cls(layer)
        return cls(layer, max(CHUNK_B // logits.nbytes, MIN_CHUNK_ROWS))

    def __call__(self, model: Callable[[Any], Any], inputs: Any, target: Tensor) -> tuple[Any, Tensor]:
        """Return the outputs of ``model``, as ``(labels, vocabulary)``, and those labels."""
        inputs, target = _trim_padding(inputs, target)
        has_label = target != IGNORED_LABEL
        outputs = self._run(model, inputs, target, lambda hidden: hidden[has_label])
        logits = outputs[LOGITS] if isinstance(outputs, dict) else outputs
        return outputs, target[has_label] if logits.dim() == 2 else target

    def compute_loss(self, model: Callable[[Any], Any], inputs: Any, target: Tensor, loss: Any) -> Any:
        """Return what ``loss``, a `CrossEntropy`, gives for the outputs of ``model``."""
        if self.chunk_rows is None or loss.ignore_index is not None:
            return loss(*self(model, inputs, target))
        if (target != IGNORED_LABEL).sum() <= self.chunk_rows:
            return loss(*self(model, inputs, target))
        inputs, target = _trim_padding(inputs, target)
        has_label = target != IGNORED_LABEL
        return self.compute_in_chunks(model, inputs, target, loss, lambda x: x[has_label])

    def compute_in_chunks(
        self, model: Callable[[Any], Any], inputs: Any, target: Tensor, loss: Any, select: Callable[[Tensor], Tensor]
    ) -> Any:
        """Return the mean loss of the positions that ``select`` takes from a tensor, all of which have a label."""
        selected: list[Tensor] = []

        def keep(hidden: Tensor) -> Tensor:
            selected.append(select(hidden))
            return selected[0][:1].detach()

        outputs = self._run(model, inputs, target, keep)
        if not selected:
            return loss(outputs, target)
        trained = [p for p in self.output_layer.parameters() if p.requires_grad]
        return _ChunkedLoss.apply(self, loss, select(target), selected.pop(), *trained)

    def _run(self, model: Callable[[Any], Any], inputs: Any, target: Tensor, select: Callable[[Tensor], Tensor]) -> Any:
        def hook(layer: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
            return (select(args[0]), *args[1:]) if args[0].shape[:-1] == target.shape else args

        with self.output_layer.register_forward_pre_hook(hook):
            return model(inputs)


def _trim_padding(inputs: Any, target: Tensor) -> tuple[Any, Tensor]:
    """Drop the last positions if they are padding in all samples, as in a micro-batch of a batch's shorter ones."""
    mask = inputs["attention_mask"]
    length = max(int(mask.sum(1).max()), 1)
    if "decoder_input_ids" in inputs or length == mask.shape[1]:
        return inputs, target
    return {name: x[:, :length].contiguous() for name, x in inputs.items()}, target[:, :length]


class _ChunkedLoss(torch.autograd.Function):
    """Each chunk is differentiated at once, so that nothing is computed twice and only its gradients are kept."""

    @staticmethod
    def forward(ctx: Any, logits: LabeledLogits, loss: Any, labels: Tensor, hidden: Tensor, *trained: Tensor) -> Tensor:
        """Return the mean loss."""
        assert logits.chunk_rows is not None
        count = -(-len(labels) // logits.chunk_rows)
        means, slopes = [], []
        sums: list[Tensor] = []
        for rows, own in zip(hidden.detach().tensor_split(count), labels.tensor_split(count), strict=True):
            with torch.enable_grad():
                mean = loss(logits.output_layer(rows.requires_grad_()), own) * (len(own) / len(labels))
            slope, *gradients = torch.autograd.grad(mean, (rows, *trained))
            means.append(mean.detach())
            slopes.append(slope)
            sums = [total.add_(x) for total, x in zip(sums, gradients, strict=True)] if sums else gradients
            del gradients
        ctx.save_for_backward(torch.cat(slopes), *sums)
        return torch.stack(means).sum()

    @staticmethod
    def backward(ctx: Any, factor: Tensor) -> tuple[Tensor | None, ...]:
        """Scale the gradients."""
        return None, None, None, *(x * factor for x in ctx.saved_tensors)

"""The AMPNet node that wraps an `nn.Module`; if trainable, it is the paper's parameterized payload transform (PPT)."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.renamed import keep_old_names
from manyhands.errors import BadInput
from manyhands.parallel.replica.backward import backward_from
from manyhands.research.literature.ampnet.message import Message
from manyhands.research.literature.ampnet.nodes.node import GraphNode, NodeStore, PortMessages


@keep_old_names(learns="is_trainable")
@dataclass(frozen=True, eq=False)
class Transform(GraphNode):
    """A node that calls a module on a message's tensors; the module must return a tensor or a tuple of tensors.

    With trainable parameters it is AMPNet's *parameterized payload transform*, which accumulates gradients and
    updates itself; without, its plain one. Inputs and autograd's graph are stored until the gradient comes back.
    """

    module: nn.Module

    @property
    def is_trainable(self) -> bool:
        """Whether the wrapped module has trainable parameters."""
        return any(p.requires_grad for p in self.module.parameters())

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        if not store.learning:
            return [
                (0, Message(_to_tensor_tuple(self.module(*self._clone_if_inplace(message.payload))), message.state))
            ]
        leaves = [x if x is None else x.detach().requires_grad_(x.requires_grad) for x in message.payload]
        with torch.enable_grad():
            outputs = _to_tensor_tuple(self.module(*self._clone_if_inplace(leaves)))
        store.save(message.state, (leaves, outputs))
        return [(0, Message(tuple(x.detach().requires_grad_(x.requires_grad) for x in outputs), message.state))]

    @functools.cached_property
    def _is_inplace(self) -> bool:
        return any(getattr(m, "inplace", False) for m in self.module.modules())

    def _clone_if_inplace(self, payload: Sequence[Tensor | None]) -> Sequence[Tensor | None]:
        """Return the payload, copied for a module that overwrites its input: the original may be stored elsewhere."""
        return [x if x is None else x.clone() for x in payload] if self._is_inplace else payload

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        leaves, outputs = store.pop(message.state)
        pairs = [(x, g) for x, g in zip(outputs, message.payload, strict=True) if g is not None and x.requires_grad]
        if pairs:
            backward_from(tuple(x for x, _ in pairs), tuple(g for _, g in pairs))
        return [(0, Message(tuple(None if x is None else x.grad for x in leaves), message.state))]

    def infer_widths(self, input_widths: Sequence[int | None]) -> list[int | None]:
        in_features, out_features = infer_module_widths(self.module)
        if in_features is not None and input_widths[0] is not None and in_features != input_widths[0]:
            raise ValueError(f"takes {in_features} features and is sent {input_widths[0]}")
        return [out_features]

    def __str__(self) -> str:
        n = sum(p.numel() for p in self.module.parameters())
        return f"Transform({type(self.module).__name__}, {n:,} parameters)"


def infer_module_widths(module: nn.Module) -> tuple[int | None, int | None]:
    """Return the sizes of the last dim of a module's input and output; None if unknown without running it."""
    if isinstance(module, nn.Linear):
        return module.in_features, module.out_features
    if isinstance(module, nn.Embedding):
        return None, module.embedding_dim
    if type(module) is nn.Sequential and len(module):
        in_features, out_features = infer_module_widths(module[0])
        for part in list(module)[1:]:
            elementwise = isinstance(part, nn.ReLU | nn.Tanh | nn.Sigmoid | nn.GELU | nn.Dropout | nn.LayerNorm)
            out_features = out_features if elementwise else infer_module_widths(part)[1]
        return in_features, out_features
    return None, None


def _to_tensor_tuple(outputs: Any) -> tuple[Tensor, ...]:
    outputs = (outputs,) if isinstance(outputs, Tensor) else outputs
    if not isinstance(outputs, tuple | list) or not all(isinstance(x, Tensor) for x in outputs):
        raise BadInput(
            f"its module returned a {type(outputs).__name__}; it must return a tensor or a tuple of tensors."
        )
    return tuple(outputs)

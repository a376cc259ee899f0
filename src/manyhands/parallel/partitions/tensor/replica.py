"""The replica of a tensor-parallel model on the native engine."""

from __future__ import annotations

from typing import Any

from torch import nn

from manyhands.engine.blocks import NativeBlocks
from manyhands.engine.tape import find_unhooked_gradient
from manyhands.parallel.partitions.tensor.layers import ColumnLinear
from manyhands.parallel.replica.data_replica import DataReplica


class NativeShardReplica(DataReplica):
    """Runs native regions from each sharded layer to the next collective.

    Torch computes the replicated layers in between. They are too short to gain, and so they round alike on all ranks.
    """

    def __init__(self, model: nn.Module, *args: Any, **options: Any) -> None:
        super().__init__(model, *args, **options | {"engine": "eager"})
        self._native_blocks = NativeBlocks(model, find_unhooked_gradient)
        blocks = nn.ModuleList(self._native_blocks.attach_model(model))
        self._native_blocks.ignored = {id(p) for name, p in model.named_parameters() if name not in self.blocks}
        for layer in blocks.modules():
            if isinstance(layer, ColumnLinear):
                layer.overlaps = False

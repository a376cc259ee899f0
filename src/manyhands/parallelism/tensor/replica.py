"""The replica of a tensor-parallel model on the native engine."""

from __future__ import annotations

import contextlib
import operator
from typing import Any

from torch import nn

from manyhands.engines.patches.products import use_native_products
from manyhands.replica.data_replica import DataReplica


class NativeShardReplica(DataReplica):
    """Computes large layers with the native kernel, which adds their gradients straight to the flat buffers.

    The rest of the step runs on torch: a recorded step could not contain the layers' collectives.
    """

    def __init__(self, model: nn.Module, *args: Any, **options: Any) -> None:
        super().__init__(model, *args, **options | {"engine": "eager"})
        self._patches = contextlib.ExitStack()  # undone when the replica is collected
        self._patches.enter_context(use_native_products(model, operator.attrgetter("grad")))

"""Divides a model into what comes before its first dense layer and the rest, as two modules.

The second half is called with other rows than the first has returned, so nothing else may pass between them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.splitting.replay import Handover, ReplayContext, build_replay_stages
from manyhands.parallel.partitions.pipeline.splitting.replay_layout import ReplayPlanner
from manyhands.parallel.partitions.pipeline.splitting.sequential import has_plain_stages, split_into_stages


def plan_halves(
    model: nn.Module, dense: Sequence[tuple[str, nn.Module]], inputs: Any
) -> Callable[[], Sequence[nn.Module]]:
    """Return a function that builds the halves, also after the dense layers have been sharded.

    ``dense``: paths and modules from the first dense layer to the last.
    """
    paths, modules = zip(*dense, strict=True)
    if has_plain_stages(model, paths[:1]):
        return lambda: split_into_stages(model, paths[:1]).stages
    inputs = tree_map_only(Tensor, lambda x: torch.cat((x[:1], x[:1])), inputs)  # the fewest that BatchNorm accepts
    layout = ReplayPlanner(model, (inputs,), returns_loss=False).build_layout(paths[:1], allows_ties=False)
    if any(len(sent) > 1 for (sent,) in layout.sent.values()):
        raise BadInput(
            f"tensor=one_weird_trick: {type(model).__name__} uses a tensor from before {paths[0]} after it, but only "
            "the inputs of that layer are exchanged. Name a later module as dense=."
        )

    def build() -> Sequence[nn.Module]:
        first, second = build_replay_stages(model, layout).stages
        features = _Features(first)
        return features, _DenseLayers(second, features, nn.Sequential(*modules))

    return build


class _Features(nn.Module):
    """Runs the model's forward up to the first dense layer, and returns that layer's inputs."""

    def __init__(self, stage: nn.Module) -> None:
        super().__init__()
        self.stage = stage
        self.context = ReplayContext(())

    def forward(self, inputs: Any) -> Tensor:
        self.context, (features,) = cast(Handover, self.stage(inputs))
        return features


class _DenseLayers(nn.Module):
    """Runs the rest of the forward that `_Features` has begun."""

    def __init__(self, stage: nn.Module, features: _Features, layers: nn.Module) -> None:
        super().__init__()
        self.stage = stage
        self._get_context: Callable[[], ReplayContext] = lambda: features.context
        self._run_layers = layers.forward

    def forward(self, features: Tensor) -> Any:
        if not len(features):  # this worker may have begun no forward, and only computes for the others
            return self._run_layers(features)
        return self.stage(Handover(self._get_context(), (features,)))

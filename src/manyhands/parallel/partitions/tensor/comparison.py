"""Compares a tensor-parallel model, run on simulated ranks, with the whole model.

Outputs are compared in evaluation mode. A model that can run in float64 is also compared in training mode, with its
gradients, which shows what a backward hook or an ``autograd.Function`` does to split features. In float32, a ReLU that
rounding switches would look like such a difference.
"""

import contextlib
import functools
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands._internal.comparison import STRICT, TIGHT, compute_gradient_floor, is_close, widen
from manyhands._internal.probe import copy_model, probe
from manyhands._internal.tensor_trees import list_output_tensors
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import WorkerFailed
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.common.inspection import find_batch_norms
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.parallel.partitions.tensor.modules import partition_modules
from manyhands.parallel.partitions.tensor.rules import TensorRule

#: A model with more parameters is compared in its own precision, without a copy of the whole model.
MAX_FLOAT64_PARAMETERS = 2**23


class _RankResults(NamedTuple):
    """What one rank has computed, and which shards its gradients belong to."""

    outputs: list[Tensor]
    gradients: dict[str, Tensor]
    blocks: dict[str, Block]


def matches_whole_model(
    model: nn.Module, size: int, arguments: tuple[Any, ...], drawing: Collection[str], rules: Mapping[str, TensorRule]
) -> bool:
    """Return whether ``model``, partitioned by ``rules`` among ``size`` ranks, computes what it does whole.

    ``drawing``: the modules that draw random numbers in training, which stay in evaluation mode.
    """
    tolerance = max((widen(TIGHT, p.dtype) for p in model.parameters() if p.is_floating_point()), default=TIGHT)
    with probe(model) as whole, torch.no_grad():
        whole.eval()
        torch.default_generator.manual_seed(0)
        if sum(p.numel() for p in model.parameters()) <= MAX_FLOAT64_PARAMETERS:
            for p in whole.parameters():  # parameters that start at zero would hide differences
                if p.is_floating_point():
                    p.add_(torch.randn_like(p) * 0.02)
            with contextlib.suppress(Exception):  # something in the model may need float32
                double = copy_model(whole).double()
                precise = tree_map_only(Tensor, lambda x: x.double() if x.is_floating_point() else x, arguments)
                with probe(double) as twin:
                    twin(*precise)
                whole, arguments = double, precise
                tolerance = STRICT
        passes = [functools.partial(_run_rank, whole, arguments, rules, training=False)]
        if tolerance == STRICT:
            trained = copy_model(whole).train()
            for module in (*find_batch_norms(trained), *map(trained.get_submodule, drawing)):
                module.training = False
            train = functools.partial(_run_rank, trained, arguments, rules, training=True)
            with contextlib.suppress(Exception):  # a model that fails here, or differs from itself, proves nothing
                if _is_match(train(MockCommunicator(0, 1)), train(MockCommunicator(0, 1)), tolerance):
                    passes.append(train)
        for run in passes:
            expected = run(MockCommunicator(0, 1))
            try:
                ranks = SimulatedWorld(size).run(run)
            except WorkerFailed:
                return False
            if not all(_is_match(expected, actual, tolerance) for actual in ranks):
                return False
    return True


def _run_rank(
    whole: nn.Module, arguments: tuple[Any, ...], rules: Mapping[str, TensorRule], comm: Communicator, *, training: bool
) -> _RankResults:
    """Run a rank's part of a copy of the model forward, and in ``training`` backward."""
    with probe(whole, restores_rng=False) as part:  # so that a model that draws differs from itself
        blocks = partition_modules(part, rules, comm).blocks
        with torch.set_grad_enabled(training):
            outputs = list_output_tensors(part(*tree_map_only(Tensor, Tensor.clone, arguments)))
        if roots := [x for x in outputs if x.requires_grad and training]:
            generator = torch.Generator().manual_seed(0)  # not ones: the sum of normalized outputs has no gradient
            torch.autograd.backward(
                roots, [torch.randn(x.shape, generator=generator, device="cpu").to(x) for x in roots]
            )
        gradients = {name: p.grad.to_dense() for name, p in part.named_parameters() if p.grad is not None}
        return _RankResults([x.detach() for x in outputs], gradients, blocks)


def _is_match(whole: _RankResults, rank: _RankResults, tolerance: float) -> bool:
    if len(whole.outputs) != len(rank.outputs) or whole.gradients.keys() != rank.gradients.keys():
        return False
    floor = compute_gradient_floor(whole.gradients.values())
    return all(
        is_close(y, x, tolerance) if x.is_floating_point() else x.shape == y.shape  # rounding may break a tie
        for x, y in zip(whole.outputs, rank.outputs, strict=True)
    ) and all(
        is_close(rank.gradients[name], rank.blocks[name].take(x) if name in rank.blocks else x, tolerance, floor)
        for name, x in whole.gradients.items()
    )

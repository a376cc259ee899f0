"""Describes the buckets in which `synchronous` sends a model's gradients between hosts, from one forward pass.

The backward pass is taken to reach the parameters in reverse order, and to spend its time in the products of their
layers. Which gradients travel as rows or factors follows the rules of `communication.gradients`.
"""

import contextlib
import weakref
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands._internal.probe import probe
from manyhands.communication.gradients.exchange import choose_bucket_B, find_tables
from manyhands.communication.gradients.factors import do_factors_pay
from manyhands.engine.tape import MIN_FACTORED_B
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.parallel.strategies.common.compressed import get_compressor
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.tasks.data import Dataset
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.engines import EAGER
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.task import Task

#: The maximum samples of the forward pass. The rows of a table are taken to grow in proportion beyond them.
MAX_PROBED_SAMPLES = 32


class BucketCost(NamedTuple):
    """The bytes of an all-reduce that would take as long, and two shares of the time of forward and backward."""

    size_B: float
    #: Until it is final, from the start of the backward pass.
    ready: float
    #: To compute the other rank's gradients from its factors.
    rebuild: float = 0.0


@dataclass
class _WeightUse:
    """For one sample: the arithmetic of a weight's gradient, and the bytes of its factors. For all: a table's rows."""

    flops: float = 0.0
    factors_B: float = 0.0
    rows: set[int] = field(default_factory=set)


_uses: weakref.WeakKeyDictionary[nn.Module, dict[int, list[_WeightUse]]] = weakref.WeakKeyDictionary()


def count_exchanged_B(plan: ResolvedPlan, model: nn.Module) -> float:
    """Return the size of an all-reduce that sends as much as the plan's strategy declares for a step."""
    trained = [x for x in model.parameters() if x.requires_grad]
    traffic = plan.strategy.traffic_for_shapes([tuple(x.shape) for x in trained], plan.workers, trained[0].itemsize)
    return traffic.sent_B_per_step * plan.workers / (2 * (plan.workers - 1))


def list_bucket_costs(task: Task, plan: ResolvedPlan, model: nn.Module, train: Dataset) -> list[BucketCost]:
    """Return the buckets of a step in the order in which they leave; none if the plan sends after the backward pass."""
    strategy, compressor, size = plan.strategy, get_compressor(plan.strategy), plan.workers
    is_averaged = strategy.averages_gradients and strategy.parameters == "own"
    if size == 1 or not is_averaged or build_cut(plan).is_partitioned or (compressor and not compressor.is_separable):
        return []
    samples = min(task.batch_size, len(train), MAX_PROBED_SAMPLES)
    if samples not in (known := _uses.setdefault(model, {})):
        known[samples] = _watch_weights(task, model, train, samples)
    trained = [(x, use) for x, use in zip(model.parameters(), known[samples], strict=True) if x.requires_grad]
    total_B, total_flops = sum(x.nbytes for x, _ in trained), sum(use.flops for _, use in trained)
    tables, share = find_tables(model), task.batch_size / size
    allows_factors = isinstance(strategy, Synchronous) and strategy.factors
    has_factors = allows_factors and size == 2 and plan.engine != EAGER and plan.micro_batches == 1
    exchanged_B, bucket_B = count_exchanged_B(plan, model), choose_bucket_B(model.parameters())
    buckets, ready, sent_B, dense_B, rebuild = [], 0.0, 0.0, 0, 0.0
    for x, use in reversed(trained):
        part, size_B = use.flops / total_flops if total_flops else x.nbytes / total_B, float(x.nbytes)
        factors = round(share * use.factors_B), x.nbytes, share * use.flops / plan.threads
        if compressor:
            size_B *= exchanged_B / total_B
        elif id(x) in tables and use.rows:
            size_B = 4 * len(x) + size_B * min(len(use.rows) * task.batch_size / samples / len(x), 1.0)
        elif has_factors and use.flops and x.nbytes >= MIN_FACTORED_B and do_factors_pay(*factors, size=size):
            size_B, rebuild = factors[0], rebuild + part / 3
        ready, sent_B, dense_B = ready + part * 2 / 3 / plan.micro_batches, sent_B + size_B, dense_B + x.nbytes
        if dense_B >= bucket_B or x is trained[0][0]:
            buckets.append(BucketCost(sent_B, ready, rebuild))
            sent_B, dense_B, rebuild = 0.0, 0, 0.0
    return buckets if len(buckets) > 1 else []


def _watch_weights(task: Task, model: nn.Module, train: Dataset, samples: int) -> list[_WeightUse]:
    """Return the use of each parameter. A model that cannot run here shows none, or only its first layers."""
    uses: dict[int, _WeightUse] = defaultdict(_WeightUse)

    def note(module: Any, arguments: tuple[Tensor, ...], result: Tensor) -> None:
        use = uses[id(module.weight)]
        if isinstance(module, nn.Embedding | nn.EmbeddingBag):
            use.rows.update(arguments[0].flatten().tolist())
        else:
            use.flops += 2 * result.numel() * module.weight[0].numel() / samples
            use.factors_B += (arguments[0].nbytes + result.nbytes) / samples

    with probe(model) as copy, torch.no_grad():
        for module in copy.modules():
            if isinstance(module, nn.Linear | nn.Conv1d | nn.Conv2d | nn.Embedding | nn.EmbeddingBag):
                module.register_forward_hook(note)
        with contextlib.suppress(Exception):
            copy.eval()(*get_model_arguments(*train.rows(torch.arange(samples)), task.loss))
        return [uses[id(x)] for x in copy.parameters()]

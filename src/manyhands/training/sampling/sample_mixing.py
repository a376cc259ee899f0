"""Find out whether a model or loss mixes the samples of a batch, so that dividing the batch changes what is learned.

A copy of the model computes the gradients of a few samples twice: at once, and in two shares that are fetched and
weighted as those of workers are. That shows batch statistics however they are written, losses over pairs of samples,
queues, undeclared sums and unmasked padding. It costs about two steps of one worker.
What begins later in training is not seen.
"""

import warnings
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.probe import probe
from manyhands._internal.torch_compat.modes import EagerDispatchMode
from manyhands._internal.torch_compat.modules import BatchNormBase
from manyhands.parallel.interfaces import slice_samples
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.parallel.replica.whole_batch import use_gather_source
from manyhands.tasks.data import Dataset
from manyhands.tasks.data.loaders.random_state import SeededScope
from manyhands.tasks.data.stream import SampleStream
from manyhands.tasks.models import losses
from manyhands.tasks.models.hooks import has_auxiliary_loss
from manyhands.tasks.models.loss_counts import compute_loss_weight, make_loss_weight_fn
from manyhands.tasks.models.losses import UserLoss, get_model_loss
from manyhands.training.plan.placement import MIN_SAMPLES_PER_WORKER
from manyhands.training.task import Task

MIXING_CAUSE = "the model or its loss treats a sample differently in another batch"
#: Two gradients of a parameter differ from this fraction of their norm, plus the second of all parameters' norm.
#: Rounding in float32 stays far below, unless it moves an input across the kink of a ReLU.
TOLERANCE, TOTAL_TOLERANCE = 1e-2, 1e-5
#: Fewer would leave a share with one sample, which has no variance.
MIN_TRIAL_SAMPLES = 4
#: What the random operators of dropout and noise return during the comparison; None: the largest integer.
_CONSTANT_DRAWS = {"bernoulli": 1, "randint": None, **dict.fromkeys(("rand", "randn", "uniform", "normal"), 0.75)}


def find_mixing_layer(model: nn.Module, *, shares_statistics: bool = False) -> str:
    """Describe a part of the model that is known to mix a worker's samples in training; empty if there is none."""
    for name, module in model.named_modules():
        is_local = isinstance(module, BatchNormBase) and not isinstance(module, nn.SyncBatchNorm)
        if is_local and (not shares_statistics if module.training else module.running_mean is None):
            return f"BatchNorm ({name or 'the model'}) uses the statistics of the batch"
    return "the loss that balances the experts uses the statistics of the batch" if has_auxiliary_loss(model) else ""


def find_mixing(
    task: Task,
    model: nn.Module,
    data: Dataset,
    *,
    samples: int = MIN_SAMPLES_PER_WORKER,
    shares_statistics: bool = False,
) -> str | None:
    """Return why workers that divide a batch would not learn as one process; empty if they would, None if unknown.

    The model runs on ``samples`` samples; with 0, or without values, only its layers are looked at.
    ``shares_statistics``: BatchNorm sees the global batch.
    """
    with probe(model, restores_rng=False) as twin:
        if cause := find_mixing_layer(twin.train(), shares_statistics=shares_statistics):
            return cause
    if not samples or any(p.is_meta for p in model.parameters()):
        return ""
    norms = [module for module in model.modules() if isinstance(module, BatchNormBase)]
    if any(isinstance(norm, nn.SyncBatchNorm) or norm.running_mean is None for norm in norms):
        return None  # like `gather`, it mixes samples rightly, which would hide anything else
    count = max(samples, MIN_TRIAL_SAMPLES)
    shares = [count // 2, count - count // 2]
    try:
        with use_gather_source("this is a trial"):
            whole = _compute_gradients(task, model, data, sizes=[count], seed=0)
            if _are_close(whole, _compute_gradients(task, model, data, sizes=shares, seed=0)):
                return ""
            is_repeatable = _are_close(whole, _compute_gradients(task, model, data, sizes=[count], seed=1))
    except Exception:  # training reports it, if it matters there
        return None
    return MIXING_CAUSE if is_repeatable else None


def format_mixing_warning(cause: str, batch_size: int, workers: int) -> str:
    """Return the warning for workers that divide a batch whose samples are mixed."""
    return (
        f"{cause}, and each of {workers} workers sees only {max(1, batch_size // workers)} of its {batch_size} "
        "samples. The model may learn much less than in one process. Use one worker, which computes on all cores, or "
        "--batch-norm global and mh.gather, which see the whole batch"
    )


class _ConstantDraws(EagerDispatchMode):
    """Replaces random numbers by constants, so that a sample gets the same ones in any batch."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__.removesuffix("_like").rstrip("_")
        if name not in _CONSTANT_DRAWS:
            return result
        return result.fill_(_CONSTANT_DRAWS[name] or max(x for x in args if isinstance(x, int)) - 1)


def _fetch_shares(data: Dataset, sizes: Sequence[int]) -> list[tuple[Any, Any]]:
    if isinstance(data, SampleStream):  # which gives only its first samples
        inputs, target = data.rows(torch.arange(sum(sizes)))
        bounds = [(sum(sizes[:k]), sum(sizes[: k + 1])) for k in range(len(sizes))]
        return [(slice_samples(inputs, lo, hi), slice_samples(target, lo, hi)) for lo, hi in bounds]
    indices = torch.randint(len(data), (sum(sizes),), generator=torch.Generator().manual_seed(0))
    return [data.rows(share) for share in indices.split_with_sizes(sizes)]


def _compute_gradients(task: Task, model: nn.Module, data: Dataset, *, sizes: Sequence[int], seed: int) -> list[Tensor]:
    """Return the gradients that workers with shares of these sizes would apply, and their mean change of buffers."""
    changes = [torch.zeros(buffer.shape) for buffer in model.buffers()]
    sums: list[Tensor] = []
    total_weight = 0.0
    with SeededScope(seed), torch.enable_grad(), warnings.catch_warnings(action="ignore"):
        for size, (inputs, target) in zip(sizes, _fetch_shares(data, sizes), strict=True):
            with probe((model, losses.build(task.loss))) as (twin, loss):
                if isinstance(loss, UserLoss):
                    loss.stop_reading_labels()  # the workers warn
                parameters = [p for p in twin.train().parameters() if p.requires_grad]
                _randomize_zeros(parameters)
                for module in twin.modules():
                    if isinstance(module, BatchNormBase):  # it is frozen, or sees the global batch
                        module.eval()
                with _ConstantDraws():
                    outputs = twin(*get_model_arguments(inputs, target, loss))
                    result = get_model_loss(outputs, target) if loss is None else loss(outputs, target)
                    if isinstance(result, Tensor):
                        weight = compute_loss_weight(make_loss_weight_fn(loss, twin), inputs, target, size)
                        result = result * weight, weight
                    total, count = result
                    gradients = torch.autograd.grad(total, parameters, materialize_grads=True)
                for change, before, after in zip(changes, model.buffers(), twin.buffers(), strict=True):
                    change.add_((after.detach().float() - before.float()).nan_to_num(), alpha=size / sum(sizes))
            dense = [gradient.to_dense() for gradient in gradients]
            sums = list(map(torch.add, sums, dense)) if sums else dense
            total_weight += 0.0 if count is None else float(count)
    return [gradient / (total_weight or 1.0) for gradient in sums] + changes


def _randomize_zeros(parameters: Sequence[Tensor]) -> None:
    """Give values to parameters that start at zero, since they would hide the layers before them."""
    generator = torch.Generator().manual_seed(0)
    for p in parameters:
        if not p.any():
            p.detach().normal_(std=0.02, generator=generator)


def _are_close(first: Sequence[Tensor], second: Sequence[Tensor]) -> bool:
    norm = torch.linalg.vector_norm
    total = norm(torch.stack([norm(x).double() for x in first]))
    return all(
        norm(a - b) <= TOLERANCE * norm(a) + max(TOTAL_TOLERANCE, torch.finfo(a.dtype).eps) * total
        for a, b in zip(first, second, strict=True)
    )

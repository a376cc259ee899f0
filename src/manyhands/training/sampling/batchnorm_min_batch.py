"""Avoid forward passes with a single sample if the model has batch normalization, which needs a variance."""

import torch
from torch import Tensor, nn

from manyhands._internal.probe import probe
from manyhands._internal.torch_compat.modules import BatchNormBase
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.topology import split_evenly
from manyhands.errors import BadInput
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.tasks.data import Splits
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.stream import SampleStream
from manyhands.training.partitioning import make_workload
from manyhands.training.task import Task


def has_batchnorm(model: nn.Module) -> bool:
    """Return whether the model has a batch normalization layer."""
    return any(isinstance(module, BatchNormBase) for module in model.modules())


def find_min_samples(task: Task, model: nn.Module, splits: Splits, workers: int, micro_batches: int = 1) -> int:
    """Return the minimum number of samples per forward pass, 1 or 2.

    A copy of the model is tried on one sample only if a pass could be that small.
    """
    parts = [hi - lo for size in _get_batch_sizes(task, splits) for lo, hi in split_evenly(size, workers)]
    may_get_one = not parts or any(0 < part < 2 * micro_batches for part in parts)
    return 2 if may_get_one and has_batchnorm(model) and _fails_on_single_sample(task, model, splits) else 1


def _fails_on_single_sample(task: Task, model: nn.Module, splits: Splits) -> bool:
    try:
        with probe(model) as model:
            inputs, target = tree_map_only(Tensor, Tensor.cpu, splits.train.rows(torch.tensor([0])))
            with torch.no_grad():
                model.cpu().train()(*get_model_arguments(inputs, target, task.loss))
    except Exception as e:  # a worker will report any other error
        return isinstance(e, ValueError) and "more than 1 value per channel" in str(e)
    return False


def check_batch_sizes(task: Task, model: nn.Module, splits: Splits) -> None:
    """Reject a batch size that leaves a batch of one sample, if batch normalization would fail on it."""
    if 1 in _get_batch_sizes(task, splits) and find_min_samples(task, model, splits, workers=1) > 1:
        n, size = len(splits.train), task.batch_size
        better = next(other for other in range(size + 1, size + 4) if n % other != 1)
        raise BadInput(
            f"batch_size={size} with {n} samples: one batch of each epoch has a single sample, from which batch "
            f"normalisation cannot compute a variance. Use another batch_size (--batch-size), e.g. {better}."
        )


def _get_batch_sizes(task: Task, splits: Splits) -> set[int]:
    """Return the distinct global batch sizes of the run; empty for a loader or stream, which batches by itself."""
    if isinstance(splits.train, LoaderDataset | SampleStream):
        return set()
    return make_workload(task, splits.train).batch_sizes()

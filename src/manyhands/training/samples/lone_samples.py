"""Keep workers from getting a single sample if the model normalises over its batch: one number has no variance."""

from __future__ import annotations

import torch
from torch import nn

from manyhands.communication.topology import shares
from manyhands.data import Splits
from manyhands.data.data_loader import Loaded
from manyhands.data.stream import Stream
from manyhands.errors import BadInput
from manyhands.models.factory import copied
from manyhands.partition.replica import arguments
from manyhands.task import Task
from manyhands.training.model_division import workload


def normalises(model: nn.Module) -> bool:
    """Whether the model has a batch normalisation."""
    return any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in model.modules())


def fewest(task: Task, model: nn.Module, splits: Splits, workers: int) -> int:
    """Return how many samples a worker needs in a step, 1 or 2; the model is tried only if a worker would get one."""
    gets_one = any(hi - lo == 1 for size in _sizes(task, splits) for lo, hi in shares(size, workers))
    return needed(task, model, splits) if gets_one else 1


def needed(task: Task, model: nn.Module, splits: Splits) -> int:
    """Return how many samples a pass through the model needs, 1 or 2; a copy of it is tried if it normalises."""
    if not normalises(model):
        return 1
    generator = torch.get_rng_state()
    try:
        inputs, target = splits.train.rows(torch.tensor([0]))
        with torch.no_grad():
            copied(model).train()(*arguments(inputs, target, task.loss))
    except ValueError as e:
        return 2 if "more than 1 value per channel" in str(e) else 1
    except Exception:  # a worker will report it
        return 1
    finally:
        torch.set_rng_state(generator)
    return 1


def check(task: Task, model: nn.Module, splits: Splits) -> None:
    """Refuse batches of one sample that the model cannot learn from."""
    if 1 in _sizes(task, splits) and fewest(task, model, splits, workers=1) > 1:
        n, size = len(splits.train), task.batch_size
        better = next(other for other in range(size + 1, size + 4) if n % other != 1)
        raise BadInput(
            f"batch_size={size} with {n} samples: one batch of each epoch has a single sample, from which batch "
            f"normalisation cannot compute a variance. Use another batch_size (--batch-size), e.g. {better}."
        )


def _sizes(task: Task, splits: Splits) -> set[int]:
    """Return the sizes of the batches to come; none for a loader or a stream, which make their own."""
    if isinstance(splits.train, Loaded | Stream):
        return set()
    return workload(task, splits.train).batch_sizes()

"""Which GPU a worker computes on. Model and transport both follow this rule, so they cannot disagree."""

from __future__ import annotations

import torch


def take_gpu(local_rank: int) -> int:
    """Return the index of the GPU for a rank of this host, and make it the current one: ``"cuda"`` then means it.

    Ranks take the visible GPUs in turn. So a rank that sees only its own (``srun --gpus-per-task=1``) takes GPU 0.
    """
    index = local_rank % torch.cuda.device_count()
    torch.cuda.set_device(index)
    return index

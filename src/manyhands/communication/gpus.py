"""Select a worker's GPU. The model and the transport both use this rule, so they cannot disagree."""

import torch

from manyhands._internal.host import placement


def select_gpu(local_rank: int) -> int:
    """Return the index of the GPU for a rank of this host, and make it the current one: ``"cuda"`` then means it.

    GPUs are assigned round-robin. So a rank that sees only its own (``srun --gpus-per-task=1``) takes GPU 0.
    """
    index = local_rank % torch.cuda.device_count()
    torch.cuda.set_device(index)
    placement.leave_node()
    return index

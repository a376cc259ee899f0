"""The torch settings that correspond to the values of the option ``precision``."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch

#: The precisions whose forward pass runs under autocast.
AUTOCAST = {"bfloat16": torch.bfloat16, "float16": torch.float16}


@contextlib.contextmanager
def use_matmul_precision(precision: str) -> Iterator[None]:
    """Enable TensorFloat-32 matmuls on GPUs in the block if ``precision`` is tf32; convolutions use it anyway."""
    matmul = torch.backends.cuda.matmul
    # torch has a newer switch, too. Setting the older one sets both; reading it raises if they differ.
    newer = getattr(matmul, "fp32_precision", None)
    if precision != "tf32" or (matmul.allow_tf32 if newer is None else newer == "tf32"):
        yield
        return
    matmul.allow_tf32 = True
    try:
        yield
    finally:
        matmul.allow_tf32 = False
        if newer is not None:
            matmul.fp32_precision = newer

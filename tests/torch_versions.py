"""What differs between the supported versions of torch."""

import pytest
import torch

ADDMM_ERROR_PREFIX = "addmm: " if torch.__version__ >= "2.16" else ""

needs_torchscript = pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")

"""What differs between the supported versions of torch."""

import pytest
import torch

#: Of these releases, only 2.10 is tested.
IS_OLD_TORCH = torch.__version__ < "2.13"
#: Why it computes each step that hands a result to NumPy, as it cannot move a result into an array's memory.
EXPORT_OBSTACLE = "this torch cannot replay a step that hands memory to NumPy" if IS_OLD_TORCH else ""
ADDMM_ERROR_PREFIX = "addmm: " if torch.__version__ >= "2.16" else ""

needs_torchscript = pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")

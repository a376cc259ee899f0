"""Importing this module installs the stand-ins for good. Only `machine`'s process and its fork server do."""

import torch._dynamo

from tests.devices import stand_in_cuda, stand_in_graphs, stand_in_nccl

stand_in_cuda.install()
stand_in_graphs.install()
stand_in_nccl.install()
torch.zeros(1)  # the first operator under a mode loads code for a long time; forked workers need not repeat that

"""Importing this module installs the fakes for good. Only `machine`'s process and its fork server do."""

import torch._dynamo

from tests.devices import fake_cuda, fake_graphs, fake_nccl

fake_cuda.install()
fake_graphs.install()
fake_nccl.install()
torch.zeros(1)  # the first operator under a mode loads code for a long time; forked workers need not repeat that

"""Import transformers in the fork server, which saves each worker of an ``hf:`` model several seconds."""

import contextlib
import importlib

import torch

from manyhands.launch.groups.fork_server import TRANSFORMERS_IMPORTS
from manyhands.training.preload import import_for_workers

# The launcher reports a library that is missing or broken.
with import_for_workers(), contextlib.suppress(Exception):
    if not torch.version.cuda and not torch.version.hip:  # an import that looks for GPUs would take them from a fork
        for name in (*TRANSFORMERS_IMPORTS, "manyhands.tasks.models.pretrained.hugging_face"):
            importlib.import_module(name)

"""Helpers for inspecting a model and its inputs and outputs."""

from __future__ import annotations

import itertools

from torch import nn

from manyhands._internal.torch_compat.layers import BatchNormBase

#: The packages that define the modules which a partition puts into a model.
PARTITIONED_LAYER_PACKAGES = (
    "manyhands.parallel.partitions.",
    "manyhands.parallel.replica.",
    "manyhands.research.literature.",
)


def find_batch_norms(model: nn.Module) -> nn.ModuleList:
    """Return the model's BatchNorm modules, which cannot train on a single sample because it has no variance."""
    return nn.ModuleList(m for m in model.modules() if isinstance(m, BatchNormBase))


def get_parameter_names(model: nn.Module) -> dict[int, list[str]]:
    """Map each parameter's id to its names; a parameter that modules share has several."""
    names: dict[int, list[str]] = {}
    for name, p in model.named_parameters(remove_duplicate=False):
        names.setdefault(id(p), []).append(name)
    return names


def get_path_prefixes(path: str) -> list[str]:
    """Return ``a``, ``a.b`` and ``a.b.c`` for the path ``a.b.c``."""
    return list(itertools.accumulate(path.split("."), lambda parent, name: f"{parent}.{name}"))

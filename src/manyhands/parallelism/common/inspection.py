"""Questions about a model and its values that several cuts ask."""

from __future__ import annotations

import itertools
from typing import Any

from torch import Tensor, nn

from manyhands._internal.torch_compat import BatchNormBase, tree_leaves

#: The packages that define the modules which a partition puts into a model.
PARTITIONED_LAYERS = ("manyhands.parallelism.", "manyhands.replica.", "manyhands.literature.")


def tensors_in(tree: Any) -> list[Tensor]:
    """The tensors among the leaves of a pytree."""
    return [x for x in tree_leaves(tree) if isinstance(x, Tensor)]


def batch_norms(model: nn.Module) -> nn.ModuleList:
    """The modules that normalise over samples; they cannot train on one sample, which has no variance."""
    return nn.ModuleList(m for m in model.modules() if isinstance(m, BatchNormBase))


def parameter_names(model: nn.Module) -> dict[int, list[str]]:
    """The names of each parameter, by its id; it has several if modules share it."""
    names: dict[int, list[str]] = {}
    for name, p in model.named_parameters(remove_duplicate=False):
        names.setdefault(id(p), []).append(name)
    return names


def parents_and_self(path: str) -> list[str]:
    """``a``, ``a.b`` and ``a.b.c`` for the path ``a.b.c``."""
    return list(itertools.accumulate(path.split("."), lambda parent, name: f"{parent}.{name}"))

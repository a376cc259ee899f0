"""Detects changes to modules after they were translated into a native chain or captured in a graph.

A loop, a callback, a loss or another module may change them at any time, so a chain checks before each use.
"""

import copy
import itertools
from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torch.nn import functional as F

from manyhands._internal.torch_compat.modules import has_global_module_hooks, own_buffers, own_parameters
from manyhands.engine.operators.common.user_code import CALL_METHODS, NATIVE_FUNCTION_NAMES


class ModuleSnapshot:
    """A record of modules' classes, children, settings, hooks and tensor addresses, to detect later changes.

    ``training``: the mode that all of them must have, instead of their present one.
    """

    def __init__(self, modules: Iterable[nn.Module], *, training: bool | None = None) -> None:
        self._modules = list(modules)
        attributes = [vars(module) for module in self._modules]
        containers = [x for table in attributes for x in table.values() if isinstance(x, dict | list)]
        self._live: list[Any] = [*attributes, *containers]
        mode = {} if training is None else {"training": training}
        self._copies = [*(table | mode for table in attributes), *map(copy.copy, containers)]
        classes = set(map(type, self._modules))
        self._methods = [(kind, name) for kind in classes for name in CALL_METHODS if hasattr(kind, name)]
        self._tables = [
            table for module in self._modules for table in (own_parameters(module), own_buffers(module)) if table
        ]
        # A chain knows only addresses, so these must stay valid.
        self._memory = [x.detach() for table in self._tables for x in table.values() if x is not None]
        self._facts = self._collect_facts()

    def _collect_facts(self) -> list[Any]:
        tensors = [x for table in self._tables for x in table.values() if x is not None]
        return [
            [(id(x), x.data_ptr(), x.requires_grad, x.shape, x.stride()) for x in tensors if x.layout is torch.strided],
            list(map(type, self._modules)),
            list(itertools.starmap(getattr, self._methods)),
            list(map(vars(F).get, NATIVE_FUNCTION_NAMES)),
            has_global_module_hooks(),
        ]

    def has_same_attributes(self) -> bool:
        """Return whether settings, children and hooks are unchanged; this is the quicker part of `is_current`."""
        try:
            return self._live == self._copies
        except RuntimeError, ValueError:  # another tensor or array stands in the place of one
            return False

    def is_current(self) -> bool:
        """Return whether the modules are unchanged."""
        return self.has_same_attributes() and self._facts == self._collect_facts()

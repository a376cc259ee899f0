"""Shortens a model for tracing: of each run of equal layers, three remain.

The first and the last stand for themselves, since their neighbors differ; the middle one stands for all others. Layers
are equal if they print alike and their parameters have the same shapes and are not shared.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from torch import nn

from manyhands._internal.probe import copy_model

KEPT_LAYERS = 3
#: A module with more than this fraction of the parameters is divided into layers, if it has submodules.
MAX_LAYER_FRACTION = 1 / 32


@dataclass(frozen=True)
class ShortModel:
    """A copy of a model without most of its repeated layers."""

    model: nn.Module
    #: For each remaining layer of a run, the paths of the original's layers that it stands for.
    stands_for: dict[str, tuple[str, ...]]
    #: Paths of the modules that count as one layer each.
    layers: tuple[str, ...]

    def expand_name(self, name: str) -> list[str]:
        """Return the original's names of what is called ``name`` in the copy: a layer, or something inside one."""
        for path, originals in self.stands_for.items():
            if name == path or name.startswith(f"{path}."):
                return [original + name.removeprefix(path) for original in originals]
        return [name]


def shorten_model(model: nn.Module, *, keep_all: bool = False) -> ShortModel:
    """Copy ``model`` without its repeated layers; with ``keep_all``, only find its layers."""
    users = Counter(id(p) for _, p in model.named_parameters(remove_duplicate=False))
    runs = list(_find_runs(model, "", users))
    repeated = {path for run in runs for path in run}
    omitted = set() if keep_all else {path for run in runs for path in run[KEPT_LAYERS:]}
    limit = MAX_LAYER_FRACTION * _count_parameters(model)
    layers = tuple(path for path in _find_layers(model, "", repeated, limit) if path not in omitted)
    short = copy_model(model, {id(model.get_submodule(path)): nn.Identity() for path in omitted})
    for path in omitted:
        parent, _, name = path.rpartition(".")
        delattr(short.get_submodule(parent), name)
    stands_for: dict[str, tuple[str, ...]] = {}
    for run in () if keep_all else runs:
        stands_for |= {run[1]: tuple(run[1:-1]), run[2]: (run[-1],)}
    return ShortModel(short, stands_for, layers)


def _find_runs(module: nn.Module, path: str, users: Counter[int]) -> Iterator[list[str]]:
    """Yield the paths of each run of more than `KEPT_LAYERS` equal layers in a container."""

    def describe(child: tuple[str, nn.Module]) -> object:
        parameters = list(child[1].parameters())
        if not is_container or not parameters or any(users[id(p)] > 1 for p in parameters):
            return child[0]
        return repr(child[1]), [(p.shape, p.dtype, p.requires_grad) for p in parameters]

    is_container = isinstance(module, nn.ModuleList | nn.Sequential)
    for _, group in itertools.groupby(_list_children(module, path), key=describe):
        equal = list(group)
        if len(equal) > KEPT_LAYERS:
            yield [below for below, _ in equal]
        else:
            for below, child in equal:
                yield from _find_runs(child, below, users)


def _find_layers(module: nn.Module, path: str, repeated: set[str], limit: float) -> Iterator[str]:
    for below, child in _list_children(module, path):
        is_large = _count_parameters(child) > limit and any(map(_count_parameters, child.children()))
        has_run = any(name.startswith(f"{below}.") for name in repeated)
        if below not in repeated and (is_large or has_run or isinstance(child, nn.ModuleList | nn.ModuleDict)):
            yield from _find_layers(child, below, repeated, limit)
        elif _count_parameters(child):
            yield below


def _list_children(module: nn.Module, path: str) -> list[tuple[str, nn.Module]]:
    return [(f"{path}.{name}".lstrip("."), child) for name, child in module.named_children()]


def _count_parameters(module: nn.Module) -> int:
    return sum(p.numel() for p in module.parameters())

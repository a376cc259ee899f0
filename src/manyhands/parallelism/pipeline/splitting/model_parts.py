"""Represents a model as a sequence of parts, between which a pipeline may split it.

A stage is a run of consecutive parts, and each parameter belongs to one stage. If two parts use the same parameter
(tied weights), its gradient would be in two places, so no boundary may lie between them.
"""

from __future__ import annotations

import functools
import itertools
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from torch import nn

from manyhands._internal.torch_compat import backward_hooks, forward_hooks, forward_pre_hooks, own_children
from manyhands.errors import BadInput
from manyhands.parallelism.common.inspection import get_parameter_names, get_path_prefixes


@dataclass(frozen=True)
class TiedParameter:
    """A parameter shared by several parts of a model: its names, and the indices of the first and last such part."""

    names: tuple[str, ...]
    first: int
    last: int


class ModelParts(ABC):
    """A model as a sequence of parts, between which stage boundaries can be placed."""

    model: nn.Module
    names: list[str]  # of the module that each part begins with
    starts: dict[str, int]  # the part with which a module begins, by the module's name
    untraceable: Mapping[str, str] = {}  # modules that stay whole, and why torch.fx cannot trace them

    def __len__(self) -> int:
        return len(self.names)

    @abstractmethod
    def build_module(self, lo: int, hi: int) -> nn.Module:
        """Build one module that runs the model's parts ``[lo, hi)``; its input and output are a tensor or a tuple."""

    @functools.cached_property
    def parameters(self) -> list[list[nn.Parameter]]:
        """The parameters of each part."""
        return [list(self.build_module(k, k + 1).parameters()) for k in range(len(self))]

    def explain_indivisible(self, name: str) -> str:
        """Explain, for an error message, why the module ``name`` cannot be split and what would work."""
        kind = type(self.model.get_submodule(name)).__name__
        if name not in self.untraceable:
            return f"{name} ({kind}) cannot be divided. Split before it, or before what comes after it."
        return (
            f"{name} ({kind}) cannot be divided, because torch.fx cannot trace its forward ({self.untraceable[name]}). "
            "To split inside it, move the code that cannot be traced into a module of its own."
        )

    def reject_split_inside(self, name: str) -> None:
        """Raise `BadInput` if the named module cannot begin a stage because it is inside an indivisible module."""
        outer = [p for p in get_path_prefixes(name)[:-1] if p in self.names]
        if outer and any(name == existing for existing, _ in self.model.named_modules()):
            raise BadInput(
                f"Cannot split before {name}, which is inside {outer[-1]}. {self.explain_indivisible(outer[-1])}"
            )

    def get_trainable_flags(self) -> list[bool]:
        """Return whether each part has trainable parameters."""
        return [any(p.requires_grad for p in parameters) for parameters in self.parameters]

    def find_forbidden_starts(self) -> set[int]:
        """Return the indices of the model parts that cannot begin a stage, as two stages would share parameters."""
        return {b for t in self.find_tied_parameters() for b in range(t.first + 1, t.last + 1)}

    def count_max_stages(self) -> int:
        """Return the most pipeline stages that the model can be split into with trainable parameters in each."""
        forbidden = self.find_forbidden_starts()
        trains = self.get_trainable_flags()
        bounds = [*(b for b in range(len(self)) if b not in forbidden), len(self)]
        return sum(any(trains[lo:hi]) for lo, hi in itertools.pairwise(bounds))

    def find_tied_parameters(self) -> list[TiedParameter]:
        """Return the parameters that are shared by more than one part of the model."""
        users: dict[int, list[int]] = {}
        for k in range(len(self)):
            for p in self.parameters[k]:
                users.setdefault(id(p), []).append(k)
        names = get_parameter_names(self.model)
        return [TiedParameter(tuple(names[p]), min(parts), max(parts)) for p, parts in users.items() if len(parts) > 1]


def raise_tied_parameters(model: nn.Module, tied: Sequence[TiedParameter]) -> None:
    """Raise `BadInput` that names the parameters that two stages would share."""
    shared = "; ".join(" = ".join(t.names) for t in tied)
    raise BadInput(
        f"{type(model).__name__} cannot be split there: two stages would share parameters ({shared}). Each parameter "
        "must belong to one stage. Keep all modules that use it in one stage, or untie the weights."
    )


def match_training_mode(stage: nn.Module, model: nn.Module) -> nn.Module:
    """Put a stage's new modules into the model's mode (training or evaluation); the model's own modules keep theirs."""
    model_modules = {id(m) for m in model.modules()}
    for m in stage.modules():
        if id(m) not in model_modules:
            m.training = model.training
    return stage


def is_plain_sequential(module: nn.Module) -> bool:
    """Return whether ``module`` does nothing but call its children in order."""
    hooked = forward_hooks(module) or forward_pre_hooks(module) or backward_hooks(module)
    return isinstance(module, nn.Sequential) and type(module).forward is nn.Sequential.forward and not hooked


class SequentialParts(ModelParts):
    """A model divided for pipelining without tracing: into the children of an `nn.Sequential` (nested ones are
    flattened) or the layers of an `nn.TransformerEncoder`.
    """

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.names = []
        self.starts = {}
        self.modules: list[nn.Module] = []
        self._walk(model, "")
        if not self.names:
            raise BadInput(f"{type(model).__name__} is empty; there is nothing to split.")

    def _walk(self, module: nn.Module, prefix: str) -> None:
        for name, child in own_children(module).items():
            if child is None:
                continue
            self.starts[prefix + name] = len(self.names)
            layers = isinstance(child, nn.ModuleList) and type(module) is nn.TransformerEncoder
            if (is_plain_sequential(child) or layers or type(child) is nn.TransformerEncoder) and len(
                own_children(child)
            ):
                self._walk(child, f"{prefix}{name}.")
            else:
                self.names.append(prefix + name)
                self.modules.append(child)

    def build_module(self, lo: int, hi: int) -> nn.Module:
        return match_training_mode(nn.Sequential(*self.modules[lo:hi]), self.model)

"""Runs a partly supported `nn.Sequential`: each segment of consecutive supported modules becomes one native operator.

Torch computes the other modules and the loss. These may be the user's and change anything, so each segment checks that
its modules are unchanged before it computes.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn

from manyhands._internal.probe import copy_model
from manyhands.data.loaders import random_state
from manyhands.engines.chain.function import DifferentiableChain, is_plain_batch
from manyhands.engines.chain.lowering import changes_layout_alone, has_hooks, lower_model
from manyhands.engines.chain.snapshot import ModuleSnapshot
from manyhands.engines.chain.torch_functions import UnsupportedModel
from manyhands.operators.common.user_code import find_user_method


class PartlyNativeSequential:
    """Runs an `nn.Sequential` with each segment of supported modules as one native operator. Until `prepare` is called,
    it calls the model itself.

    ``splits_backward``: see `DifferentiableChain`.
    """

    def __init__(self, model: nn.Module, *, splits_backward: bool = False) -> None:
        self._model = model
        self._splits_backward = splits_backward
        self._parts: Sequence[Callable[[Any], Any]] = ()
        self._containers = ModuleSnapshot(())
        #: The modules in native segments.
        self.covered: set[nn.Module] = set()

    def list_torch_modules(self) -> list[nn.Module]:
        """Return the modules that are called outside the native segments."""
        return [part for part in self._parts or self._model.children() if isinstance(part, nn.Module)]

    def __call__(self, *inputs: Any) -> Any:
        """Compute the model's outputs."""
        if not self._parts or len(inputs) > 1 or not self._model.training:
            return self._model(*inputs)
        (x,) = inputs
        if not self._containers.is_current():
            return self._model(x.clone())  # unlike a chain, a module may overwrite its inputs
        for part in self._parts:
            x = part(x)
        return x

    def prepare(self, inputs: Any) -> int:
        """Find the module segments that can run natively on sample ``inputs``; return how many modules they cover."""
        if not _is_plain_sequence(self._model) or not isinstance(inputs, Tensor):
            return 0
        parts: list[Callable[[Any], Any]] = []
        covered = 0
        x = inputs[:2].clone() if len(inputs) > 1 else torch.cat((inputs, inputs))
        with random_state.SeededScope(0):
            calls = []  # whether each module is native, the module, and its inputs
            for module in _iter_leaf_modules(self._model):
                calls.append((_is_native(module, x), module, x))
                try:
                    with torch.no_grad():
                        x = copy_model(module)(x)  # not a lazy copy, since other workers may be updating it
                except Exception:  # it takes only whole batches; the step reports a real fault
                    return 0
            for native, group in itertools.groupby(calls, lambda call: call[0]):
                _, modules, their_inputs = zip(*group, strict=True)
                if native and (
                    run := _build_native_segment(modules, their_inputs[0], splits_backward=self._splits_backward)
                ):
                    parts.append(run)
                    covered += len(modules)
                    self.covered.update(inner for module in modules for inner in module.modules())
                else:
                    parts += modules
        if covered:
            self._parts = parts
            skipped = (m for m in self._model.modules() if _is_plain_sequence(m) or changes_layout_alone(m))
            self._containers = ModuleSnapshot(skipped)
        return covered


def _is_plain_sequence(module: nn.Module) -> TypeGuard[nn.Sequential]:
    """Return whether ``module`` does nothing but call its children in order."""
    return isinstance(module, nn.Sequential) and not find_user_method(module) and not has_hooks(module)


def _iter_leaf_modules(model: nn.Sequential) -> Iterator[nn.Module]:
    for module in model:
        if changes_layout_alone(module):
            continue
        if _is_plain_sequence(module):
            yield from _iter_leaf_modules(module)
        else:
            yield module


def _is_native(module: nn.Module, x: Any) -> bool:
    try:
        lower_model(module, x, part=True)
    except UnsupportedModel:
        return False
    return True


def _build_native_segment(
    modules: Sequence[nn.Module], x: Tensor, *, splits_backward: bool
) -> Callable[[Tensor], Tensor] | None:
    """Build one native operator from consecutive modules; None if none is trainable or results differ from torch's."""
    if not any(p.requires_grad for module in modules for p in module.parameters()):
        return None
    sequence = nn.Sequential(*modules)
    try:
        run = DifferentiableChain(lower_model(sequence, x, part=True), splits_backward=splits_backward)
        trial = run
        if list(sequence.buffers()):  # running statistics are the only state that these layers change
            sequence = copy_model(sequence)
            trial = DifferentiableChain(lower_model(sequence, x, part=True), splits_backward=splits_backward)
        if not trial.matches_torch(sequence, x):
            return None
    except (UnsupportedModel, ValueError):
        return None
    shape = x.shape[1:]  # a chain is built for one shape of a sample
    snapshot = ModuleSnapshot(inner for module in modules for inner in module.modules())

    def compute(inputs: Any) -> Any:
        if is_plain_batch(inputs) and inputs.shape[1:] == shape and snapshot.is_current():
            return run(inputs)
        x = inputs.clone()  # unlike a chain, a module may overwrite its inputs
        for module in modules:
            x = module(x)
        return x

    return compute

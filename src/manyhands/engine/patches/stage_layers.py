"""Speeds up the layers of a pipeline stage that lie outside its blocks, one by one."""

from __future__ import annotations

import contextlib
import logging
import weakref

from torch import nn

from manyhands.engine.operators.bindings import library
from manyhands.engine.patches.layers import use_native_layers
from manyhands.engine.tape.follow.single_calls.products import GradientLookup, LargeProducts

log = logging.getLogger(__name__)

#: For each started list of layers, what `stop_stage_layers` undoes.
_CLEANUPS: weakref.WeakKeyDictionary[nn.Module, contextlib.ExitStack] = weakref.WeakKeyDictionary()


def start_stage_layers(layers: nn.ModuleList, find_gradient: GradientLookup | None, *, native: bool) -> None:
    """Speed up single ``layers`` of a stage, while ``layers`` lives.

    Large weights add their gradients in place (see `LargeProducts`); if ``native``, layers use native kernels.
    """
    if native and library.load() is None:
        log.warning("engine=native: torch computes this stage, since %s", library.explain_missing())
        return
    cleanup = _CLEANUPS[layers] = contextlib.ExitStack()
    weakref.finalize(layers, cleanup.close).atexit = False
    cleanup.enter_context(use_native_layers(layers, LargeProducts(find_gradient, is_native=native)))


def stop_stage_layers(model: nn.Module) -> None:
    """Undo `start_stage_layers` for all pipeline stages of ``model``."""
    own = set(model.modules())
    for layers in list(_CLEANUPS):
        if not own.isdisjoint(layers.modules()):
            _CLEANUPS.pop(layers).close()

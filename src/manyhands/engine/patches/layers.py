"""Shows the torch calls of single layers to `single_calls`, where no step is being followed.

A layer keeps its class and runs its own Python, so copies, pickles, type checks and TorchScript see plain torch.
"""

import contextlib
import functools
import logging
import weakref
from collections.abc import Callable, Collection
from typing import Any

from torch import nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.call_watch import push_below_watchers
from manyhands._internal.patching import wrap_module_call
from manyhands._internal.torch_compat.modes import remove_function_mode
from manyhands._internal.torch_compat.modules import (
    call_override,
    has_call_hooks,
    has_global_module_hooks,
    own_children,
)
from manyhands._internal.torch_lookup import explain_missing
from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.bindings.kernels import is_torch_tracing
from manyhands.engine.operators.common.class_swap import is_replaceable
from manyhands.engine.operators.operator import Operator
from manyhands.engine.tape.follow.single_calls import dispatch
from manyhands.engine.tape.follow.single_calls.products import (
    MIN_LINEAR_WEIGHTS,
    GradientLookup,
    LargeProducts,
    list_large_weights,
)

log = logging.getLogger(__name__)

#: For each started list of layers, what `stop_stage_layers` undoes.
_CLEANUPS: weakref.WeakKeyDictionary[nn.Module, contextlib.ExitStack] = weakref.WeakKeyDictionary()


def use_native_layers(
    model: nn.Module, products: LargeProducts | None = None, *, skip: Collection[nn.Module] = ()
) -> contextlib.ExitStack:
    """Let a model's layers use native kernels until the result is closed, except those in ``skip`` and those whose
    call is already replaced. Results equal torch's up to rounding.

    With ``products``, that includes a layer of any class that has a large weight and no submodules.
    """
    with contextlib.ExitStack() as stack:
        for layer in model.modules():
            if layer not in skip:
                stack.enter_context(use_native_layer(layer, products))
        return stack.pop_all()


def use_native_layer(
    layer: nn.Module, products: LargeProducts | None = None, *, on_native: Callable[[int], None] | None = None
) -> contextlib.ExitStack:
    """Do what `use_native_layers` does, for one module without its children. ``on_native`` gets its `id` after each
    call that has used a native kernel.
    """
    if explain_missing():
        return contextlib.ExitStack()
    weights = [] if products is None or own_children(layer) else list_large_weights(layer)
    is_wanted = weights or ((products is None or products.is_native) and _has_operator(layer))
    if not is_wanted or call_override(layer) is not None:
        return contextlib.ExitStack()
    own = products._replace(weights=weights) if products and weights else None
    return wrap_module_call(
        layer, functools.partial(_call_layer, weakref.ref(layer), own, on_native), in_replays=bool(own)
    )


def _has_operator(layer: nn.Module) -> bool:
    is_small = type(layer) is nn.Linear and layer.in_features * layer.out_features < MIN_LINEAR_WEIGHTS
    return not is_small and not isinstance(layer, Operator) and is_replaceable(layer)


def _runs_other_code(layer: nn.Module) -> bool:
    """Return whether a call runs more than torch's own layer, such as code whose fast path a mode would turn off."""
    return bool(has_call_hooks(layer) or has_global_module_hooks() or own_children(layer) or "forward" in vars(layer))


def _call_layer(
    layer: Callable[[], Any],
    products: LargeProducts | None,
    on_native: Callable[[int], None] | None,
    call: Callable[..., Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    if is_torch_tracing() or (products is None and _runs_other_code(layer())):
        return call(*args, **kwargs)
    mode = _LayerMode(products and products.bind_to_call())
    try:
        push_below_watchers(mode)
        return call(*args, **kwargs)
    finally:
        remove_function_mode(mode)
        if mode.was_native and on_native is not None:
            on_native(id(layer()))


class _LayerMode(TorchFunctionMode):
    def __init__(self, products: LargeProducts | None) -> None:
        super().__init__()
        self._products = products
        self.was_native = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        native = dispatch.choose(func, args, kwargs, self._products)
        self.was_native |= native is not None
        return func(*args, **kwargs) if native is None else native.run()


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

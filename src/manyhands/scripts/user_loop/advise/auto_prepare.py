"""Calls `mh.join` and `worker.prepare` on behalf of a script that does not call them itself."""

from __future__ import annotations

import contextlib
import gc
import weakref
from collections.abc import Callable, Collection, Iterator
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from manyhands._internal.torch_compat.modules import PARAMETER_TABLE
from manyhands._internal.torch_patches import intercept_torch
from manyhands.scripts.user_loop import join
from manyhands.scripts.user_loop.advise.stopwatch import describe_loader
from manyhands.scripts.user_loop.step.torch_hooks import BackwardFn, intercept_backward


@contextlib.contextmanager
def prepare_automatically(training_loaders: Collection[str]) -> Iterator[None]:
    """Join the workers and prepare the script's objects for it: the named loaders when they are first iterated, and new
    optimizers with their models at the next backward pass.
    """
    worker = join.join()
    new_optimizers: list[weakref.ref[Optimizer]] = []
    divided: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()

    def make_optimizer(initialize: Callable[..., None], optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> None:
        initialize(optimizer, *args, **kwargs)
        new_optimizers.append(weakref.ref(optimizer))

    def begin_pass(begin: Callable[..., Any], loader: DataLoader[Any]) -> Any:
        if isinstance(loader, _BaseLoaderCopy) or describe_loader(loader) not in training_loaders:
            return begin(loader)
        if loader not in divided:
            inner = object.__new__(_BaseLoaderCopy)
            vars(inner).update(vars(loader))
            divided[loader] = worker.prepare(inner)
        return iter(divided[loader])

    def backward(_: object, run: BackwardFn) -> None:
        if new_optimizers:
            gc.collect()  # all workers must find the same objects
            optimizers = [optimizer for reference in new_optimizers if (optimizer := reference()) is not None]
            worker.prepare(*_find_models(optimizers), *optimizers)
            new_optimizers.clear()
        run(1.0)

    intercept_torch(Optimizer, "__init__", make_optimizer)
    intercept_torch(DataLoader, "__iter__", begin_pass)
    with intercept_backward(backward):
        yield


class _BaseLoaderCopy(DataLoader[Any]):
    """A copy of the script's DataLoader that bypasses its subclass's ``__iter__``, which is already running."""


def _find_models(optimizers: list[Optimizer]) -> list[nn.Module]:
    """Find the outermost modules that have parameters of the optimizers, in the order of these parameters."""
    parameters = [p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]]
    places = {p: k for k, p in enumerate(parameters)}
    modules = [x for x in gc.get_objects() if nn.Module in type(x).__mro__ and PARAMETER_TABLE in vars(x)]
    children = {id(child) for module in modules for child in module.children()}
    roots = [([places[p] for p in m.parameters() if p in places], m) for m in modules if id(m) not in children]
    return [module for own, module in sorted(roots, key=lambda root: root[0]) if own]

"""Runs a model block by block as native regions, where a whole step cannot be one program.

A *block* is a module of several layers, such as a transformer's. Each call is followed on its own and returns real
tensors, so any code may run between blocks. A collective inside a block divides it into several regions. Recording,
checking and the temporary gradients of a backward program take the memory of one block.
"""

import collections
import contextlib
import functools
import math
import threading
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.call_watch import count_active_modes
from manyhands._internal.patching import wrap_module_call
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.compiler import is_compiled_wrapper
from manyhands._internal.torch_compat.contexts import is_in_backward, saved_tensors_hooks
from manyhands.engine.patches.layers import use_native_layers
from manyhands.engine.tape.defer import surroundings
from manyhands.engine.tape.follow import interception, support
from manyhands.engine.tape.follow.attachment import is_compiled_in_place
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.single_calls.products import GradientLookup, LargeProducts, list_large_weights
from manyhands.engine.tape.follow.step import Scope
from manyhands.engine.tape.policy.backoff import Backoff

#: The parameters of a block. A larger module spends its time in products, and checking it would take much memory.
MAX_BLOCK_B = 2**25
#: A follower keeps a limited number of programs, and a block needs one for each region and batch size.
BLOCKS_PER_FOLLOWER = 8
#: The number of batches of one size that torch computes in each evaluation, since a short one would not earn its
#: recordings. The count starts anew each time, so a resumed run reports the same bits.
TORCH_EVALUATIONS = 8
#: This bounds the memory of the table of backoffs.
MAX_BACKOFFS = 4096

#: For each started model, what `stop_blocks` closes.
_STARTED: weakref.WeakKeyDictionary[nn.Module, NativeBlocks] = weakref.WeakKeyDictionary()


def has_compiled_module(model: nn.Module) -> bool:
    """Return whether `torch.compile` or TorchScript runs a part of ``model``, whose calls cannot be recorded."""
    return any(
        is_compiled_wrapper(module) or is_compiled_in_place(module) or isinstance(module, torch.jit.ScriptModule)
        for module in model.modules()
    )


def find_blocks(modules: Iterable[nn.Module]) -> list[nn.Module]:
    """Return the outermost blocks among ``modules`` and their descendants; none if nothing can be recorded."""
    return [] if support.find_obstacle() else list(dict.fromkeys(_iter_blocks(modules)))


def _iter_blocks(modules: Iterable[nn.Module]) -> Iterator[nn.Module]:
    for module in filter(_has_layers, modules):
        is_callable = type(module).forward is not nn.Module.forward
        is_small = sum(p.nbytes for p in module.parameters()) <= MAX_BLOCK_B
        # Unlike a region, the operator of a recurrent layer also takes packed sequences.
        is_divided = any(_is_stack(m) or isinstance(m, nn.RNNBase) for m in module.modules())
        if is_callable and is_small and not is_divided and not has_compiled_module(module):
            yield module
        elif not isinstance(module, torch.jit.ScriptModule):
            yield from _iter_blocks(module.children())


def _has_layers(module: nn.Module) -> bool:
    return any(next(child.parameters(), None) is not None for child in module.children())


def _is_stack(module: nn.Module) -> bool:
    return isinstance(module, nn.Sequential | nn.ModuleList) and sum(map(_has_layers, module.children())) > 1


class NativeBlocks:
    """Follows calls of the blocks of ``model``, until `stop_blocks` or until the model is collected.

    ``find_gradient``: see `LargeProducts`.
    """

    def __init__(self, model: nn.Module, find_gradient: GradientLookup | None = None) -> None:
        #: The hooks for saved tensors under which calls are still followed. A region shows them only its parameters.
        self.hooks: tuple[Any, Any] | None = None
        #: The ids of the parameters at which no region begins.
        self.ignored: set[int] = set()
        self._find_gradient = find_gradient
        # By `is_training` and group, so that evaluations do not decide what is recorded for training.
        self._followers: dict[tuple[bool, int], Follower] = {}
        self._groups: dict[int, int] = {}  # by the `id` of a block
        self._widths: dict[int, int] = {}
        self._evaluations: collections.Counter[Hashable] = collections.Counter()
        self._backoffs: dict[Hashable, Backoff] = collections.defaultdict(Backoff)
        self._native_forms: set[Hashable] = set()
        self._is_training = False
        self._patches = contextlib.ExitStack()
        self._close = weakref.finalize(model, self._patches.close)
        self._close.atexit = False
        stop_blocks(model)
        _STARTED[model] = self

    @property
    def checks(self) -> int:
        """How often torch has repeated a region for a comparison."""
        return sum(follower.statistics.checks for follower in self._followers.values())

    @property
    def recordings(self) -> int:
        """How often a region has been recorded."""
        return sum(follower.statistics.recordings for follower in self._followers.values())

    def close(self) -> None:
        """Restore the modules, and free the programs."""
        self._close()

    def end_evaluation(self) -> None:
        """Count the batches of the next evaluation anew."""
        self._evaluations.clear()

    @contextlib.contextmanager
    def train(self) -> Iterator[None]:
        """Take the calls inside the context for training, also those without gradients."""
        self.end_evaluation()
        self._is_training = True
        try:
            yield
        finally:
            self._is_training = False

    def attach(self, blocks: Iterable[nn.Module]) -> None:
        """Follow each call of these blocks."""
        for block in blocks:
            self._patches.enter_context(wrap_module_call(block, functools.partial(self._handle, weakref.ref(block))))

    def attach_model(self, model: nn.Module) -> list[nn.Module]:
        """Follow the blocks of ``model`` and return them. Its other layers use native kernels one by one."""
        blocks = find_blocks([model])
        inner = {module for block in blocks for module in block.modules()}
        self._patches.enter_context(use_native_layers(model, LargeProducts(self._find_gradient), skip=inner))
        self.attach(blocks)
        return blocks

    def _handle(self, block: Callable[[], Any], call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return self.run(block(), functools.partial(call, *args, **kwargs), (args, kwargs))

    def run(self, block: nn.Module, call: Callable[[], Any], arguments: Any) -> Any:
        """Return the result of ``call``, which calls ``block`` with these ``arguments``."""
        hooks = saved_tensors_hooks()
        is_training = self._is_training or torch.is_grad_enabled()
        tensors = list_tensors(arguments)
        form = id(block), is_training, sum(x.numel() for x in tensors)
        if not is_training and self._evaluations[form] < TORCH_EVALUATIONS:
            self._evaluations[form] += 1
            return call()
        is_checkpointed = hooks not in (None, self.hooks) or is_in_backward()
        if is_checkpointed or (torch.is_grad_enabled() and self._has_few_rows(block, tensors)):
            with use_native_layers(block, LargeProducts(self._find_gradient).bind_to_call()):
                return call()
        context = surroundings.Surroundings(torch.is_inference_mode_enabled(), hooks, (), self._find_gradient)
        is_watched = count_active_modes() or threading.get_ident() in interception.followers
        if is_watched or not self._close.alive or surroundings.find_obstacle(context):
            return call()
        if len(self._backoffs) > MAX_BACKOFFS:
            self._backoffs.clear()
            self._native_forms.clear()
        backoff = self._backoffs[form]
        if backoff.skips:
            backoff.skips -= 1
            return call()
        key = is_training, self._groups.setdefault(id(block), len(self._groups) // BLOCKS_PER_FOLLOWER)
        if (follower := self._followers.get(key)) is None:
            follower = self._followers[key] = Follower()
            self._patches.callback(follower.close)
        with follower.suspend() as is_free:
            if not is_free:
                return call()
            with follower.follow_alone(Scope.CALL, context) as step:
                step.ignored = self.ignored
                result = call()
        # A block may skip its layers at random, and a resumed run would not know of a backoff.
        if step.native_calls:
            self._native_forms.add(form)
        elif step.first is not None and form not in self._native_forms:
            backoff.fail(step.cause)
        return result

    def _has_few_rows(self, block: nn.Module, tensors: Sequence[Tensor]) -> bool:
        """Return whether large weights outweigh the activations, so that single products gain all there is to gain."""
        if (width := self._widths.get(id(block))) is None:
            widths = [min(p.shape) for p in list_large_weights(block)]
            width = self._widths[id(block)] = max(widths, default=0)
        rows = (math.prod(x.shape[:-1]) if x.is_floating_point() and not x.is_nested else x.numel() for x in tensors)
        return 2 * max(rows, default=width) < width


def stop_blocks(model: nn.Module) -> None:
    """Close the `NativeBlocks` of ``model``, if it has any."""
    if (blocks := _STARTED.pop(model, None)) is not None:
        blocks.close()

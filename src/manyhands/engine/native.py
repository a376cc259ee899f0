"""The native engine under `mh.train`: forward, loss and backward as one compiled program.

For small and medium networks on a CPU, PyTorch spends most of its time on Python, dispatch and memory that has left the
caches. So the model's step is recorded and replayed (`tape`).

Gradients are those of ``eager`` up to rounding, and the same on every run on one machine. Where two numbers of a
pooling window are equal but for rounding, a gradient may go to the other one, as between torch's own engines. In steps
that cannot be recorded, single layers are native (`patches.layers`).
"""

import contextlib
import functools
import logging
import weakref
from typing import Any, ClassVar, Self

import torch
from torch import nn
from torch.nn import functional as F

from manyhands._internal.shortcuts import is_enabled
from manyhands.engine.blocks import NativeBlocks, has_compiled_module, stop_blocks
from manyhands.engine.engine import Engine, Program
from manyhands.engine.kernels.bindings import library
from manyhands.engine.patches.layers import stop_stage_layers, use_native_layers
from manyhands.engine.tape.follow import support
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.single_calls.products import find_unhooked_gradient
from manyhands.engine.tape.follow.stock_calls import is_small_stock_module
from manyhands.engine.tape.follow.stock_steps import StockSteps
from manyhands.engine.tape.replay.gradients import GradientBuffers
from manyhands.tasks.models.losses import CrossEntropy
from manyhands.tasks.models.pretrained import is_pretrained

log = logging.getLogger(__name__)

#: From this size a published model runs in blocks, since recording and checking a whole step would take gigabytes.
LARGE_MODEL_B = 2**28

#: For each started model, what `stop_native_engine` undoes.
_CLEANUPS: weakref.WeakKeyDictionary[nn.Module, contextlib.ExitStack] = weakref.WeakKeyDictionary()


class NativeEngine(Engine):
    """Replays the recorded step of any float32 model on compiled kernels; torch computes operators without one."""

    name: ClassVar[str] = "native"

    def find_obstacle(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Return why the native engine cannot compute any step of ``model``, or an empty string."""
        if library.load() is None:
            return f"there is no native library: {library.explain_missing()}"
        other = next((p.dtype for p in model.parameters() if p.requires_grad and p.dtype is not torch.float32), None)
        return "" if other is None else f"it has parameters of {other}, and this engine computes in float32"

    def start(self, model: nn.Module, loss: Any) -> Program:
        """Return the program for ``model``. `stop_native_engine` undoes it."""
        if library.load() is None:
            return Program(model)
        cleanup = open_cleanup(model)
        blocks = NativeBlocks(model, find_unhooked_gradient)
        if runs_in_blocks(model):
            blocks.attach_model(model)
            return Program(model, blocks=blocks)
        follower = start_follower(model, self.name, cleanup)
        cleanup.enter_context(use_native_layers(model))
        if follower is None:
            return Program(model)
        steps = None
        if is_small_stock_module(model) and is_enabled("stock_jumps"):
            is_plain = loss is F.cross_entropy or (type(loss) is CrossEntropy and loss.ignore_index is None)
            steps = StockSteps(follower, model, has_plain_loss=is_plain)
        return Program(model, answers=NativeEvaluator(model, blocks), follower=follower, stock_steps=steps)


def open_cleanup(model: nn.Module) -> contextlib.ExitStack:
    """Stop the model's earlier engine; return the stack that the next `stop_native_engine` closes."""
    stop_native_engine(model)
    return _CLEANUPS.setdefault(model, contextlib.ExitStack())


def start_follower(model: nn.Module, engine: str, cleanup: contextlib.ExitStack) -> Follower | None:
    """Return a follower that writes into the model's present gradients, or None if no step can be recorded."""
    if obstacle := "a module is compiled" if has_compiled_module(model) else support.find_obstacle():
        log.warning("engine=%s: steps are not recorded, since %s", engine, obstacle)
        return None
    views = {p: p.grad for p in model.parameters()}
    on_reason = functools.partial(log.info, "engine=%s: torch computes a step, since %s", engine)
    follower = Follower(GradientBuffers(views.get), on_reason=on_reason)
    cleanup.callback(follower.close)
    return follower


def stop_native_engine(model: nn.Module) -> None:
    """Undo the start of the native or the graph engine, and free the recorded programs."""
    stop_blocks(model)
    stop_stage_layers(model)
    if (cleanup := _CLEANUPS.pop(model, None)) is not None:
        cleanup.close()


def runs_in_blocks(model: nn.Module) -> bool:
    """Return whether the steps of an unpartitioned ``model`` are too large to be recorded whole."""
    return is_pretrained(model) and sum(p.nbytes for p in model.parameters()) >= LARGE_MODEL_B


class NativeEvaluator(nn.Module):
    """Wraps a model, and follows its calls in an evaluation."""

    def __init__(self, model: nn.Module, blocks: NativeBlocks) -> None:
        super().__init__()
        self.model = model
        self._blocks = blocks

    def train(self, mode: bool = True) -> Self:
        """Set the mode, which ends an evaluation."""
        self._blocks.end_evaluation()
        return super().train(mode)

    def forward(self, *inputs: Any) -> Any:
        if self.training or torch.is_grad_enabled():
            return self.model(*inputs)
        return self._blocks.run(self.model, functools.partial(self.model, *inputs), inputs[0])

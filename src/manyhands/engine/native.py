"""The native engine under `mh.train`: forward, loss and backward as one compiled program.

For small and medium networks on a CPU, PyTorch spends most of its time on Python, dispatch and memory that has left the
caches. Any model's step is recorded and replayed (`tape`). A plain chain of torch's own layers has a program that needs
no Python at all, and skips the gradients that are zero behind ReLU and pooling, so it gets that where it is faster.

Gradients are those of ``eager`` up to rounding, and the same on every run on one machine. Where two numbers of a
pooling window are equal but for rounding, a gradient may go to the other one, as between torch's own engines. In steps
that cannot be recorded, single layers are native (`patches.layers`).
"""

import contextlib
import functools
import logging
import math
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Self

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.comparison import is_close
from manyhands.engine.blocks import NativeBlocks, has_compiled_module, stop_blocks
from manyhands.engine.chain.lowering import (
    LoweredModel,
    check_modules,
    estimate_chain_gain,
    has_gradient_hooks,
    lower_model,
)
from manyhands.engine.chain.snapshot import ModuleSnapshot
from manyhands.engine.chain.torch_functions import UnsupportedModel
from manyhands.engine.engine import Engine, InformationalReason, Program
from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.bindings.chain import (
    CROSS_ENTROPY,
    SQUARED_ERROR,
    BatchNormLayer,
    ChainLayer,
    DropoutLayer,
    NativeChain,
    draw_dropout,
    make_pointer_array,
)
from manyhands.engine.patches.layers import stop_stage_layers, use_native_layers
from manyhands.engine.tape.follow import support
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.single_calls.products import find_unhooked_gradient
from manyhands.engine.tape.replay.gradients import GradientBuffers
from manyhands.tasks.models.losses import CrossEntropy, SquaredError, TorchSumLoss
from manyhands.tasks.models.pretrained import is_pretrained

log = logging.getLogger(__name__)

#: The library adds losses in float64, and torch raises rather than round a larger number to float32.
MAX_FLOAT32 = torch.finfo(torch.float32).max
#: From this size a published model runs in blocks, since recording and checking a whole step would take gigabytes.
LARGE_MODEL_B = 2**28

#: For each started model, what `stop_native_engine` undoes.
_CLEANUPS: weakref.WeakKeyDictionary[nn.Module, contextlib.ExitStack] = weakref.WeakKeyDictionary()
#: Samples that go through the layers together; all their activations are in memory at once.
EVAL_CHUNK_SIZE = 64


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
        """Return the program for ``model``; its layers are read at the first batch. `stop_native_engine` undoes it."""
        if library.load() is None:
            return Program(model)
        cleanup = open_cleanup(model)
        blocks = NativeBlocks(model, find_unhooked_gradient)
        if runs_in_blocks(model):
            blocks.attach_model(model)
            return Program(model, blocks=blocks)
        evaluator = NativeEvaluator(model)
        step = NativeStep(model, loss, evaluator, cleanup)
        follower = start_follower(model, self.name, cleanup)
        evaluator.blocks = None if follower is None else blocks
        return Program(model, step, evaluator, follower=follower)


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


def lower_step(model: nn.Module, loss: Any, inputs: Any) -> tuple[LoweredModel, NativeLoss]:
    """Translate a model and its loss into a chain of native layers by tracing ``inputs``. Raises `UnsupportedModel`."""
    try:
        lowered = lower_model(model, inputs)
        return lowered, lower_loss(loss, logarithms=lowered.logarithms)
    except (TypeError, ValueError) as error:
        raise UnsupportedModel(str(error)) from error


class NativeStep:
    """Computes a model's forward, loss and backward in one native library call, for batches where that is fastest."""

    def __init__(self, model: nn.Module, loss: Any, evaluator: NativeEvaluator, cleanup: contextlib.ExitStack) -> None:
        self.written: frozenset[int] = frozenset()
        self.draws = False
        self.changes: Sequence[Tensor] = ()
        self._model = model
        self._loss = loss
        self._evaluator = evaluator
        self._cleanup = cleanup
        self._layers: Sequence[ChainLayer] = ()
        self._chain: NativeChain | None = None
        self._shape: tuple[int, ...] = ()
        self._signature: tuple[Any, ...] = ()  # shapes and dtypes of the newest batch
        self._outputs = 0
        self._min_samples = 1  # samples in a batch
        self._dropouts: list[DropoutLayer] = []
        self._rule: NativeLoss
        self._snapshot = ModuleSnapshot(())
        self._parameters: list[Tensor] = []
        self._has_warned = False

    def prepare(self, inputs: Any) -> str:
        """Translate the model into a chain of layers; return why that is impossible, or an empty string."""
        try:
            lowered, self._rule = lower_step(self._model, self._loss, inputs)
            self._chain = NativeChain(lowered.layers, lowered.shape)
        except (UnsupportedModel, ValueError) as e:
            self._cleanup.enter_context(use_native_layers(self._model))
            return InformationalReason(f"it is no plain chain of layers: {e}")
        self._shape = tuple(inputs.shape[1:])
        self._outputs = lowered.outputs[0]
        self._layers = lowered.layers
        if self._is_faster(EVAL_CHUNK_SIZE):
            self._evaluator.prepare(lowered, self._shape)
        self._dropouts = [layer for layer in lowered.layers if isinstance(layer, DropoutLayer)]
        self.draws = bool(self._dropouts)
        norms = [layer for layer in lowered.layers if isinstance(layer, BatchNormLayer)]
        self._min_samples = 2 if norms else 1
        self.changes = [buffer for norm in norms for buffer in norm.buffers]
        self._parameters = [p for layer in lowered.layers for p in (layer.weight, layer.bias) if p is not None]
        self.written = frozenset(id(p) for p in self._parameters if p.grad is not None)
        self._snapshot = ModuleSnapshot([*self._model.modules(), *list_loss_modules(self._loss)])
        return ""

    def __call__(self, inputs: Any, target: Any, *, part: float, add: bool) -> Tensor | None:
        if type(inputs) is not Tensor or type(target) is not Tensor or not self._model.training:
            return None
        if not self._snapshot.is_current() or any(map(has_gradient_hooks, self._parameters)):
            if not self._has_warned:
                log.info("engine=native: this model is no chain while it or its loss differs from the first step")
            self._has_warned = True
            return None
        signature = inputs.shape, target.shape, inputs.dtype, target.dtype
        if signature != self._signature:  # only an epoch's last batch differs from the others
            if not self._supports_batch(inputs, target):
                return None
            self._signature = signature
        assert self._chain is not None
        inputs, target = inputs.contiguous(), target.contiguous()
        samples = signature[0][0]
        weight = self._rule.weight(samples, self._outputs)
        dropout_factors = draw_dropout(self._dropouts, samples) if self._dropouts else ()
        total = self._chain.step(
            inputs,
            target,
            samples,
            self._rule.kind,
            signature[3] is torch.int64,
            weight * part,
            add,
            make_pointer_array(dropout_factors),
        )
        if total is None:
            return None
        loss = total * weight
        return torch.scalar_tensor(math.inf if loss > MAX_FLOAT32 else loss)

    def _is_faster(self, samples: int) -> bool:
        return estimate_chain_gain(self._layers, samples, torch.get_num_threads()) > 1

    def _supports_batch(self, inputs: Tensor, target: Tensor) -> bool:
        samples = len(inputs)
        shape = tuple(inputs.shape[1:])
        fits = shape == self._shape and inputs.dtype is torch.float32 and inputs.is_cpu and target.is_cpu
        fits = fits and samples >= self._min_samples and self._is_faster(samples)
        return self._chain is not None and fits and self._rule.supports_target(target, samples, self._outputs)


@dataclass(frozen=True)
class NativeLoss:
    """A loss function for the native library: the sum or mean of the per-sample losses, times ``factor``.

    - ``per_output``: the mean is over outputs as well as over samples.
    - ``classes``: targets may be class numbers.
    """

    kind: int
    classes: bool
    mean: bool = True
    per_output: bool = False
    factor: float = 1.0

    def weight(self, samples: int, outputs: int) -> float:
        """Return the factor that turns the native library's sum of per-sample losses into the batch's loss."""
        return self.factor / (samples * (outputs if self.per_output else 1)) if self.mean else self.factor

    def supports_target(self, target: Tensor, samples: int, outputs: int) -> bool:
        """Return whether the native library interprets this target tensor in the same way as torch."""
        if target.dtype is torch.int64:
            return self.classes and target.shape == (samples,)
        numbers = target.dtype is torch.float32 and self.kind == SQUARED_ERROR
        return numbers and target.shape == (samples, outputs)


def lower_loss(loss: Any, *, logarithms: bool) -> NativeLoss:
    """Translate a loss function into a `NativeLoss`, or raise `UnsupportedModel`. ``logarithms`` says that the model
    outputs log probabilities.
    """
    kind = type(loss)
    if kind is CrossEntropy and loss == CrossEntropy():
        return NativeLoss(CROSS_ENTROPY, classes=True)
    is_sum = kind is TorchSumLoss
    torch_loss = loss.loss if is_sum else loss
    if isinstance(torch_loss, nn.Module):
        check_modules(torch_loss)
    if torch_loss is F.cross_entropy or (type(torch_loss) is nn.CrossEntropyLoss and _is_unweighted(torch_loss)):
        return NativeLoss(CROSS_ENTROPY, classes=True, mean=not is_sum)
    if logarithms and (torch_loss is F.nll_loss or (type(torch_loss) is nn.NLLLoss and _is_unweighted(torch_loss))):
        return NativeLoss(CROSS_ENTROPY, classes=True, mean=not is_sum)
    if kind is SquaredError and not logarithms:
        return NativeLoss(SQUARED_ERROR, classes=True, mean=False, factor=0.5)
    if (torch_loss is F.mse_loss or type(torch_loss) is nn.MSELoss) and not logarithms:
        return NativeLoss(SQUARED_ERROR, classes=False, mean=not is_sum, per_output=True)
    raise UnsupportedModel(f"the loss {getattr(loss, '__name__', kind.__name__)} has no native version")


def list_loss_modules(loss: Any) -> list[nn.Module]:
    """Return the `nn.Module` objects that make up a natively supported loss; empty if it is a plain function."""
    torch_loss = loss.loss if type(loss) is TorchSumLoss else loss
    return list(torch_loss.modules()) if isinstance(torch_loss, nn.Module) else []


def _is_unweighted(loss: Any) -> bool:
    """Return whether the loss has no weights and no smoothing.

    Ignored labels lie outside the classes; torch computes batches that have some.
    """
    return loss.weight is None and getattr(loss, "label_smoothing", 0.0) == 0.0 and loss.ignore_index < 0


class NativeEvaluator(nn.Module):
    """A module that wraps a model and computes its evaluation passes with native layers where possible.

    The first batch returns the model's own outputs, and the chain is used only if it matches them and the model is
    unchanged. Models with batch normalization get no chain, because that uses other statistics in evaluations than
    in training.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        #: If set, it follows the evaluations that no chain takes.
        self.blocks: NativeBlocks | None = None
        self._chain: NativeChain | None = None
        self._snapshot = ModuleSnapshot(())
        self._is_verified = False
        self._shape: tuple[int, ...] = ()
        self._outputs: tuple[int, ...] = ()
        self._logarithms = False

    def prepare(self, lowered: LoweredModel, shape: tuple[int, ...]) -> None:
        """Build the native layers from the translated model and sample shape, known after the first training batch."""
        self._shape = shape
        self._outputs = lowered.outputs
        self._logarithms = lowered.logarithms
        layers = [layer for layer in lowered.layers if not isinstance(layer, DropoutLayer)]
        if layers and not any(isinstance(layer, BatchNormLayer) for layer in layers):
            self._chain = NativeChain(layers, lowered.shape, trains=False)
            self._snapshot = ModuleSnapshot(self.model.modules(), training=False)

    def train(self, mode: bool = True) -> Self:
        """Set the mode, which ends an evaluation."""
        if self.blocks is not None:
            self.blocks.end_evaluation()
        return super().train(mode)

    def forward(self, inputs: Any, *more: Any) -> Any:
        if self.training or torch.is_grad_enabled():
            return self.model(inputs, *more)
        chain = self._chain
        if chain is None or more or not self._supports_inputs(inputs) or not self._snapshot.is_current():
            call = functools.partial(self.model, inputs, *more)
            return call() if self.blocks is None else self.blocks.run(self.model, call, inputs)
        outputs = self._compute_outputs(chain, inputs.contiguous())
        if self._is_verified:
            return outputs
        expected = self.model(inputs)
        self._is_verified = type(expected) is Tensor and is_close(outputs, expected)
        if not self._is_verified:
            self._chain = None
        return expected

    def _supports_inputs(self, inputs: Any) -> bool:
        plain = type(inputs) is Tensor and inputs.dtype is torch.float32 and inputs.is_cpu
        return plain and tuple(inputs.shape[1:]) == self._shape and len(inputs) > 0

    def _compute_outputs(self, chain: NativeChain, inputs: Tensor) -> Tensor:
        outputs = inputs.new_empty(len(inputs), *self._outputs)
        for group, outputs_of_group in zip(
            torch.split(inputs, EVAL_CHUNK_SIZE), torch.split(outputs, EVAL_CHUNK_SIZE), strict=True
        ):
            chain.forward(group, outputs_of_group)
        return F.log_softmax(outputs, 1) if self._logarithms else outputs

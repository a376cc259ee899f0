"""The whole step of a chain of layers as one compiled program on one core.

For small and medium networks on a CPU, PyTorch spends most of its time on Python, dispatch and memory that has left the
caches; here a batch goes through all layers without these. Gradients are those of ``eager`` up to rounding, and the
same on every run on one machine. Where two numbers of a pooling window are equal but for rounding, a gradient may go to
the other one, as between torch's own engines. Torch computes models, losses and batches that the program does not
support, and logs one note; `partly_native` and `single_operators` still take over parts of such a model. A user's own
``forward`` is never part of a chain.

Speed depends on the data: gradients that are zero behind ReLU and pooling are skipped, and so are the zeros of a first
linear layer's inputs, such as the background of handwritten digits.

Memory beside the parameters: the layers' outputs for a group of samples, whatever the size of the batch.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from manyhands.engines.engine import Engine, Program, Remark
from manyhands.engines.lowering import has_gradient_hooks, lower
from manyhands.engines.native_loss import NativeLoss, list_loss_modules, native_loss
from manyhands.engines.native_outputs import NativeOutputs
from manyhands.engines.partly_native import Parts
from manyhands.engines.single_operators import has_layers_that_gain, use_operators
from manyhands.engines.snapshot import Snapshot
from manyhands.engines.torch_functions import Unfit, UserCode
from manyhands.operators import library
from manyhands.operators.chain import Chain, Layer, addresses, draw_dropout

log = logging.getLogger(__name__)

#: The library adds losses in float64, and torch refuses to round a larger number to float32.
LARGEST = torch.finfo(torch.float32).max


class Native(Engine):
    """Computes chains of native layers in a compiled program, and of other models the parts that are such chains.

    - Layers: linear, convolution, pooling, activations, dropout, batch normalisation.
    - Losses: cross-entropy and squared errors; torch computes others.
    - Outside chains, linear, convolutional and recurrent layers become `operators`.
    """

    name: ClassVar[str] = "native"

    def refusal(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Why neither the model nor a part of it is native. Without ``inputs``, only what the machine lacks."""
        if library.load() is None:
            return f"there is no native library: {library.missing()}"
        if inputs is None:
            return ""
        try:
            native_loss(loss, logarithms=lower(model, inputs).logarithms)
        except UserCode:  # it gets operators layer by layer, and a worker logs that
            return ""
        except (Unfit, TypeError) as e:  # a model that returns its loss lacks the target here
            return "" if has_layers_that_gain(model) or Parts(model).prepare(inputs) else str(e)
        return ""

    def start(self, model: nn.Module, loss: Any) -> Program:
        """The program for ``model``; its layers are read at the first batch."""
        if library.load() is None:
            return Program(model)
        parts, evaluated = Parts(model), NativeOutputs(model)
        return Program(parts, NativeStep(model, loss, parts, evaluated), evaluated)


class NativeStep:
    """Forward, loss and backward of ``model`` in one call of the library."""

    def __init__(self, model: nn.Module, loss: Any, parts: Parts, evaluated: NativeOutputs) -> None:
        self.written: frozenset[int] = frozenset()
        self.draws = False
        self.changes: Sequence[Tensor] = ()
        self._model, self._loss, self._parts, self._evaluated = model, loss, parts, evaluated
        self._chain: Chain | None = None
        self._shape: tuple[int, ...] = ()
        self._kind: tuple[Any, ...] = ()  # shapes and dtypes of the newest batch
        self._outputs = 0
        self._fewest_samples = 1  # samples in a batch
        self._dropouts: list[Layer] = []
        self._rule: NativeLoss
        self._snapshot = Snapshot(())
        self._parameters: list[Tensor] = []
        self._has_warned = False

    def prepare(self, inputs: Any) -> str:
        """Read the model's layers; returns why torch computes it (except for some parts), or an empty string."""
        try:
            lowered = lower(self._model, inputs)
            self._rule = native_loss(self._loss, logarithms=lowered.logarithms)
            self._chain = Chain(lowered.layers, lowered.shape)
        except (Unfit, TypeError, ValueError) as e:
            modules = self._parts.prepare(inputs)
            reason = f"{e}; {modules} of its modules are native all the same" if modules else str(e)
            use_operators(self._model, self._parts.covered)
            if has_layers_that_gain(self._model):
                return Remark(f"{reason}; single layers are native where that gains")
            return Remark(reason) if modules else reason
        self._shape, self._outputs = tuple(inputs.shape[1:]), lowered.outputs[0]
        self._evaluated.prepare(lowered, self._shape)
        self._dropouts = [layer for layer in lowered.layers if layer.kind == "dropout"]
        self.draws = bool(self._dropouts)
        self._fewest_samples = 1 + any(layer.kind == "batch_normalisation" for layer in lowered.layers)
        self.changes = [tensor for layer in lowered.layers for tensor in layer.running]
        self._parameters = [p for layer in lowered.layers for p in (layer.weight, layer.bias) if p is not None]
        self.written = frozenset(id(p) for p in self._parameters if p.grad is not None)
        self._snapshot = Snapshot([*self._model.modules(), *list_loss_modules(self._loss)])
        return ""

    def __call__(self, inputs: Any, target: Any, *, part: float, add: bool) -> Tensor | None:
        if type(inputs) is not Tensor or type(target) is not Tensor or not self._model.training:
            return None
        if not self._snapshot.is_current() or any(map(has_gradient_hooks, self._parameters)):
            if not self._has_warned:
                log.warning("engine=native: torch computes this model while it or its loss differs from the first step")
            self._has_warned = True
            return None
        form = inputs.shape, target.shape, inputs.dtype, target.dtype
        if form != self._kind:  # only an epoch's last batch differs from the others
            if not self._takes(inputs, target):
                return None
            self._kind = form
        assert self._chain is not None
        inputs, target, samples = inputs.contiguous(), target.contiguous(), form[0][0]
        weight = self._rule.weight(samples, self._outputs)
        dropout_factors = draw_dropout(self._dropouts, samples) if self._dropouts else ()
        total = self._chain.step(
            inputs.data_ptr(),
            target.data_ptr(),
            samples,
            self._rule.kind,
            form[3] is torch.int64,
            weight * part,
            add,
            addresses(dropout_factors),
        )
        loss = total * weight
        return None if total < 0 else torch.scalar_tensor(math.inf if loss > LARGEST else loss)

    def _takes(self, inputs: Tensor, target: Tensor) -> bool:
        samples, shape = len(inputs), tuple(inputs.shape[1:])
        fits = shape == self._shape and inputs.dtype is torch.float32 and inputs.is_cpu and target.is_cpu
        fits = fits and samples >= self._fewest_samples
        return self._chain is not None and fits and self._rule.takes(target, samples, self._outputs)

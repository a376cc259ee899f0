"""A perceptron whose backpropagation is written out: sample by sample, and the same as matrix products.

For one sample each weight is read for a single multiplication. With a batch's samples as the rows of matrices, the same
formulas become three matrix products a layer, which a BLAS or a GPU runs in parallel.

                 one sample                            a batch
    forward      a' = f(W a + b)                       A' = f(A Wᵀ + b)
    gradients    dW += δ' aᵀ,  db += δ'                dW = Δ'ᵀ A,  db = Σ rows of Δ'
    backward     δ = (Wᵀ δ') ∘ f′                      Δ = (Δ' W) ∘ f′

a and a' are a layer's inputs and outputs; δ and δ' are the loss's gradients before the f that made them. The last layer
has no f, and its δ' comes from the loss, so any loss will do.

Sierra-Canto, Madera-Ramírez and Uc-Cetina (2010), "Parallel training of a back-propagation neural network using CUDA".

Both forms cost up to 6 operations for each weight and sample, and keep every layer's inputs. Both equal autograd up to
the order of sums: the weights do not change between the samples of a batch.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands._internal.torch_compat.contexts import is_any_autocast_enabled
from manyhands._internal.torch_compat.modes import dispatch_mode_count
from manyhands.engine.kernels.bindings.kernels import is_torch_tracing
from manyhands.errors import UnknownName
from manyhands.tasks.models.architectures.input_shape import check_sample_shape, flatten_samples

TensorSequence = Sequence[Tensor]


class ActivationRule(NamedTuple):
    """An in-place activation function, and its derivative as a function of its output."""

    apply_: Callable[[Tensor], Tensor]
    slope: Callable[[Tensor], Tensor]


ACTIVATIONS = {
    "relu": ActivationRule(torch.relu_, torch.sign),
    "tanh": ActivationRule(torch.tanh_, lambda a: 1 - a * a),
    "sigmoid": ActivationRule(torch.sigmoid_, lambda a: a * (1 - a)),
}
MATRICES, SAMPLES = FORMS = ("matrices", "samples")


def reference_forward(rows: Tensor, weights: TensorSequence, biases: TensorSequence, f: ActivationRule) -> Tensor:
    """Compute the outputs in plain torch, for autograd to differentiate."""
    return forward_pass(rows, weights, biases, f)[-1]


def forward_pass(a: Tensor, weights: TensorSequence, biases: TensorSequence, f: ActivationRule) -> list[Tensor]:
    """Run the perceptron on one sample or a batch; return every layer's input, followed by the final output."""
    layers = [a]
    for weight, bias in zip(weights[:-1], biases[:-1], strict=True):
        layers.append(f.apply_(F.linear(layers[-1], weight, bias)))
    return [*layers, F.linear(layers[-1], weights[-1], biases[-1])]


def backward_by_samples(
    deltas: Tensor, inputs: TensorSequence, weights: TensorSequence, f: ActivationRule
) -> list[Tensor]:
    """Backpropagate the output gradient ``deltas`` one sample at a time, given every layer's ``inputs``.

    Returns the gradient of the first layer's pre-activation, then all weight gradients, then all bias gradients.
    """
    dw, db = [torch.zeros_like(w) for w in weights], [w.new_zeros(len(w)) for w in weights]
    first = deltas.new_empty(len(deltas), len(weights[0]))
    for sample in range(len(deltas)):
        delta = deltas[sample]
        for layer in reversed(range(len(weights))):
            a = inputs[layer][sample]
            dw[layer].addr_(delta, a)
            db[layer].add_(delta)
            if layer:
                delta = (delta @ weights[layer]).mul_(f.slope(a))
        first[sample] = delta
    return [first, *dw, *db]


def backward_by_matrices(
    deltas: Tensor, inputs: TensorSequence, weights: TensorSequence, f: ActivationRule
) -> list[Tensor]:
    """Compute the same as `backward_by_samples`, for all samples at once."""
    dw, db = [], []
    for layer in reversed(range(len(weights))):
        dw.append(deltas.T @ inputs[layer])
        db.append(deltas.sum(0))
        if layer:
            deltas = (deltas @ weights[layer]).mul_(f.slope(inputs[layer]))
    return [deltas, *reversed(dw), *reversed(db)]


class Backpropagation(nn.Module):
    """A perceptron with its own backward pass, by matrix products or sample by sample; ``(n, *inputs) → (n, classes)``.

    ``form`` is ``matrices`` or ``samples``. The other options are those of ``perceptron``, and so are the first weights
    for the same seed. Under autocast and torch's transforms autograd differentiates it. It cannot be split into
    pipeline stages.
    """

    paper = Reference(
        "X. Sierra-Canto, F. Madera-Ramírez, V. Uc-Cetina",
        "Parallel training of a back-propagation neural network using CUDA",
        2010,
        "ICMLA",
        survey="IV",
    )
    #: What a pipeline's error recommends.
    split_advice = "model=perceptron is the same network, and can be split."

    def __init__(
        self,
        inputs: tuple[int, ...],
        classes: int,
        *,
        hidden: int | tuple[int, ...] = 50,
        activation: str = "relu",
        form: str = MATRICES,
    ) -> None:
        super().__init__()
        if str(activation) not in ACTIVATIONS:
            raise UnknownName("activation", str(activation), ACTIVATIONS)
        if form not in FORMS:
            raise UnknownName("form of backpropagation", str(form), FORMS)
        sizes = hidden if isinstance(hidden, tuple | list) else (hidden,)
        self.activation = activation
        self.form = form
        self.widths = (
            prod(check_sample_shape("backpropagation", inputs)),
            *(check_integer("model backpropagation: hidden", size) for size in sizes),
            check_integer("model backpropagation: classes", classes),
        )
        for number, (n_in, n_out) in enumerate(pairwise(self.widths), 1):
            for name, parameter in nn.Linear(n_in, n_out).named_parameters():
                self.register_parameter(f"{name}{number}", parameter)

    def get_weights_and_biases(self) -> tuple[list[Tensor], list[Tensor]]:
        """Return the weights and the biases, from the first layer to the last."""
        numbers = range(1, len(self.widths))
        return [getattr(self, f"weight{n}") for n in numbers], [getattr(self, f"bias{n}") for n in numbers]

    def forward(self, input: Tensor) -> Tensor:
        """Compute the outputs, ``(n, classes)``."""
        weights, biases = self.get_weights_and_biases()
        f = ACTIVATIONS[self.activation]
        rows = flatten_samples("backpropagation", input, self.widths[0])
        # A dispatch mode, which `predict` counts with, sees every operator inside our function.
        transformed = is_torch_tracing() and (torch.compiler.is_compiling() or not dispatch_mode_count())
        if transformed or is_any_autocast_enabled() or not len(rows):
            return reference_forward(rows, weights, biases, f)
        output: Tensor = _BackpropagationFunction.apply(self.form, f, rows, *weights, *biases)
        return output

    def extra_repr(self) -> str:
        """Describe the widths and options."""
        return f"{'-'.join(map(str, self.widths))}, activation={self.activation}, form={self.form}"


class _BackpropagationFunction(torch.autograd.Function):
    """The whole network as one node of autograd's graph."""

    @staticmethod
    def forward(ctx: Any, form: str, f: ActivationRule, rows: Tensor, *parameters: Tensor) -> Tensor:
        """Compute the outputs, and save every layer's inputs."""
        depth = len(parameters) // 2
        weights, biases = parameters[:depth], parameters[depth:]
        if form == SAMPLES:
            samples = [forward_pass(row, weights, biases, f)[1:] for row in rows]
            *hidden, output = (torch.stack(layer) for layer in zip(*samples, strict=True))
        else:
            _, *hidden, output = forward_pass(rows, weights, biases, f)
        ctx.save_for_backward(*parameters, rows, *hidden)
        ctx.form = form
        ctx.f = f
        ctx.depth = depth
        return output

    @staticmethod
    def backward(ctx: Any, deltas: Tensor) -> tuple[Tensor | None, ...]:
        """Compute the gradients of the rows, the weights and the biases."""
        saved, depth = ctx.saved_tensors, ctx.depth
        weights = saved[:depth]
        biases = saved[depth : 2 * depth]
        inputs = saved[2 * depth :]
        if torch.is_grad_enabled():  # a second derivative needs the graph of the hidden layers
            inputs = forward_pass(inputs[0], weights, biases, ctx.f)
        backward = backward_by_samples if ctx.form == SAMPLES else backward_by_matrices
        first, *gradients = backward(deltas, inputs, weights, ctx.f)
        return None, None, first @ weights[0] if ctx.needs_input_grad[2] else None, *gradients

"""A restricted Boltzmann machine that learns by contrastive divergence (CD-k), for a whole batch by matrix products.

It learns without labels. The gradient of its likelihood needs samples of the model; CD-k takes them from only k steps
of Gibbs sampling that begin at the data v₀. Units of one layer are independent given the other, so a step is two
matrix products.

    p_t = σ(v_t Wᵀ + c)        h_t = [u < p_t]        v_{t+1} = σ(h_t W + b)              u is uniform noise
    dW = (p_kᵀ v_k − p₀ᵀ v₀) / n        db = mean(v_k − v₀)        dc = mean(p_k − p₀)        over n samples

Hinton (2002) has the rule; Raina, Madhavan and Ng (2009), "Large-scale deep unsupervised learning using graphics
processors", run it in batches. It approximates the gradient of −log likelihood, and is itself the gradient of no loss.

A step costs 2k + 3 products of 2 · n · visible · hidden operations; autograd on free energies (`reference_cd_loss`)
needs 2k + 4. Guarantee: P synchronous workers draw the same noise as one (see `generate_row_noise`), unless there are
micro-batches. So they equal one worker until rounding moves a probability across its u.
"""

from math import prod
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn import functional as F

from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands.engine.kernels.bindings.kernels import is_torch_tracing
from manyhands.errors import BadInput, UnknownName
from manyhands.tasks.models.architectures.input_shape import check_sample_shape, flatten_samples

MEAN, SAMPLED = VISIBLE_MODES = ("mean", "sampled")
#: SplitMix64 (Steele, Lea and Flood 2014) in signed words: its increment, then the shift and factor of each round.
_SPLITMIX_INCREMENT = 0x9E3779B97F4A7C15 - 2**64
_SPLITMIX_ROUNDS = ((30, 0xBF58476D1CE4E5B9 - 2**64), (27, 0x94D049BB133111EB - 2**64), (31, 1))


def generate_row_noise(rows: Tensor, draw: Tensor, count: int) -> Tensor:
    """Generate ``count`` uniform numbers in [0, 1) per row, determined only by the row's contents and the seed
    ``draw``.

    So it does not matter which worker has a sample, or where in its batch. A row is hashed to a key of 32 bits, and its
    number j is the top of a_j · key + b_j mod 2⁶⁴, with new random a and b for each draw (Dietzfelbinger 1996). A row's
    numbers are independent, and so are those of any two different rows. That gives a batch's gradient the same mean and
    variance as independent noise. Equal rows get equal noise, which keeps the mean.
    """
    words = (
        torch.arange(rows.shape[1] + 2 * count, device=rows.device).add_(draw, alpha=2**32).mul_(_SPLITMIX_INCREMENT)
    )
    for shift, factor in _SPLITMIX_ROUNDS:
        words.bitwise_xor_((words >> shift) & (2 ** (64 - shift) - 1)).mul_(factor)
    factors, a, b = words.split_with_sizes([rows.shape[1], count, count])
    keys = rows.detach().float().view(torch.int32).long().mul_(factors).sum(1, keepdim=True) >> 32
    return torch.addcmul(b, keys, a).bitwise_right_shift_(40).float().mul_(2.0**-24).add_(0.5)


def reference_cd_loss(machine: RBM, rows: Tensor, uniform: Tensor) -> Tensor:
    """Return a scalar whose autograd gradient is that of CD-k, in plain torch; ``uniform`` is from `RBM.next_noise`."""
    v = rows
    with torch.no_grad():
        for u in uniform.unbind(1):
            h = u[:, : machine.hidden] < machine.hidden_given(v)
            v = machine.visible_given(h.to(v.dtype))
            if machine.visible == SAMPLED:
                v = (u[:, machine.hidden :] < v).to(v.dtype)
    return (machine.free_energy(rows) - machine.free_energy(v)).mean()


class RBM(nn.Module):
    """A restricted Boltzmann machine for samples from 0 to 1; its loss is the squared error of their reconstruction.

        machine = RBM((1, 8, 8), hidden=100)
        machine(images).backward()                # the gradients are those of contrastive divergence
        features = machine.hidden_given(images)

    ``k`` is the number of Gibbs steps. With ``visible=sampled`` the visible units are drawn, too: that is noisier, but
    tends to the exact gradient as k grows. The samples get no gradient, so a stack of machines learns layer by layer.
    """

    paper = Reference(
        "R. Raina, A. Madhavan, A. Y. Ng",
        "Large-scale deep unsupervised learning using graphics processors",
        2009,
        "ICML",
        survey="V-A",
    )
    data = "digits"  # a data set that suits it
    returns_loss = True

    #: Seeds the noise, and grows in every backward pass: a forward pass that is recomputed draws the same again.
    draw: Tensor

    def __init__(self, inputs: tuple[int, ...], *, hidden: int = 100, k: int = 1, visible: str = MEAN) -> None:
        super().__init__()
        if visible not in VISIBLE_MODES:
            raise UnknownName("kind of visible units", str(visible), VISIBLE_MODES)
        self.features = prod(check_sample_shape("rbm", inputs))
        self.hidden = check_integer("model rbm: hidden", hidden)
        self.k = check_integer("model rbm: k", k)
        self.visible = visible
        # With the usual spread of 0.01, a machine for small images learns only their mean in its first hundred steps.
        self.weight = nn.Parameter(torch.randn(self.hidden, self.features) * self.features**-0.5)
        self.visible_bias = nn.Parameter(torch.zeros(self.features))
        self.hidden_bias = nn.Parameter(torch.zeros(self.hidden))
        self.register_buffer("draw", torch.randint(2**30, ()))

    def forward(self, input: Tensor, target: object = None) -> Tensor:
        """Return the mean squared reconstruction error per sample; ``target`` is ignored. Backpropagating the result
        gives the gradients of contrastive divergence, not those of the error.

        In evaluation mode without gradients the noise is always the same, so evaluations repeat and can be compared.
        """
        rows = self._flatten(input).detach()
        if not is_torch_tracing() and not rows.is_meta and len(rows):
            low, high = map(float, rows.aminmax())
            if low < 0 or high > 1:
                raise BadInput(
                    f"model rbm was given numbers from {low:.3g} to {high:.3g}; its visible units are probabilities. "
                    "Scale the samples to 0 … 1, as data=digits and data=mnist are."
                )
        uniform = self.next_noise(rows)
        if not torch.is_grad_enabled():
            uniform = uniform[:, :1]  # the reconstruction error needs only one step
        parameters = self.weight, self.visible_bias, self.hidden_bias
        error: Tensor = _ContrastiveDivergence.apply(self, rows, uniform, *parameters)
        return error

    def hidden_given(self, input: Tensor) -> Tensor:
        """Return the probability that each hidden unit is on, ``(n, hidden)``: the learned features."""
        return F.linear(self._flatten(input), self.weight, self.hidden_bias).sigmoid_()

    def visible_given(self, hidden: Tensor) -> Tensor:
        """Return the probability that each visible unit is on, with a row for each sample."""
        return F.linear(hidden, self.weight.T, self.visible_bias).sigmoid_()

    def free_energy(self, input: Tensor) -> Tensor:
        """Return −log of each sample's probability, up to a term that is the same for all samples."""
        rows = self._flatten(input)
        return -(rows @ self.visible_bias) - F.softplus(F.linear(rows, self.weight, self.hidden_bias)).sum(1)

    def next_noise(self, input: Tensor) -> Tensor:
        """Return the uniform noise for the next forward pass, ``(n, k, units)``: hidden units, then sampled visible
        ones.
        """
        units = self.hidden + (self.features if self.visible == SAMPLED else 0)
        draw = self.draw if self.training or torch.is_grad_enabled() else torch.zeros_like(self.draw)
        return generate_row_noise(self._flatten(input), draw, self.k * units).view(len(input), self.k, units)

    def extra_repr(self) -> str:
        """Describe the sizes and options."""
        return f"{self.features}, hidden={self.hidden}, k={self.k}, visible={self.visible}"

    def _flatten(self, input: Tensor) -> Tensor:
        return flatten_samples("rbm", input, self.features)


class _ContrastiveDivergence(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, machine: RBM, v0: Tensor, uniform: Tensor, *parameters: Tensor) -> Tensor:
        """Run Gibbs sampling and return the reconstruction error. ``parameters`` are passed only to receive
        gradients.
        """
        p = p0 = machine.hidden_given(v0)
        for step, u in enumerate(uniform.unbind(1)):
            v = machine.visible_given(_sample_bernoulli(p, u[:, : machine.hidden]))
            if step == 0:
                error = F.mse_loss(v, v0) * machine.features
            if machine.visible == SAMPLED:
                v = _sample_bernoulli(v, u[:, machine.hidden :])
            p = machine.hidden_given(v)
        ctx.save_for_backward(*(x.to(parameters[0].dtype) for x in (v0, p0, v, p)))  # autocast mixes dtypes
        ctx.draw = machine.draw
        return error

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, factor: Tensor) -> tuple[Tensor | None, ...]:
        """Return the contrastive-divergence gradients of the weight, the visible bias and the hidden bias."""
        v0, p0, v, p = ctx.saved_tensors
        ctx.draw.add_(1)
        factor = factor / max(len(v0), 1)
        signed = torch.cat([p * factor, p0 * -factor])  # both phases in one product, so dW is written once
        return None, None, None, signed.T @ torch.cat([v, v0]), (v - v0).sum(0).mul_(factor), signed.sum(0)


def _sample_bernoulli(probability: Tensor, uniform: Tensor) -> Tensor:
    """Return 1 where ``uniform < probability``, else 0. Unlike a comparison, this keeps NaN and is vectorized."""
    return (probability - uniform).ceil_().to(probability.dtype)

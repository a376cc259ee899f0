"""Update rules as functions of flat vectors, for all of torch's optimizers that work element by element.

    sgd       v ← μv + (1−d)g, at first v ← g;          θ ← θ − ηv, Nesterov: θ ← θ − η(g + μv)
    adagrad   s ← s + g²;                               θ ← θ − η′ g / (√s + ε)
    adam      m ← β₁m + (1−β₁)g;  s ← β₂s + (1−β₂)g²;   θ ← θ − η m̂ / (√ŝ + ε), AMSGrad with the largest s so far
    rmsprop   s ← αs + (1−α)g², centered less its mean²; θ ← θ − ηg / (√s + ε), or by momentum of that
    adadelta  s ← ρs + (1−ρ)g²;  δ = g √(a + ε)/√(s + ε);  a ← ρa + (1−ρ)δ²;  θ ← θ − ηδ
    adamax    m as adam;  u ← max(β₂u, |g| + ε);        θ ← θ − η m̂ / u
    nadam     m, s as adam;                             θ ← θ − η (μₜ₊₁ m̂ + (1−μₜ) ĝ) / (√ŝ + ε)
    radam     m, s as adam;                             θ ← θ − η m̂ r/√ŝ, and θ ← θ − η m̂ as long as r is not defined
    rprop     step × η₊ where g keeps its sign, × η₋ where it turns;  θ ← θ − sign(g) step, not where it turns
    asgd      θ ← (1 − λη)θ − ηg, η falls with t;       a ← the mean of θ from t₀ on

(Polyak 1964; Nesterov 1983; Duchi, Hazan & Singer 2011; Kingma & Ba 2015, with Loshchilov & Hutter's decay 2019; Reddi,
Kale & Kumar 2018; Tieleman & Hinton 2012; Zeiler 2012; Dozat 2016; Liu et al. 2020; Riedmiller & Braun 1993; Polyak &
Juditsky 1992.)

η is the learning rate, η′ = η / (1 + (t−1)·decay), and t the number of updates of these elements. Each rule works
element by element and in place, with torch's operations in torch's order, so results equal those of `torch.optim` bit
for bit. The caller provides the state, so it may lie in memory that several processes share; θ, g and state may be
whole vectors or rows of a table. State begins as zeros; a rule that needs other initial values sets them at t = 1.

A parameter server supports the first three (`find_server_rule`), an update in slices all of them (`find_local_rule`).
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.arguments import are_defaults, read_defaults
from manyhands._internal.torch_compat.optimizers import has_global_step_hooks, has_step_hooks

#: ``rule(θ, g, state, t, group)``: ``group`` is the optimizer's parameter group, read at every update. ``state`` has
#: vectors, then numbers (tensors without dims) that are the same for all elements.
UpdateFunction = Callable[[Tensor, Tensor, Sequence[Tensor], int, Mapping[str, Any]], None]


def _apply_decay(theta: Tensor, g: Tensor, group: Mapping[str, Any]) -> Tensor:
    """Return the gradient plus weight decay; if decay is decoupled, scale θ down instead."""
    if group["weight_decay"] == 0:
        return g
    if group.get("decoupled_weight_decay"):
        theta.mul_(1 - group["lr"] * group["weight_decay"])
        return g
    return g.add(theta, alpha=group["weight_decay"])


def sgd_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply an SGD step in place: plain, with momentum or with Nesterov momentum. State: the momentum
    buffer, if any.
    """
    g = _apply_decay(theta, g, group)
    momentum = group["momentum"]
    if momentum != 0:
        (v,) = state
        if t == 1:
            v.copy_(g)
        else:
            v.mul_(momentum).add_(g, alpha=1 - group["dampening"])
        g = g.add(v, alpha=momentum) if group["nesterov"] else v
    theta.add_(g, alpha=-group["lr"])


def adagrad_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply an Adagrad step in place. State: the sum of squared gradients."""
    g = _apply_decay(theta, g, group)
    (squares,) = state
    if t == 1 and group["initial_accumulator_value"]:
        squares.fill_(group["initial_accumulator_value"])
    rate = group["lr"] / (1 + (float(t) - 1) * group["lr_decay"])
    squares.addcmul_(g, g, value=1)
    theta.addcdiv_(g, squares.sqrt().add_(group["eps"]), value=-rate)


def _update_moments(g: Tensor, first: Tensor, second: Tensor, group: Mapping[str, Any]) -> None:
    """Update Adam's running means of the gradient and of its square."""
    beta1, beta2 = group["betas"]
    first.lerp_(g, 1 - beta1)
    second.mul_(beta2).addcmul_(g, g, value=1 - beta2)


def adam_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply an Adam or AdamW step in place. State: both moments; with AMSGrad also the largest second moment so far."""
    (beta1, beta2), lr = group["betas"], group["lr"]
    g = _apply_decay(theta, g, group)
    first, second, *largest = state
    _update_moments(g, first, second, group)
    for max_second in largest:
        second = torch.maximum(max_second, second, out=max_second)
    correction1, correction2 = 1 - beta1 ** float(t), 1 - beta2 ** float(t)
    theta.addcdiv_(first, (second.sqrt() / correction2**0.5).add_(group["eps"]), value=-(lr / correction1))


def rmsprop_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply an RMSprop step in place. State: the mean squared gradient, then the momentum buffer if there is momentum,
    then the mean gradient if centered.
    """
    g = _apply_decay(theta, g, group)
    squares, *further = state
    squares.mul_(group["alpha"]).addcmul_(g, g, value=1 - group["alpha"])
    if group["centered"]:
        mean = further[-1].lerp_(g, 1 - group["alpha"])
        size = squares.addcmul(mean, mean, value=-1).sqrt_().add_(group["eps"])
    else:
        size = squares.sqrt().add_(group["eps"])
    if group["momentum"] > 0:
        theta.add_(further[0].mul_(group["momentum"]).addcdiv_(g, size), alpha=-group["lr"])
    else:
        theta.addcdiv_(g, size, value=-group["lr"])


def adadelta_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply an Adadelta step in place. State: the running means of squared gradients and of squared updates."""
    g = _apply_decay(theta, g, group)
    rho, eps = group["rho"], group["eps"]
    squares, changes = state
    squares.mul_(rho).addcmul_(g, g, value=1 - rho)
    change = changes.add(eps).sqrt_().div_(squares.add(eps).sqrt_()).mul_(g)
    changes.mul_(rho).addcmul_(change, change, value=1 - rho)
    theta.add_(change, alpha=-group["lr"])


def adamax_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply an Adamax step in place. State: the first moment and the decayed maximum of the gradient's magnitude."""
    beta1, beta2 = group["betas"]
    g = _apply_decay(theta, g, group)
    first, largest = state
    first.lerp_(g, 1 - beta1)
    torch.maximum(largest.mul_(beta2), g.abs().add_(group["eps"]), out=largest)
    theta.addcdiv_(first, largest, value=-(group["lr"] / (1 - beta1 ** float(t))))


def nadam_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply an NAdam step in place. State: Adam's two moments, and the product of all momentum factors so far."""
    (beta1, beta2), lr, decay = group["betas"], group["lr"], group["momentum_decay"]
    g = _apply_decay(theta, g, group)
    first, second, product = state
    if t == 1:
        product.fill_(1)
    mu, next_mu = (beta1 * (1.0 - 0.5 * (0.96 ** (step * decay))) for step in (float(t), float(t) + 1))
    product *= mu
    _update_moments(g, first, second, group)
    size = second.div(1 - beta2 ** float(t)).sqrt().add_(group["eps"])
    product_so_far = product.item()
    theta.addcdiv_(g, size, value=-lr * (1.0 - mu) / (1.0 - product_so_far))
    theta.addcdiv_(first, size, value=(-lr * next_mu) / (1.0 - product_so_far * next_mu))


def radam_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply an RAdam step in place. State: Adam's two moments; the second is not used while it effectively averages at
    most 5 gradients (ρ ≤ 5).
    """
    (beta1, beta2), step = group["betas"], float(t)
    g = _apply_decay(theta, g, group)
    first, second = state
    _update_moments(g, first, second, group)
    correction2 = 1 - beta2**step
    change = (first / (1 - beta1**step)).mul_(group["lr"])
    rho_inf = 2 / (1 - beta2) - 1
    rho = rho_inf - 2 * step * (beta2**step) / correction2
    if rho > 5.0:
        rectified = ((rho - 4) * (rho - 2) * rho_inf / ((rho_inf - 4) * (rho_inf - 2) * rho)) ** 0.5
        change.mul_((correction2**0.5) / second.sqrt().add_(group["eps"])).mul_(rectified)
    theta.add_(change, alpha=-1.0)


def rprop_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply Rprop. State: the previous gradient, 0 where its sign had changed, and each element's step size."""
    before, step = state
    if t == 1:
        step.fill_(group["lr"])
    (eta_minus, eta_plus), (min_step, max_step) = group["etas"], group["step_sizes"]
    agreement = g * before
    sign_changed = agreement < 0
    step.mul_(torch.ones_like(g).masked_fill_(agreement > 0, eta_plus).masked_fill_(sign_changed, eta_minus)).clamp_(
        min_step, max_step
    )
    before.copy_(g).masked_fill_(sign_changed, 0)
    theta.addcmul_(before.sign(), step, value=-1)


def asgd_(theta: Tensor, g: Tensor, state: Sequence[Tensor], t: int, group: Mapping[str, Any]) -> None:
    """Apply an averaged SGD step in place. State: the running mean of the parameters, then two scalars: the current
    learning rate and the weight of new parameters in that mean.
    """
    lr, shrinking = group["lr"], group["lambd"]
    mean, rate, weight = state
    if t == 1:
        rate.fill_(lr)
        weight.fill_(1)
    g, current_rate = _apply_decay(theta, g, group), rate.item()
    theta.mul_(1 - shrinking * current_rate).add_(g, alpha=-current_rate)
    if weight.item() == 1:
        mean.copy_(theta)
    else:
        mean.add_(theta.sub(mean).mul_(weight))
    rate.fill_(lr / ((1 + shrinking * lr * float(t)) ** group["alpha"]))
    weight.fill_(1 / max(1, float(t) - group["t0"]))


@dataclass(frozen=True)
class UpdateRule:
    """An optimizer's flat-vector update function, with torch's names for its state vectors and state scalars."""

    apply: UpdateFunction
    vectors: tuple[str, ...]
    scalars: tuple[str, ...] = ()

    @property
    def slots(self) -> int:
        """The number of optimizer state vectors that the rule keeps, each as long as the parameters."""
        return len(self.vectors)


#: The rule of each optimizer with default options. Subclasses have none, since they may override anything.
UPDATE_RULES: dict[type[torch.optim.Optimizer], UpdateRule] = {
    torch.optim.SGD: UpdateRule(sgd_, ()),
    torch.optim.Adagrad: UpdateRule(adagrad_, ("sum",)),
    torch.optim.Adam: UpdateRule(adam_, ("exp_avg", "exp_avg_sq")),
    torch.optim.AdamW: UpdateRule(adam_, ("exp_avg", "exp_avg_sq")),
    torch.optim.RMSprop: UpdateRule(rmsprop_, ("square_avg",)),
    torch.optim.Adadelta: UpdateRule(adadelta_, ("square_avg", "acc_delta")),
    torch.optim.Adamax: UpdateRule(adamax_, ("exp_avg", "exp_inf")),
    torch.optim.NAdam: UpdateRule(nadam_, ("exp_avg", "exp_avg_sq"), ("mu_product",)),
    torch.optim.RAdam: UpdateRule(radam_, ("exp_avg", "exp_avg_sq")),
    torch.optim.Rprop: UpdateRule(rprop_, ("prev", "step_size")),
    torch.optim.ASGD: UpdateRule(asgd_, ("ax",), ("eta", "mu")),
}
#: The state vector that an option adds to a rule, in the order in which the rules expect them.
_OPTIONAL_VECTORS: dict[UpdateFunction, dict[str, str]] = {
    sgd_: {"momentum": "momentum_buffer"},
    adam_: {"amsgrad": "max_exp_avg_sq"},
    rmsprop_: {"momentum": "momentum_buffer", "centered": "grad_avg"},
}
#: The rules that a parameter server can apply.
SERVER_RULES = (sgd_, adagrad_, adam_)
#: The options of torch's optimizers that each rule, or the choice of a rule, accounts for.
_COMMON_OPTIONS = "lr maximize foreach fused capturable differentiable"
_KNOWN_OPTIONS: dict[UpdateFunction, str] = {
    sgd_: "weight_decay momentum dampening nesterov",
    adagrad_: "weight_decay eps lr_decay initial_accumulator_value",
    adam_: "weight_decay decoupled_weight_decay eps betas amsgrad",
    rmsprop_: "weight_decay eps alpha momentum centered",
    adadelta_: "weight_decay eps rho",
    adamax_: "weight_decay eps betas",
    nadam_: "weight_decay decoupled_weight_decay eps betas momentum_decay",
    radam_: "weight_decay decoupled_weight_decay eps betas",
    rprop_: "etas step_sizes",
    asgd_: "weight_decay lambd alpha t0",
}


@functools.cache
def rounds_by_position() -> bool:
    """Return whether torch rounds the last elements of a tensor unlike the others, as its build for Windows does. A
    rule on a flat vector then equals the optimizer only up to rounding.
    """
    a, b = torch.randn(2, 1024, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu")
    parts = [x.add(y, alpha=0.1) for x, y in zip(a.chunk(512), b.chunk(512), strict=True)]
    return not torch.equal(a.add(b, alpha=0.1), torch.cat(parts))


def has_unknown_options(optimizer: torch.optim.Optimizer, options: Mapping[str, Any]) -> bool:
    """Return whether a parameter group of an optimizer with a rule uses an option that a newer torch has added."""
    kind = type(optimizer)
    names = _list_unknown_options(kind.__init__, UPDATE_RULES[kind].apply)
    return bool(names) and not are_defaults(kind.__init__, (), {x: options[x] for x in names if x in options})


@functools.cache
def _list_unknown_options(constructor: Callable[..., None], rule: UpdateFunction) -> frozenset[str]:
    return frozenset(read_defaults(constructor)).difference(_COMMON_OPTIONS.split(), _KNOWN_OPTIONS[rule].split())


def _find_rule(optimizer: torch.optim.Optimizer, options: Mapping[str, Any]) -> UpdateRule | None:
    """Return the flat-vector update rule for a parameter group; None if there is none or it would skip step hooks."""
    rule = UPDATE_RULES.get(type(optimizer))
    if rule is None or has_step_hooks(optimizer) or options.get("differentiable"):
        return None
    if isinstance(options.get("lr"), Tensor) or has_unknown_options(optimizer, options):
        return None
    optional = [vector for option, vector in _OPTIONAL_VECTORS.get(rule.apply, {}).items() if options[option]]
    return replace(rule, vectors=(*rule.vectors, *optional))


def find_local_rule(optimizer: torch.optim.Optimizer, group: int = 0, *, fused: bool = False) -> UpdateRule | None:
    """Return the rule that equals ``optimizer.step()`` in this process bit for bit; None if torch has to run the step.

    Torch runs it if there are global step hooks, and in the variants that round differently: ``fused``, ``foreach``
    (except for SGD), ``capturable``, and hyperparameters that are tensors. A caller that runs the fused kernel itself
    passes ``fused``. With ``maximize`` the caller has to negate the gradient.
    """
    options = optimizer.param_groups[group]
    rule = _find_rule(optimizer, options)
    if rule is None or has_global_step_hooks() or options.get("capturable") or (options.get("fused") and not fused):
        return None
    hyperparameters = [*(value for name, value in options.items() if name != "params"), *options.get("betas", ())]
    if any(isinstance(value, Tensor) for value in hyperparameters):
        return None
    return None if options.get("foreach") and rule.apply is not sgd_ else rule


def find_server_rule(optimizer: torch.optim.Optimizer, group: int = 0) -> UpdateRule | None:
    """Return the rule that a parameter server applies instead of ``optimizer``; None if servers do not support it.

    A server cannot fall back to torch's step, so it accepts ``foreach`` and ``capturable``, and global step hooks,
    which it does not call; it warns of them.
    """
    options = optimizer.param_groups[group]
    rule = _find_rule(optimizer, options)
    if rule is None or rule.apply not in SERVER_RULES:
        return None
    return None if any(options.get(name) for name in ("maximize", "amsgrad", "fused")) else rule


def is_supported_by_server(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a parameter server can apply ``optimizer``."""
    return all(find_server_rule(optimizer, i) is not None for i in range(len(optimizer.param_groups)))

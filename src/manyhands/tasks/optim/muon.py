"""Muon for a whole model: matrices take orthogonalized momentum steps, and all other parameters AdamW's.

    B ← μB + (1−μ)G;   O ← NewtonSchulz((1−μ)G + μB) ≈ UVᵀ;   W ← (1 − ηλ)W − η s O

UΣVᵀ is the singular value decomposition of the iteration's argument, and s depends on the shape of W. (Jordan et al.
2024; ``match_rms_adamw`` is from Liu et al. 2025, arXiv:2502.16982.) `torch.optim.Muon` accepts only matrices, and
always iterates in bfloat16, for which most CPUs have no instructions.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands.tasks.optim.update_rules import adam_

#: AdamW's learning rate as a fraction of Muon's: the orthogonalized step of a matrix with 100 columns has elements of
#: about 0.1, and AdamW's of about 1.
ADAMW_LR_RATIO = 0.1
_CHOICES = {
    "adjust_lr_fn": (None, "original", "match_rms_adamw"),
    "embeddings": ("adamw", "muon"),
    "ns_dtype": ("auto", "float32", "bfloat16"),
}


def orthogonalize(matrix: Tensor, coefficients: Sequence[float], steps: int, eps: float) -> Tensor:
    """Return ``matrix`` with its singular values moved near 1, by a quintic Newton–Schulz iteration in its dtype."""
    a, b, c = coefficients
    is_tall = matrix.size(0) > matrix.size(1)
    x = matrix.T if is_tall else matrix
    x = x / x.norm().clamp(min=eps)
    for _ in range(steps):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x.T if is_tall else x


class Muon(Optimizer):
    """Muon for matrices and convolution filters, and AdamW for biases, norms and embeddings.

    ``params`` is a model, or what torch's optimizers take; only a model shows which matrices are embeddings. Filters
    count as one row each. The options up to ``adjust_lr_fn`` are those of `torch.optim.Muon`.

    - ``adamw_lr_ratio``: AdamW's learning rate divided by ``lr``, so that a schedule moves both. The default is 0.1, or
      1 with ``adjust_lr_fn="match_rms_adamw"``.
    - ``embeddings``: the rule for embedding tables and weights tied to them, ``adamw`` or ``muon``
    - ``ns_dtype``: of the iteration. ``auto`` is float32 on CPUs (float64 for such parameters), and otherwise bfloat16.
    """

    #: Makes `optimizers.build` pass the model instead of its parameters.
    takes_model = True

    def __init__(
        self,
        params: nn.Module | Iterable[Any],
        lr: float = 1e-3,
        weight_decay: float = 0.1,
        momentum: float = 0.95,
        nesterov: bool = True,
        ns_coefficients: tuple[float, float, float] = (3.4445, -4.775, 2.0315),
        eps: float = 1e-7,
        ns_steps: int = 5,
        adjust_lr_fn: str | None = None,
        *,
        adamw_lr_ratio: float | None = None,
        adamw_betas: tuple[float, float] = (0.9, 0.95),
        adamw_eps: float = 1e-8,
        adamw_weight_decay: float = 0.0,
        embeddings: str = "adamw",
        ns_dtype: str = "auto",
    ) -> None:
        if adamw_lr_ratio is None:
            adamw_lr_ratio = 1.0 if adjust_lr_fn == "match_rms_adamw" else ADAMW_LR_RATIO
        defaults = {
            "lr": lr,
            "weight_decay": weight_decay,
            "momentum": momentum,
            "nesterov": nesterov,
            "ns_coefficients": ns_coefficients,
            "eps": eps,
            "ns_steps": ns_steps,
            "adjust_lr_fn": adjust_lr_fn,
            "adamw_lr_ratio": adamw_lr_ratio,
            "adamw_betas": adamw_betas,
            "adamw_eps": adamw_eps,
            "adamw_weight_decay": adamw_weight_decay,
            "ns_dtype": ns_dtype,
        }
        _check_options(defaults | {"embeddings": embeddings})
        self._excluded: set[Tensor] = set()  # look like matrices, but are no linear maps
        if isinstance(params, nn.Module):
            tables = (nn.Embedding, nn.EmbeddingBag) if embeddings == "adamw" else ()
            owners = [module for module in params.modules() if isinstance(module, (nn.LayerNorm, nn.RMSNorm, *tables))]
            self._excluded = {p for module in owners for p in module.parameters(recurse=False)}
            params = params.parameters()
        super().__init__(params, defaults)

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_excluded": self._excluded}

    def is_matrix(self, parameter: Tensor) -> bool:
        """Return whether Muon updates a parameter. Class tokens and position tables have a first dim of 1."""
        has_rows = parameter.ndim == 2 or (parameter.ndim > 2 and len(parameter) > 1)
        return has_rows and parameter not in self._excluded

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update every parameter that has a gradient; return the result of ``closure``."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                if parameter.is_complex():
                    raise RuntimeError("Muon does not support complex parameters")
                update = _update_matrix if self.is_matrix(parameter) else _update_by_adamw
                update(parameter, parameter.grad.to_dense(), self.state[parameter], group)
        return loss


def _update_matrix(parameter: Tensor, grad: Tensor, state: dict[str, Tensor], group: Mapping[str, Any]) -> None:
    if not state:
        state["momentum_buffer"] = torch.zeros_like(parameter)
    lr, momentum = float(group["lr"]), group["momentum"]
    average = state["momentum_buffer"].lerp_(grad, 1 - momentum)
    matrix = (grad.lerp(average, momentum) if group["nesterov"] else average).flatten(1)
    if group["ns_dtype"] != "auto":
        dtype = getattr(torch, group["ns_dtype"])
    else:
        dtype = torch.promote_types(grad.dtype, torch.float32) if grad.is_cpu else torch.bfloat16
    direction = orthogonalize(matrix.to(dtype), group["ns_coefficients"], group["ns_steps"], group["eps"])
    rows, columns = matrix.shape
    matches_adamw = group["adjust_lr_fn"] == "match_rms_adamw"
    scale = 0.2 * math.sqrt(max(rows, columns)) if matches_adamw else math.sqrt(max(1, rows / columns))
    parameter.mul_(1 - lr * group["weight_decay"]).add_(direction.reshape(parameter.shape), alpha=-lr * scale)


def _update_by_adamw(parameter: Tensor, grad: Tensor, state: dict[str, Tensor], group: Mapping[str, Any]) -> None:
    if not state:
        state["step"] = torch.zeros((), dtype=torch.float32, device="cpu")
        state["exp_avg"] = torch.zeros_like(parameter)
        state["exp_avg_sq"] = torch.zeros_like(parameter)
    state["step"] += 1
    options = {name: group[f"adamw_{name}"] for name in ("betas", "eps", "weight_decay")}
    options |= {"lr": float(group["lr"]) * group["adamw_lr_ratio"], "decoupled_weight_decay": True}
    adam_(parameter, grad, (state["exp_avg"], state["exp_avg_sq"]), int(state["step"]), options)


def _check_options(options: Mapping[str, Any]) -> None:
    for name, choices in _CHOICES.items():
        if options[name] not in choices:
            raise ValueError(f"{name}={options[name]!r} must be one of {', '.join(map(repr, choices))}")
    for name in ("lr", "weight_decay", "momentum", "eps", "adamw_lr_ratio", "adamw_eps", "adamw_weight_decay"):
        if not options[name] >= 0:
            raise ValueError(f"{name}={options[name]} must be 0 or more")
    if not isinstance(options["ns_steps"], int) or not 0 <= options["ns_steps"] < 100:
        raise ValueError(f"ns_steps={options['ns_steps']} must be an integer from 0 to 99")
    if len(options["ns_coefficients"]) != 3:
        raise ValueError(f"ns_coefficients={options['ns_coefficients']} must be three numbers")
    if len(options["adamw_betas"]) != 2 or not all(0 <= beta < 1 for beta in options["adamw_betas"]):
        raise ValueError(f"adamw_betas={options['adamw_betas']} must be two numbers from 0 to below 1")

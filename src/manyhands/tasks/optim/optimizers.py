"""Builds optimizers from text or a callable, and determines their properties for a plan.

Three properties decide which plans an optimizer fits:

- *Element by element*: any slice of the parameters can be updated alone, on the worker that owns it (ZeRO-1, shared
  memory).
- *Stateless*: averaging gradients is then the same as averaging parameters.
- *One gradient a step*: every optimizer must have this property.
"""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from manyhands._internal.factories import call_factory, get_spec_label
from manyhands._internal.grammar import parse_call
from manyhands._internal.torch_compat.compiler import adding_groups_without_compiler
from manyhands.errors import BadInput, Problem
from manyhands.tasks.optim import optimizer_classes
from manyhands.tasks.optim.update_rules import UPDATE_RULES

OptimizerSpec = str | Callable[..., Optimizer]

#: Optimizers in which every element of the update depends only on that element of parameter, gradient and state, and on
#: scalars that are the same for all (step count, learning rate). The list was read from torch 2.13's source and tested
#: by updating in slices. The default and ``foreach`` forms are bit-identical however the parameters are divided,
#: ``fused`` ones if the bounds are multiples of `FUSED_SLICE_ALIGNMENT`. Left out: Adafactor (row and column means),
#: Muon (orthogonalizes a matrix), LBFGS (inner products), SparseAdam (sparse gradients). A subclass may do anything, so
#: its own ``elementwise`` attribute decides.
ELEMENTWISE = frozenset(UPDATE_RULES)

#: Slices for fused CPU kernels must begin at multiples of this many elements. After the last whole vector a kernel
#: rounds differently (no fused multiply-add), so other bounds change the last bits. Covers AVX-512 unrolled; tested.
FUSED_SLICE_ALIGNMENT = 64


def build(spec: OptimizerSpec, params: Iterable[Any] | nn.Module, *, lr: float | None = None) -> Optimizer:
    """Create an optimizer for ``params``: a model, or tensors, named tensors or groups, as torch takes them.

        build("sgd(lr=0.05, momentum=0.9)", model.parameters())
        build(functools.partial(torch.optim.AdamW, lr=1e-3), model.parameters())

    A factory with a parameter ``named_parameters`` gets a model's parameters with their names, instead or as well.
    One that declares ``takes_model = True`` gets the model itself.

    ``lr`` overrides that of ``spec``. A factory or optimizer may declare that it works ``elementwise=True``.
    """
    spec = with_lr(spec, lr)
    model = named_params = None
    if isinstance(params, nn.Module):
        model = params
        named_params = list(params.named_parameters())
        params = [p for _, p in named_params]
    params = list(params)
    optimizer: Any
    try:
        if isinstance(spec, str):
            parsed = parse_call(spec, kind="optimizer")
            name, factory = parsed.name, optimizer_classes.load(parsed.name)
            _reject_instance(factory, name)
            arguments, options = parsed.args, parsed.kwargs
        else:
            name, factory, arguments, options = get_spec_label(spec), spec, (), {}
        names = _get_required_parameters(factory)
        if "named_parameters" in names and named_params is not None:
            options = {**options, "named_parameters": named_params}
        if names != ["named_parameters"]:
            arguments = (model if model is not None and _declares(factory, "takes_model") else params, *arguments)
        with adding_groups_without_compiler():
            optimizer = call_factory("optimizer", name, factory, arguments, options)
    except (TypeError, ValueError) as e:  # torch's errors for bad values: "Invalid learning rate: -1"
        raise BadInput(f"optimizer {spec if isinstance(spec, str) else get_spec_label(spec)}: {e}.") from e
    if not isinstance(optimizer, Optimizer):
        raise BadInput(
            f"optimizer {name} returned a {type(optimizer).__name__}; the rule is: an optimizer factory takes "
            "parameters and returns a torch.optim.Optimizer, e.g. functools.partial(torch.optim.AdamW, lr=1e-3)."
        )
    if _declares(factory, "elementwise"):
        vars(optimizer)["elementwise"] = True
    return optimizer


def with_lr(spec: OptimizerSpec, lr: float | None) -> OptimizerSpec:
    """Return an optimizer's text or factory with its learning rate set to ``lr``; unchanged if ``lr`` is None."""
    _reject_instance(spec, "optimizer")
    if lr is None:
        return spec
    if isinstance(spec, str):
        parsed = parse_call(spec, kind="optimizer")
        if parsed.args and parsed.name in optimizer_classes:  # lr is the first option of torch's optimizers
            return str(dataclasses.replace(parsed, args=(lr, *parsed.args[1:])))
        return str(dataclasses.replace(parsed, kwargs=parsed.kwargs | {"lr": lr}))
    parameters = inspect.signature(spec).parameters
    if "lr" not in parameters and not any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
        raise BadInput(
            f"lr={lr} cannot be given to optimizer {get_spec_label(spec)}, which has no parameter lr; set it in the "
            "factory, or use one that has it, such as functools.partial(torch.optim.SGD)."
        )
    return functools.partial(spec, lr=lr)


def _reject_instance(spec: Any, name: str) -> None:
    if isinstance(spec, str) or (callable(spec) and not isinstance(spec, Optimizer)):
        return
    kind, rate = type(spec).__name__, "1e-3"
    if isinstance(spec, Optimizer):
        rate = str(float(spec.param_groups[0].get("lr", 1e-3)))
        where = "torch.optim." if type(spec).__module__.startswith("torch.optim") else ""
        raise BadInput(
            f"{name}: this is a live {kind}, bound to the parameters of one process; each worker creates its own. "
            f"Give a factory instead: functools.partial({where}{kind}, lr={rate})"
        )
    raise BadInput(
        f"{name}: {spec!r} is a {kind}; an optimizer is text such as 'sgd(lr=0.05)' or a callable that takes "
        f"parameters: functools.partial(torch.optim.AdamW, lr={rate})"
    )


def _get_required_parameters(factory: Callable[..., Any]) -> list[str]:
    """Return the names of a factory's required arguments, plus ``named_parameters`` if it accepts that."""
    try:
        parameters = inspect.signature(factory).parameters.values()
    except TypeError, ValueError:
        return []
    return [p.name for p in parameters if p.default is p.empty or p.name == "named_parameters"]


def _declares(factory: Any, trait: str) -> bool:
    if getattr(factory, trait, False) is True:
        return True
    return isinstance(factory, functools.partial) and _declares(factory.func, trait)


def build_probe(spec: OptimizerSpec, model: Callable[[], nn.Module] | None = None) -> Optimizer:
    """Build a throwaway optimizer from ``spec``, to read its properties before there is a model.

    Its parameters are those of a temporary layer with a 2×2 matrix. If a user's factory fails with that, because it
    counts its parameters or looks for names, it gets those of ``model``.
    """
    try:
        return build(spec, nn.ParameterDict({"weight": torch.zeros(2, 2)}))
    except Exception:
        if model is None or (isinstance(spec, str) and ":" not in spec):
            raise
    return build(spec, model())


def is_elementwise(optimizer: Optimizer) -> bool:
    """Return whether an optimizer works element by element, so that any slice of the parameters can be
    updated alone.
    """
    return type(optimizer) in ELEMENTWISE or getattr(optimizer, "elementwise", False) is True


def is_stateless(optimizer: Optimizer) -> bool:
    """Return whether an update depends only on parameter and gradient, as in plain SGD without momentum."""
    return type(optimizer) is torch.optim.SGD and all(g["momentum"] == 0 for g in optimizer.param_groups)


def is_adaptive(optimizer: Optimizer) -> bool:
    """Return whether an optimizer scales each element's step by past gradients, as Adam, RMSprop and Adagrad do.

    True for all optimizers that are not torch's.
    """
    return not isinstance(optimizer, (torch.optim.SGD, torch.optim.ASGD))


def find_gradient_problem(optimizer: Optimizer) -> Problem | None:
    """Return a problem if the optimizer needs gradients that a step does not compute, else None."""
    if isinstance(optimizer, torch.optim.SparseAdam):
        return Problem(
            "optimizer SparseAdam",
            "it accepts sparse gradients only, and workers average dense ones.",
            "adam works; sgd without momentum and adagrad update only the used rows of an embedding with sparse=True.",
        )
    if not isinstance(optimizer, torch.optim.LBFGS):
        return None
    group = optimizer.param_groups[0]
    if group["max_iter"] <= 1 and group["line_search_fn"] is None:
        return None
    searched = f", line_search_fn={group['line_search_fn']!r}" if group["line_search_fn"] else ""
    return Problem(
        f"optimizer lbfgs(max_iter={group['max_iter']}{searched})",
        "it evaluates the loss several times a step, and here a step computes one gradient, which the workers share.",
        "lbfgs(max_iter=1) without a line search works.",
    )

"""Computes an `nn.Sequential` of which only some modules are native: each run of these is one operator.

Torch computes the other modules and the loss. For autograd, a run is one function of its inputs and parameters, so
hooks on parameters, micro-batches and exchanges during backward work as usual.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.engines.lowering import Lowered, has_hooks, lower, restoring
from manyhands.engines.torch_functions import Unfit
from manyhands.operators.chain import Chain, addresses, draw_dropout
from manyhands.operators.layer_calls import working_copy

#: Greatest difference that near-ties and rounding may make, as a part of the norm of a run's outputs or gradients.
ALIKE = 0.05


class Parts:
    """Calls the modules of ``model`` in order, each native run as one; until `prepare`, calls the model itself.

    ``splits_backward``: see `Run`.
    """

    def __init__(self, model: nn.Module, *, splits_backward: bool = False) -> None:
        self._model = model
        self._splits_backward = splits_backward
        self._parts: Sequence[Callable[[Any], Any]] = ()
        #: The modules in native runs.
        self.covered: set[nn.Module] = set()

    def __call__(self, *inputs: Any) -> Any:
        """The model's outputs."""
        if not self._parts or len(inputs) > 1 or not self._model.training:
            return self._model(*inputs)
        (x,) = inputs
        if len(x) < 2:  # torch refuses to normalise one sample
            return self._model(x.clone())  # unlike a chain, a module may overwrite its inputs
        for part in self._parts:
            x = part(x)
        return x

    def prepare(self, inputs: Any) -> int:
        """Find the native runs with some samples; returns how many modules they cover."""
        if type(self._model) is not nn.Sequential or has_hooks(self._model) or not isinstance(inputs, Tensor):
            return 0
        parts: list[Callable[[Any], Any]] = []
        covered = 0
        x = inputs[:2].clone() if len(inputs) > 1 else torch.cat((inputs, inputs))
        with restoring(self._model):
            calls = []  # whether each module is native, the module, and its inputs
            for module in _modules(self._model):
                calls.append((native := _is_native(module, x), module, x))
                try:
                    with torch.no_grad():
                        x = (module if native else working_copy(module))(x)  # it may keep a state
                except Exception:  # it takes only whole batches; the step reports a real fault
                    return 0
            for native, group in itertools.groupby(calls, lambda call: call[0]):
                _, modules, their_inputs = zip(*group, strict=True)
                if native and (run := _run(modules, their_inputs[0], splits_backward=self._splits_backward)):
                    parts.append(run)
                    covered += len(modules)
                    self.covered.update(inner for module in modules for inner in module.modules())
                else:
                    parts += modules
        if covered:
            self._parts = parts
        return covered


def _modules(model: nn.Sequential) -> Iterator[nn.Module]:
    for module in model:
        if getattr(module, "changes_layout_alone", False):
            continue
        if type(module) is nn.Sequential and not has_hooks(module):
            yield from _modules(module)
        else:
            yield module


def _is_native(module: nn.Module, x: Any) -> bool:
    try:
        lower(module, x, part=True)
    except Unfit:
        return False
    return True


def _run(modules: Sequence[nn.Module], x: Tensor, *, splits_backward: bool) -> Callable[[Tensor], Tensor] | None:
    """Consecutive modules as one operator; None if none of them learns or it does not agree with them on ``x``."""
    if not any(p.requires_grad for module in modules for p in module.parameters()):
        return None
    sequence = nn.Sequential(*modules)
    try:
        run = Run(lower(sequence, x, part=True), splits_backward=splits_backward)
        if not run.agrees(sequence, x):
            return None
    except (Unfit, ValueError):
        return None
    shape = x.shape[1:]  # a chain is built for one shape of a sample
    return lambda inputs: run(inputs) if inputs.shape[1:] == shape else sequence(inputs.clone())


class Run:
    """A native chain as an operator of autograd.

    ``splits_backward``: backward runs twice with the same output gradient, first for the inputs and then for the
    parameters. A chain computes both at once, so the second pass returns what the first one has stored.
    """

    def __init__(self, lowered: Lowered, *, splits_backward: bool = False) -> None:
        self._lowered = lowered
        self.splits_backward = splits_backward
        parameters = {id(p): p for layer in lowered.layers for p in (layer.weight, layer.bias) if p is not None}
        self.parameters = list(parameters.values())
        self._free: list[_Program] = []

    def __call__(self, x: Tensor) -> Tensor:
        """The outputs; gradients flow to the inputs and to the parameters."""
        program = self.take()
        outputs: Tensor = _Operator.apply(self, program, x, *self.parameters)  # type: ignore[no-untyped-call]
        if not outputs.requires_grad:  # no backward follows
            self.give_back(program)
        return outputs.log_softmax(1) if self._lowered.logarithms else outputs

    def take(self) -> _Program:
        """A chain that is not in use; each is in use from its forward to its backward."""
        return self._free.pop() if self._free else _Program(self._lowered, self.parameters)

    def give_back(self, program: _Program) -> None:
        """Return a chain after its backward."""
        self._free.append(program)

    def agrees(self, sequence: nn.Module, x: Tensor) -> bool:
        """Whether outputs and gradients equal those of torch."""
        generator, results = torch.get_rng_state(), []
        for compute in (sequence, self):
            torch.set_rng_state(generator)
            inputs = x.clone().requires_grad_()
            with torch.enable_grad():
                y = compute(inputs.clone())  # the first module may overwrite its inputs, which a leaf forbids
                leaves = [inputs, *(p for p in self.parameters if p.requires_grad)]
                results.append([y.detach(), *torch.autograd.grad(y.square().sum(), leaves)])
        # The gradient of a bias before a normalisation is nothing but rounding.
        rounding = 1e-6 + 1e-5 * max(float(a.norm()) for a in results[0])
        return all(float((a - b).norm()) <= ALIKE * float(a.norm()) + rounding for a, b in zip(*results, strict=True))


class _Program:
    """A chain with its own memory for gradients."""

    def __init__(self, lowered: Lowered, parameters: Sequence[Tensor]) -> None:
        self.gradients = [torch.zeros_like(p) if p.requires_grad else None for p in parameters]
        by_id = {id(p): g for p, g in zip(parameters, self.gradients, strict=True) if g is not None}
        self.chain = Chain(lowered.layers, lowered.shape, by_id)
        self.outputs = lowered.outputs
        self.dropouts = [layer for layer in lowered.layers if layer.kind == "dropout"]


class _Operator(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, run: Run, program: _Program, x: Tensor, *parameters: Tensor) -> Tensor:
        x = x.contiguous()
        dropout_factors = draw_dropout(program.dropouts, len(x))
        y = x.new_empty(len(x), *program.outputs)
        program.chain.forward(x, y, addresses(dropout_factors))
        ctx.run, ctx.program, ctx.drawn = run, program, dropout_factors
        ctx.parameter_gradients = None
        ctx.save_for_backward(x)
        return y

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        if ctx.parameter_gradients is not None:  # by now the chain may hold another micro-batch
            return None, None, None, *ctx.parameter_gradients
        (x,), program = ctx.saved_tensors, ctx.program
        input_gradient = torch.empty_like(x) if ctx.needs_input_grad[2] else None
        program.chain.backward(x, gradients[0].contiguous(), input_gradient)
        parameter_gradients = [None if g is None else g.clone() for g in program.gradients]
        ctx.run.give_back(program)
        if ctx.run.splits_backward:
            ctx.parameter_gradients = parameter_gradients
        return None, None, input_gradient, *parameter_gradients

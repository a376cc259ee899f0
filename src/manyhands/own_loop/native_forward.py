"""The native engine in an own loop: a model that is a chain of native layers becomes one operator of autograd.

The loop may do anything between two calls, so each call first checks that the model is as it was when it was read: no
new hook, no other mode, option or memory. Otherwise it is read again, or torch computes it. Torch also computes
gradients of gradients, and a second backward pass through one forward pass.
"""

from __future__ import annotations

import copy
import dis
import inspect
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands.engines.lowering import check_modules, lower, restoring
from manyhands.engines.partly_native import Run
from manyhands.engines.torch_functions import Unfit
from manyhands.operators.chain import addresses, draw_dropout
from manyhands.operators.kernels import is_watched
from manyhands.operators.swapping import torch_class

#: A model that has changed this often is left to torch: reading it takes longer than a step.
MOST_READINGS = 8


class Snapshot:
    """Everything about a model that a native chain relies on."""

    def __init__(self, model: nn.Module) -> None:
        attributes = [vars(module) for module in model.modules()]
        self._globals = [name for kind in set(map(torch_class, model.modules())) for name in _globals_of(kind)]
        values = [*(x for of in attributes for x in of.values()), *(of[name] for of, name in self._globals)]
        settings = [vars(x) for x in values if hasattr(x, "__dict__") and not callable(x) and not _is_library(x)]
        self._live = [*attributes, *settings, *(x for x in values if isinstance(x, dict | list))]
        self._copies = [copy.copy(container) for container in self._live]
        self._tensors = [*model.parameters(), *model.buffers()]
        self._memory = [x.data for x in self._tensors]  # a chain knows only addresses, so these must stay valid
        self._facts = self._current_facts()

    def _current_facts(self) -> list[Any]:
        return [(x.data_ptr(), x.requires_grad) for x in self._tensors] + [of.get(name) for of, name in self._globals]

    def holds(self) -> bool:
        """Whether the model is unchanged."""
        try:
            return self._live == self._copies and self._facts == self._current_facts()
        except (RuntimeError, ValueError):  # another tensor or array stands in the place of one
            return False


def _globals_of(kind: type[nn.Module]) -> list[tuple[dict[str, Any], str]]:
    """The global variables that the user's forward reads, such as a dropout rate, each with its namespace."""
    forward = inspect.unwrap(kind.forward)
    if kind.__module__.startswith("torch.") or not inspect.isfunction(forward):
        return []
    return [
        (forward.__globals__, i.argval)
        for i in dis.get_instructions(forward)
        if i.opname == "LOAD_GLOBAL" and i.argval in forward.__globals__
    ]


def _is_library(x: object) -> bool:
    return inspect.ismodule(x) and x.__name__.partition(".")[0] in ("torch", "numpy", "math")


class NativeForward:
    """Computes the training forward passes of ``model`` natively where it can; ``refused`` is told why it cannot."""

    def __init__(self, model: nn.Module, refused: Callable[[str], None]) -> None:
        self._model, self._refused = model, refused
        self._reading: _Reading | None = None
        self._readings = 0

    def __call__(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """The model's outputs; ``call`` lets torch compute them."""
        if self._readings > MOST_READINGS or kwargs or len(args) != 1 or not self._is_plain(x := args[0]):
            return call(*args, **kwargs)
        reading = self._reading
        if reading is None or reading.shape != x.shape[1:] or not reading.snapshot.holds():
            self._readings += 1
            try:
                reading = self._reading = _Reading(self._model, x)
            except Exception as e:  # torch will raise what is the model's own error
                self._readings = MOST_READINGS + 1
                self._refused(str(e))
                return call(x)
        outputs = _Operator.apply(reading, x, *reading.run.parameters)  # type: ignore[no-untyped-call]
        return F.log_softmax(outputs, 1) if reading.logarithms else outputs

    def _is_plain(self, x: Any) -> bool:
        """Whether this is an ordinary training pass over a float32 batch."""
        if type(x) is not Tensor or x.dtype is not torch.float32 or not x.is_cpu or x.layout is not torch.strided:
            return False
        watched = (
            torch.is_autocast_enabled("cpu")
            or is_watched()
            or torch._C._autograd._top_saved_tensors_default_hooks(True) is not None
            or nn.modules.module._has_any_global_hook()  # type: ignore[no-untyped-call]
        )
        return self._model.training and torch.is_grad_enabled() and x.dim() > 1 and len(x) > 1 and not watched


class _Reading:
    """A model's native chain for samples like ``x``, checked against torch. Raises `Unfit`."""

    def __init__(self, model: nn.Module, x: Tensor) -> None:
        check_modules(model)
        # A copy with the same tensors shows what a forward pass does beside computing, and leaves the model alone.
        self.twin = copy.deepcopy(model, {id(t): t for t in (*model.parameters(), *model.buffers())})
        before = Snapshot(self.twin)
        # Noise, because real images have even areas, where pooling may rightly send a gradient to any pixel.
        samples = torch.randn(8, *x.shape[1:], dtype=x.dtype, generator=torch.Generator().manual_seed(0))
        lowered = lower(self.twin, samples)
        if not before.holds():
            raise Unfit("its forward pass keeps values in the model")
        self.shape, self.logarithms, self.run = x.shape[1:], lowered.logarithms, Run(lowered)
        with restoring(self.twin):
            if not self.run.agrees(self.twin, samples):
                raise Unfit("its native gradients differ from torch's")
        self.snapshot = Snapshot(model)


class _Operator(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, reading: _Reading, x: Tensor, *parameters: Tensor) -> Tensor:
        program, inputs = reading.run.take(), x.contiguous()
        generator = torch.get_rng_state() if program.dropouts else None
        dropout_factors = draw_dropout(program.dropouts, len(x))
        outputs = x.new_empty(len(x), *program.outputs)
        program.chain.forward(inputs, outputs, addresses(dropout_factors))
        ctx.reading, ctx.program, ctx.kept = reading, program, (generator, dropout_factors)
        ctx.save_for_backward(x, *parameters)  # so that torch notices if the loop changes them too early
        return outputs

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        reading, program, x = ctx.reading, ctx.program, ctx.saved_tensors[0]
        if program is None or torch.is_grad_enabled():
            return None, *_by_torch(reading, x, gradients[0], ctx.needs_input_grad[1:], ctx.kept[0])
        x, ctx.program = x.contiguous(), None
        of_inputs = torch.empty_like(x) if ctx.needs_input_grad[1] else None
        program.chain.backward(x, gradients[0].contiguous(), of_inputs)
        of_parameters = [None if g is None else g.clone() for g in program.gradients]
        reading.run.give_back(program)
        return None, of_inputs, *of_parameters


def _by_torch(
    reading: _Reading, x: Tensor, gradient: Tensor, wanted: tuple[bool, ...], generator: Tensor | None
) -> list[Tensor | None]:
    """The operator's gradients from a forward pass that torch repeats, so that they can be differentiated again.

    The model may end with a log-softmax that the operator lacks. The gradient has passed through that already, so its
    rows add up to 0, and a second pass through it changes nothing.
    """
    again = torch.is_grad_enabled()
    names = {id(p): name for name, p in reading.twin.named_parameters()}
    with restoring(reading.twin), torch.enable_grad():
        if generator is not None:
            torch.set_rng_state(generator)
        # Aliases, because x may itself depend on the parameters.
        aliases = [t.view_as(t) for t in (x, *reading.run.parameters)]
        named = {names[id(p)]: alias for p, alias in zip(reading.run.parameters, aliases[1:], strict=True)}
        outputs = torch.func.functional_call(reading.twin, named, aliases[0].clone())
        leaves = [alias for alias, is_wanted in zip(aliases, wanted, strict=True) if is_wanted]
        results = iter(torch.autograd.grad(outputs, leaves, gradient, create_graph=again))
    return [next(results) if is_wanted else None for is_wanted in wanted]

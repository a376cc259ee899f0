"""Drop-in `LSTM`, `GRU` and `RNN`, with a choice of algorithms and an optional memory budget.

    fused       Layer by layer: one product a step for all gates, with weights transposed beforehand.
    wavefront   The same, with the layers on different cores. It needs two layers or more, in one direction.
    triton      On a GPU, and only if asked for. It takes neither packed sequences nor a budget.

All equal torch up to rounding; torch computes an LSTM with ``proj_size``. The formulas are in `stack`, the use of
threads in `fused` (Appleyard et al. 2016), and what a budget counts in `budget` (Gruslys et al. 2016).

    lstm = LSTM(128, 128, 2, memory="10MB")
    plan = lstm.plan(x)
    lstm(x)[0].sum().backward()
    assert lstm.usage.peak_B == plan.peak_B <= 10_000_000
"""

from collections.abc import Sequence
from fractions import Fraction
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.registry import Reference
from manyhands._internal.torch_compat.contexts import (
    is_any_autocast_enabled,
    is_in_forward_ad,
    is_in_transform,
    is_jit_tracing,
)
from manyhands.engine.kernels.bindings.kernels import is_torch_tracing
from manyhands.engine.operators.gpu import recurrent as gpu
from manyhands.engine.operators.operator import AUTO, TORCH, Operator, can_replace_torch
from manyhands.engine.operators.recurrence.arguments import RecurrentArguments, infer_stack_shape
from manyhands.engine.operators.recurrence.budget import (
    BudgetUsage,
    RecomputationPlan,
    RecurrentFootprint,
    SweepMethod,
    fit_to_budget,
    parse_memory_budget,
)
from manyhands.engine.operators.recurrence.rule import choose_native_algorithm, is_native_faster
from manyhands.engine.operators.recurrence.stack import GATES, StackShape
from manyhands.engine.operators.recurrence.through_time import hide_from_compiler, needs_gradients, run_through_time
from manyhands.errors import BadInput


class Recurrent(Operator, nn.RNNBase):
    """Base of `LSTM`, `GRU` and `RNN`. ``memory`` limits backpropagation; a call without gradients stores nothing."""

    paper = Reference(
        "Appleyard, Kočiský & Blunsom",
        "Optimizing performance of recurrent neural networks on GPUs",
        2016,
        "arXiv:1604.01946",
        survey="IV",
    )
    algorithms = ("fused", "wavefront", "triton")

    #: The budget, and this module's share of it. `recurrent` sets both.
    memory_B: int | None = None
    memory_share = Fraction(1)
    #: What the latest call under a budget has taken.
    usage: BudgetUsage | None = None

    def __init__(self, *args: Any, memory: str | float | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if memory is not None:
            recurrent(self, memory=memory)

    def forward(self, input: Any, hx: Any = None) -> Any:
        """Run the layers, with the same arguments and results as torch's module."""
        if self.memory_B is not None:
            return self._forward_budgeted(input, hx)
        return super().forward(input, hx) if torch.compiler.is_compiling() else self._forward_unbudgeted(input, hx)

    def plan(self, *inputs: Any) -> RecomputationPlan:
        """Predict the recomputation and peak memory of a forward and backward pass on ``inputs``, without running it.

        Without a budget, the values are for keeping everything; torch's own kernels may then take more.
        """
        arguments = self._get_sweep_arguments(*inputs)
        if arguments is None:
            raise BadInput(
                f"The memory of this call of {self} cannot be planned. That needs a dense floating-point sequence "
                f"with {self.input_size} features that is not empty, states that fit it (an LSTM's as a tuple), the "
                "parameters' dtype and device, and no proj_size."
            )
        with torch.enable_grad():
            algorithm = self.choose_algorithm(*inputs)
        method = (
            SweepMethod(TORCH, 1) if algorithm in (TORCH, "triton") else SweepMethod(algorithm, torch.get_num_threads())
        )
        methods = method.list_thread_fallbacks()
        if self.algorithm == AUTO and algorithm != TORCH:  # the kernels hold copies of the weights, torch none
            methods.append(SweepMethod(TORCH, 1))
        return fit_to_budget(arguments.stack, methods, arguments.weights[0].itemsize, self.memory_B, self.memory_share)

    def supports(self, algorithm: str, *inputs: Any) -> bool:
        arguments = None if is_torch_tracing() else RecurrentArguments.from_call(self, *inputs)
        return arguments is not None and self._supports(algorithm, arguments)

    def _supports(self, algorithm: str, arguments: RecurrentArguments) -> bool:
        if algorithm == "triton":
            return self.memory_B is None and not arguments.stack.packed and gpu.supports_tensors(*arguments.tensors)
        if algorithm == "wavefront" and (self.bidirectional or self.num_layers == 1):
            return False
        # The kernels would copy scattered weights, which a plan does not count.
        return can_replace_torch(*arguments.tensors) and all(weight.is_contiguous() for weight in arguments.weights)

    def workspace_B(self, algorithm: str, *inputs: Any) -> int:
        stack = infer_stack_shape(self, inputs[0])
        assert stack is not None
        if algorithm == "triton":
            return _estimate_triton_B(stack)
        method = SweepMethod(algorithm, torch.get_num_threads())
        if not torch.is_grad_enabled():
            return RecurrentFootprint(stack, method, 4).inference_B()
        try:
            return fit_to_budget(stack, method.list_thread_fallbacks(), 4, self.memory_B, self.memory_share).peak_B
        except BadInput:  # another algorithm may fit the budget; this is what this one would need
            return RecurrentFootprint(stack, method, 4).peak_B(1, recomputes=True)

    def suggest_algorithm(self, *inputs: Any) -> str:
        stack = None if is_torch_tracing() else infer_stack_shape(self, inputs[0])
        if stack is None:
            return TORCH
        # Under a budget the alternative is torch step by step, not its fused kernels.
        is_budgeted = self.memory_B is not None and torch.is_grad_enabled()
        if is_budgeted or is_native_faster(stack, backward=torch.is_grad_enabled()):
            return choose_native_algorithm(stack, torch.get_num_threads())
        return TORCH

    def extra_repr(self) -> str:
        budget = "" if self.memory_B is None else f", memory={int(self.memory_B * self.memory_share)}"
        return super().extra_repr() + budget

    @hide_from_compiler
    def _forward_unbudgeted(self, sequence: Any, hx: Any) -> Any:
        # As `choose_algorithm`, but reading the arguments once.
        algorithm = self.suggest_algorithm(sequence, hx) if self.algorithm == AUTO else self.algorithm
        arguments = (
            None if algorithm == TORCH or is_torch_tracing() else RecurrentArguments.from_call(self, sequence, hx)
        )
        if arguments is None or not self._supports(algorithm, arguments):
            return super().forward(sequence, hx)
        if algorithm == "triton":
            return arguments.pack_result(*_run_triton(arguments.stack, *arguments.get_operands()))
        method = SweepMethod(algorithm, torch.get_num_threads())
        return arguments.pack_result(*run_through_time(arguments.stack, *arguments.get_operands(), method=method))

    @hide_from_compiler
    def _forward_budgeted(self, sequence: Any, hx: Any) -> Any:
        # Reentrant checkpointing runs without gradients first, and dropout must draw the same masks both times.
        drops = self.training and self.dropout > 0
        # To the compiler of torch 2.16, no attribute of a recurrent module is None, so it sends all calls here.
        if self.memory_B is None or not (torch.is_grad_enabled() or drops):
            return self._forward_unbudgeted(sequence, hx)
        is_traced = is_jit_tracing() or torch.compiler.is_exporting()
        if is_traced or is_in_transform() or is_in_forward_ad():
            raise BadInput(
                f"{self} was called under torch.func, forward-mode AD, torch.export or torch.jit.trace, where its "
                "memory budget cannot hold. Lift it with recurrent(model, memory=None)."
            )
        arguments = self._get_sweep_arguments(sequence, hx)
        if arguments is None:
            result = super().forward(sequence, hx)  # torch reports wrong arguments; `plan` rejects the others
            if result[0].data.numel() == 0:
                return result
        elif not (needs_gradients(arguments.tensors) or drops):
            return self._forward_unbudgeted(sequence, hx)
        plan = self.plan(sequence, hx)
        assert arguments is not None
        usage = self.usage = BudgetUsage(plan.reserved_B)
        operands = arguments.get_operands()
        return arguments.pack_result(
            *run_through_time(arguments.stack, *operands, method=plan.method, schedule=plan.schedule, usage=usage)
        )

    def _get_sweep_arguments(self, *inputs: Any) -> RecurrentArguments | None:
        """Return the call's arguments if a `RecurrentSweep` supports them, else None.

        Under autocast, a sweep computes in the dtype of the parameters.
        """
        arguments = RecurrentArguments.from_call(self, *inputs)
        if arguments is None:
            return None
        tensors = arguments.tensors
        dtypes = {x.dtype for x in (arguments.weights if is_any_autocast_enabled() else tensors)}
        is_dense = all(x.is_floating_point() and x.layout is torch.strided for x in tensors)
        return arguments if is_dense and len(dtypes) == len({x.device for x in tensors}) == 1 else None


class LSTM(Recurrent, nn.LSTM):
    """Long short-term memory: fused, as a wavefront over cores, or within a memory budget."""

    replaces = nn.LSTM


class GRU(Recurrent, nn.GRU):
    """Gated recurrent units: fused, as a wavefront over cores, or within a memory budget."""

    replaces = nn.GRU


class RNN(Recurrent, nn.RNN):
    """Plain recurrent layers with tanh or ReLU: fused, as a wavefront over cores, or within a memory budget."""

    replaces = nn.RNN


def recurrent[Model: nn.Module](model: Model, memory: str | float | None) -> Model:
    """Make a model's LSTM, GRU and RNN modules backpropagate within ``memory`` together, in place. None lifts it.

    They share the budget in proportion to their gates. For another division, call this on each of them. The budget
    covers saved activations and workspace, not inputs, outputs, parameters or their gradients. It also holds, slowly,
    where torch computes. ``proj_size``, double backward and tracing are rejected.
    """
    memory_B = None if memory is None else parse_memory_budget(memory)
    if not isinstance(model, nn.Module):
        raise BadInput(f"recurrent() got a {type(model).__name__}. It takes a module: recurrent(model, memory='64MB').")
    operators: dict[type, type] = {kind.replaces: kind for kind in (LSTM, GRU, RNN)}
    wanted = Recurrent if memory is None else nn.RNNBase
    modules: dict[str, Any] = {name: module for name, module in model.named_modules() if isinstance(module, wanted)}
    if memory is not None:
        asked = f"memory={memory!r} was asked for {type(model).__name__}"
        if not modules:
            raise BadInput(f"{asked}, which has no nn.LSTM, nn.GRU or nn.RNN. A budget applies only to those.")
        for name, module in modules.items():
            if module.proj_size:
                raise BadInput(f"{asked}, but {name or 'it'} has a proj_size. A budget needs proj_size=0.")
            if not isinstance(module, Recurrent) and type(module) not in operators:
                raise BadInput(
                    f"{asked}, but {name or 'it'} is a {type(module).__name__}, whose own behavior would be lost. "
                    "Derive that class from the LSTM, GRU or RNN of manyhands.operators."
                )
    gates = [GATES[m.mode] * m.hidden_size * m.num_layers * (1 + m.bidirectional) for m in modules.values()]
    for module, own in zip(modules.values(), gates, strict=True):
        module.__class__ = operators.get(type(module), type(module))
        module.memory_B, module.memory_share, module.usage = memory_B, Fraction(own, sum(gates)), None
    return model


vars(recurrent)["paper"] = Reference(
    "Gruslys et al.", "Memory-Efficient Backpropagation Through Time", 2016, "arXiv:1606.03401", survey="IV"
)


def _run_triton(stack: StackShape, x: Tensor, initial: Sequence[Tensor], weights: Sequence[Tensor]) -> list[Tensor]:
    initial, finals = initial or stack.make_zero_states(x), []
    for layer in range(stack.layers):
        if layer and stack.dropout:
            x = torch.dropout(x, stack.dropout, True)
        halves = []
        for reverse in range(stack.directions):
            index = layer * stack.directions + reverse
            w_ih, w_hh, *biases = weights[index * stack.per_layer : (index + 1) * stack.per_layer]
            b_ih, b_hh = biases or (None, None)
            h, c = initial[0][index], initial[1][index] if stack.states == 2 else None
            y, h, c = gpu.run_layer(stack.mode, x.flip(0) if reverse else x, h, c, w_ih, w_hh, b_ih, b_hh)
            halves.append(y.flip(0) if reverse else y)
            finals.append([h] if c is None else [h, c])
        x = halves[0] if stack.directions == 1 else torch.cat(halves, 2)
    return [x, *map(torch.stack, zip(*finals, strict=True))]


def _estimate_triton_B(stack: StackShape) -> int:
    """Bound the workspace: each layer's gates, states, output, mask and input, and two more such sets in use."""
    row = (GATES[stack.mode] + 5) * stack.hidden + max(stack.inputs, stack.input_width(1))
    sets = 2 + (stack.layers * stack.directions if torch.is_grad_enabled() else 0)
    return 4 * (sets * (stack.steps + 1) * stack.batch * row + GATES[stack.mode] * stack.hidden**2)

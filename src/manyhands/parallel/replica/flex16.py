"""Simulates training in flex16+5 on float32: a tensor has 16-bit mantissas and one exponent (Köster et al. 2017).

These tensors are rounded:

    weights        in place, at the start of a step; a change by an update of less than κ/2 is lost
    activations    outputs of every module without children, in training
    gradients      with respect to these activations and to parameters (in each backward pass, before they add up)

Each of these tensors has its own exponent, which Autoflex predicts from the maxima of its last writes. Rule and
rounding are those of the compressor `flexpoint`, whose payload is what such hardware would store. Sums inside an
operation, optimizer state, sums over workers and evaluations stay in float32. Values that are not finite are kept.

Guarantee: |x − rounded x| ≤ κ/2 without overflow. Workers that step together hold the same weights, so they round them
alike. The histories are saved in checkpoints, so a resume is exact.

U. Köster et al. (2017), Flexpoint: an adaptive numerical format for efficient training of deep neural networks,
arXiv:1711.02213, sections 3 and 4.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.communication.autograd_collectives import apply_conjugate
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.flexpoint import Flexpoint
from manyhands.parallel.interfaces import is_finite


class Flex16:
    """Simulates Flexpoint training by rounding weights, activations and gradients; keeps each tensor's
    exponent state.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._scheme = Flexpoint()
        self._states: dict[str, CompressorState] = {}

    @property
    def overflows(self) -> int:
        """The number of tensor roundings so far in which a value exceeded the Flexpoint range and was clipped."""
        return sum(int(state.numbers["overflows"]) for state in self._states.values())

    def round_tensor(self, name: str, x: Tensor) -> Tensor:
        """Return a copy of ``x`` rounded with the exponent of the tensor ``name``, and update that exponent."""
        if not x.numel() or not is_finite(x):
            return x.clone()
        values = x.detach().to("cpu", torch.float64 if x.dtype == torch.float64 else torch.float32).reshape(-1)
        state = self._state(name, VectorLayout(((values.numel(),),), values.dtype))
        return self._scheme.decode(self._scheme.encode(values, state), state).view(x.shape).to(x)

    def _state(self, name: str, layout: VectorLayout) -> CompressorState:
        if name not in self._states:
            self._states[name] = self._scheme.start(layout)
        state = self._states[name]
        state.layout = layout  # the size of activations depends on the batch
        return state

    @contextmanager
    def round_during_step(self) -> Iterator[None]:
        """Round the weights now, and activations and gradients as long as the context is open."""
        with ExitStack() as hooks:
            with torch.no_grad():
                for name, p in self._model.named_parameters():
                    p.copy_(self.round_tensor(name, p))
                    if p.requires_grad:
                        hooks.push(p.register_hook(partial(self.round_tensor, f"gradient of {name}")))  # type: ignore[no-untyped-call]
            for name, module in self._model.named_modules():
                if not any(True for _ in module.children()):
                    hooks.push(module.register_forward_hook(partial(self._round_output, f"output of {name}")))
            yield

    def _round_output(self, name: str, module: nn.Module, inputs: Any, output: Any) -> Any:
        """Round a module's output now, and its gradient in the backward pass; a forward hook."""
        if isinstance(output, tuple):
            return tuple(self._round_output(f"{name}.{i}", module, inputs, x) for i, x in enumerate(output))
        if isinstance(output, Tensor) and output.is_floating_point():
            return apply_conjugate(
                output, partial(self.round_tensor, name), partial(self.round_tensor, f"gradient of {name}")
            )
        return output

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the exponent predictor (Autoflex) for every rounded tensor."""
        return {name: state.state_dict() for name, state in self._states.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore every tensor's exponent predictor from the result of `state_dict`."""
        self._states.clear()
        for name, saved in state.items():
            self._state(name, VectorLayout(((1,),))).load_state_dict(saved)

"""Records the attributes that a forward pass changes, and saves the random generator of a stage's device."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.tensors import tensor_version


@contextlib.contextmanager
def record_attribute_changes(model: nn.Module) -> Iterator[dict[tuple[str, str], Any]]:
    """Yield a dict that on exit has the numbers and tensors that have changed among the modules' plain attributes.

    Its keys are the module's name and the attribute's.
    """

    def list_attributes() -> dict[tuple[str, str], Any]:
        items = (((path, name), x) for path, module in model.named_modules() for name, x in vars(module).items())
        return {key: x for key, x in items if isinstance(x, int | float | np.number | Tensor)}

    def identify(x: Any) -> Any:
        return (id(x), x.is_inference() or tensor_version(x)) if isinstance(x, Tensor) else repr(x)

    before = list_attributes()  # keeps the tensors alive, so that their ids stay unique
    identities = {key: identify(x) for key, x in before.items()}
    changes: dict[tuple[str, str], Any] = {}
    yield changes
    changes |= {key: x for key, x in list_attributes().items() if identify(x) != identities.get(key)}


def find_cuda_devices(tree: Any) -> list[int]:
    """Return the sorted indices of the CUDA devices that hold the tensors of a pytree."""
    return sorted({x.get_device() for x in list_tensors(tree) if x.device.type == "cuda"})


def get_generator_state(inputs: Any) -> Tensor:
    """Return the state of the random generator of the device that holds the tensors in ``inputs``."""
    devices = find_cuda_devices(inputs)
    return torch.cuda.get_rng_state(devices[0]) if devices else torch.get_rng_state()


def set_generator_state(state: Tensor, inputs: Any) -> None:
    """Restore the random generator of the inputs' device to a state that `get_generator_state` returned."""
    devices = find_cuda_devices(inputs)
    if devices:
        torch.cuda.set_rng_state(state, devices[0])
    else:
        torch.set_rng_state(state)

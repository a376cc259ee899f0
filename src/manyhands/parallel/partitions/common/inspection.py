"""Helpers for inspecting a model, the state that its forward changes, and its inputs and outputs."""

import contextlib
import itertools
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.modes import EagerDispatchMode
from manyhands._internal.torch_compat.modules import BatchNormBase
from manyhands._internal.torch_compat.operators import returns_views, written_arguments
from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands._internal.torch_compat.trees import tree_leaves, tree_map_only

#: The packages that define the modules which a partition puts into a model.
PARTITIONED_LAYER_PACKAGES = (
    "manyhands.parallel.partitions.",
    "manyhands.parallel.replica.",
    "manyhands.research.literature.",
)
_PROPERTIES = {"device": torch.device("cpu"), "is_meta": False, "is_cpu": True}
#: The methods that return a tensor's elements to Python.
VALUE_READS = frozenset(("item", "tolist", "numpy", "__bool__", "__int__", "__float__", "__index__"))


def find_batch_norms(model: nn.Module) -> nn.ModuleList:
    """Return the model's BatchNorm modules, which cannot train on a single sample because it has no variance."""
    return nn.ModuleList(m for m in model.modules() if isinstance(m, BatchNormBase))


def get_parameter_names(model: nn.Module) -> dict[int, list[str]]:
    """Map each parameter's id to its names; a parameter that modules share has several."""
    names: dict[int, list[str]] = {}
    for name, p in model.named_parameters(remove_duplicate=False):
        names.setdefault(id(p), []).append(name)
    return names


def get_path_prefixes(path: str) -> list[str]:
    """Return ``a``, ``a.b`` and ``a.b.c`` for the path ``a.b.c``."""
    return list(itertools.accumulate(path.split("."), lambda parent, name: f"{parent}.{name}"))


# -- shapes only -------------------------------------------------------------------------------------------------------
# Runs a model whose parameters are on the meta device on real inputs, to learn its shapes and data flow.
#
# Whatever depends only on the inputs is really computed, so code may branch on a mask. Whatever depends on a parameter
# is a meta tensor that claims to be on the CPU, and reads as zeros.


def has_meta_parameters(model: nn.Module) -> bool:
    """Return whether some parameter of ``model`` has no values."""
    return any(p.is_meta for p in model.parameters())


@contextlib.contextmanager
def allow_meta_parameters(model: nn.Module) -> Iterator[None]:
    """Let ``model`` run on real inputs inside the block, even if its parameters are on the meta device."""
    if not has_meta_parameters(model):
        yield
        return
    with _MetaPromotion(), _ShapeCache():
        yield


class _MetaPromotion(TorchFunctionMode):
    """Moves all operands of a function to the meta device if one is there."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not any(type(x) in (Tensor, nn.Parameter) and x.is_meta for x in tree_leaves((args, kwargs))):
            return func(*args, **kwargs)
        name = get_function_name(func)
        if name in _PROPERTIES:
            return _PROPERTIES[name]
        if name in VALUE_READS:
            return func(torch.zeros(args[0].shape, dtype=args[0].dtype), *args[1:], **kwargs)
        if name == "cpu":
            return args[0]
        if name == "to":
            args = tuple("meta" if isinstance(x, str | torch.device) else x for x in args)
        if "device" in kwargs:
            kwargs = {**kwargs, "device": "meta"}
        args, kwargs = tree_map_only(Tensor, lambda x: x if x.is_meta else x.to("meta"), (args, kwargs))
        return func(*args, **kwargs)


class _ShapeCache(EagerDispatchMode):
    """Remembers the shapes of results on the meta device, whose kernels are slow Python, for the next equal block."""

    def __init__(self) -> None:
        super().__init__()
        self._results: dict[Any, Tensor] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        leaves = tree_leaves((args, kwargs))
        tensors = [x for x in leaves if isinstance(x, Tensor)]
        is_pure = not returns_views(func) and not written_arguments(func, args, kwargs)
        if not (is_pure and tensors and all(x.is_meta for x in tensors)):
            return func(*args, **kwargs)
        operands = tree_map_only(Tensor, lambda x: (x.shape, x.stride(), x.dtype), (args, kwargs))
        key = func, repr(operands)
        if (known := self._results.get(key)) is not None:
            return torch.empty_strided(known.shape, known.stride(), dtype=known.dtype, device="meta")
        result = func(*args, **kwargs)
        if isinstance(result, Tensor) and result.is_meta:
            self._results[key] = torch.empty_strided(result.shape, result.stride(), dtype=result.dtype, device="meta")
        return result


# -- state guard -------------------------------------------------------------------------------------------------------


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

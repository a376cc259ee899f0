"""Detects why a model cannot be captured in a CUDA graph, before a capture is attempted.

A replay repeats kernels and no Python. CUDA itself rejects a pass in which the host waits for the GPU. It does not
notice one that draws random numbers on the host or counts its calls; a replay of that would be wrong without an error.
State outside the attributes of the modules and the loss, such as a global counter, is not seen here either. So this
engine computes a user's own forward only if a plan names it.
"""

import contextlib
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.autograd import gradient_hooks
from manyhands._internal.torch_compat.modes import TorchDispatchMode
from manyhands._internal.torch_compat.modules import BUFFER_TABLE, has_call_hooks, own_buffers
from manyhands._internal.torch_compat.trees import tree_leaves
from manyhands.engine.engine import ForwardWithLoss
from manyhands.engine.operators.common.user_code import find_user_method
from manyhands.tasks.data.loaders import random_state
from manyhands.tasks.models.losses import UserLoss

#: Functions that give a tensor's values to the host, or whose result's shape depends on the values.
_HOST_READ_FUNCTIONS = frozenset({
    "item", "tolist", "numpy", "cpu", "equal", "allclose", "is_nonzero", "__bool__", "__int__", "__float__",
    "__index__", "__array__", "__contains__", "nonzero", "argwhere", "masked_select", "unique", "unique_consecutive",
    "bincount",
})  # fmt: skip
_INDEXING_METHODS = frozenset({"__getitem__", "__setitem__"})
_HOST_RNG_PROBLEM = "the forward pass draws random numbers on the host, which a CUDA graph would draw only once"
#: Forward and backward are two graphs. A generator state that one saves means nothing in the other, so a checkpoint
#: would recompute other dropout masks.
_SAVED_TENSOR_HOOKS_PROBLEM = (
    "it uses activation checkpointing or other hooks on saved tensors, whose backward cannot be captured"
)


@contextlib.contextmanager
def preserve_model_and_rng(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Restore all random generators and the modules' parameters, buffers and attributes on exit.

    A capture cannot use a probe, because the graph keeps the addresses of the tensors that it ran on.
    """
    generators = random_state.capture(str(device), own_process=True)
    tables = [(table, dict(table)) for module in model.modules() for table in (vars(module), own_buffers(module))]
    may_edit = any(map(find_user_method, model.modules()))  # a user's forward may clip or mask its weights
    tensors = [(x, x.detach().clone()) for x in (*model.buffers(), *(model.parameters() if may_edit else ()))]
    try:
        yield
    finally:
        random_state.restore(generators, str(device), own_process=True)
        for tensor, value in tensors:
            tensor.data.copy_(value)
        for table, before in tables:
            table.update(before)


def find_model_problem(model: nn.Module) -> str:
    """Return why a module cannot be captured in a CUDA graph, without running the model; empty if nothing is found."""
    for module in model.modules():
        name = type(module).__name__
        if isinstance(module, nn.SyncBatchNorm):
            return f"{name} communicates, which a CUDA graph of one worker cannot"
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and (module.sparse or module.max_norm is not None):
            return f"{name} with sparse or max_norm works on a varying number of rows; a CUDA graph has fixed shapes"
        if isinstance(module, nn.RNNBase) and module.dropout and module.num_layers > 1:
            # cuDNN replaces that buffer in the first eager call after the generator's state was set (RNN.cpp).
            return f"{name} with dropout keeps its random state in a buffer that cuDNN may free while a graph uses it"
        if has_call_hooks(module) or any(gradient_hooks(p) for p in module.parameters(recurse=False)):
            return f"{name} has hooks, which a CUDA graph would not call"
    return ""


def find_forward_problem(forward: ForwardWithLoss, batch: tuple[Any, Any], model: nn.Module, loss: Any) -> str:
    """Run a forward pass on the CPU or a GPU; return why a CUDA graph replay would differ, or an empty string."""
    if isinstance(loss, UserLoss):
        loss.stop_reading_labels()
        loss = loss.loss
    holders = [*model.modules(), *(loss.modules() if isinstance(loss, nn.Module) else [loss])]
    before = [_flatten_attributes(holder) for holder in holders]
    generators = _get_host_rng_states(before)
    modules = [holder for holder in holders if isinstance(holder, nn.Module)]
    tensors = [x for module in modules for x in (*module.parameters(recurse=False), *module.buffers(recurse=False))]
    watch = _HostAccessDetector([*tree_leaves(batch), *tensors])
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks(_SAVED_TENSOR_HOOKS_PROBLEM), watch:
            result = forward(*batch)
    except RuntimeError as e:
        if _SAVED_TENSOR_HOOKS_PROBLEM in str(e):
            return _SAVED_TENSOR_HOOKS_PROBLEM
        raise
    if watch.problem:
        return watch.problem
    if _get_host_rng_states(before) != generators:
        return _HOST_RNG_PROBLEM
    for holder, old in zip(holders, before, strict=True):
        for name, value in _flatten_attributes(holder).items():
            if not _are_same_values(value, old.get(name, [])):
                return f"{type(holder).__name__} sets its attribute {name} in every pass, which a CUDA graph would not"
    if _has_reentrant_checkpoint(tree_leaves(result)[0]):
        return "it has a checkpoint with use_reentrant=True, whose gradients cannot be captured"
    return ""


def _flatten_attributes(holder: Any) -> dict[str, list[Any]]:
    attributes = {**getattr(holder, "__dict__", {}), **getattr(holder, BUFFER_TABLE, {})}
    return {name: tree_leaves(value) for name, value in attributes.items() if name != BUFFER_TABLE}


def _are_same_values(new: list[Any], old: list[Any]) -> bool:
    return len(new) == len(old) and all(
        a is b or (isinstance(a, int | float | str | torch.Size | torch.device) and type(a) is type(b) and a == b)
        for a, b in zip(new, old, strict=True)
    )


def _get_host_rng_states(attributes: list[dict[str, list[Any]]]) -> str:
    """Return the states of Python's and NumPy's generators, and of those among ``attributes``, in a comparable form."""
    states: list[Any] = [*random_state.get_states()[1:]]
    for value in tree_leaves(attributes):
        if isinstance(value, random.SystemRandom):
            continue
        if isinstance(value, random.Random):
            states.append(value.getstate())
        elif isinstance(value, np.random.Generator):
            states.append(value.bit_generator.state)
        elif isinstance(value, np.random.RandomState):
            states.append(value.get_state())
    return repr(states)


def _has_reentrant_checkpoint(value: Tensor) -> bool:
    pending = [value.grad_fn]
    nodes = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            pending.extend(following for following, _ in node.next_functions)
    return any(node.name() == "CheckpointFunctionBackward" for node in nodes)


class _HostAccessDetector(TorchFunctionMode):
    """Tracks the tensors that are on the GPU, or would be in a run, and finds the first call that uses the host."""

    def __init__(self, on_gpu: list[Any]) -> None:
        super().__init__()
        self.problem = ""
        self._on_gpu = WeakIdKeyDictionary({x: True for x in on_gpu if isinstance(x, Tensor)})

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        generator = torch.get_rng_state()
        with _ValueReadDetector() as reads:  # type: ignore[no-untyped-call]
            result = func(*args, **kwargs)
        operands = list_tensors((args, kwargs))
        results = list_tensors(result)
        has_device_argument = any(isinstance(x, torch.device) for x in (*args, *kwargs.values()))
        problem = ""
        if has_device_argument or any(map(self._is_on_gpu, (*operands, *results))):
            # Only on the CPU does one_hot read its labels although it is given the number of classes.
            has_classes = name == "one_hot" and kwargs.get("num_classes", args[1] if args[1:] else -1) != -1
            masks = name == "__getitem__" and any(x.dtype == torch.bool for x in operands[1:])
            uploads = name in ("to", "cuda", "type_as") and operands[0].is_cpu and results[0].is_cuda
            if name in _HOST_READ_FUNCTIONS or masks or (reads.found and not has_classes):
                how = "indexing by a mask" if masks else name.strip("_")
                problem = f"the forward pass reads a tensor's values on the host ({how}), which a CUDA graph cannot"
            elif uploads or name == "new_tensor" or (name in ("tensor", "as_tensor") and not operands):
                problem = f"the forward pass copies values to the GPU ({name}), which a CUDA graph cannot"
            elif name in _INDEXING_METHODS and self._has_host_index(args[1]):
                problem = "the forward pass indexes by a list or a tensor on the host, which a CUDA graph cannot"
            elif name == "copy_" and not all(map(self._is_on_gpu, operands)):
                problem = "the forward pass copies values to or from the GPU (copy_), which a CUDA graph cannot"
            for x in results:
                self._on_gpu[x] = True
        elif kwargs.get("generator") is not None or not torch.equal(generator, torch.get_rng_state()):
            problem = _HOST_RNG_PROBLEM
        self.problem = self.problem or problem
        return result

    def _is_on_gpu(self, x: Tensor) -> bool:
        return x.is_cuda or x in self._on_gpu

    def _has_host_index(self, index: Any) -> bool:
        """Return whether torch has to copy a part of ``index`` to the GPU."""
        return any(
            part.dim() > 0 and not self._is_on_gpu(part)
            if isinstance(part, Tensor)
            else isinstance(part, list | tuple | range | np.ndarray)
            for part in (index if isinstance(index, tuple) else (index,))
        )


class _ValueReadDetector(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Detects operators that read tensor values on the host, such as the input check of ``gaussian_nll_loss``."""

    found = False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        has_dynamic_shape = torch.Tag.dynamic_output_shape in func.tags and func is not torch.ops.aten.index.Tensor
        self.found |= has_dynamic_shape or torch.Tag.data_dependent_output in func.tags
        return func(*args, **(kwargs or {}))

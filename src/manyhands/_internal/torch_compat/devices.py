"""What has to know that torch's factories are replaced, where torch insists on a GPU, and when CUDA starts."""

import array
import ctypes
import os
import sys
from collections.abc import Callable, Collection, Mapping
from types import FrameType
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.compiler import COMPILER_MODULE
from manyhands._internal.torch_lookup import find, find_name, require

_TRANSLATION = "a part of --cuda-as-cpu"
#: The function mode behind ``with torch.device(…)``.
DEVICE_MODE_PATH = "torch.utils._device:DeviceContext"
#: The method with which `DistributedDataParallel` rejects `SyncBatchNorm` on the CPU.
SYNC_NORM_CHECK = find_name("nn.parallel.DistributedDataParallel._passing_sync_batchnorm_handle", _TRANSLATION)
#: Operators that have no kernels for half precision on the CPU.
ANTIALIASED_UPSAMPLINGS = "_upsample_bilinear2d_aa", "_upsample_bicubic2d_aa"
#: The list of the methods that the parameters of a lazy module allow.
LAZY_METHODS = find_name("nn.parameter.UninitializedTensorMixin._allowed_methods", _TRANSLATION)
#: The method with which it rejects a hook for bfloat16 without NCCL.
HOOK_CHECK = find_name("nn.parallel.DistributedDataParallel._check_comm_hook", _TRANSLATION)
#: The modules and the functions with which `FullyShardedDataParallel` finds its device, and rejects the CPU.
FSDP_DEVICE = "torch.distributed.fsdp._init_utils", "_get_compute_device"
FSDP_CHECK = "torch.distributed.fsdp._init_utils", "_check_module_states_for_sync_module_states"
#: The package that generates code, and makes example tensors of each dtype for its patterns.
CODE_GENERATOR = "torch._inductor"
#: The module and the function through which torch's compiler finds the functions that it does not trace.
COMPILER_LOOKUP = "torch._dynamo.trace_rules", "load_object"
#: The class and the method through which it reads the attributes of modules. Torch 2.14 has renamed it.
COMPILER_ATTRIBUTE = "torch._dynamo.variables.misc:PythonModuleVariable", "var_getattr tp_getattro_impl"
#: Those through which it traces the methods of tensors.
COMPILER_METHOD = "torch._dynamo.variables.tensor:TensorVariable", "call_method"
#: What NVIDIA's driver creates on Linux, under WSL and on Jetson.
_DRIVER_FILES = "/dev/nvidiactl", "/dev/dxg", "/dev/nvmap"
_DETECTION = "noticing a GPU before CUDA starts"
_count_by_nvml = find("cuda._device_count_nvml", _DETECTION, fallback=lambda: -1)
#: Takes a function, and calls it once this process uses CUDA.
call_when_cuda_starts: Callable[[Callable[[], None]], None] = find(
    "cuda._lazy_call", _DETECTION, fallback=lambda _: None
)


def has_gpu() -> bool:
    """Return whether there is a GPU, without starting CUDA: a script may yet fork, or choose its devices.

    ``device_count`` asks CUDA itself where NVML has no answer, as for the parts of a divided GPU.
    """
    if sys.platform == "linux" and torch.version.cuda and _count_by_nvml() < 0:
        return any(map(os.path.exists, _DRIVER_FILES))
    return torch.cuda.device_count() > 0


def load_factory_tables() -> None:
    """Let that mode list the factories now. It gets torch's own ones, whatever has their names."""
    find("utils._device._device_constructors", _TRANSLATION, fallback=set)()


def keep_builtin(wrapper: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    """Let TorchScript compile calls of ``wrapper`` as those of ``original``, and return it."""
    if hasattr(torch.jit, "script") and (
        name := find("jit._builtins._find_builtin", _TRANSLATION, fallback={}.get)(original)
    ):
        find("jit._builtins._register_builtin", _TRANSLATION, fallback=lambda *_: None)(wrapper, name)
    _builtins[wrapper] = original
    return wrapper


def allow_builtins_in_graph(classes: Collection[type] = ()) -> None:
    """Let torch's compiler, which is loaded, know those originals, and trace ``classes`` that have names of torch's."""
    find(
        "_dynamo.variables.UserDefinedClassVariable._in_graph_classes", _TRANSLATION, fallback=set
    )().difference_update(classes)
    for original in set(_builtins.values()):
        torch.compiler.allow_in_graph(original)  # type: ignore[no-untyped-call]


def mark_constant[Marked](function: Marked) -> Marked:
    """Do what `torch.compiler.assume_constant_result` does, without loading the compiler."""
    vars(function)["_dynamo_marked_constant"] = True
    return function


def list_traced_code(frame: FrameType) -> list[tuple[str, str]]:
    """If ``frame`` calls such a function for compiled code, return the module and file of each frame that is traced."""
    traced = frame.f_locals.get("tx") if frame.f_code.co_name == "invoke_and_store_as_constant" else None
    traced, found = traced and traced.output.current_tx, []
    while traced is not None:
        found.append((traced.f_globals.get("__name__", ""), traced.f_code.co_filename))
        traced = traced.parent
    return found


def substitute_attribute(
    substitutes: Mapping[str, Any], original: Callable[..., Any], module: Any, traced: Any, name: str, /
) -> Any:
    """Do what the method at `COMPILER_ATTRIBUTE` does, but give compiled code a substitute for each of these paths."""
    substitute = substitutes.get(f"{module.value.__name__}.{name}")
    if substitute is None or str(traced.f_globals.get("__name__")).startswith("torch."):
        return original(module, traced, name)
    return make_traced(traced, substitute)


def skip_recording(
    original: Callable[..., Any], tensor: Any, traced: Any, name: str, /, *args: Any, **kwargs: Any
) -> Any:
    """Do what the method at `COMPILER_METHOD` does, but drop `Tensor.record_stream`, which rejects our streams."""
    return make_traced(traced, None) if name == "record_stream" else original(tensor, traced, name, *args, **kwargs)


def make_traced(traced: Any, value: Any) -> Any:
    """Return what stands for a constant or a function in the frame that is ``traced``."""
    return require(sys.modules[f"{COMPILER_MODULE}.variables"], "VariableTracker").build(traced, value)


# The state of a CPU's generator, as integers of 32 bits. Torch ignores the upper half of each of the twister's 624
# words, two obsolete doubles, and some padding. A second state fits in there: its words, the lower half of its seed,
# its cached normal values, and in one field its position and the flags of those values.
_WORDS, _SPARE_WORDS = slice(6, 1254, 2), slice(7, 1254, 2)
_FIELDS, _PACKED = 1264, 1254
_SPARE_FIELDS = {0: 1255, 1256: 1258, 1257: 1259, 1262: 1261}
#: The first bit and the mask of each packed field. The first, the number of words left, is never zero.
_PACKED_FIELDS = {2: (0, 1023), 4: (10, 1023), 1260: (20, 1), 1263: (21, 1)}


def _read_state(state: Tensor) -> array.array[int]:
    return array.array("I", ctypes.string_at(state.data_ptr(), state.numel()))


def _write_state(fields: array.array[int]) -> Tensor:
    return torch.frombuffer(fields, dtype=torch.uint8).clone()


def embed_state(state: Tensor, second: Tensor) -> Tensor:
    """Return a state that equals the first for torch, and from which `extract_state` returns the second."""
    fields, others = _read_state(state), _read_state(second)
    if len(fields) != _FIELDS:
        return state
    fields[_SPARE_WORDS] = others[_WORDS]
    fields[_PACKED] = sum((others[field] & mask) << bit for field, (bit, mask) in _PACKED_FIELDS.items())
    for field, spare in _SPARE_FIELDS.items():
        fields[spare] = others[field]
    return _write_state(fields)


def extract_state(state: Tensor) -> Tensor | None:
    """Return the state that is embedded in another, if there is one."""
    if len(fields := _read_state(state)) != _FIELDS or not fields[_PACKED]:
        return None
    fields[_WORDS] = fields[_SPARE_WORDS]
    for field, (bit, mask) in _PACKED_FIELDS.items():
        fields[field] = fields[_PACKED] >> bit & mask
    for field, spare in _SPARE_FIELDS.items():
        fields[field] = fields[spare]
    return _write_state(fields)


# TorchScript knows a wrapper by its address.
_builtins: dict[Callable[..., Any], Callable[..., Any]] = {}

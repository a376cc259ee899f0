"""Translates devices, and copies a tensor where a move between devices would.

A storage remembers where a move or a factory has put it. Nothing sees the arithmetic in between, so the place of a
computed tensor is a guess. It counts as on the GPU if it has gradients or comes from a model's step. Any other is
copied by each move, so that an edit never reaches its source. A warning names a line where that guess may matter.
"""

import enum
import functools
import logging
import numbers
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.compiler import is_compiling
from torch.utils.weak import WeakTensorKeyDictionary

from manyhands._internal.call_stack import FRAMEWORKS, CodeOwner, find_user_frames, format_line
from manyhands._internal.torch_compat.devices import DEVICE_MODE_PATH
from manyhands._internal.torch_compat.modes import function_mode_count, list_function_modes, without_function_modes
from manyhands._internal.torch_compat.tensors import has_storage, tensor_version
from manyhands.engine.tape import interception
from manyhands.scripts.cuda_as_cpu import generators, precision, runtime
from manyhands.scripts.cuda_as_cpu.callers import count, find_caller, is_script
from manyhands.scripts.cuda_as_cpu.collectives import draw_shard

log = logging.getLogger(__name__)

#: What ``x.device`` returns off the host. Its identity tells ``y.to(x.device)`` from a move to the host.
SAME_DEVICE = torch.device("cpu")
#: The device of a trainer, which was told that there is no GPU.
TRAINER_DEVICE = torch.device("cpu")
_PLACE = "_manyhands_place"
_LAZY = torch.nn.UninitializedParameter, torch.nn.UninitializedBuffer
_EDITED_COPY = (
    "%s moves a computed tensor and edits the result. --cuda-as-cpu cannot know where that tensor lies, and so edits a "
    "copy. If the tensor is on that device already, remove the move."
)
_last_copies: Any = WeakTensorKeyDictionary()
_warned_lines: set[str] = set()


class Place(enum.Enum):
    """Where a tensor would be."""

    HOST = enum.auto()
    GPU = enum.auto()
    #: Of a library's new tensors, such as weights. With a GPU, it might have moved them by now.
    UNMOVED = enum.auto()
    #: Of new tensors that are made like a computed one. Their draws are the GPU's, as that tensor's are.
    DERIVED = enum.auto()
    #: Of computed tensors.
    UNKNOWN = enum.auto()


_UNSURE = Place.DERIVED, Place.UNKNOWN


class _Defaults:
    #: Whether the default device or tensor type is the GPU's. A function mode for another device overrules it.
    is_gpu = False


def is_gpu(device: Any) -> bool:
    """Return whether an argument names a CUDA device. ``get_device()`` of a tensor on the CPU is -1."""
    if isinstance(device, str):
        return device.partition(":")[0] == "cuda"
    if isinstance(device, torch.device):
        return device.type == "cuda" or device is TRAINER_DEVICE
    return isinstance(device, numbers.Integral) and not isinstance(device, bool)


def to_cpu(device: Any) -> Any:
    """Return the CPU for a CUDA device, and anything else as it is."""
    return "cpu" if is_gpu(device) else device


def create_device(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Do what `torch.device` does. A number is a GPU's, and a device that stands for the GPU stays that object."""
    given = args[0] if len(args) == 1 and not kwargs else None
    if given is SAME_DEVICE or given is TRAINER_DEVICE:
        return given
    return original("cuda", given) if isinstance(given, numbers.Integral) else original(*args, **kwargs)


def create_mode(original: Callable[..., None], self: Any, /, device: Any) -> None:
    """Initialize the function mode for a default device."""
    if is_gpu(device):
        count("the default device")
    original(self, SAME_DEVICE if is_gpu(device) else device)


def set_default(original: Callable[..., None], /, device: Any) -> None:
    """Do what `torch.set_default_device` does."""
    if is_gpu(device):
        count("the default device")
        device = SAME_DEVICE
    original(device)
    _Defaults.is_gpu = device is SAME_DEVICE


def get_default(original: Callable[[], torch.device], /) -> torch.device:
    """Do what `torch.get_default_device` does."""
    if is_compiling():
        return torch.empty(0).device
    return SAME_DEVICE if _is_default_gpu() else original()


def _is_default_gpu() -> bool:
    if is_compiling():
        return False
    for mode in reversed(list_function_modes()):
        if DEVICE_MODE_PATH.endswith(f":{type(mode).__name__}"):
            return mode.device is SAME_DEVICE
    return _Defaults.is_gpu


def reset() -> None:
    """Forget what the script has chosen."""
    runtime.current.index = 0
    runtime.current.stream = None
    _Defaults.is_gpu = False
    _warned_lines.clear()


def _mark(x: Any, place: Place) -> Any:
    if not is_compiling():
        with without_function_modes():
            if isinstance(x, Tensor) and has_storage(x):
                setattr(x.untyped_storage(), _PLACE, place)
    return x


def _get_place(x: Any) -> Place:
    if is_compiling() or not (type(x) is Tensor or type(x) is torch.nn.Parameter):
        return Place.UNKNOWN
    with without_function_modes():
        return getattr(x.untyped_storage(), _PLACE, Place.UNKNOWN) if has_storage(x) else Place.UNKNOWN


def _needs_copy(x: Tensor, target: Place) -> bool:
    if is_compiling():
        return not x.requires_grad
    with without_function_modes():
        place = getattr(x.untyped_storage(), _PLACE, Place.UNKNOWN) if has_storage(x) else Place.UNKNOWN
        if target is Place.HOST:
            return place is Place.GPU or (place is not Place.HOST and find_caller() not in FRAMEWORKS)
        if place not in _UNSURE:
            return place is not Place.GPU
        if isinstance(x, torch.nn.Parameter) and find_caller() not in FRAMEWORKS:
            return False
        return not ((x.requires_grad and torch.is_grad_enabled()) or interception.is_result(x))


def _find_target(device: Any) -> Place | None:
    """Return where a move goes, or None if it is left to torch. Libraries follow a tensor's device without a copy."""
    if device is SAME_DEVICE:
        return Place.GPU if is_script() else None
    if is_gpu(device):
        count("devices")
        return Place.GPU
    if isinstance(device, str | torch.device) and str(device).partition(":")[0] == "cpu":
        return Place.HOST
    return None


_plain_to: Callable[..., Tensor] = Tensor.__mro__[1].to  # type: ignore[attr-defined]


def _move(x: Tensor, target: Place, *args: Any, **kwargs: Any) -> Any:
    if not is_compiling():
        with without_function_modes():
            precision.note_dtype(x.dtype)
    if isinstance(x, _LAZY):
        return _plain_to(x, SAME_DEVICE, *args, **kwargs)
    if needs_copy := _needs_copy(x, target):
        args, kwargs = args[:2], kwargs | {"copy": True}
    result = _plain_to(x, SAME_DEVICE, *args, **kwargs)
    if result is x:
        return result
    if needs_copy and not is_compiling() and not function_mode_count() and type(x) is Tensor:
        _watch_copy(x, result)
    # A library that knows of no GPU may mean the device on which it computes.
    is_unsure = target is Place.HOST and not is_compiling() and find_caller() is CodeOwner.LIBRARY
    return _mark(result, Place.UNMOVED if is_unsure else target)


def _watch_copy(x: Tensor, copy: Tensor) -> None:
    """Warn if a tensor of unknown place is moved again after its last copy was edited: a GPU may have edited it."""
    is_plain = copy.dtype is x.dtype and has_storage(copy) and not copy.is_inference()
    if not (is_plain and _get_place(x) in _UNSURE and is_script()):
        return
    if (last := _last_copies.get(x)) is not None and tensor_version(last):
        line = format_line(find_user_frames(sys._getframe()).user)
        if line not in _warned_lines:
            _warned_lines.add(line)
            log.warning(_EDITED_COPY, line)
    _last_copies[x] = counter = copy.detach()
    counter.data = torch.empty(0, dtype=x.dtype, device="cpu")  # it keeps the copy's version, but not its memory


def move(original: Callable[..., Any], x: Tensor, /, *args: Any, **kwargs: Any) -> Any:
    """Do what `Tensor.to` does."""
    for option in *args[:2], kwargs.get("dtype"):
        precision.note_dtype(option)
    device = args[0] if args else kwargs.get("device")
    if isinstance(device, Tensor):
        if not is_compiling() and (target := _find_target(device.device)):
            return _move(x, target, device.dtype, *args[1:], **kwargs)
    elif device is not None and type(device) is not torch.dtype and (target := _find_target(device)):
        kwargs.pop("device", None)
        return _move(x, target, *args[1:], **kwargs)
    return keep_place(original, x, *args, **kwargs)


def move_to_gpu(_: Any, x: Tensor, /, device: Any = None, non_blocking: bool = False, **kwargs: Any) -> Any:
    """Do what `Tensor.cuda` does."""
    count("devices")
    return _move(x, Place.GPU, **kwargs)


def move_to_host(_: Any, x: Tensor, /, **kwargs: Any) -> Any:
    """Do what `Tensor.cpu` does."""
    return _move(x, Place.HOST, **kwargs)


def move_like(original: Callable[..., Any], x: Tensor, /, other: Tensor) -> Any:
    """Do what `Tensor.type_as` does."""
    target = None if is_compiling() else _find_target(other.device)
    return _move(x, target, other.dtype) if target and _needs_copy(x, target) else keep_place(original, x, other)


def keep_place(original: Callable[..., Any], x: Tensor, /, *args: Any, **kwargs: Any) -> Any:
    """Call a function whose result lies where its first argument does."""
    result = original(x, *args, **kwargs)
    return result if result is x or (place := _get_place(x)) is Place.UNKNOWN else _mark(result, place)


def create_like(original: Callable[..., Any], x: Tensor, /, *args: Any, **kwargs: Any) -> Any:
    """Call a function that makes a tensor where its first argument lies, unless it returns a view of another."""
    result, place = original(x, *args, **kwargs), _get_place(x)
    if original.__name__ == "new" and args and isinstance(args[0], Tensor | torch.TypedStorage | torch.UntypedStorage):
        return result
    return result if result is x else _mark(result, Place.DERIVED if place is Place.UNKNOWN else place)


def cast(dtype: torch.dtype, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Do what `Tensor.half` or `Tensor.bfloat16` does."""
    precision.note_dtype(dtype)
    return keep_place(original, *args, **kwargs)


def register(original: Callable[..., None], module: Any, /, name: str, *args: Any, **kwargs: Any) -> None:
    """Register a parameter or a buffer. One that was computed lies on the default device."""
    original(module, name, *args, **kwargs)
    if _is_default_gpu() and _get_place(x := getattr(module, name, None)) in _UNSURE and not isinstance(x, _LAZY):
        _mark(x, Place.GPU)


def mark_loaded(loaded: Any, device: Any) -> Any:
    """Note that a storage, or the tensors of a mapping, were loaded to this device."""
    if is_gpu(device) or device is SAME_DEVICE:
        count("checkpoints")
        if isinstance(loaded, torch.UntypedStorage):
            setattr(loaded, _PLACE, Place.GPU)
        for x in loaded.values() if isinstance(loaded, dict) else ():
            _mark(x, Place.GPU)
    return loaded


def restore_storage(original: Callable[..., Any], /, storage: Any, location: str) -> Any:
    """Do what `torch.serialization.default_restore_location` does."""
    return mark_loaded(original(storage, to_cpu(location)), location)


def load(original: Callable[..., Any], /, f: Any, map_location: Any = None, *args: Any, **kwargs: Any) -> Any:
    """Do what `torch.load` does. It would keep only the name of a device that stands for the GPU."""
    is_on_gpu = map_location is SAME_DEVICE or map_location is TRAINER_DEVICE
    return original(f, "cuda" if is_on_gpu else map_location, *args, **kwargs)


def load_file(original: Callable[..., Any], /, filename: Any, device: Any = "cpu", **kwargs: Any) -> Any:
    """Do what that function of safetensors does."""
    return mark_loaded(original(filename, "cpu" if device is SAME_DEVICE else to_cpu(device), **kwargs), device)


def get_index(original: Callable[..., int], x: Tensor, /) -> int:
    """Do what `Tensor.get_device` does."""
    return runtime.current.index if _find_target(x.device) is Place.GPU else original(x)


def move_module(original: Callable[..., Any], module: torch.nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    """Do what `torch.nn.Module.to` does. The device that a trainer has chosen stands for the GPU."""
    device = args[0] if args else kwargs.get("device")
    is_trainers = isinstance(device, str | torch.device) and str(device) == "cpu" and find_caller() is CodeOwner.LIBRARY
    if is_gpu(device) or device is SAME_DEVICE or is_trainers:
        kwargs.pop("device", None)
        args = "cuda", *args[1:]
    elif isinstance(device, Tensor) and device.is_cpu:
        args = "cuda", device.dtype, *args[1:]
    return original(module, *args, **kwargs)


def pin(_: Any, x: Tensor, /, device: Any = None) -> Any:
    """Do what `Tensor.pin_memory` does."""
    count("pinned memory")
    return _mark(x.clone(), Place.HOST)


def wrap_device(original: Any) -> property:
    """Patch `Tensor.device`."""

    def device(x: Tensor) -> torch.device:
        if type(x) is Tensor or type(x) is torch.nn.Parameter:
            with without_function_modes():
                own: torch.device = original.__get__(x)
        else:
            own = original.__get__(x)
        return SAME_DEVICE if own == SAME_DEVICE and _get_place(x) is not Place.HOST else own

    return property(device)


def wrap_grad(original: Any) -> property:
    """Patch `Tensor.grad`. What the script reads lies where its tensor does."""

    def grad(x: Tensor) -> Any:
        own = original.__get__(x)
        if own is None or is_compiling() or not is_script():
            return own
        place = _get_place(x)
        return own if place in _UNSURE else _mark(own, place)

    return property(grad, original.__set__, original.__delete__)


def wrap_trainer_device(original: property) -> property:
    """Patch the property that names a trainer's device."""

    def device(trainer: Any) -> Any:
        own = original.__get__(trainer)
        return TRAINER_DEVICE if getattr(own, "type", "") == "cpu" else own

    return original.getter(device)


def wrap_factory(original: Callable[..., Any]) -> Callable[..., Any]:
    """Patch a function or method that takes a ``device`` for its result."""
    name = original.__name__
    may_alias = name in ("as_tensor", "asarray") or name.startswith("sparse")
    draws = name.removesuffix("_like") in ("rand", "randn", "randint", "randperm", "normal")
    create_on_host = functools.partial(generators.draw_on_host, original) if draws else original

    @functools.wraps(original)
    def create(*args: Any, **kwargs: Any) -> Any:
        precision.note_dtype(kwargs.get("dtype"))
        if kwargs.pop("pin_memory", False):
            count("pinned memory")
        device = kwargs.get("device")
        if device is None and args and isinstance(args[0], Tensor) and not (may_alias and _is_default_gpu()):
            is_on_host = draws and _get_place(args[0]) in (Place.HOST, Place.UNMOVED)
            return (keep_place if may_alias or draws else create_like)(
                create_on_host if is_on_host else original, *args, **kwargs
            )
        if device is None and not _is_default_gpu():
            if any(isinstance(x, Tensor) for x in (*args, *kwargs.values())):
                return original(*args, **kwargs)
            return _mark(create_on_host(*args, **kwargs), Place.HOST if is_script() else Place.UNMOVED)
        target = Place.GPU if device is None else _find_target(device)
        if target is None:
            return original(*args, **kwargs)
        if target is Place.HOST:
            result = create_on_host(*args, **kwargs)
            if may_alias:
                return result.cpu() if args and result is args[0] else result
            return _mark(result, Place.HOST if isinstance(device, str) and is_script() else Place.UNMOVED)
        if device is not None:
            kwargs["device"] = SAME_DEVICE
        result = original(*args, **kwargs)
        return result.cuda() if may_alias else _mark(result, Place.GPU)

    return create


def wrap_draw(original: Callable[..., Any]) -> Callable[..., Any]:
    """Patch a random function of a tensor. A computed one counts as the GPU's, unless it is overwritten."""
    is_in_place = original.__name__.endswith("_")

    @functools.wraps(original)
    def draw(*args: Any, **kwargs: Any) -> Any:
        if args and is_in_place and type(args[0]).__name__ == "DTensor":
            return draw_shard(original, *args, **kwargs)
        place = _get_place(args[0]) if args and not is_compiling() else Place.GPU
        is_overwritten = is_in_place and place is Place.UNKNOWN and not interception.is_result(args[0])
        if (is_overwritten or place in (Place.HOST, Place.UNMOVED)) and find_caller() is not CodeOwner.MANYHANDS:
            return generators.draw_on_host(original, *args, **kwargs)
        return original(*args, **kwargs)

    return draw


def create_sampler(original: Callable[..., None], self: Any, /, *args: Any, **kwargs: Any) -> None:
    """Initialize a ``WeightedRandomSampler``, whose weights are the host's."""
    original(self, *args, **kwargs)
    if _get_place(self.weights) in _UNSURE:
        _mark(self.weights, Place.HOST)


class CudaTensorType(type):
    """The class of what stands for ``torch.cuda.FloatTensor`` and its kind."""

    plain: Any

    def __call__(cls, *args: Any, device: Any = None) -> Any:
        """Return a new tensor, which shares no memory with an array."""
        count("tensor types")
        precision.note_dtype(cls.plain.dtype)
        return _move(cls.plain(*args), Place.GPU)

    def __instancecheck__(cls, x: object) -> bool:
        return isinstance(x, cls.plain)


def wrap_tensor_type(original: Any) -> CudaTensorType:
    """Patch such a type."""
    plain = getattr(torch.sparse if original.is_sparse else torch, original.__name__)
    attributes = {name: getattr(original, name) for name in ("__module__", "dtype", "layout", "is_cuda", "is_sparse")}
    return CudaTensorType(original.__name__, (), {**attributes, "plain": plain})


def _find_type(kind: Any) -> Any:
    return functools.reduce(getattr, kind.split(".")[1:], torch) if isinstance(kind, str) else kind


def change_type(original: Callable[..., Any], x: Tensor, /, dtype: Any = None, *args: Any, **kwargs: Any) -> Any:
    """Do what `Tensor.type` does."""
    kind = _find_type(dtype)
    precision.note_dtype(getattr(kind, "dtype", kind))
    if isinstance(kind, CudaTensorType):
        count("tensor types")
        return _move(x, Place.GPU, kind.plain.dtype)
    if isinstance(kind, type(torch.FloatTensor)):
        return _move(x, Place.HOST, getattr(kind, "dtype", None))
    return original(x) if dtype is None else keep_place(original, x, dtype, *args, **kwargs)


def set_default_type(original: Callable[..., Any], kind: Any, /) -> None:
    """Do what `torch.set_default_tensor_type` does."""
    if isinstance(found := _find_type(kind), CudaTensorType):
        count("tensor types")
        kind = found.plain
    original(kind)
    _Defaults.is_gpu = isinstance(found, CudaTensorType)


def create_generator(original: Callable[..., Any], /, device: Any = "cpu") -> Any:
    """Do what `torch.Generator` does."""
    if is_gpu(device):
        count("generators")
    is_scripts_gpu = device is SAME_DEVICE and is_script()
    return generators.GpuGenerator() if is_gpu(device) or is_scripts_gpu else original(device)

"""Move a model's parameters to the meta device for partitioning, and then give each worker's part its values."""

import hashlib
import itertools

import torch
from torch import Tensor, UntypedStorage, nn

from manyhands._internal.torch_compat.autograd import get_hook_tables
from manyhands.tasks.models.deferred.history import StorageVersion, StridedLayout, hash_values, replay
from manyhands.tasks.models.deferred.tensor import DeferredTensor, RecordingFailed, replace_contents
from manyhands.tasks.models.weights import StoredTensor


class InitialValues:
    """The initial values of a model's parameters, by name: real tensors, or the histories of deferred ones.

    Raises `RecordingFailed` for parameters that `move_to_meta` would damage, or that checkpoints do not name.
    """

    def __init__(self, model: nn.Module) -> None:
        self._sources: dict[str, Tensor | tuple[StorageVersion, StridedLayout]] = {}
        state = model.state_dict(keep_vars=True)
        for name, p in model.named_parameters(remove_duplicate=False):
            if type(p) not in (nn.Parameter, DeferredTensor) or p.layout is not torch.strided or p.is_meta:
                raise RecordingFailed(f"{name} is not a plain parameter with values")
            if any(get_hook_tables(p)):
                raise RecordingFailed(f"{name} has a gradient hook")
            if state.get(name) is not p:
                raise RecordingFailed(f"its state_dict does not hold {name} under that name")
            is_deferred = isinstance(p, DeferredTensor)
            self._sources[name] = (
                (p.deferred_storage.version, StridedLayout.from_tensor(p)) if is_deferred else p.detach()
            )
        if _has_overlap([p for p in model.parameters() if not isinstance(p, DeferredTensor)]):
            raise RecordingFailed("a parameter shares its memory with another tensor")

    def __contains__(self, name: str) -> bool:
        return name in self._sources

    def compute_digest(self) -> str:
        """Return a hash that is equal in two processes if their parameters have the same values or histories."""
        sources = {
            name: hash_values(x) if isinstance(x, Tensor) else (x[0].call.digest, x[0].index, x[1])
            for name, x in self._sources.items()
        }
        return hashlib.sha256(repr(sources).encode()).hexdigest()

    def clear(self) -> None:
        """Free the values, and close their files."""
        self._sources.clear()

    def read(self, name: str) -> Tensor:
        """Return a whole parameter. One from a file is only mapped, in the file's dtype, so that slices cost little."""
        source = self._sources[name]
        if isinstance(source, Tensor):
            return source
        version, layout = source
        call = version.call
        if isinstance(call.operator, StoredTensor) and call.arguments[0].layout == layout:
            return call.operator.map()
        return layout.view(replay(version))


def _has_overlap(tensors: list[nn.Parameter]) -> bool:
    """Return whether the ranges of addresses of two real tensors intersect."""
    ranges = []
    for x in filter(torch.numel, tensors):
        last = sum((size - 1) * stride for size, stride in zip(x.shape, x.stride(), strict=True))
        ranges.append((x.data_ptr(), x.data_ptr() + (last + 1) * x.element_size()))
    return any(begin < end for (_, end), (begin, _) in itertools.pairwise(sorted(ranges)))


def move_to_meta(model: nn.Module) -> None:
    """Move the parameters of ``model`` to the meta device, in place."""
    for p in model.parameters():
        replace_contents(p, torch.empty_strided(p.shape, p.stride(), dtype=p.dtype, device="meta"))


def share_zeros(model: nn.Module, device: str) -> UntypedStorage:
    """Make all parameters views of one buffer of zeros, in place, and return it.

    The model then runs with the memory of its largest parameter.
    """
    size_B = max(p.untyped_storage().nbytes() for p in model.parameters())
    zeros = torch.zeros(size_B, dtype=torch.uint8, device=device).untyped_storage()
    for p in model.parameters():
        replace_contents(p, StridedLayout(p.dtype, tuple(p.shape), p.stride(), 0).view(zeros))
    return zeros

"""References to a model's buffers that stay valid when a forward pass assigns a new tensor, even of another shape."""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.kernels import foreach_copy_
from manyhands._internal.torch_compat.modules import EXTRA_STATE_KEY, NormBase, own_buffers

#: How a buffer is used.
#: - ``statistic``: a normalization keeps it for evaluations, each worker from its own samples; training never reads it.
#: - ``common``: the same, from the samples of all workers.
#: - ``own``: a stream of random numbers that only this rank uses.
#: - ``state``: anything else; a forward may read and change it.
BufferRole = Literal["statistic", "common", "own", "state"]
#: The last part of the name of a buffer that holds a rank's own stream of random numbers.
RANK_RNG_BUFFER = "random_state_of_rank"


@dataclass(frozen=True, eq=False, slots=True)
class BufferRef:
    """A reference to a module's buffer by name, whichever tensor it currently holds."""

    name: str  # as in the model's `named_buffers`
    holder: dict[str, Any]  # the module's dict of buffers
    key: str
    use: BufferRole

    @property
    def tensor(self) -> Tensor | None:
        """The tensor that the module currently holds under this buffer's name, or None."""
        return self.holder[self.key] if self.key in self.holder else None  # noqa: SIM401  # TorchScript's has no `get`

    def put(self, value: Tensor) -> None:
        """Set the buffer to ``value``: in place if the current tensor can hold it, else as a new tensor."""
        current = self.tensor
        with torch.no_grad():
            if current is not None and can_copy_into(current, value):
                current.copy_(value)
            else:
                device = value.device if current is None else current.device
                self.holder[self.key] = value.detach().to(device, copy=True)


def find_buffer_refs(model: nn.Module, global_norms: Container[nn.Module] = ()) -> list[BufferRef]:
    """Return references to all buffers of ``model``, including those that are None; a shared tensor is listed once.

    The order is that of `named_buffers`, which omits those that are None. ``global_norms`` see the global batch.
    """
    seen: set[int] = set()
    result = []
    for path, module in model.named_modules():
        use: BufferRole = "state"
        if isinstance(module, NormBase):
            use = "common" if isinstance(module, nn.SyncBatchNorm) or module in global_norms else "statistic"
        for key, tensor in own_buffers(module).items():
            if tensor is None or id(tensor) not in seen:
                seen.add(id(tensor))
                name = f"{path}.{key}".removeprefix(".")
                result.append(BufferRef(name, own_buffers(module), key, "own" if key == RANK_RNG_BUFFER else use))
    return result


def load_state(model: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Call `load_state_dict` on a model whose buffers training may have resized or created."""
    modules = dict(model.named_modules())
    places = {b.name: b for b in find_buffer_refs(model)}
    for name, value in values.items():
        path, _, key = name.rpartition(".")
        if name in places and getattr(places[name].tensor, "shape", None) != value.shape:
            places[name].put(value)
        elif path in modules and not hasattr(modules[path], key) and key != EXTRA_STATE_KEY:
            modules[path].register_buffer(key, value.clone())
    model.load_state_dict(values)


class BufferSnapshot:
    """A snapshot of the buffers' values that reuses its memory from step to step."""

    def __init__(self) -> None:
        self._places: Sequence[BufferRef] = ()
        self._statistics: list[tuple[dict[str, Any], str]] = []  # the places, if all belong to normalizations
        self._buffers: list[BufferRef] = []
        self._values: list[Tensor] = []

    def capture(self, places: Sequence[BufferRef]) -> None:
        """Save a copy of the current values of the given module buffers."""
        if places is self._places and self._statistics:  # their shapes never change; every step comes here
            foreach_copy_(self._values, [holder[key] for holder, key in self._statistics])
            return
        filled = [(b, x) for b in places if (x := b.tensor) is not None]
        tensors = [x for _, x in filled]
        if [x.shape for x in tensors] != [x.shape for x in self._values]:
            self._values = [x.detach().clone() for x in tensors]
        elif tensors:
            foreach_copy_(self._values, tensors)
        self._places, self._buffers = places, [b for b, _ in filled]
        plain = all(b.use != "state" for b in places)
        self._statistics = [(b.holder, b.key) for b in self._buffers] if plain else []

    def restore(self) -> None:
        """Write the saved values back into the module buffers; buffers created since the snapshot are left alone."""
        for buffer, value in zip(self._buffers, self._values, strict=True):
            buffer.put(value)


def can_copy_into(own: Tensor, value: Tensor) -> bool:
    """Return whether ``value`` can be copied into ``own``: equal shape, dtype and layout, no overlapping elements."""
    same_form = own.shape == value.shape and own.dtype == value.dtype and own.layout == value.layout
    if not same_form or own.is_inference():
        return False
    overlaps = own.layout is torch.strided and any(
        s == 0 and n > 1 for s, n in zip(own.stride(), own.shape, strict=True)
    )
    return not overlaps

"""Roll back a model's buffers after a failed step, without synchronizing with the GPU."""

from __future__ import annotations

import torch
from torch import Tensor

from manyhands._internal.torch_compat.kernels import foreach_copy_
from manyhands.parallel.interfaces import BufferSnapshot, can_copy_into


class DeviceBufferSnapshot(BufferSnapshot):
    """A snapshot of buffers in one flat tensor per dtype, so that the kernel count does not grow with the model."""

    def __init__(self) -> None:
        super().__init__()
        self._packed: list[Tensor] | None = None  # the copies that `_vectors` was made for
        #: For each dtype: which buffers have it, their copies, room for their present values, and its views.
        self._vectors: list[tuple[list[int], Tensor, Tensor, list[Tensor]]] = []

    def put_back_if(self, failed: Tensor) -> None:
        """Restore the buffers if the device flag ``failed`` is not 0.

        The host reads the flag only if a buffer no longer matches its copy, or is not a plain dense CUDA tensor.
        """
        if not self._buffers:
            return
        tensors = [b.holder.get(b.key) for b in self._buffers]
        checked = self._statistics and self._packed is self._values
        if not checked and not all(map(_can_restore_on_device, tensors, self._values)):
            if failed.item():
                self.restore()
            return
        with torch.no_grad():
            if self._packed is not self._values:
                self._pack()
            condition = failed.bool()
            for members, before, after, views in self._vectors:
                present = [x for i in members if (x := tensors[i]) is not None]
                foreach_copy_(views, present)
                torch.where(condition, before, after, out=after)
                foreach_copy_(present, views)

    def _pack(self) -> None:
        self._packed, self._vectors = self._values, []
        for dtype in {x.dtype for x in self._values}:
            members = [i for i, x in enumerate(self._values) if x.dtype == dtype]
            values = [self._values[i] for i in members]
            before = torch.cat([x.reshape(-1) for x in values])
            after = torch.empty_like(before)
            for i, view in zip(members, _split_into_views(before, values), strict=True):
                self._values[i] = view
            self._vectors.append((members, before, after, _split_into_views(after, values)))


def _can_restore_on_device(x: Tensor | None, copy: Tensor) -> bool:
    if x is None or x.requires_grad or x.layout is not torch.strided or x.is_quantized:
        return False
    return x.is_cuda and copy.is_cuda and can_copy_into(x, copy)


def _split_into_views(vector: Tensor, templates: list[Tensor]) -> list[Tensor]:
    parts = vector.split_with_sizes([x.numel() for x in templates])
    return [part.view(x.shape).detach() for part, x in zip(parts, templates, strict=True)]

"""Passes the state of torch's optimizers on a GPU to torch's own fused kernels.

That is one launch for many tensors, and one pass over them where the default update makes about ten. The kernels get
the options anew in each step and run while the backward pass still does, so a graph would gain nothing, and could only
freeze a rate or a beta. Step counts stay where torch has put them.
"""

import ctypes
import itertools
import struct
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW

from manyhands._internal.torch_compat.kernels import foreach_add_, fused_adam_, fused_adamw_, fused_sgd_
from manyhands._internal.torch_compat.tensors import increment_versions
from manyhands.engine.kernels.bindings.tensor_list import TensorList, is_dense_anywhere
from manyhands.engine.patches.update_kernel import MAX_OPTIONS, GroupLayout, UnsupportedUpdate, require_same_order
from manyhands.engine.tape.backends.gpu import Gpu

FUSED_CLASSES = SGD, Adam, AdamW
_iter_options = struct.Struct(f"{MAX_OPTIONS}d").iter_unpack


class FusedUpdateCall:
    """The counterpart of `UpdateKernelCall` for parameters on one GPU."""

    def __init__(self, gpu: Gpu, layout: list[GroupLayout], tensors: list[Any]) -> None:
        if not all(map(is_dense_anywhere, tensors)):
            raise UnsupportedUpdate("a parameter, gradient or state is not a dense float32 tensor")
        self.gpu = gpu
        self.layout = layout
        self.tensors = TensorList(tensors)
        if not self.tensors.bind(tensors):
            raise UnsupportedUpdate("parameters, gradients or state share memory")
        #: For each group, where its parameters, gradients and each kind of state are among the tensors.
        self._slices: list[dict[str, slice]] = []
        starts = itertools.accumulate(((2 + sum(map(bool, x.keys))) * x.parameters for x in layout), initial=0)
        for (count, keys), start in zip(layout, starts, strict=False):
            names = ["parameter", "grad", *filter(None, keys)]
            self._slices.append({x: slice(start + n * count, start + (n + 1) * count) for n, x in enumerate(names)})
            lists = {name: tensors[part] for name, part in self._slices[-1].items()}
            steps = lists.pop("step", [])
            if any(x.device != gpu.device for x in itertools.chain(*lists.values())):
                raise UnsupportedUpdate("its tensors are on several devices")
            if any(x.numel() != 1 or x.device != steps[0].device for x in steps):
                raise UnsupportedUpdate("a step count is not a single number")
            for parameter, *others in zip(*lists.values(), strict=True):
                require_same_order(parameter, others)
        self._counts: list[Tensor] = []

    @torch.no_grad()
    def run(self, tensors: list[Tensor], options: bytes) -> None:
        """Given the tensors, which must be bound, and the packed options, update them in place."""
        mirrors: dict[float, Tensor] = {}
        for slices, (maximize, lr, decay, *others) in zip(self._slices, _iter_options(options), strict=True):
            lists = {name: tensors[part] for name, part in slices.items()}
            parameters, gradients = lists["parameter"], lists.pop("grad")
            if not parameters:
                continue
            common = {"lr": lr, "weight_decay": decay, "maximize": bool(maximize)}
            if "step" in lists:
                eps, amsgrad, is_decoupled, beta1, beta2 = others
                state = lists["exp_avg"], lists["exp_avg_sq"], lists.get("max_exp_avg_sq", [])
                steps = self._count_step(lists["step"], mirrors)
                update = fused_adamw_ if is_decoupled else fused_adam_
                update(
                    parameters,
                    gradients,
                    *state,
                    steps,
                    beta1=beta1,
                    beta2=beta2,
                    eps=eps,
                    amsgrad=bool(amsgrad),
                    **common,
                )
            else:
                momentum, dampening, nesterov, *_ = others
                fused_sgd_(
                    parameters,
                    gradients,
                    lists.get("momentum_buffer", []),
                    momentum=momentum,
                    dampening=dampening,
                    nesterov=bool(nesterov),
                    is_first_step=False,
                    **common,
                )
            increment_versions(list(itertools.chain(*lists.values())))

    def _count_step(self, steps: Sequence[Tensor], mirrors: dict[float, Tensor]) -> Sequence[Tensor]:
        """Add one to each count, and return them on the device. ``mirrors`` has those of this step by value."""
        if not steps[0].is_cpu:
            foreach_add_(steps, 1)
            return steps
        values = []
        for cell in map(
            ctypes.c_float.from_address, map(Tensor.data_ptr, steps)
        ):  # an operator takes ten times as long
            cell.value += 1
            values.append(cell.value)
        for value in set(values) - mirrors.keys():
            if len(mirrors) == len(self._counts):
                self._counts.append(torch.empty((), dtype=torch.float32, device=self.gpu.device))
            mirrors[value] = self._counts[len(mirrors)].fill_(value)
        return list(map(mirrors.__getitem__, values))

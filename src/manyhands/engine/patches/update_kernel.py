"""Passes the options and the state of torch's optimizers to the native update kernel, ``mh_update``."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.optim import SGD, Adadelta, Adagrad, Adam, AdamW, RMSprop

from manyhands._internal.torch_compat.tensors import increment_versions
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.tensor_list import (
    TensorList,
    is_dense,
    plan_threads,
)
from manyhands.engine.kernels.bindings.updates import find_square_root
from manyhands.tasks.optim.update_rules import UpdateFunction, adadelta_, adagrad_, adam_, rmsprop_, sgd_

ParamGroup = Mapping[str, Any]

#: The size of ``Options`` in ``kernels/updates.cpp``, in doubles.
MAX_OPTIONS = 8
#: The position of a tensor that a parameter does not have.
ABSENT = -1
#: The most values of an update that takes its square roots from torch's library, whose last bit may differ. That costs
#: microseconds, and a small model whose steps stay in torch, as under an adaptive solver, then has torch's very bits.
MAX_TORCH_ROOTS = 4096


@dataclass(frozen=True)
class OptimizerRule:
    """How the options and state of one optimizer class are passed to the native update kernel, ``mh_update``."""

    number: int
    apply: UpdateFunction
    read_options: Callable[[ParamGroup], tuple[Any, ...]]
    #: Returns the keys of the step count and the kernel's state vectors; None for those that the options leave out.
    list_keys: Callable[[ParamGroup], tuple[str | None, ...]]


def _make_option_reader(*names: str) -> Callable[[ParamGroup], tuple[Any, ...]]:
    return itemgetter("maximize", "lr", "weight_decay", *names)


_read_adam = _make_option_reader("eps", "amsgrad", "decoupled_weight_decay")
_ADAM = OptimizerRule(
    number=1,
    apply=adam_,
    read_options=lambda group: (*_read_adam(group), *group["betas"]),
    list_keys=lambda group: ("step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq" if group["amsgrad"] else None),
)
RULES: Mapping[type, OptimizerRule] = {
    SGD: OptimizerRule(
        number=0,
        apply=sgd_,
        read_options=_make_option_reader("momentum", "dampening", "nesterov"),
        list_keys=lambda group: (None, "momentum_buffer" if group["momentum"] != 0 else None, None, None),
    ),
    Adam: _ADAM,
    AdamW: _ADAM,
    RMSprop: OptimizerRule(
        number=2,
        apply=rmsprop_,
        read_options=_make_option_reader("eps", "alpha", "momentum", "centered"),
        list_keys=lambda group: (
            "step",
            "square_avg",
            "momentum_buffer" if group["momentum"] > 0 else None,
            "grad_avg" if group["centered"] else None,
        ),
    ),
    Adagrad: OptimizerRule(
        number=3,
        apply=adagrad_,
        read_options=_make_option_reader("eps", "lr_decay"),
        list_keys=lambda _: ("step", "sum", None, None),
    ),
    Adadelta: OptimizerRule(
        number=4,
        apply=adadelta_,
        read_options=_make_option_reader("eps", "rho"),
        list_keys=lambda _: ("step", "square_avg", "acc_delta", None),
    ),
}


class UnsupportedUpdate(Exception):
    """Raised when torch has to compute this optimizer step; the message gives the reason."""


class GroupLayout(NamedTuple):
    """The tensors of one parameter group in an optimizer step: the number of parameters, and their state keys."""

    parameters: int  # those with a gradient
    keys: tuple[str | None, ...]


class UpdateKernelCall:
    """A prepared call of the native optimizer kernel ``mh_update`` for one layout of tensors. ``new`` has the ids of
    parameters with new state.
    """

    def __init__(
        self, rule: OptimizerRule, layout: list[GroupLayout], tensors: list[Any], new: frozenset[int] = frozenset()
    ) -> None:
        require_dense(tensors)
        self.layout = layout
        self.tensors = TensorList(tensors)
        if not self.tensors.bind(tensors):
            raise UnsupportedUpdate("parameters, gradients or state share memory")
        entries = []
        written = []
        start = 0
        for number, (count, keys) in enumerate(layout):
            present = list(filter(None, keys))
            for theta in range(start, start + count):
                step, *state = (theta + (2 + present.index(key)) * count if key else ABSENT for key in keys)
                parameter = tensors[theta]
                require_same_order(parameter, [tensors[i] for i in (theta + count, *state) if i != ABSENT])
                if step != ABSENT and tensors[step].numel() != 1:
                    raise UnsupportedUpdate("a step count is not a single number")
                is_new = id(parameter) in new
                entries.append((parameter.numel(), number * MAX_OPTIONS, is_new, theta, theta + count, step, *state))
            end = start + (2 + len(present)) * count
            written += [*range(start, start + count), *range(start + 2 * count, end)]
            start = end
        elements, given = sum(size for size, *_ in entries), w.argument(0)
        threads = plan_threads(elements)
        roots = (find_square_root() or 0) if elements <= MAX_TORCH_ROOTS else 0
        table, addresses = np.array(entries, dtype=np.int64).tobytes(), w.fields(self.tensors).addresses
        #: Given the tensors, which must be bound, and the packed options, updates them in place.
        self.run = w.make_table(
            "run_update",
            ["tensors", "options"],
            w.count_time(w.update(rule.number, len(entries), threads, roots, table, addresses, w.argument(1))),
            w.call(
                increment_versions, w.call(itemgetter(*written if len(written) > 1 else [slice(len(written))]), given)
            ),
        )


def require_dense(tensors: Sequence[Any]) -> None:
    """Raise `UnsupportedUpdate` unless the kernel can read all these tensors."""
    if not all(map(is_dense, tensors)):
        raise UnsupportedUpdate("a parameter, gradient or state is not a dense float32 tensor on the CPU")


def require_same_order(parameter: Tensor, others: Sequence[Tensor]) -> None:
    """Raise `UnsupportedUpdate` unless all have their elements in the order of the parameter's."""
    shape, strides = parameter.shape, parameter.stride()
    for other in others:
        if other.shape != shape or any(
            a != b and n > 1 for a, b, n in zip(other.stride(), strides, shape, strict=True)
        ):
            raise UnsupportedUpdate("a gradient or state has another shape or memory format than its parameter")

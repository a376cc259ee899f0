"""Parallelism inside an operator: drop-in replacements for torch's modules, each with several algorithms.

    mh.operators.replace(model)                              # algorithms by rule
    mh.operators.replace(model, inputs, workspace="64MB")    # by measurement

`drop_ins` is the registry: a new operator is one file and one line there. `tuning` measures and chooses
algorithms; `bindings` calls the native library. Importing this package does not import torch.

An operator subclasses the module that it replaces, and runs on torch's OpenMP threads so as not to compete with them.
"""

from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily
from manyhands._internal.registry import Registry

if TYPE_CHECKING:
    from manyhands.operators.backpropagation import Backpropagation as Backpropagation
    from manyhands.operators.boltzmann import RBM as RBM
    from manyhands.operators.common.class_swap import restore as restore
    from manyhands.operators.common.replacement import replace as replace
    from manyhands.operators.convolution.module import Conv2d as Conv2d
    from manyhands.operators.linear import Linear as Linear
    from manyhands.operators.recurrence.modules import GRU as GRU
    from manyhands.operators.recurrence.modules import LSTM as LSTM
    from manyhands.operators.recurrence.modules import RNN as RNN
    from manyhands.operators.recurrence.modules import recurrent as recurrent
    from manyhands.operators.tuning.deadline import meet_deadline as meet_deadline
    from manyhands.operators.tuning.selection import tune as tune

drop_ins = Registry(
    "operator",
    {
        "Linear": "manyhands.operators.linear:Linear",
        "Conv2d": "manyhands.operators.convolution.module:Conv2d",
        "LSTM": "manyhands.operators.recurrence.modules:LSTM",
        "GRU": "manyhands.operators.recurrence.modules:GRU",
        "RNN": "manyhands.operators.recurrence.modules:RNN",
    },
)

#: What ``manyhands list operators`` shows, by the names in this package.
operators = Registry(
    "operator",
    {
        **drop_ins,
        "recurrent": "manyhands.operators.recurrence.modules:recurrent",
        "RBM": "manyhands.operators.boltzmann:RBM",
        "Backpropagation": "manyhands.operators.backpropagation:Backpropagation",
        "tune": "manyhands.operators.tuning.selection:tune",
        "meet_deadline": "manyhands.operators.tuning.deadline:meet_deadline",
        "replace": "manyhands.operators.common.replacement:replace",
        "restore": "manyhands.operators.common.class_swap:restore",
    },
)

if not TYPE_CHECKING:
    export_lazily(__name__, operators.values())

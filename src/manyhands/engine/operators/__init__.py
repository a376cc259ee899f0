"""Parallelism inside an operator: drop-in replacements for torch's modules, each with several algorithms.

    mh.operators.replace(model)                              # algorithms by rule
    mh.operators.replace(model, inputs, workspace="64MB")    # by measurement

`drop_ins` is the registry: a new operator is one file and one line there. `tuning` measures and chooses
algorithms. Importing this package does not import torch.

An operator subclasses the module that it replaces, and runs on torch's OpenMP threads so as not to compete with them.
"""

from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily
from manyhands._internal.registry import Registry

if TYPE_CHECKING:
    from manyhands.engine.operators.backpropagation import Backpropagation as Backpropagation
    from manyhands.engine.operators.boltzmann import RBM as RBM
    from manyhands.engine.operators.common.class_swap import restore as restore
    from manyhands.engine.operators.common.replacement import replace as replace
    from manyhands.engine.operators.convolution.module import Conv2d as Conv2d
    from manyhands.engine.operators.linear import Linear as Linear
    from manyhands.engine.operators.recurrence.modules import GRU as GRU
    from manyhands.engine.operators.recurrence.modules import LSTM as LSTM
    from manyhands.engine.operators.recurrence.modules import RNN as RNN
    from manyhands.engine.operators.recurrence.modules import recurrent as recurrent
    from manyhands.engine.operators.tuning.deadline import meet_deadline as meet_deadline
    from manyhands.engine.operators.tuning.selection import tune as tune

drop_ins = Registry(
    "operator",
    {
        "Linear": "manyhands.engine.operators.linear:Linear",
        "Conv2d": "manyhands.engine.operators.convolution.module:Conv2d",
        "LSTM": "manyhands.engine.operators.recurrence.modules:LSTM",
        "GRU": "manyhands.engine.operators.recurrence.modules:GRU",
        "RNN": "manyhands.engine.operators.recurrence.modules:RNN",
    },
)

#: What ``manyhands list operators`` shows, by the names in this package.
operators = Registry(
    "operator",
    {
        **drop_ins,
        "recurrent": "manyhands.engine.operators.recurrence.modules:recurrent",
        "RBM": "manyhands.engine.operators.boltzmann:RBM",
        "Backpropagation": "manyhands.engine.operators.backpropagation:Backpropagation",
        "tune": "manyhands.engine.operators.tuning.selection:tune",
        "meet_deadline": "manyhands.engine.operators.tuning.deadline:meet_deadline",
        "replace": "manyhands.engine.operators.common.replacement:replace",
        "restore": "manyhands.engine.operators.common.class_swap:restore",
    },
)

if not TYPE_CHECKING:
    export_lazily(__name__, operators.values())

"""Parallelism inside an operator: drop-in replacements for torch's modules, each with several algorithms.

`drop_ins` is the registry: a new operator is one file and one line there. `tuning` measures and chooses
algorithms. Importing this package does not import torch.

An operator subclasses the module that it replaces, and runs on torch's OpenMP threads so as not to compete with them.
"""

from manyhands._internal.registry import Registry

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

#: What ``manyhands list operators`` shows, and `manyhands.operators` exports.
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

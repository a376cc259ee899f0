"""Drop-in replacements for torch's modules, each with several algorithms.

mh.operators.replace(model)                              # algorithms by rule
mh.operators.replace(model, inputs, workspace="64MB")    # by measurement
"""

from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily
from manyhands.engine.operators import operators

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
else:
    export_lazily(__name__, operators.values())

"""Attention as one instruction, whether torch has computed it in one operator or in several."""

from __future__ import annotations

from dataclasses import dataclass, field

from manyhands.engine.tape.ir.instructions import Instruction, ProgramBuffer, View, get_buffers


@dataclass(eq=False)
class AttentionCall(Instruction):
    """``y = dropout(softmax(scale * q @ k.mT + mask)) @ value``, or its backward pass if ``dy`` is an input.

    Tensors begin with the dims [batch, head, position], and a ``d`` before a name stands for its gradient. The forward
    pass leaves each query's ``log_sum`` for the backward pass. With ``inverse_sum``, that has only the largest score,
    beside which a huge mask would otherwise swallow the logarithm. The optional input ``kept`` has dropout's contiguous
    bools, and the scalar ``factor`` multiplies the three scales of the scores. Each gradient is optional.
    """

    reads: set[ProgramBuffer] = field(init=False)
    writes: set[ProgramBuffer] = field(init=False)
    inputs: dict[str, View]
    outputs: dict[str, View]
    #: Of the scores, and in their place for ``dq`` and ``dk``.
    scales: tuple[float, float, float]
    kept_scale: float = 1.0
    is_causal: bool = False
    #: Whether a query that sees no key gets zeros, and not NaN.
    is_safe: bool = True
    #: Whether the mask replaces the scores where it is not zero.
    fills: bool = False
    #: As `TorchCall.live_rows`, by [batch, query].
    live_rows: View | None = None

    def __post_init__(self) -> None:
        self.reads, self.writes = get_buffers(self.inputs.values()), get_buffers(self.outputs.values())

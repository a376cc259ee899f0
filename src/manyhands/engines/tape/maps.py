"""Elementwise formulas and sums."""

from __future__ import annotations

from manyhands.engines.tape.ir import Instruction, Operand, Unsupported, View


def build_assignment(out: View, formula: Operand) -> list[Instruction]:
    """Return the instructions for `Builder.assign`."""
    raise Unsupported


def build_sum(out: View, formula: Operand, over: View) -> list[Instruction]:
    """Return the instructions for `Builder.assign_sum`."""
    raise Unsupported

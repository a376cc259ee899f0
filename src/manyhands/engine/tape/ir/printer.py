"""Prints a program's instructions, one to a line, at any stage between recording and encoding.

Buffers are numbered in the order of their first use: ``%0`` is yet to be placed, and ``@1`` has its memory. A view is
``%0+offset:dtype[shape]``, followed by its strides unless it is contiguous. ``!`` marks an effect.
"""

from collections.abc import Iterable
from typing import Any

from manyhands.engine.tape.ir.instructions import AttentionCall, Instruction, Kernel, ProgramBuffer, TorchCall, View
from manyhands.engine.tape.ir.maps import DENSE, Access, Copy, Map
from manyhands.engine.tape.ir.sizes import get_hint, is_symbolic


def format_code(code: Iterable[Instruction]) -> str:
    """Return the numbered instructions as text."""
    printer = _Printer()
    return "\n".join(f"{i}: {printer.format_instruction(x)}{' !' * x.has_effect}" for i, x in enumerate(code))


class _Printer:
    def __init__(self) -> None:
        self._numbers: dict[ProgramBuffer, int] = {}

    def format_instruction(self, x: Instruction) -> str:
        if isinstance(x, TorchCall):
            arguments = [
                *map(self._format, x.args),
                *(f"{key}={self._format(value)}" for key, value in x.kwargs.items()),
            ]
            return f"{x.operator}({', '.join(arguments)}) -> {self._join(filter(None, x.results)) or 'in place'}"
        if isinstance(x, Map):
            steps = (f"{step.name}({self._join(step.operands)}) -> {self._format(step.target)}" for step in x.steps)
            return f"map {x.size} {{{'; '.join(steps)}}}"
        if isinstance(x, AttentionCall):
            return f"attention({self._join(x.inputs.values())}) -> {self._join(x.outputs.values())}"
        if isinstance(x, Copy):
            return f"copy({self._format(x.source)}) -> {self._format(x.out)}"
        if isinstance(x, Kernel):
            shown = [view.buffer for view in x.arguments if isinstance(view, View)] if x.name == "map" else x.arguments
            kind = "parallel kernel" if get_hint(x.threads) > 1 else "kernel"
            return f"{kind} {x.name}({self._join(shown)}) -> {self._join_set(x.writes)}"
        return f"pause({self._join_set(x.reads)})"

    def _join(self, items: Iterable[Any]) -> str:
        return ", ".join(map(self._format, items))

    def _join_set(self, buffers: set[ProgramBuffer]) -> str:
        return self._join(sorted(buffers, key=lambda buffer: self._numbers.get(buffer, len(self._numbers))))

    def _format(self, x: Any) -> str:
        if isinstance(x, ProgramBuffer):
            return f"{'%' if x.storage is None else '@'}{self._numbers.setdefault(x, len(self._numbers))}"
        if not isinstance(x, View | Access):
            return f"[{self._join(x)}]" if isinstance(x, list) else repr(x)
        offset = f"+{x.offset}" if is_symbolic(x.offset) or x.offset else ""
        place = f"{self._format(x.buffer)}{offset}:{str(x.dtype).removeprefix('torch.')}"
        if isinstance(x, View):
            return f"{place}{list(x.shape)}{'' if x.at_hints().is_dense() else x.stride}"
        factor = f"*{x.factor}" if is_symbolic(x.factor) else "" if x.factor == 1 else f"*{x.factor:g}"
        return f"{place}{'' if str(x.pattern) == str(DENSE) else x.pattern}{factor}"

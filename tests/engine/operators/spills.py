"""Which innermost loops of a compiled library ran out of vector registers. For all of them:

    python -m tests.engine.operators.spills src/manyhands/engine/kernels/native/manyhands-avx2.so

A kernel keeps its sums in registers while it multiplies and adds. If the compiler has too few, or cannot rule out that
a pointer leads to the sums, the loop stores vectors to the same place in every round: to the stack, or to where the
result belongs. Stores that move on with the loop are wanted and do not count. For x86-64, as GNU objdump writes it.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

#: Loops with fewer multiply-adds are no kernels.
FEW = 4


@dataclass(frozen=True)
class Instruction:
    """One line of a disassembly: ``operands`` are as objdump writes them, what is written to comes last."""

    address: int
    name: str
    operands: str


@dataclass(frozen=True)
class Loop:
    """An innermost loop without calls: vectors that it stores to the same place in every round are ``spilled``."""

    function: str
    address: int
    instructions: int
    multiply_adds: int
    spilled: int

    def __str__(self) -> str:
        counts = f"{self.instructions} instructions, {self.multiply_adds} multiply-adds, {self.spilled} spilled"
        return f"{self.function} at {self.address:x}: {counts}"


def disassemble(library: Path) -> str:
    """What objdump says; raises `FileNotFoundError` where there is none."""
    command = ["objdump", "--disassemble", "--demangle", "--no-show-raw-insn", str(library)]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def loops(disassembly: str) -> list[Loop]:
    """Every innermost loop with several multiply-adds."""
    found = []
    for function, body in _functions(disassembly).items():
        within: dict[int, set[int]] = {}
        for begin, rounds in _cycles(body):
            within.setdefault(begin, set()).update(rounds)
        for begin, rounds in within.items():
            if any(other in rounds for other in within if other != begin and within[other]):
                continue  # another loop lies within
            once = [body[place] for place in sorted(rounds)]
            sums = sum(re.match(r"vfn?m(add|sub)\d+p[sd]", i.name) is not None for i in once)
            if sums >= FEW and not any(i.name.startswith("call") for i in once):
                found.append(Loop(function, body[begin].address, len(once), sums, _spilled(once)))
    return found


def _cycles(body: list[Instruction]) -> Iterator[tuple[int, set[int]]]:
    """For each jump back: where it leads, and the places from there to the jump; none where no path leads to it.

    Compilers put rare cases behind a function's end. Those jump back, too, and are no loops.
    """
    places = {instruction.address: place for place, instruction in enumerate(body)}
    jumps = {place: places.get(_target(jump), -1) for place, jump in enumerate(body)}

    def following(place: int) -> set[int]:
        straight = not body[place].name.startswith(("jmp", "ret"))
        return {place + 1, jumps[place]} if straight else {jumps[place]}

    for end, begin in jumps.items():
        if 0 <= begin <= end:
            reached, leading = {begin}, {end}
            for place in range(begin, end):
                if place in reached:
                    reached |= following(place)
            for place in reversed(range(begin, end)):
                if following(place) & leading:
                    leading.add(place)
            yield begin, reached & leading


def _functions(disassembly: str) -> dict[str, list[Instruction]]:
    found: dict[str, list[Instruction]] = {}
    body: list[Instruction] = []
    for line in disassembly.splitlines():
        if head := re.match(r"([0-9a-f]+) <(.*)>:$", line):
            # Templates and clones can share a name: the address keeps them apart.
            body = found.setdefault(head[2] if head[2] not in found else f"{head[2]} ({head[1]})", [])
        elif part := re.match(r"\s+([0-9a-f]+):\s+(\S+)\s*([^#]*)", line):
            body.append(Instruction(int(part[1], 16), part[2], part[3].strip()))
    return found


def _target(instruction: Instruction) -> int:
    """Where a jump leads; -1: this is none."""
    place = re.match(r"([0-9a-f]+) <", instruction.operands) if instruction.name.startswith("j") else None
    return int(place[1], 16) if place else -1


def _spilled(rounds: list[Instruction]) -> int:
    """Vectors that are stored to an address of which no register changes from one round to the next."""
    changed = set()
    for instruction in rounds:
        written = re.search(r"(?:^|,)%(\w+)$", instruction.operands)
        if written and not instruction.name.startswith(("cmp", "test")):
            changed.add(_register(written[1]))
    stores = [re.search(r"%[xyz]mm\d+,[^(]*\(([^)]*)\)", i.operands) for i in rounds if i.name.startswith("vmov")]
    addresses = [{_register(name) for name in re.findall(r"%(\w+)", store[1])} for store in stores if store]
    return sum(not address & changed for address in addresses)


def _register(name: str) -> str:
    """The 64-bit register that a name is a part of: eax and rax are one."""
    return re.sub(r"^r(\d+)[dwb]$", r"r\1", re.sub(r"^e", "r", name))


if __name__ == "__main__":
    for loop in loops(disassemble(Path(sys.argv[1]))):
        sys.stdout.write(f"{loop}\n")

"""A pipeline schedule as data: what each rank computes, in which order. It can be printed, parsed, validated and timed.

An action is one computation of one stage on one micro-batch:

    F   forward                                   needs F of the stage before
    B   backward, whole                           needs F here, and B or I of the stage after
    I   backward, gradient of the inputs only     as B; the stage before waits for it
    W   backward, gradient of the weights only    needs I here; may come late (zero bubble)

A schedule lists compute only. What is sent follows from it: the outputs after each F, the gradients after each B or I.
Stage s lives on rank s mod p, so p ranks hold p stages, or a multiple of p (interleaved).
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, cast

from manyhands._internal.number_checks import whole
from manyhands.errors import BadInput

Kind = Literal["F", "B", "I", "W"]

#: Every action costs one slot; used for drawing grids.
UNIT: Mapping[Kind, float] = {"F": 1, "B": 1, "I": 1, "W": 1}
#: Costs of a layer of matrix products: forward costs as much as either of its gradients. Used to compare split and
#: whole backward.
PRODUCTS: Mapping[Kind, float] = {"F": 1, "B": 2, "I": 1, "W": 1}

_IDLE = "·"
_CELL = re.compile(r"(\d*)([FBIW])(\d+)")


class Action(NamedTuple):
    """One forward or backward of a stage on a micro-batch; prints as ``2F0``: stage 2, forward, micro-batch 0."""

    kind: Kind
    stage: int
    micro_batch: int

    def __str__(self) -> str:
        return f"{self.stage}{self.kind}{self.micro_batch}"

    def __repr__(self) -> str:
        return str(self)


#: Costs of actions, by kind or for each action.
Costs = Mapping[Kind, float] | Callable[[Action], float]


class Timed(NamedTuple):
    """An action and when it runs."""

    action: Action
    start: float
    end: float


class _Fault(NamedTuple):
    """Where and why a schedule is invalid. `at` indexes the rank's actions; it is their length if one is missing."""

    rank: int
    at: int
    why: str


@dataclass(frozen=True)
class Schedule:
    """A pipeline schedule: ``rows[r]`` lists the actions of rank r in order. Prints as a grid that `parse` reads."""

    rows: tuple[tuple[Action, ...], ...]

    @property
    def ranks(self) -> int:
        """The number of ranks."""
        return len(self.rows)

    @functools.cached_property
    def stages(self) -> int:
        """The number of stages."""
        return 1 + max((a.stage for row in self.rows for a in row), default=-1)

    @functools.cached_property
    def micro_batches(self) -> int:
        """The number of micro-batches in a batch."""
        return 1 + max((a.micro_batch for row in self.rows for a in row), default=-1)

    @functools.cached_property
    def splits_backward(self) -> bool:
        """Whether input and weight gradients are separate actions somewhere."""
        return any(a.kind == "I" for row in self.rows for a in row)

    def stage_rank(self, stage: int) -> int:
        """Return the rank that holds ``stage``."""
        return stage % self.ranks

    def stages_of(self, rank: int) -> range:
        """Return the stages that ``rank`` holds, in order."""
        return range(rank, self.stages, self.ranks)

    @functools.cached_property
    def _contents(self) -> list[frozenset[Action]]:
        return [frozenset(row) for row in self.rows]

    def without(self, micro_batches: Collection[int]) -> Schedule:
        """Return the schedule without these micro-batches; a valid schedule stays valid."""
        return Schedule(tuple(tuple(a for a in row if a.micro_batch not in micro_batches) for row in self.rows))

    def of(self, micro_batches: Sequence[int]) -> Schedule:
        """Return the schedule for only these micro-batches: the n-th of them takes the place of micro-batch n."""
        left = self.without(range(len(micro_batches), self.micro_batches))
        return Schedule(
            tuple(tuple(a._replace(micro_batch=micro_batches[a.micro_batch]) for a in row) for row in left.rows)
        )

    def __str__(self) -> str:
        times, stuck = simulate(self, UNIT)
        if stuck:
            return _listing(self)
        slots = round(max((t.end for row in times for t in row), default=0))
        table = []
        for row in times:
            cells = [_IDLE] * slots
            for t in row:
                cells[round(t.start)] = self._cell(t.action)
            table.append(cells)
        return _grid(table)

    def _cell(self, action: Action) -> str:
        return f"{action.kind}{action.micro_batch}" if self._one_stage_each else str(action)

    @functools.cached_property
    def _one_stage_each(self) -> bool:
        return all(a.stage == rank for rank, row in enumerate(self.rows) for a in row)

    def validate(self, in_flight: int | Sequence[int] | None = None) -> Schedule:
        """Return the schedule if it can run; otherwise raise `BadInput` with a listing that marks the faulty action.

        Each stage does each micro-batch's F once and its B (or I and W) once, on the stage's own rank, in an order
        without deadlock. ``in_flight``: how many micro-batches a rank may hold between forward and backward; several
        numbers: one for each rank.
        """
        fault = self._misplaced() or self._incomplete() or self._stuck() or self._too_many(in_flight)
        if fault is not None:
            raise BadInput(
                f"This pipeline schedule cannot be run: rank {fault.rank}, {fault.why}. Every stage does each "
                f"micro-batch's F once and then its B once (or I and W), when its neighbors have done theirs.\n"
                + _listing(self, fault)
            )
        return self

    def _misplaced(self) -> _Fault | None:
        seen: set[Action] = set()
        for rank, row in enumerate(self.rows):
            for index, a in enumerate(row):
                if self.stage_rank(a.stage) != rank:
                    return _Fault(rank, index, f"{a}: stage {a.stage} is on rank {self.stage_rank(a.stage)}")
                if a in seen:
                    return _Fault(rank, index, f"{a} appears a second time")
                if (a._replace(kind="B") in seen and a.kind in "IW") or (a.kind == "B" and _split(a) & seen):
                    return _Fault(rank, index, f"{a}: its backward is whole (B) or in two parts (I and W), not both")
                seen.add(a)
        return None

    def _incomplete(self) -> _Fault | None:
        if not self.stages:
            return _Fault(0, 0, "which has nothing to do") if self.rows else None
        for stage in range(max(self.stages, self.ranks)):
            rank = self.stage_rank(stage)
            row = set(self.rows[rank])
            for i in range(self.micro_batches):
                forward = Action("F", stage, i)
                if forward not in row:
                    return _Fault(rank, len(self.rows[rank]), f"{forward} is missing")
                missing = _split(forward) - row
                if missing and forward._replace(kind="B") not in row:
                    what = str(*missing) if len(missing) == 1 else str(forward._replace(kind="B"))
                    return _Fault(rank, len(self.rows[rank]), f"{what} is missing")
        return None

    def _stuck(self) -> _Fault | None:
        times, stuck = simulate(self, UNIT)
        if not stuck:
            return None
        done = {t.action for row in times for t in row}
        rank, index = min(stuck.items(), key=lambda entry: entry[1])
        action = self.rows[rank][index]
        needed = " and ".join(str(d) for d in _needs(action, self) if d not in done)
        return _Fault(rank, index, f"{action} waits forever: {needed} cannot come before it")

    def _too_many(self, in_flight: int | Sequence[int] | None) -> _Fault | None:
        if in_flight is None:
            return None
        bounds = [in_flight] * self.ranks if isinstance(in_flight, int) else list(in_flight)
        for rank, (row, bound) in enumerate(zip(self.rows, bounds, strict=True)):
            for index, held in enumerate(_held(row)):
                if held > bound:
                    return _Fault(
                        rank, index, f"{row[index]} puts {held} micro-batches in flight, and {bound} are allowed"
                    )
        return None


def schedule(rows: Sequence[Sequence[Action]]) -> Schedule:
    """Create a `Schedule` from plain lists."""
    return Schedule(tuple(tuple(row) for row in rows))


def sizes(what: str, ranks: int, micro_batches: int) -> None:
    """Raise `BadInput` unless ``ranks`` and ``micro_batches`` are positive integers."""
    whole(f"pipeline schedule {what}: ranks", ranks)
    whole(f"pipeline schedule {what}: micro_batches", micro_batches)


def parse(text: str) -> Schedule:
    """Read a schedule from text with one line for each rank, such as ``F0 F1 · B0 B1``. Raises `BadInput`.

    ``2F0`` has the stage before the kind; without one, the stage is the rank's own. A label ``rank 0`` and dots are
    ignored. Whether the schedule can be run is checked by `Schedule.validate`.
    """
    rows: list[tuple[Action, ...]] = []
    for number, line in enumerate(x for x in text.splitlines() if x.strip()):
        cells = re.sub(r"^\s*rank\s+\d+\s*:?", "", line).split()
        row = []
        for cell in cells:
            if set(cell) <= {_IDLE, ".", "-"}:
                continue
            match = _CELL.fullmatch(cell)
            if match is None:
                raise BadInput(
                    f"pipeline schedule, rank {number}: {cell!r} is not an action. An action is a kind (F, B, I or W) "
                    "and a micro-batch, with the stage before it where a rank has several: F0, B3, 2F0."
                )
            stage, kind, micro_batch = match.groups()
            row.append(Action(cast(Kind, kind), int(stage) if stage else number, int(micro_batch)))
        rows.append(tuple(row))
    return Schedule(tuple(rows))


def simulate(
    schedule: Schedule, costs: Costs, hop_s: Callable[[Action, Action], float] | None = None
) -> tuple[list[list[Timed]], dict[int, int]]:
    """Compute when each action runs, given its cost, if every action starts as early as it can.

    ``hop_s``: the delay between the end of an action and the start of one on another rank that needs it; nothing else
    costs anything. Also returns, for each rank that is deadlocked, its position in its list (empty: all finish).
    """
    cost = costs if callable(costs) else lambda action: costs[action.kind]
    ends: dict[Action, float] = {}
    times: list[list[Timed]] = [[] for _ in schedule.rows]
    progress = True
    while progress:
        progress = False
        for row, timed in zip(schedule.rows, times, strict=True):
            while len(timed) < len(row):
                action = row[len(timed)]
                needs = _needs(action, schedule)
                if not all(d in ends for d in needs):
                    break
                start = timed[-1].end if timed else 0.0
                for d in needs:
                    crosses = hop_s is not None and schedule.stage_rank(d.stage) != schedule.stage_rank(action.stage)
                    start = max(start, ends[d] + (hop_s(d, action) if crosses and hop_s is not None else 0.0))
                ends[action] = start + cost(action)
                timed.append(Timed(action, start, ends[action]))
                progress = True
    stuck = {r: len(t) for r, (t, row) in enumerate(zip(times, schedule.rows, strict=True)) if len(t) < len(row)}
    return times, stuck


def makespan(schedule: Schedule, costs: Costs = UNIT, hop_s: Callable[[Action, Action], float] | None = None) -> float:
    """Return the duration of a batch, in the unit of ``costs``; see `simulate`."""
    return max((t.end for row in simulate(schedule, costs, hop_s)[0] for t in row), default=0.0)


def bubble(schedule: Schedule, costs: Mapping[Kind, float] = UNIT) -> float:
    """Return the fraction of all ranks' time in which they are idle."""
    times, _ = simulate(schedule, costs)
    whole_time = schedule.ranks * makespan(schedule, costs)
    busy = sum(t.end - t.start for row in times for t in row)
    return 1 - busy / whole_time if whole_time else 0.0


def in_flight(schedule: Schedule) -> list[int]:
    """Return each rank's peak number of (stage, micro-batch) pairs between forward and the end of backward."""
    return [max(_held(row), default=0) for row in schedule.rows]


def in_flight_of_stage(schedule: Schedule, stage: int) -> int:
    """Return the peak number of micro-batches of ``stage`` between forward and input gradient (B or I)."""
    return max(_held([a for a in schedule.rows[schedule.stage_rank(stage)] if a.stage == stage], "BI"), default=0)


def _held(row: Sequence[Action], until: str = "BW") -> list[int]:
    """Count the micro-batches in flight after each action: after their F, before an action of a kind in ``until``."""
    return list(itertools.accumulate(1 if a.kind == "F" else -1 if a.kind in until else 0 for a in row))


def _needs(action: Action, schedule: Schedule) -> list[Action]:
    """Return the actions, on any rank, that must finish before ``action`` starts."""
    kind, stage, i = action
    if kind == "F":
        return [Action("F", stage - 1, i)] if stage else []
    if kind == "W":
        return [Action("I", stage, i)]
    needs = [Action("F", stage, i)]
    if stage + 1 < schedule.stages:
        after = Action("B", stage + 1, i)
        whole_there = after in schedule._contents[schedule.stage_rank(stage + 1)]
        needs.append(after if whole_there else after._replace(kind="I"))
    return needs


def _split(action: Action) -> set[Action]:
    return {action._replace(kind="I"), action._replace(kind="W")}


def _listing(schedule: Schedule, fault: _Fault | None = None) -> str:
    """Format each rank's actions in order, without idle slots, with an arrow at ``fault``."""
    table = [[schedule._cell(a) for a in row] for row in schedule.rows]
    if fault is not None:
        row = table[fault.rank]
        row[fault.at : fault.at + 1] = ["⇒" + (row[fault.at] if fault.at < len(row) else "")]
    return _grid(table)


def _grid(table: Sequence[Sequence[str]]) -> str:
    width = max((len(cell) for row in table for cell in row), default=1)
    label = len(str(len(table) - 1))
    return "\n".join(
        f"rank {rank:<{label}}  {' '.join(cell.ljust(width) for cell in row)}".rstrip()
        for rank, row in enumerate(table)
    )

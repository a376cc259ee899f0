"""A pipeline schedule as data: what each rank computes, in which order. It can be printed, parsed, validated and timed.

An action is one computation of one stage on one micro-batch:

    F   forward                                   needs F of the stage before
    B   backward, whole                           needs F here, and B or I of the stage after
    I   backward, gradient of the inputs only     as B; the stage before waits for it
    W   backward, gradient of the weights only    needs I here; may come late (zero bubble)

A schedule lists compute only. What is sent follows from it: the outputs after each F, the gradients after each B or I.
Stage s lives on rank s mod p, so p ranks hold p stages, or a multiple of p (interleaved).
"""

import functools
import itertools
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, cast

from manyhands._internal.number_checks import check_integer
from manyhands.errors import BadInput

ActionKind = Literal["F", "B", "I", "W"]

#: Every action costs one slot; used for drawing grids.
UNIT_COSTS: Mapping[ActionKind, float] = {"F": 1, "B": 1, "I": 1, "W": 1}
#: Costs of a layer of matrix products: forward costs as much as either of its gradients. Used to compare split and
#: whole backward.
MATMUL_COSTS: Mapping[ActionKind, float] = {"F": 1, "B": 2, "I": 1, "W": 1}

_IDLE = "·"
_ACTION_PATTERN = re.compile(r"(\d*)([FBIW])(\d+)")


class PipelineAction(NamedTuple):
    """One forward or backward of a stage on a micro-batch; prints as ``2F0``: stage 2, forward, micro-batch 0."""

    kind: ActionKind
    stage: int
    micro_batch: int

    def __str__(self) -> str:
        return f"{self.stage}{self.kind}{self.micro_batch}"

    def __repr__(self) -> str:
        return str(self)


#: Costs of actions, by kind or for each action.
ActionCosts = Mapping[ActionKind, float] | Callable[[PipelineAction], float]


class TimedAction(NamedTuple):
    """A forward or backward action of a pipeline schedule, with its simulated start and end time."""

    action: PipelineAction
    start: float
    end: float


class _ScheduleFault(NamedTuple):
    """Where and why a pipeline schedule is invalid; an index past the rank's last action means one is missing."""

    rank: int
    action_index: int
    reason: str


@dataclass(frozen=True)
class PipelineSchedule:
    """The forward and backward actions of each pipeline rank, in order; ``rows[r]`` holds those of rank r. Prints as a
    grid that `parse_schedule_text` reads.
    """

    rows: tuple[tuple[PipelineAction, ...], ...]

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
        """Whether any backward pass is split into separate actions for input gradients and weight gradients."""
        return any(a.kind == "I" for row in self.rows for a in row)

    def stage_rank(self, stage: int) -> int:
        """Return the rank that holds ``stage``."""
        return stage % self.ranks

    def get_rank_stages(self, rank: int) -> range:
        """Return the stages that ``rank`` holds, in order."""
        return range(rank, self.stages, self.ranks)

    @functools.cached_property
    def _action_sets(self) -> list[frozenset[PipelineAction]]:
        return [frozenset(row) for row in self.rows]

    def drop_micro_batches(self, micro_batches: Collection[int]) -> PipelineSchedule:
        """Return the schedule without these micro-batches; a valid schedule stays valid."""
        return PipelineSchedule(tuple(tuple(a for a in row if a.micro_batch not in micro_batches) for row in self.rows))

    def select_micro_batches(self, micro_batches: Sequence[int]) -> PipelineSchedule:
        """Return a schedule for only the given micro-batches; the n-th one given takes the place of micro-batch n."""
        left = self.drop_micro_batches(range(len(micro_batches), self.micro_batches))
        return PipelineSchedule(
            tuple(tuple(a._replace(micro_batch=micro_batches[a.micro_batch]) for a in row) for row in left.rows)
        )

    def __str__(self) -> str:
        times, stuck = simulate_schedule(self, UNIT_COSTS)
        if stuck:
            return _format_actions(self)
        slots = round(max((t.end for row in times for t in row), default=0))
        table = []
        for row in times:
            cells = [_IDLE] * slots
            for t in row:
                cells[round(t.start)] = self._format_action(t.action)
            table.append(cells)
        return _format_grid(table)

    def _format_action(self, action: PipelineAction) -> str:
        return f"{action.kind}{action.micro_batch}" if self._has_one_stage_per_rank else str(action)

    @functools.cached_property
    def _has_one_stage_per_rank(self) -> bool:
        return all(a.stage == rank for rank, row in enumerate(self.rows) for a in row)

    def validate(self, in_flight: int | Sequence[int] | None = None) -> PipelineSchedule:
        """Return the schedule if it can run; otherwise raise `BadInput` with a listing that marks the faulty action.

        Each stage does each micro-batch's F once and its B (or I and W) once, on the stage's own rank, in an order
        without deadlock. ``in_flight``: how many micro-batches a rank may hold between forward and backward; several
        numbers: one for each rank.
        """
        fault = (
            self._find_misplaced_action()
            or self._find_missing_action()
            or self._find_deadlock()
            or self._find_excess_in_flight(in_flight)
        )
        if fault is not None:
            raise BadInput(
                f"This pipeline schedule cannot be run: rank {fault.rank}, {fault.reason}. Every stage does each "
                f"micro-batch's F once and then its B once (or I and W), when its neighbors have done theirs.\n"
                + _format_actions(self, fault)
            )
        return self

    def _find_misplaced_action(self) -> _ScheduleFault | None:
        seen: set[PipelineAction] = set()
        for rank, row in enumerate(self.rows):
            for index, a in enumerate(row):
                if self.stage_rank(a.stage) != rank:
                    return _ScheduleFault(rank, index, f"{a}: stage {a.stage} is on rank {self.stage_rank(a.stage)}")
                if a in seen:
                    return _ScheduleFault(rank, index, f"{a} appears a second time")
                if (a._replace(kind="B") in seen and a.kind in "IW") or (
                    a.kind == "B" and _get_split_backward(a) & seen
                ):
                    return _ScheduleFault(
                        rank, index, f"{a}: its backward is whole (B) or in two parts (I and W), not both"
                    )
                seen.add(a)
        return None

    def _find_missing_action(self) -> _ScheduleFault | None:
        if not self.stages:
            return _ScheduleFault(0, 0, "which has nothing to do") if self.rows else None
        for stage in range(max(self.stages, self.ranks)):
            rank = self.stage_rank(stage)
            row = set(self.rows[rank])
            for i in range(self.micro_batches):
                forward = PipelineAction("F", stage, i)
                if forward not in row:
                    return _ScheduleFault(rank, len(self.rows[rank]), f"{forward} is missing")
                missing = _get_split_backward(forward) - row
                if missing and forward._replace(kind="B") not in row:
                    what = str(*missing) if len(missing) == 1 else str(forward._replace(kind="B"))
                    return _ScheduleFault(rank, len(self.rows[rank]), f"{what} is missing")
        return None

    def _find_deadlock(self) -> _ScheduleFault | None:
        times, stuck = simulate_schedule(self, UNIT_COSTS)
        if not stuck:
            return None
        done = {t.action for row in times for t in row}
        rank, index = min(stuck.items(), key=lambda entry: entry[1])
        action = self.rows[rank][index]
        needed = " and ".join(str(d) for d in _get_dependencies(action, self) if d not in done)
        return _ScheduleFault(rank, index, f"{action} waits forever: {needed} cannot come before it")

    def _find_excess_in_flight(self, in_flight: int | Sequence[int] | None) -> _ScheduleFault | None:
        if in_flight is None:
            return None
        bounds = [in_flight] * self.ranks if isinstance(in_flight, int) else list(in_flight)
        for rank, (row, bound) in enumerate(zip(self.rows, bounds, strict=True)):
            for index, held in enumerate(_count_in_flight(row)):
                if held > bound:
                    return _ScheduleFault(
                        rank, index, f"{row[index]} puts {held} micro-batches in flight, and {bound} are allowed"
                    )
        return None


def make_schedule(rows: Sequence[Sequence[PipelineAction]]) -> PipelineSchedule:
    """Create a `PipelineSchedule` from plain lists."""
    return PipelineSchedule(tuple(tuple(row) for row in rows))


def validate_sizes(what: str, ranks: int, micro_batches: int) -> None:
    """Raise `BadInput` unless ``ranks`` and ``micro_batches`` are positive integers."""
    check_integer(f"pipeline schedule {what}: ranks", ranks)
    check_integer(f"pipeline schedule {what}: micro_batches", micro_batches)


def parse_schedule_text(text: str) -> PipelineSchedule:
    """Read a schedule from text with one line for each rank, such as ``F0 F1 · B0 B1``. Raises `BadInput`.

    ``2F0`` has the stage before the kind; without one, the stage is the rank's own. A label ``rank 0`` and dots are
    ignored. Whether the schedule can be run is checked by `PipelineSchedule.validate`.
    """
    rows: list[tuple[PipelineAction, ...]] = []
    for number, line in enumerate(x for x in text.splitlines() if x.strip()):
        cells = re.sub(r"^\s*rank\s+\d+\s*:?", "", line).split()
        row = []
        for cell in cells:
            if set(cell) <= {_IDLE, ".", "-"}:
                continue
            match = _ACTION_PATTERN.fullmatch(cell)
            if match is None:
                raise BadInput(
                    f"pipeline schedule, rank {number}: {cell!r} is not an action. An action is a kind (F, B, I or W) "
                    "and a micro-batch, with the stage before it where a rank has several: F0, B3, 2F0."
                )
            stage, kind, micro_batch = match.groups()
            row.append(PipelineAction(cast(ActionKind, kind), int(stage) if stage else number, int(micro_batch)))
        rows.append(tuple(row))
    return PipelineSchedule(tuple(rows))


def simulate_schedule(
    schedule: PipelineSchedule,
    costs: ActionCosts,
    hop_s: Callable[[PipelineAction, PipelineAction], float] | None = None,
    *,
    queues: bool = False,
) -> tuple[list[list[TimedAction]], dict[int, int]]:
    """Compute the start and end time of each action of a pipeline schedule, if each starts as early as it can.

    ``hop_s``: the delay between the end of an action and the start of one on another rank that needs it; nothing else
    costs anything. If a link ``queues``, it carries one message at a time in each direction. Also returns, for each
    rank that is deadlocked, its position in its list (empty: all finish).
    """
    cost = costs if callable(costs) else lambda action: costs[action.kind]
    ends: dict[PipelineAction, float] = {}
    times: list[list[TimedAction]] = [[] for _ in schedule.rows]
    arrivals: dict[tuple[int, int], float] = {}  # the latest, by sender and receiver
    progress = True
    while progress:
        progress = False
        for row, timed in zip(schedule.rows, times, strict=True):
            while len(timed) < len(row):
                action = row[len(timed)]
                needs = _get_dependencies(action, schedule)
                if not all(d in ends for d in needs):
                    break
                start = timed[-1].end if timed else 0.0
                for d in needs:
                    arrival, link = ends[d], (schedule.stage_rank(d.stage), schedule.stage_rank(action.stage))
                    if hop_s is not None and link[0] != link[1]:
                        arrival = arrivals[link] = max(arrival, queues * arrivals.get(link, 0.0)) + hop_s(d, action)
                    start = max(start, arrival)
                ends[action] = start + cost(action)
                timed.append(TimedAction(action, start, ends[action]))
                progress = True
    stuck = {r: len(t) for r, (t, row) in enumerate(zip(times, schedule.rows, strict=True)) if len(t) < len(row)}
    return times, stuck


def compute_makespan(
    schedule: PipelineSchedule,
    costs: ActionCosts = UNIT_COSTS,
    hop_s: Callable[[PipelineAction, PipelineAction], float] | None = None,
    *,
    queues: bool = False,
) -> float:
    """Return the simulated time that a pipeline schedule takes for one batch, in the unit of the action costs."""
    times, _ = simulate_schedule(schedule, costs, hop_s, queues=queues)
    return max((t.end for row in times for t in row), default=0.0)


def compute_bubble_fraction(schedule: PipelineSchedule, costs: Mapping[ActionKind, float] = UNIT_COSTS) -> float:
    """Return the fraction of time that ranks are idle under a pipeline schedule, averaged over all ranks."""
    times, _ = simulate_schedule(schedule, costs)
    whole_time = schedule.ranks * compute_makespan(schedule, costs)
    busy = sum(t.end - t.start for row in times for t in row)
    return 1 - busy / whole_time if whole_time else 0.0


def count_peak_in_flight(schedule: PipelineSchedule) -> list[int]:
    """Return each rank's peak number of (stage, micro-batch) pairs between forward and the end of backward."""
    return [max(_count_in_flight(row), default=0) for row in schedule.rows]


def count_stage_peak_in_flight(schedule: PipelineSchedule, stage: int) -> int:
    """Return the peak number of micro-batches of ``stage`` between forward and input gradient (B or I)."""
    return max(
        _count_in_flight([a for a in schedule.rows[schedule.stage_rank(stage)] if a.stage == stage], "BI"), default=0
    )


def _count_in_flight(row: Sequence[PipelineAction], until: str = "BW") -> list[int]:
    """Count a rank's micro-batches in flight after each of its actions. A micro-batch is in flight from its forward
    until an action whose kind is listed in ``until``.
    """
    return list(itertools.accumulate(1 if a.kind == "F" else -1 if a.kind in until else 0 for a in row))


def _get_dependencies(action: PipelineAction, schedule: PipelineSchedule) -> list[PipelineAction]:
    """Return the actions, on any rank, that must finish before ``action`` starts."""
    kind, stage, i = action
    if kind == "F":
        return [PipelineAction("F", stage - 1, i)] if stage else []
    if kind == "W":
        return [PipelineAction("I", stage, i)]
    needs = [PipelineAction("F", stage, i)]
    if stage + 1 < schedule.stages:
        after = PipelineAction("B", stage + 1, i)
        whole_there = after in schedule._action_sets[schedule.stage_rank(stage + 1)]
        needs.append(after if whole_there else after._replace(kind="I"))
    return needs


def _get_split_backward(action: PipelineAction) -> set[PipelineAction]:
    return {action._replace(kind="I"), action._replace(kind="W")}


def _format_actions(schedule: PipelineSchedule, fault: _ScheduleFault | None = None) -> str:
    """Format each rank's actions in order, without idle slots, with an arrow at the invalid action if there is one."""
    table = [[schedule._format_action(a) for a in row] for row in schedule.rows]
    if fault is not None:
        row = table[fault.rank]
        row[fault.action_index : fault.action_index + 1] = [
            "⇒" + (row[fault.action_index] if fault.action_index < len(row) else "")
        ]
    return _format_grid(table)


def _format_grid(table: Sequence[Sequence[str]]) -> str:
    width = max((len(cell) for row in table for cell in row), default=1)
    label = len(str(len(table) - 1))
    return "\n".join(
        f"rank {rank:<{label}}  {' '.join(cell.ljust(width) for cell in row)}".rstrip()
        for rank, row in enumerate(table)
    )

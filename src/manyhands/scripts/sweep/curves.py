"""Gives a metric's values their epochs, and finds another metric's value at one of them.

Two values belong together only if they state the same epoch or step, or stand in the same line, row or entry. Their
order alone says nothing, since one evaluation before or after the epochs shifts it.
"""

import bisect
import itertools
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from manyhands.scripts.sweep.readings import AXES, EpochHeading, MetricReading

#: The axis of a curve whose values state no epoch or step.
COUNT = "value"


class UnpairedMetric(Exception):
    """A metric has no value that is known to belong to an epoch. The message says why."""


class MetricCourse(NamedTuple):
    """All ``readings`` of a metric from the first, and those of them that are ``points`` of its curve."""

    readings: list[MetricReading]
    points: list[MetricReading]


def trace_course(readings: list[MetricReading], find_headings: Callable[[], Sequence[EpochHeading]]) -> MetricCourse:
    """Keep the last value of each epoch or step. Values for which none is known are counted instead."""
    points = _find_stated(readings) or (_find_headed(readings, find_headings()) if len(readings) > 1 else [])
    if not points:  # nothing shows where a resumed attempt has begun, so its values stand alone
        return MetricCourse(readings, count_readings([x for x in readings if x.attempt == readings[-1].attempt]))
    points = _join_attempts(points)
    stages = itertools.accumulate((b.position < a.position for a, b in itertools.pairwise(points)), initial=0)
    by_epoch = {(stage, x.position): x._replace(stage=stage) for stage, x in zip(stages, points, strict=True)}
    return MetricCourse(readings, list(by_epoch.values()))


def _join_attempts(points: Sequence[MetricReading]) -> list[MetricReading]:
    """Leave out the epochs of interrupted attempts that a later one has repeated."""
    joined: list[MetricReading] = []
    for point in points:
        if joined and point.attempt != joined[-1].attempt:
            if point.position <= joined[0].position:
                joined.clear()
            while joined and joined[-1].position >= point.position:
                joined.pop()
        joined.append(point)
    return joined


def count_readings(readings: Sequence[MetricReading]) -> list[MetricReading]:
    """Return readings with their numbers as positions."""
    return [x._replace(axis=COUNT, position=number) for number, x in enumerate(readings, 1)]


def _find_stated(readings: Sequence[MetricReading]) -> list[MetricReading]:
    """Return the readings that state their epoch or step; none if those are the exception."""
    groups = [group for axis in AXES if (group := [x for x in readings if x.axis == axis])]
    if longer := [group for group in groups if len({x.position for x in group}) > 1]:
        return _drop_closing(longer[0])
    return groups[0] if groups and len({x.wording for x in readings}) == len(readings) else []


def _find_headed(readings: Sequence[MetricReading], headings: Sequence[EpochHeading]) -> list[MetricReading]:
    """Give each reading the epoch that was last named above it; return none unless such lines begin the epochs."""
    above = {x: headings[n - 1] for x in readings if (n := bisect.bisect(headings, x.place, key=lambda h: h.place))}
    points = [x._replace(axis="epoch", position=heading.epoch) for x, heading in above.items()]
    del points[_find_closing(points) :]
    is_preceded = {x.wording for x in readings if x not in above} & {x.wording for x in points}
    epochs = [[x.wording for x in own] for _, own in itertools.groupby(points, lambda x: (x.attempt, x.position))]
    is_regular = len(epochs) > 1 and all(len(set(wordings)) == len(wordings) for wordings in epochs)
    has_one_heading = len({heading.wording for heading in list(above.values())[: len(points)]}) == 1
    return points if is_regular and has_one_heading and not is_preceded else []


def _find_closing(points: Sequence[MetricReading]) -> int:
    """Return where the last lines begin whose wording occurs only once."""
    wordings = Counter(x.wording for x in points)
    return max((n for n, x in enumerate(points, 1) if wordings[x.wording] > 1), default=len(points))


def _drop_closing(points: list[MetricReading]) -> list[MetricReading]:
    """Leave out the last lines if they return to an epoch in words of their own, as "best … at epoch 3" does."""
    end = _find_closing(points)
    while end < len(points) and points[end].position > points[end - 1].position:
        end += 1
    return points[:end]


def find_paired(own: MetricCourse, objective: MetricCourse, best: MetricReading) -> MetricReading:
    """Return a metric's value at the point ``best`` of the objective, or its only value. Raises `UnpairedMetric`."""
    first, last = own.points[0], own.points[-1]
    if first.axis == best.axis != COUNT and last.stage == objective.points[-1].stage:
        if not (found := [x for x in own.points if (x.stage, x.position) == (best.stage, best.position)]):
            raise UnpairedMetric(f"it has no value at that {best.axis}")
        if _is_shifted(own.points, objective.points) and (found[0].file, found[0].place) != (best.file, best.place):
            raise UnpairedMetric(f"one of the two counts its {best.axis}s from 0, and the other from 1")
        return found[0]
    if found := [x for x in own.readings if (x.file, x.place) == (best.file, best.place)]:
        return found[-1]
    if len(own.readings) > 1:
        raise UnpairedMetric("the two neither state the same epochs nor share a line. Log the epoch beside each")
    beside = [x.value for x in objective.readings if (x.file, x.place) == (first.file, first.place)]
    if beside and not any(round(best.value, digits) == beside[0] for digits in range(2, 18)):
        raise UnpairedMetric("its only value stands beside another value of that metric")
    return own.readings[0]


def _is_shifted(one: Sequence[MetricReading], other: Sequence[MetricReading]) -> bool:
    early, late = sorted([x.position for x in points] for points in (one, other))
    return early[0] == 0 and [x + 1 for x in early] == late

"""Calibration tables: interpolation of curves, round trips and validation."""

import dataclasses
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.communication.transports.common.events import CommOperation
from manyhands.errors import BadInput, UnknownName
from manyhands.planning.cluster.file import dumps, parse
from manyhands.planning.cluster.measured import OPERATIONS, OperationCurve, OperatorTime
from tests.planning.cluster.measured_tables import OPERATOR, calibrated, curve

seconds = st.floats(1e-9, 100.0)
knots = st.lists(st.tuples(st.integers(0, 2**26), seconds), min_size=1, max_size=8, unique_by=lambda k: k[0]).map(
    sorted
)


def make_curve(points, **more):
    return curve(seconds=tuple(s for _, s in points), sizes_B=tuple(n for n, _ in points), **more)


@given(knots, st.floats(0, 2**30))
def test_a_curve_goes_through_its_knots_and_stays_between_them(points, size):
    subject = make_curve(points)
    for n, s in points:
        assert subject.interpolate_time_s(n) == pytest.approx(s, rel=1e-12)
    around = [s for n, s in points if n <= size][-1:] + [s for n, s in points if n >= size][:1]
    if len(around) == 2:
        assert min(around) * (1 - 1e-9) <= subject.interpolate_time_s(size) <= max(around) * (1 + 1e-9)


def test_curve_is_log_log_between_knots_and_linear_beyond():
    subject = curve(seconds=(1e-5, 2e-5, 4e-4))
    assert subject.interpolate_time_s(512) == pytest.approx(math.sqrt(1e-5 * 2e-5))
    slope = (4e-4 - 2e-5) / (2**20 - 4096)
    assert subject.interpolate_time_s(2**22) == pytest.approx(4e-4 + slope * (2**22 - 2**20))
    assert subject.interpolate_time_s(0) == 1e-5
    assert (subject.get_spread(1), subject.get_spread(2**30)) == (0.02, 0.02)


def test_curve_is_linear_next_to_zero():
    assert make_curve([(0, 1e-6), (100, 3e-6)]).interpolate_time_s(50) == pytest.approx(2e-6)
    assert make_curve([(64, 0.0), (192, 4e-6)]).interpolate_time_s(128) == pytest.approx(2e-6)


def test_operation_names_match_the_transports():
    assert {"all_reduce", "send", "pull", "barrier"} <= set(OPERATIONS)
    assert CommOperation._fields[0] == "name"


operator = st.builds(
    OperatorTime,
    name=st.text(max_size=5),
    phase=st.sampled_from(["forward", "backward", "update"]),
    operands=st.lists(st.lists(st.integers(0, 9)).map(tuple), max_size=3).map(tuple),
    results=st.just(((2, 3),)),
    options=st.text(max_size=8),
    dtype=st.just("float32"),
    threads=st.integers(1, 4),
    co_runners=st.integers(1, 4),
    seconds=seconds,
    spread=st.floats(0, 9),
)


@given(knots, st.booleans(), st.lists(operator, max_size=3), st.text(max_size=10))
def test_measurements_round_trip(points, crowded, operators, note):
    cluster = calibrated(
        make_curve(points, operation="barrier", oversubscribed=crowded, probe_s=(2.4e-7, 8.9e-7)),
        curve("gloo", "send", 8),
        operators=operators,
        host={"processor": "a", "cores": 2, "jitter": {"ratios": [1.0, 1.5]}},
        notes=(note,),
    )
    assert parse(dumps(cluster)) == cluster


def test_zero_time_is_accepted_only_for_small_sizes():
    quick = calibrated(curve("gloo", "all_gather", 8, seconds=(0.0, 2e-5)))
    assert parse(dumps(quick)) == quick
    with pytest.raises(BadInput, match="67108864 B in 0 s"):
        parse(dumps(calibrated(curve(seconds=(1e-5, 0.0), sizes_B=(64, 2**26)))))


def test_each_curve_and_operator_takes_one_line():
    text = dumps(calibrated(curve(), curve(ranks=4), operators=[OPERATOR, OPERATOR]))
    assert len([line for line in text.splitlines() if line.startswith("shared.all_reduce.")]) == 2
    assert len([line for line in text.splitlines() if line.startswith('  ["addmm"')]) == 2


TEXT = dumps(calibrated(curve(), operators=[OPERATOR, OPERATOR]))


def line_of(part):
    return next(i for i, line in enumerate(TEXT.splitlines(), 1) if part in line)


CURVE_LINE, ROW = line_of("shared.all_reduce.2"), line_of('["addmm"')


@pytest.mark.parametrize(
    ("old", "new", "fragments"),
    [
        ('unit = "s", sizes', 'unit = "us", sizes', [f"line {CURVE_LINE}", "1e-05 us cannot be right", "Is the unit"]),
        ('unit = "s", sizes', 'unit = "ns", sizes', [f"line {CURVE_LINE}", "cannot be right", "lies between"]),
        ('unit = "s", sizes', 'unit = "B", sizes', [f"line {CURVE_LINE}", "measures a size", "ms"]),
        ('unit = "s", sizes', 'unit = 3, sizes', [f"line {CURVE_LINE}", "is not a unit"]),
        ("0.0004]", "1e-9]", [f"line {CURVE_LINE}", "1048576 B in 1e-09 s", "no memory is that fast", "Is the unit"]),
        ("0.0004]", "-1.0]", [f"line {CURVE_LINE}", "-1 s cannot be right"]),
        ("0.0004]", "nan]", [f"line {CURVE_LINE}", "not a finite number"]),
        ("0.0004]", "0.0004, 1.0]", ["3 sizes, 4 times, 3 spreads"]),
        ("times = [", "time = [", [f"line {CURVE_LINE}", "'time'", "Did you mean 'times'?"]),
        (", spread = [0.02, 0.02, 0.02]", "", [f"line {CURVE_LINE}", "spread is missing"]),
        ("[0.02, 0.02, 0.02]", "[0.02, 20, 0.02]", ["20 is not a spread"]),
        ("4096, 1048576", "1048576, 4096", ["must increase"]),
        ("4096, 1048576", "4096.5, 1048576", ["an integer number of bytes"]),
        ("shared.all_reduce.2", "shard.all_reduce.2", [f"line {CURVE_LINE}", "Did you mean 'shared'?"]),
        ("shared.all_reduce.2", "shared.allreduce.2", ["Did you mean 'all_reduce'?"]),
        ("shared.all_reduce.2", "shared.all_reduce.two", ["not a number of ranks"]),
        ("shared.all_reduce.2 = {", "shared.all_reduce = {", ["not a number of ranks"]),
        ("shared.all_reduce.2 = {", "shared = 1\n# {", ["shared", "it must be a table"]),
        ('when = "2026-11-21T19:00:00Z"', "when = 2026", ["when", "is not a time"]),
        ('unit = "s"\ncolumns', 'unit = "km"\ncolumns', ["operators", "'km' is not a unit"]),
        ('columns = ["name", ', "columns = [", ["the columns must be name, phase"]),
        ('  ["addmm", "forward", [[50]', '  ["addmm", 3, [[50]', [f"line {ROW}", "phase must be text"]),
        ('  ["addmm", "forward", [[50]', '  ["addmm", "forward", [["x"]', [f"line {ROW}", "must be shapes"]),
        ("8.75e-05, 0.01]", "8.75e-05]", [f"line {ROW}", f"must have {len(dataclasses.fields(OPERATOR))} values"]),
        ('"", 10035200, ', '"", -1, ', [f"line {ROW}", "flops must be an integer of at least 0"]),
        ("cores = 2", "cores = 2026-11-21", ["host.cores", "must be a number, a text"]),
    ],
)  # fmt: skip
def test_wrong_tables_are_rejected_with_line_and_unit(old, new, fragments):
    assert old in TEXT
    with pytest.raises((BadInput, UnknownName)) as error:
        parse(TEXT.replace(old, new, 1), name="mine.toml")
    assert all(part in str(error.value) for part in fragments), str(error.value)


def test_error_in_second_row_names_its_line():
    first, _, last = TEXT.rpartition("8.75e-05, 0.01]")
    changed = f"{first}8.75e-05, -1]{last}"
    with pytest.raises(BadInput, match=rf"line {ROW + 1}: .*rows.1.*-1 is not a spread"):
        parse(changed)


def test_datasheet_cluster_has_no_measurements():
    cluster = calibrated(curve())
    assert isinstance(cluster.measured.find_curve("shared", "all_reduce", 2), OperationCurve)
    assert cluster.measured.find_curve("shared", "all_reduce", 3) is None

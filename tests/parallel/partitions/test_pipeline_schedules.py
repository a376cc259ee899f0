"""Every schedule is valid for all sizes and matches its paper's bubble; errors in a schedule are marked."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline import schedules
from manyhands.parallel.partitions.pipeline.scheduling import gpipe, interleaved, one_f_one_b, pipedream, zero_bubble
from manyhands.parallel.partitions.pipeline.scheduling.schedule import (
    MATMUL_COSTS,
    UNIT_COSTS,
    PipelineAction,
    PipelineSchedule,
    compute_bubble_fraction,
    compute_makespan,
    count_peak_in_flight,
    count_stage_peak_in_flight,
    make_schedule,
    parse_schedule_text,
    simulate_schedule,
)
from manyhands.training.plan import Plan, PlanEnvironment, resolve

RANKS, MICRO_BATCHES = st.integers(1, 8), st.integers(1, 20)
FEW_EXAMPLES = settings(max_examples=25)  # of each schedule
EXACT = 1e-12
BUILT_IN = [name for name in schedules if name != "written"]


def in_flight_of_one_f_one_b(ranks: int, micro_batches: int) -> list[int]:
    """Return the peak number of micro-batches that each rank holds, in closed form."""
    return [min(ranks - k, micro_batches) for k in range(ranks)]


def bubble_of_interleaved(ranks: int, micro_batches: int, chunks: int = 2) -> float:
    """Return the fraction of time that ranks are idle under interleaved 1F1B, in closed form. Assumes equally fast
    stages, and a number of micro-batches that is a multiple of the number of ranks.
    """
    return (ranks - 1) / (chunks * micro_batches + ranks - 1)


def in_flight_of_interleaved(ranks: int, micro_batches: int, chunks: int = 2) -> list[int]:
    """Return the peak number of (stage, micro-batch) pairs that each rank holds, in closed form."""
    return [min(chunks * micro_batches, (chunks + 1) * ranks - 2 * r - 1) for r in range(ranks)]


def bubble_of_zero_bubble(ranks: int, micro_batches: int, f: float = 1, i: float = 1, w: float = 1) -> float:
    """Return the fraction of time that ranks are idle under ZB-H1, in closed form, from the costs of a forward (f), an
    input gradient (i) and a weight gradient (w). Assumes equal stages, ``micro_batches`` ≥ ``ranks`` and w ≤ min(f,
    i).
    """
    idle = (ranks - 1) * (f + i - w)
    return idle / (micro_batches * (f + i + w) + idle)


def in_flight_of_zero_bubble(ranks: int, micro_batches: int) -> list[int]:
    """Return an upper bound on the micro-batches that each rank holds between forward and weight gradient."""
    return [min(ranks, micro_batches)] * ranks


def steady_state_staleness(ranks: int, stage: int, *, in_flight: int | None = None, vertical_sync: bool = False) -> int:
    """Return how many updates behind the weights of a stage's forward are once the pipeline is full (closed form)."""
    ahead = (ranks if in_flight is None else in_flight) - 1
    return min(ranks - 1 if vertical_sync else ranks - 1 - stage, ahead)


@pytest.mark.parametrize("name", BUILT_IN)
@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=MICRO_BATCHES)
def test_every_schedule_is_valid_and_parses_back(name, ranks, micro_batches):
    order = schedules.load(name)(ranks, micro_batches).validate()
    assert (order.ranks, order.micro_batches) == (ranks, micro_batches)
    assert parse_schedule_text(str(order)) == order
    assert all(order.stage_rank(s) == r for r in range(ranks) for s in order.get_rank_stages(r))


@pytest.mark.parametrize("name", BUILT_IN)
@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=MICRO_BATCHES, left_out=st.sets(st.integers(0, 19)))
def test_dropping_micro_batches_causes_no_deadlock(name, ranks, micro_batches, left_out):
    rest = schedules.load(name)(ranks, micro_batches).drop_micro_batches(left_out)
    assert simulate_schedule(rest, UNIT_COSTS)[1] == {}


@pytest.mark.parametrize("name", BUILT_IN)
@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=MICRO_BATCHES)
def test_bubble_is_one_minus_the_busy_fraction(name, ranks, micro_batches):
    order = schedules.load(name)(ranks, micro_batches)
    busy = sum(MATMUL_COSTS[a.kind] for row in order.rows for a in row)
    assert compute_bubble_fraction(order, MATMUL_COSTS) == pytest.approx(
        1 - busy / (ranks * compute_makespan(order, MATMUL_COSTS)), abs=EXACT
    )


@pytest.mark.parametrize("build", [gpipe.gpipe, one_f_one_b.one_f_one_b])
@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=MICRO_BATCHES, f=st.integers(1, 5), b=st.integers(1, 5))
def test_gpipe_and_1f1b_bubbles_match_the_closed_form(build, ranks, micro_batches, f, b):
    order, closed = build(ranks, micro_batches), gpipe.bubble_fraction(ranks, micro_batches)
    assert compute_bubble_fraction(order) == pytest.approx(closed, abs=EXACT)
    if build is gpipe.gpipe or micro_batches >= ranks:  # whatever either direction costs
        assert compute_bubble_fraction(order, {"F": f, "B": b}) == pytest.approx(closed, abs=EXACT)


@FEW_EXAMPLES
@given(ranks=RANKS, groups=st.integers(1, 4), chunks=st.integers(1, 3))
def test_interleaving_divides_the_bubble(ranks, groups, chunks):
    order = interleaved.interleaved(ranks, groups * ranks, chunks=chunks)
    assert compute_bubble_fraction(order) == pytest.approx(
        bubble_of_interleaved(ranks, groups * ranks, chunks), abs=EXACT
    )
    assert count_peak_in_flight(order) == in_flight_of_interleaved(ranks, groups * ranks, chunks)


@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=MICRO_BATCHES, chunks=st.integers(1, 3))
def test_interleaving_bounds_hold_for_any_micro_batch_count(ranks, micro_batches, chunks):
    order = interleaved.interleaved(ranks, micro_batches, chunks=chunks).validate()
    assert order.stages == ranks * chunks
    full = -(-micro_batches // ranks) * ranks
    bounds = in_flight_of_interleaved(ranks, full, chunks)
    assert all(held <= bound for held, bound in zip(count_peak_in_flight(order), bounds, strict=True))


def test_one_chunk_is_as_fast_as_1f1b():
    assert compute_makespan(interleaved.interleaved(4, 8, chunks=1)) == compute_makespan(one_f_one_b.one_f_one_b(4, 8))


@FEW_EXAMPLES
@given(ranks=RANKS, more=st.integers(0, 12))
def test_zero_bubble_has_a_third_of_1f1b_idle_time(ranks, more):
    micro_batches = ranks + more
    order = zero_bubble.zero_bubble(ranks, micro_batches)
    assert compute_bubble_fraction(order) == pytest.approx(bubble_of_zero_bubble(ranks, micro_batches), abs=EXACT)
    plain = one_f_one_b.one_f_one_b(ranks, micro_batches)
    idle = [compute_makespan(s, MATMUL_COSTS) - 3 * micro_batches for s in (order, plain)]
    assert 3 * idle[0] == pytest.approx(idle[1], abs=EXACT)


@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=MICRO_BATCHES)
def test_in_flight_bounds(ranks, micro_batches):
    assert count_peak_in_flight(gpipe.gpipe(ranks, micro_batches)) == [micro_batches] * ranks
    plain = one_f_one_b.one_f_one_b(ranks, micro_batches)
    assert count_peak_in_flight(plain) == in_flight_of_one_f_one_b(ranks, micro_batches)
    assert [count_stage_peak_in_flight(plain, s) for s in range(ranks)] == count_peak_in_flight(plain)
    bounds = in_flight_of_zero_bubble(ranks, micro_batches)
    zero_bubble.zero_bubble(ranks, micro_batches).validate(bounds)


def test_1f1b_holds_4_3_2_1_where_gpipe_holds_8():
    assert count_peak_in_flight(one_f_one_b.one_f_one_b(4, 8)) == [4, 3, 2, 1]
    assert count_peak_in_flight(gpipe.gpipe(4, 8)) == [8, 8, 8, 8]


def test_schedule_prints_as_a_grid():
    assert str(one_f_one_b.one_f_one_b(2, 4)) == (
        "rank 0  F0 F1 ·  B0 F2 B1 F3 B2 ·  B3\nrank 1  ·  F0 B0 F1 B1 F2 B2 F3 B3 ·"
    )
    assert str(interleaved.interleaved(2, 2)) == (
        "rank 0  0F0 0F1 2F0 2F1 ·   2B0 ·   2B1 0B0 0B1\nrank 1  ·   1F0 1F1 3F0 3B0 3F1 3B1 1B0 1B1 ·"
    )


@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=MICRO_BATCHES)
def test_pipedream_staleness_is_the_number_of_later_stages(ranks, micro_batches):
    versions = pipedream.compute_weight_versions(pipedream.pipedream(ranks, micro_batches))
    for (stage, i), version in versions.items():
        assert i - version == min(i, steady_state_staleness(ranks, stage))


@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=MICRO_BATCHES, vertical=st.booleans(), data=st.data())
def test_pipedream_versions_with_in_flight_and_vertical_sync(ranks, micro_batches, vertical, data):
    d = data.draw(st.integers(1, ranks))
    order = pipedream.pipedream(ranks, micro_batches, in_flight=d).validate(d)
    for (stage, i), version in pipedream.compute_weight_versions(order, vertical_sync=vertical).items():
        assert i - version == min(i, steady_state_staleness(ranks, stage, in_flight=d, vertical_sync=vertical))
    for stage in range(ranks):
        by, outlived = pipedream.compute_stage_versions(order, stage, vertical_sync=vertical)
        for i, version in by.items():
            assert (version in outlived) == any(v == version and k > v for k, v in by.items())
            assert outlived.get(version, i) >= i or version == i
    with pytest.raises(BadInput, match=f"Use in_flight={ranks} at most"):
        pipedream.pipedream(ranks, micro_batches, in_flight=ranks + 1)


@pytest.mark.parametrize("name", BUILT_IN)
@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=st.integers(2, 12), left=st.sets(st.integers(0, 11), min_size=1))
def test_selected_micro_batches_follow_the_shorter_schedule(name, ranks, micro_batches, left):
    order, selected = schedules.load(name)(ranks, micro_batches), sorted(i for i in left if i < micro_batches) or [0]
    selected_order = order.select_micro_batches(selected)
    assert simulate_schedule(selected_order, UNIT_COSTS)[1] == {}
    position = {a: n for n, a in enumerate(selected)}
    assert [[a._replace(micro_batch=position[a.micro_batch]) for a in row] for row in selected_order.rows] == [
        list(row) for row in order.drop_micro_batches(range(len(selected), micro_batches)).rows
    ]


# -- hand-written ones -------------------------------------------------------------------------------------------------

BAD = {
    "a cycle": ("F0 B0 F1 B1 \n F1 F0 B0 B1", "1F1 waits forever: 0F1", "rank 1  ⇒F1 F0"),
    "backward first": ("B0 F0 \n F0 B0", "0B0 waits forever: 0F0", "rank 0  ⇒B0"),
    "no backward": ("F0 B0 F1 \n F0 B0 F1 B1", "0B1 is missing", "F1 ⇒"),
    "no forward": ("F0 B0 \n B0", "1F0 is missing", "B0 ⇒"),
    "half a backward": ("F0 I0 \n F0 B0", "0W0 is missing", "I0 ⇒"),
    "both backwards": ("F0 B0 W0 \n F0 B0", "0W0: its backward is whole (B) or in two parts", "⇒W0"),
    "twice": ("F0 F0 B0 \n F0 B0", "0F0 appears a second time", "F0  ⇒F0"),
    "another rank's": ("F0 1F0 B0 \n F0 B0", "1F0: stage 1 is on rank 1", "⇒1F0"),
    "weights before inputs": ("F0 W0 I0 \n F0 B0", "0W0 waits forever: 0I0", "⇒W0"),
    "a rank without work": ("F0 B0 \n ·", "1F0 is missing", "rank 1"),
    "nothing at all": ("·", "nothing to do", "rank 0"),
}


@pytest.mark.parametrize(("text", "why", "arrow"), BAD.values(), ids=list(BAD))
def test_invalid_schedule_is_listed_with_an_arrow_at_the_error(text, why, arrow):
    with pytest.raises(BadInput, match="cannot be run") as caught:
        parse_schedule_text(text).validate()
    assert why in str(caught.value)
    assert arrow in str(caught.value)
    assert "⇒" in str(caught.value)


@pytest.mark.parametrize("bound", [1, [2, 1]])
def test_too_many_in_flight_is_rejected(bound):
    with pytest.raises(BadInput, match="2 micro-batches in flight, and 1"):
        gpipe.gpipe(2, 2).validate(bound)


@FEW_EXAMPLES
@given(ranks=RANKS, micro_batches=st.integers(1, 6), name=st.sampled_from(BUILT_IN), data=st.data())
def test_schedule_with_a_missing_action_is_rejected(ranks, micro_batches, name, data):
    order = schedules.load(name)(ranks, micro_batches)
    rank = data.draw(st.integers(0, ranks - 1))
    at = data.draw(st.integers(0, len(order.rows[rank]) - 1))
    rows = [[a for k, a in enumerate(row) if (r, k) != (rank, at)] for r, row in enumerate(order.rows)]
    with pytest.raises(BadInput, match="⇒"):
        make_schedule(rows).validate()


@FEW_EXAMPLES
@given(rows=st.permutations([PipelineAction(k, 0, i) for k in "FB" for i in range(3)]))
def test_one_rank_may_take_any_order_with_forwards_before_backwards(rows):
    order = PipelineSchedule((tuple(rows),))
    is_valid = all(rows.index(PipelineAction("F", 0, i)) < rows.index(PipelineAction("B", 0, i)) for i in range(3))
    if is_valid:
        assert compute_bubble_fraction(order.validate()) == 0
    else:
        with pytest.raises(BadInput, match="waits forever"):
            order.validate()


def test_unparsable_action_is_rejected():
    with pytest.raises(BadInput, match="'X3' is not an action"):
        parse_schedule_text("F0 X3")


@pytest.mark.parametrize("name", BUILT_IN)
@pytest.mark.parametrize("sizes", [(0, 1), (1, 0), (True, 2), (2, 1.5)])
def test_sizes_must_be_positive_integers(name, sizes):
    with pytest.raises(BadInput, match="integer"):
        schedules.load(name)(*sizes)


def test_chunks_must_be_a_positive_integer():
    with pytest.raises(BadInput, match="chunks=0"):
        interleaved.interleaved(2, 2, chunks=0)


@pytest.mark.parametrize(("ahead", "in_flight", "makespan"), [(0, 2, 51.0), (2, 4, 33.0), (9, 8, 33.0)])
def test_running_ahead_hides_a_slow_link(ahead, in_flight, makespan):
    """A transfer takes as long as a micro-batch's forward and backward."""
    order = one_f_one_b.one_f_one_b(2, 8, ahead)
    assert count_peak_in_flight(order) == [in_flight, 1]
    assert compute_makespan(order, {"F": 1, "B": 2}, lambda *_: 3.0, queues=True) == makespan


@pytest.mark.parametrize(("host_ranks", "expected"), [(1, ("one_f_one_b(ahead=2)", "auto")), (2, (None, "eager"))])
def test_a_pipeline_between_hosts_runs_ahead_and_may_be_native(host_ranks, expected):
    facts = PlanEnvironment(cores=2, launched=2, launcher="torchrun", host_ranks=host_ranks)
    plan = resolve(Plan(mesh="pipeline=2"), facts).plan
    assert (plan.pipeline, plan.engine) == expected

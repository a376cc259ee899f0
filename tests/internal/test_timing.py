"""Timing loops and the host's speed, on a fake clock."""

from types import SimpleNamespace

import pytest
import torch

from manyhands._internal import timing


class FakeClock:
    """A clock that advances only when it is told to."""

    def __init__(self):
        self.now = 100.0
        self.calls = []

    def __call__(self):
        return self.now

    def advance(self, seconds):
        self.now += seconds

    def make_work(self, name, seconds):
        def work():
            self.calls.append(name)
            self.advance(seconds)

        return work


@pytest.fixture
def clock():
    return FakeClock()


def test_time_call_returns_the_mean(clock):
    durations = iter([1.0, 2.0, 6.0])
    assert timing.time_call(lambda: clock.advance(next(durations)), 3, clock=clock) == 3.0


@pytest.mark.parametrize(
    ("seconds", "limits", "runs"),
    [(0, {}, 1), (5, {}, 3), (6, {}, 3), (5, {"min_runs": 4}, 4), (50, {"max_runs": 4}, 4), (0, {"min_runs": 0}, 0)],
)
def test_repeat_for_stops_at_the_deadline_within_its_limits(clock, seconds, limits, runs):
    numbers = []
    for number in timing.repeat_for(seconds, clock=clock, **limits):
        numbers.append(number)
        clock.advance(2.0)
    assert numbers == list(range(runs))


@pytest.fixture
def wall_clock(clock, monkeypatch):
    monkeypatch.setattr(timing, "time", SimpleNamespace(perf_counter=clock))
    return clock


def test_neither_warm_up_nor_preparation_is_counted(wall_clock):
    durations = iter([50.0, 1.0, 2.0, 3.0, 4.0])

    def prepare():
        wall_clock.advance(7.0)
        return next(durations)

    assert timing.time_repeatedly(wall_clock.advance, 0.0, prepare=prepare, min_runs=4) == [1.0, 2.0, 3.0, 4.0]


@pytest.mark.parametrize(("max_runs", "runs"), [(None, 10), (4, 4)])
def test_budget_is_wall_time_after_warm_up_for_any_clock(wall_clock, max_runs, runs):
    processor = FakeClock()

    def work(_):
        wall_clock.advance(3.0)
        processor.advance(1.0)

    assert timing.time_repeatedly(work, 30.0, max_runs=max_runs, clock=processor) == [1.0] * runs


def test_candidates_alternate_and_a_lagging_one_is_dropped(clock):
    seconds = {"a": 1.0, "b": 1.5, "c": 2.0}
    candidates = {name: clock.make_work(name, duration) for name, duration in seconds.items()}
    assert timing.time_candidates(candidates, rounds=4, clock=clock) == seconds
    assert "".join(clock.calls) == "abc" + "cba" + "ab" + "ba"


def test_an_optional_candidate_eliminates_no_other(clock):
    candidates = {"exact": clock.make_work("e", 8.0), "approximate": clock.make_work("a", 1.0)}
    timing.time_candidates(candidates, rounds=5, optional={"approximate"}, clock=clock)
    assert clock.calls.count("e") == 5


def test_a_short_call_is_repeated_within_a_round(clock):
    assert timing.time_candidates({"a": clock.make_work("a", 2**-12)}, rounds=3, clock=clock) == {"a": 2**-12}
    assert len(clock.calls) == 1 + 5 + 5  # five calls fill a millisecond


def test_a_slow_spell_of_the_host_does_not_change_the_comparison(clock):
    def make_work(seconds):
        return lambda: clock.advance(seconds * (3 if 105 <= clock.now < 120 else 1))

    assert timing.time_candidates({"a": make_work(1.0), "b": make_work(1.5)}, rounds=9, clock=clock) == {
        "a": 1.0,
        "b": 1.5,
    }


def test_the_slowdown_is_a_geometric_mean():
    assert timing.compute_slowdown([1.0, 3.0, 8.0], [2.0, 3.0, 0.5]) == pytest.approx(2.0)
    assert timing.compute_slowdown([], []) == 1.0


def record_speed(readings):
    speed = timing.HostSpeed(iter(readings).__next__)
    assert [speed.measure() for _ in readings] == readings
    return speed


def test_a_failed_reading_is_returned_but_not_recorded():
    speed = record_speed([3.0, None, 1.0, 2.0])
    assert (speed.readings_s, speed.fastest_s, speed.median_s) == ([3.0, 1.0, 2.0], 1.0, 2.0)


@pytest.mark.parametrize(
    ("readings", "slowdowns"),
    [([2.0] * 10 + [3.0] * 11, [2 / 3] * 10 + [1.0] * 11), ([1.0, 1.0, 1.0, 9.0, 1.0, 1.0], [1.0] * 6), ([4.0], [1.0])],
)
def test_slowdowns_follow_a_lasting_change_and_ignore_an_outlier(readings, slowdowns):
    assert record_speed(readings).compute_slowdowns(window=5) == slowdowns


def test_the_thread_count_is_restored_after_an_error():
    before = torch.get_num_threads()
    inside = []

    def fail():
        inside.append(torch.get_num_threads())
        raise KeyError

    with pytest.raises(KeyError), timing.use_torch_threads(before + 1):
        fail()
    assert (inside, torch.get_num_threads()) == ([before + 1], before)

"""The calibration loop, and what a study does about a run that was disturbed."""

import dataclasses
import itertools
import os
import threading
from types import SimpleNamespace

import pytest
import torch

from manyhands import api, studies
from manyhands._internal import timing
from manyhands._internal.host import cpus
from manyhands.research.studies.runner import machine_noise
from manyhands.research.studies.runner.machine_noise import (
    INITIAL_LOOPS,
    MAX_DISTURBANCE,
    NoiseMonitor,
    measure_contention,
)
from tests.research.studies.fakes import measurement, study

pytestmark = pytest.mark.usefixtures("undrawn")


def test_the_loop_runs_on_every_core_and_restores_the_thread_count(monkeypatch):
    clock = threading.local()  # each thread's clock advances by 1 s for each reading
    monkeypatch.setattr(
        timing, "time", SimpleNamespace(perf_counter=lambda: next(vars(clock).setdefault("ticks", itertools.count())))
    )
    started_threads = []
    start = threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", lambda self: (started_threads.append(self), start(self))[1])
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        seconds = machine_noise.time_calibration_loop()
        assert torch.get_num_threads() == 3
    finally:
        torch.set_num_threads(before)
    assert seconds == pytest.approx(1.0)
    assert len(started_threads) == machine_noise.count_monitored_cores()


@pytest.mark.parametrize(("quota", "watched"), [(None, 8), (16.0, 8), (2.5, 2), (0.5, 1)])
def test_a_containers_quota_is_not_exceeded(monkeypatch, quota, watched):
    monkeypatch.setattr(cpus, "describe_machine", lambda pid=0: cpus.Machine((1.0,) * 8, quota))
    assert machine_noise.count_monitored_cores() == watched


@pytest.mark.parametrize(("quota", "cores"), [(None, 8), (16.0, 8), (2.5, 3), (2.0, 2), (0.5, 1)])
def test_container_core_count_follows_its_quota(monkeypatch, quota, cores):
    monkeypatch.setattr(cpus, "describe_machine", lambda pid=0: cpus.Machine((1.0,) * 8, quota))
    assert cpus.count_usable_cores() == cores


@pytest.mark.parametrize(("seen", "expected"), [([1.0], 1.0), ([2.0, 1.1], 1.1), ([2.2, 2.0, 3.0, 2.4], 2.0)])
def test_contention_is_that_of_the_worst_core_and_must_last(monkeypatch, seen, expected):
    ratios = iter(seen)
    monkeypatch.setattr(machine_noise, "_run_loop_on_all_cores", lambda: [(0.004, 1.0), (0.004, next(ratios))])
    assert measure_contention() == expected


def test_loop_preserves_the_process_affinity():
    before = os.sched_getaffinity(0)
    assert measure_contention() > 0
    assert os.sched_getaffinity(0) == before


def test_disturbance_is_the_slower_adjacent_loop_over_the_fastest():
    loops = iter([*[3.0] * (INITIAL_LOOPS - 1), 2.0, 2.2, 4.0, 2.4, 2.0, 1.0])
    watch = NoiseMonitor(lambda: next(loops))
    assert watch.quickest_s == 2
    disturbances = []
    for _ in range(4):
        watch.begin_run()  # takes a loop of its own only in the third round, after the 4.0
        disturbances.append(watch.end_run())
    assert disturbances == [1.1, 2.0, 1.2, 2.0]


@pytest.fixture
def loops(monkeypatch):
    """What the loop takes, in turn after those at the start; 1.0 when the list has ended."""
    times, calls = [], itertools.count()
    monkeypatch.setattr(
        machine_noise, "time_calibration_loop", lambda: times.pop(0) if next(calls) >= INITIAL_LOOPS and times else 1.0
    )
    return times


@pytest.fixture
def steps(monkeypatch):
    """Nothing is trained; each run has the next of these step times, or fails where that is an exception."""
    times = []

    def train(task, plan, *, out, **_):
        step_s = times.pop(0) if times else 0.010
        (out / "took").write_text(str(step_s))
        if isinstance(step_s, Exception):
            raise step_s
        return api.Result(None, plan, measurement(plan.workers, step_s), [], None)

    monkeypatch.setattr(api, "train", train)
    return times


def one_run(tmp_path):
    (row,) = studies.run(study({"plan.workers": [1]}, repeats=1), out=tmp_path).rows
    return row


def kept_run(tmp_path):
    (run,) = (tmp_path / "runs").iterdir()
    return {path.name: path.read_text() for path in run.iterdir()}


def test_a_quiet_run_is_done_once(tmp_path, loops, steps):
    loops += [1.4]
    row = one_run(tmp_path)
    assert (row.disturbance, row.noisy, row.attempts) == (1.4, False, 1)


def test_a_machine_at_half_speed_disturbs_no_run(tmp_path, loops, steps):
    loops += [2.1]
    row = one_run(tmp_path)
    assert (row.disturbance, row.noisy, row.attempts) == (2.1, False, 1)


def test_other_work_is_noticed_even_if_it_lasts_for_the_whole_study(tmp_path, loops, steps, monkeypatch):
    monkeypatch.setattr(machine_noise, "measure_contention", lambda: 2.0)
    row = one_run(tmp_path)
    assert (row.disturbance, row.contention, row.noisy) == (1.0, 2.0, True)


def test_a_disturbed_run_is_repeated_and_the_quieter_one_kept(tmp_path, loops, steps):
    loops += [4.0, 1.2, 1.0]
    steps += [0.030, 0.011]
    row = one_run(tmp_path)
    assert (row.disturbance, row.noisy, row.attempts) == (1.2, False, 2)
    assert row.measurement.step_s.median == 0.011
    assert kept_run(tmp_path) == {"took": "0.011"}


def test_untimed_run_is_not_repeated_on_a_busy_machine(tmp_path, loops, steps):
    loops += [5.0, 5.0, 5.0]
    untimed = dataclasses.replace(study({"plan.workers": [1]}, repeats=1).grids[0], timed=False)
    asked = dataclasses.replace(study({"plan.workers": [1]}, repeats=1), grids=(untimed,))
    (row,) = studies.run(asked, out=tmp_path).rows
    assert (row.disturbance, row.noisy, row.attempts) == (None, False, 1)
    assert "timed = false" in asked.to_toml()


def test_of_two_noisy_runs_the_less_disturbed_is_kept_and_marked(tmp_path, loops, steps):
    loops += [5.0, 2.0, 3.5]
    steps += [0.030, 0.011]
    row = one_run(tmp_path)
    assert (row.disturbance, row.noisy, row.attempts) == (3.5, True, 2)
    assert row.disturbance > MAX_DISTURBANCE
    assert row.measurement.step_s.median == 0.011


def test_a_second_attempt_that_fails_leaves_the_first(tmp_path, loops, steps):
    loops += [4.0, 1.0]
    steps += [0.010, RuntimeError("mine")]
    row = one_run(tmp_path)
    assert (row.status, row.noisy, row.attempts) == ("done", True, 2)
    assert kept_run(tmp_path) == {"took": "0.01"}


def test_a_run_that_fails_is_not_repeated(tmp_path, loops, steps):
    loops += [9.0]
    steps += [RuntimeError("mine")]
    row = one_run(tmp_path)
    assert (row.status, row.noisy, row.attempts) == ("failed", False, 1)
    assert steps == []


def test_resumed_study_reuses_its_fastest_loop(tmp_path, monkeypatch, steps):
    monkeypatch.setattr(machine_noise, "time_calibration_loop", lambda: 1.0)
    assert one_run(tmp_path).disturbance == 1.0
    monkeypatch.setattr(machine_noise, "time_calibration_loop", lambda: 3.8)  # the machine is busy, and stays so
    first, second = studies.run(study({"plan.workers": [1]}, repeats=2), out=tmp_path).rows
    assert (first.noisy, second.noisy, second.disturbance) == (False, True, 3.8)

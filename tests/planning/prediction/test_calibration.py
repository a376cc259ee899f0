"""Tests of calibration: choice of sizes, timing from timestamps, handling of noise, and the cache."""

import dataclasses
import hashlib
import itertools
import json
import math
import os
import signal
import subprocess
import sys
import time

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands._internal.host import futex
from manyhands.errors import BadInput, UnknownName
from manyhands.launch.worker_group import start_worker_group
from manyhands.planning.cluster import load, read, write
from manyhands.planning.prediction import calibration
from manyhands.planning.prediction.calibration import cache, collectives, host, patterns, procedure, retries, timestamps
from manyhands.planning.prediction.calibration.collectives import _pick_lower_median
from manyhands.planning.prediction.calibration.knots import (
    MAX_KNOTS,
    MAX_SIZE_B,
    MIN_KNOTS,
    MIN_SIZE_RATIO,
    TOLERANCE,
    choose_next_size,
    estimate_round_s,
    list_initial_sizes,
)
from manyhands.planning.prediction.calibration.retries import (
    BlockAttempt,
    build_best_curves,
    pick_best_attempt,
    widen_spread,
)
from manyhands.planning.prediction.profiles.measure import run_measurement
from manyhands.training.summary import get_versions
from tests.planning.cluster.measured_tables import calibrated, curve

# -- knots -------------------------------------------------------------------------------------------------------------


def refine_knots(seconds, noise=0.0):
    """Return the knots that are chosen for a noise-free curve."""
    knots = {n: (seconds(n), noise) for n in list_initial_sizes(MAX_SIZE_B)}
    confirmed = set()
    while (size := choose_next_size(knots, confirmed)) is not None:
        assert size not in confirmed
        if size in knots:
            confirmed.add(size)
        knots[size] = seconds(size), noise
    return knots


def compute_worst_error(seconds, knots):
    result = curve(seconds=tuple(knots[n][0] for n in sorted(knots)), sizes_B=tuple(sorted(knots)))
    sizes_B = (64 * int(1.1**i) for i in range(140))
    return max(abs(result.interpolate_time_s(n) / seconds(n) - 1) for n in sizes_B if n <= MAX_SIZE_B)


def alpha_beta(n):
    return 1e-5 + n / 5e9


def switching(n):
    """Model a transport that switches to another algorithm beyond 100 kB."""
    return 1e-5 + n / 1e9 if n < 100_000 else 2e-4 + n / 8e9


@pytest.mark.parametrize("seconds", [alpha_beta, switching])
def test_a_curve_has_sixteen_to_twenty_four_knots(seconds):
    knots = refine_knots(seconds)
    assert MIN_KNOTS <= len(knots) <= MAX_KNOTS
    assert {64, MAX_SIZE_B} <= set(knots)
    assert all(n % 64 == 0 for n in knots)


def test_smooth_curve_is_interpolated_within_the_tolerance():
    assert compute_worst_error(alpha_beta, refine_knots(alpha_beta)) < TOLERANCE


def test_knots_gather_where_the_curve_bends():
    knots = sorted(refine_knots(switching))
    below, above = max(n for n in knots if n < 100_000), min(n for n in knots if n >= 100_000)
    assert above / below <= MIN_SIZE_RATIO
    assert max(b / a for a, b in itertools.pairwise(knots)) > 2


def test_outlier_knot_is_remeasured_instead_of_refined():
    knots = {n: (alpha_beta(n), 0.01) for n in list_initial_sizes(MAX_SIZE_B)}
    knots[16384] = 5 * alpha_beta(16384), 0.01
    again = set()
    while (size := choose_next_size(knots, again)) in knots:
        again.add(size)
        knots[size] = alpha_beta(size), 0.01
    assert 16384 in again
    assert len(knots) == len(list_initial_sizes(MAX_SIZE_B))
    assert _pick_lower_median((5e-5, 0.01), (1e-5, 0.02)) == (1e-5, pytest.approx(2.0))
    assert _pick_lower_median((0.0, 0.0), (1e-5, 0.0)) == (0.0, 0.0)


def test_misfit_within_the_spread_is_ignored():
    assert len(refine_knots(switching, noise=3.0)) == MIN_KNOTS


@given(st.integers(64, MAX_SIZE_B), st.booleans())
def test_initial_sizes_grow_to_the_maximum(most_B, few):
    sizes = list_initial_sizes(most_B, few=few)
    assert sizes == sorted(set(sizes))
    assert (sizes[0], sizes[-1]) == (min(64, most_B), most_B)


@given(st.floats(1e-6, 1.0), st.integers(64, MAX_SIZE_B))
def test_expected_time_grows_at_most_in_proportion_to_size(round_s, size):
    expected = estimate_round_s({64: round_s}, size)
    assert round_s <= expected <= round_s * size / 64 * (1 + 1e-9)
    assert estimate_round_s({}, size) == 0
    more = max(size, 4096)
    assert (
        2 * round_s
        <= estimate_round_s({64: round_s, 4096: 2 * round_s}, more)
        <= 2 * round_s * more / 4096 * (1 + 1e-9)
    )


# -- stamps ------------------------------------------------------------------------------------------------------------

TIMES = st.lists(st.floats(0, 10), min_size=3, max_size=3)


@given(TIMES, st.floats(1e-6, 1))
def test_duration_excludes_waiting_for_the_last_rank(arrivals, taken):
    arrived = np.array(arrivals)[:, None]
    left = np.full((3, 1), max(arrivals) + taken)
    assert timestamps.time_since_last_arrival(arrived, left)[0] == pytest.approx(taken, rel=1e-6, abs=1e-12)


def test_rank_may_finish_before_the_last_rank_arrives():
    assert timestamps.time_since_last_arrival(np.array([[0.0], [5.0]]), np.array([[1.0], [5.0]]))[0] == 0


def test_message_is_timed_from_the_arrival_of_both_ranks():
    arrived, left = np.array([[0.0], [2.0], [7.0], [1.0]]), np.array([[0.1], [2.5], [7.1], [7.7]])
    assert timestamps.time_pairwise_messages(arrived, left)[0] == pytest.approx((0.5 + 0.7) / 2)


def test_nonparticipating_ranks_are_ignored():
    nan = float("nan")
    assert timestamps.time_local_operation(np.array([[1.0], [nan]]), np.array([[1.5], [nan]]))[0] == 0.5


def test_spread_is_the_standard_error_of_the_median():
    rng = np.random.default_rng(0)
    medians = [np.median(1 + 0.1 * rng.standard_normal(50)) for _ in range(500)]
    reported = [timestamps.compute_median_and_spread(1 + 0.1 * rng.standard_normal(50))[1] for _ in range(500)]
    assert np.mean(reported) == pytest.approx(np.std(medians), rel=0.15)
    assert timestamps.compute_median_and_spread(np.zeros(3)) == (0.0, 0.0)


# -- repeating ---------------------------------------------------------------------------------------------------------


def make_attempt(seconds, noise=0.01, before=2.4e-7, after=2.4e-7, **more):
    result = {"sizes_B": [64, 128], "noise": noise, "series": {"send": {"seconds": seconds, "spread": [noise, noise]}}}
    return BlockAttempt(result, before, after, **more)


def test_host_state_change_is_detected_but_drift_is_not():
    assert retries.has_state_changed(0.24e-6, 0.89e-6)
    assert retries.has_state_changed(0.89e-6, 0.24e-6)
    assert not retries.has_state_changed(0.24e-6, 0.3e-6)
    assert not retries.has_state_changed(None, 0.3e-6)


def test_stable_attempt_is_chosen():
    calm, flipped, noisy = (
        make_attempt([1.0, 2.0]),
        make_attempt([5.0, 6.0], after=9e-7),
        make_attempt([7.0, 8.0], noise=0.4),
    )
    assert [t.is_stable for t in (calm, flipped, noisy)] == [True, False, False]
    assert pick_best_attempt([flipped, noisy, calm]) is calm
    assert pick_best_attempt([flipped, noisy]) is noisy
    assert build_best_curves([flipped, calm], "shared", 2) == calm.curves("shared", 2)
    assert make_attempt([1.0, 2.0], noise=0.2, oversubscribed=True).is_stable


def test_unstable_attempts_widen_the_spread_by_their_difference():
    (result,) = build_best_curves(
        [make_attempt([1.0, 2.0], noise=0.2), make_attempt([1.5, 2.0], noise=0.3)], "shared", 2
    )
    assert result.seconds == (1.0, 2.0)
    assert result.spread == (pytest.approx(math.hypot(0.2, 0.5), abs=0.01), 0.2)
    assert widen_spread(curve(spread=0.02), []).spread == (0.04,) * 3
    assert widen_spread(curve(spread=8.0), []).spread == (retries.MAX_SPREAD,) * 3


# -- links -------------------------------------------------------------------------------------------------------------


@given(st.floats(1e-7, 1e-3), st.floats(1e-12, 1e-7))
def test_fit_recovers_alpha_and_beta(alpha, beta):
    sizes = (64, 4096, 2**18, 2**24)
    result = host.fit_alpha_beta(curve(operation="send", seconds=tuple(alpha + beta * n for n in sizes), sizes_B=sizes))
    assert result[2] < 1e-6
    assert result[0] + result[1] * 2**20 == pytest.approx(alpha + beta * 2**20, rel=1e-6)


def test_fitted_alpha_and_beta_are_nonnegative():
    alpha, beta, error = host.fit_alpha_beta(curve(seconds=(5e-5, 4e-5, 3e-5)))
    assert alpha > 0
    assert beta >= 0
    assert error > 0
    assert host.fit_alpha_beta(curve(seconds=(5e-5,))) == (5e-5, 0.0, 0.0)


# -- the cache ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def own(**host):
    return dataclasses.replace(calibrated(curve(), host=cache.describe_machine() | host), versions=get_versions())


def test_cache_returns_a_valid_calibration(home):
    assert calibration.load_cached_cluster() is None
    assert "not been measured" in calibration.look_up_calibration().reason
    cache.check_writable(cache.get_calibration_path())
    write(own(), cache.get_calibration_path())
    assert calibration.load_cached_cluster() == own()
    assert calibration.look_up_calibration().reason == ""


def test_other_machine_or_versions_are_rejected_with_a_reason(home):
    assert calibration.find_stale_reason(own()) is None
    assert "cores 999 there" in calibration.find_stale_reason(own(cores=999))
    older = dataclasses.replace(own(), versions={**get_versions(), "torch": "1.0"})
    assert f"measured with torch 1.0, but {get_versions()['torch']} is used here" in calibration.find_stale_reason(
        older
    )
    assert "a specification" in calibration.find_stale_reason(load("laptop"))


def test_calibration_of_other_versions_is_reported_and_not_used(home):
    cache.check_writable(cache.get_calibration_path())
    older = dataclasses.replace(own(), versions={**get_versions(), "torch": "1.0"})
    write(older, cache.get_calibration_path().with_name("older.toml"))
    assert calibration.load_cached_cluster() is None
    assert all(
        part in calibration.look_up_calibration().reason for part in ("older.toml", "torch 1.0", "manyhands calibrate")
    )
    write(older, cache.get_calibration_path())  # edited by hand
    assert calibration.load_cached_cluster() is None
    cache.get_calibration_path().write_text("name = 3")
    assert "line 1" in calibration.look_up_calibration().reason


# -- bad input ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def no_workers(monkeypatch):
    def started(*_, **__):
        raise AssertionError("a worker was started")

    monkeypatch.setattr(procedure, "start_worker_group", started)
    monkeypatch.setattr(retries, "start_worker_group", started)


@pytest.mark.usefixtures("no_workers")
def test_bad_transport_or_path_is_rejected_before_workers_start(tmp_path, monkeypatch):
    (tmp_path / "file").write_text("")
    os.mkfifo(tmp_path / "pipe")
    for out in (tmp_path / "file" / "x.toml", tmp_path, tmp_path / "pipe"):
        with pytest.raises(BadInput, match=r"cannot be written to .*--out"):
            calibration.calibrate(out=out)
    with pytest.raises(UnknownName, match=r"'shard'.*'shared'"):
        calibration.calibrate(wanted=["shard"])
    with pytest.raises(BadInput, match=r"transport nccl.*shared, gloo, mpi, threads"):
        calibration.calibrate(wanted=["nccl"])
    monkeypatch.setattr(futex, "AVAILABLE", False)
    with pytest.raises(BadInput, match="transport shared: it needs Linux"):
        calibration.calibrate(wanted=["shared"])
    for name, value in (("RANK", "0"), ("WORLD_SIZE", "2"), ("MASTER_ADDR", "localhost")):
        monkeypatch.setenv(name, value)
    with pytest.raises(BadInput, match="under torchrun"):
        calibration.calibrate(out=tmp_path / "x.toml")


@pytest.mark.usefixtures("no_workers")
def test_unwritable_cache_is_reported_before_workers_start(home):
    (home / ".cache").write_text("in the way")
    with pytest.raises(BadInput, match=r"cannot be written.*\.cache.*--out"):
        calibration.calibrate()


# -- measured ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("on", ["threads", pytest.param("shared", marks=pytest.mark.slow)])
def test_every_shared_memory_pattern_yields_curves(on):
    with start_worker_group(on, 3, threads=1, timeout_s=20) as workers:
        for name in patterns.select_patterns(shares_memory=True, one_sided=False, ranks=2):
            start = time.perf_counter()
            first, *others = run_measurement(workers, collectives.measure_pattern, 2, name, 0.02, 4096, True)
            job_s = time.perf_counter() - start
            assert others == [None, None]
            wanted = [s for s in patterns.PATTERNS[name].series if s != patterns.OWN_READ]
            assert list(first["series"]) == wanted
            for series in first["series"].values():
                assert len(series["seconds"]) == len(series["spread"]) == len(first["sizes_B"]) >= 1
                assert all(0 <= s < job_s for s in series["seconds"])  # a round lies within the job
            sizes = first["sizes_B"]
            assert sizes == [0] if name == "barrier" else {64, 4096} <= set(sizes)


@pytest.mark.slow
@pytest.mark.parametrize("on", ["gloo", "mpi"])
def test_every_pattern_between_processes_gives_its_curves(on):
    with start_worker_group(on, 3, threads=1, timeout_s=20) as workers:
        for name in patterns.select_patterns(shares_memory=False, one_sided=on == "mpi", ranks=2):
            first = run_measurement(workers, collectives.measure_pattern, 2, name, 0.02, 4096, True)[0]
            assert all(s > 0 for series in first["series"].values() for s in series["seconds"])


def test_two_processes_pass_a_cache_line():
    with retries.CacheLineProbe() as result:
        seconds = [result.measure_latency_s() for _ in range(2)]
    assert all(s is None or 1e-9 < s < retries.MAX_LATENCY_S for s in seconds)


def test_probe_returns_none_after_its_process_is_killed():
    with retries.CacheLineProbe() as result:
        os.kill(result._team.pids[1], signal.SIGKILL)
        assert result.measure_latency_s() is None
        assert result.measure_latency_s() is None


def test_a_calibration_on_threads_is_a_cluster_file_that_reads_back(tmp_path, monkeypatch):
    monkeypatch.setattr(host, "QUICK_MEASUREMENT_S", 0.01)
    monkeypatch.setattr(host, "TRIAD_NUMEL", 2**12)
    path = tmp_path / "mine.toml"
    result = calibration.calibrate(out=path, quick=True, wanted=["threads"], total_s=0.5)
    assert [p.name for p in tmp_path.iterdir()] == ["mine.toml"]
    assert read(path) == result.cluster
    assert calibration.find_stale_reason(result.cluster) is None
    assert result.cluster.get_link("within").latency.si > 0
    measured = result.cluster.measured
    assert {c.operation for c in measured.curves} >= {"all_reduce", "reread", "all_gather_common", "pull", "barrier"}
    assert {(c.transport, c.ranks) for c in measured.curves} == {("threads", 2)}
    assert any("quick" in note for note in measured.notes)
    assert json.loads(json.dumps(result.as_dict()))["path"] == str(path)


def test_an_interrupted_calibration_leaves_nothing(tmp_path, monkeypatch):
    def interrupted(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(procedure, "measure_host", interrupted)
    with pytest.raises(KeyboardInterrupt):
        calibration.calibrate(out=tmp_path / "mine.toml", quick=True, wanted=["threads"])
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_quick_calibration_from_the_command_line(tmp_path):
    done = subprocess.run(
        [sys.executable, "-m", "manyhands", "calibrate", "--quick", "--json"],
        capture_output=True,
        text=True,
        timeout=240,
        env={**os.environ, "HOME": str(tmp_path)},
        check=False,
    )
    assert done.returncode == 0, done.stderr
    document = json.loads(done.stdout)
    cluster = read(document["path"])
    assert document["path"].startswith(str(tmp_path / ".cache" / "manyhands" / "calibration"))
    assert {c["transport"] for c in document["curves"]} >= {"shared", "threads", "gloo"}
    assert cluster.measured.find_curve("shared", "all_reduce", 2) is not None
    assert "shared, 2 ranks: all_reduce" in done.stderr


def test_the_file_name_of_a_calibration_is_that_of_earlier_versions(home, monkeypatch):
    monkeypatch.setattr(cache, "describe_machine", lambda: {"processor": "AMD EPYC", "cores": 2})
    monkeypatch.setattr(cache, "get_processor_name", lambda: "AMD EPYC")
    monkeypatch.setattr(cache, "get_versions", lambda: {"torch": "2.13.0"})
    digest = hashlib.sha256(b"[('cores', 2), ('processor', 'AMD EPYC'), ('torch', '2.13.0')]").hexdigest()
    assert (
        cache.get_calibration_path() == home / ".cache" / "manyhands" / "calibration" / f"amd-epyc-{digest[:12]}.toml"
    )

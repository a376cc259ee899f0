"""The report's estimate of the gain, and how a notebook shows it."""

import dataclasses
import sys
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands._internal import torch_times
from manyhands._internal.torch_times import TorchTime
from manyhands.engine.acceleration_report import AccelerationReport, CostlyReason
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.policy import ledger, look_times
from manyhands.engine.tape.policy.ledger import ReplayStatistics, TimeAccount
from tests.waiting import HANG_GUARD_S

REPORT = AccelerationReport(100, {}, 1, 5, {}, 100, {}, native_s=9.0, overhead_s=1.0, training_s=10.0, plain_s=25.0)


def train(steps):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.5), nn.BatchNorm1d(16), nn.Linear(16, 2))
    optimizer = torch.optim.Adam(model.parameters())
    with mh.accelerate() as acceleration:
        for _ in range(steps):
            optimizer.zero_grad()
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
    return acceleration, [*model.state_dict().values(), torch.get_rng_state()]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({}, "took 10.0 s. PyTorch would have taken about 25.0 s, so it was about 2.5 times as fast."),
        ({"plain_s": 11.0}, "so it was about as fast."),
        ({"plain_s": 8.0}, "so it was slower."),
        ({"plain_s": 8.0, "untimed_s": 3.0}, "cannot be estimated"),
        ({"plain_s": 9.3}, "so it was slower."),
        ({"plain_s": 10.0, "watched_s": 6.0}, "cannot be estimated"),
        ({"plain_s": 9.0, "watched_s": 6.0}, "at most 9.0 s, so it was slower."),
        ({"watched_s": 5.0}, "at least 20.0 s, so it was at least 2.0 times as fast."),
        ({"training_s": 0.5}, "too short to tell"),
        ({"native_steps": 3}, "too short to tell"),
    ],
)
def test_the_first_line_has_the_gain_and_no_term_of_the_engine(changes, words):
    first = dataclasses.replace(REPORT, **changes).summarize().splitlines()[0]
    assert words in first
    assert not any(term in first for term in ("replay", "record", "region", "native"))


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({}, "Little in the script holds it back."),
        ({"native_s": 3.0}, "faster loading and logging, which took 60%."),
        ({"reasons": (CostlyReason("why", 4.0, "", "", "Try float32."),)}, "try float32. That concerns 40%"),
        ({"reasons": (CostlyReason("why", 2.0, "", "", "", is_overhead=True),)}, "a longer training"),
        ({"reasons": (CostlyReason("why", 4.0, "a.py:7", "", ""),), "watched_s": 20.0}, "since why (a.py:7)."),
    ],
)
def test_the_second_line_names_what_would_help_most(changes, words):
    assert words in dataclasses.replace(REPORT, **changes).summarize().splitlines()[1]


def test_a_users_text_stays_text_in_html():
    report = dataclasses.replace(REPORT, reasons=(CostlyReason("it calls <script>", 4.0, "<b>.py:1", "", ""),))
    assert "&lt;script&gt; (&lt;b&gt;.py:1)" in report._repr_html_()


def test_torchs_time_follows_the_sizes_and_the_shortest_sample():
    times = TorchTime(uses=10, recorded=(6.0, 100))
    for size in (100, 50):
        times.note_size(size)
    assert times.estimate_s() == pytest.approx(9.5 * 6 * torch_times.WARM_SHARE)
    for time_s, size in (4.0, 100), (2.0, 100), (3.0, 100), (0.01, 10):
        times.add_sample(time_s, size)
    assert times.estimate_s() == pytest.approx(9.5 * 2)


@pytest.mark.parametrize(
    ("time_s", "user_s", "system_s", "expected_s"),
    [(1.0, 1.5, 0.5, 0.75), (1.0, 0.0, 2.0, 0.5), (1.0, 0.0, 0.0, 1.0), (0.01, 0.01, 0.01, 0.01)],
)
def test_the_systems_share_of_a_long_check_is_left_out(monkeypatch, time_s, user_s, system_s, expected_s):
    ticks = iter([SimpleNamespace(user=0.0, system=0.0), SimpleNamespace(user=user_s, system=system_s)])
    monkeypatch.setattr(torch_times, "os", SimpleNamespace(times=ticks.__next__))
    monkeypatch.setattr(torch_times, "perf_counter", iter([0.0, time_s]).__next__)
    times = TorchTime(uses=1)
    assert times.measure(lambda: "result") == "result"
    assert times.estimate_s() == expected_s


def test_each_native_step_and_update_is_counted_and_timed():
    acceleration, _ = train(40)
    report, times = acceleration.report(), acceleration._follower.statistics.torch_times
    assert sorted(x.uses for x in times if x.uses) == sorted([report.native_steps, report.native_updates])
    assert all(x.estimate_s() > 0 for x in times if x.uses)


def test_the_times_of_programs_that_are_gone_shrink_to_a_sum():
    statistics, kept = ReplayStatistics(), nn.Identity()
    for owner in (kept, None, None, None):
        (times := TorchTime(uses=3)).add_sample(2.0)
        statistics.keep_time(times, owner or nn.Identity())
    assert len(statistics.torch_times) == 2
    assert statistics.dropped_s == 12.0


def test_watched_steps_count_as_torchs_only_once_a_bypass_has_shown_what_they_lose(monkeypatch):
    clock = SimpleNamespace(now_s=100.0)
    for module, name in (ledger, "perf_counter"), (ledger, "process_time"), (look_times, "perf_counter"):
        monkeypatch.setattr(module, name, lambda: clock.now_s)
    monkeypatch.setattr(ledger, "read_queued_s", float)
    statistics, reason = ReplayStatistics(), Reason("why")
    times = look_times.LookTimes(statistics)
    times.begin_look()
    for _ in range(5):
        began_s = statistics.read_clock()
        clock.now_s += 3.0
        statistics.charge(began_s, TimeAccount(0.0, reason), is_watched=True)
    times.begin_bypass(5, reason)
    for _ in range(look_times.MIN_PLAIN_ROUNDS):
        assert (statistics.watched_s, statistics.lost_s) == pytest.approx((15.0, 0.0))
        clock.now_s += 2.0
        times.count_rounds(1)
    assert (statistics.watched_s, statistics.lost_s) == pytest.approx((0.0, 5.0), abs=1e-6)


def test_a_step_that_torch_computes_under_the_engines_wrappers_is_watched():
    model = nn.Linear(4, 4).double()
    with mh.accelerate() as acceleration:
        model(torch.ones(4).double()).sum().backward()
    assert 0 < acceleration.report().watched_s < acceleration.report().torch_s  # its backward pass is torch's alone


def test_timing_torch_changes_no_bit(monkeypatch):
    results = []
    for repeats in (0, 3):
        monkeypatch.setattr(torch_times, "REPEATS", repeats)
        monkeypatch.setattr(torch_times, "MAX_REPEATED_S", HANG_GUARD_S)
        results.append(train(40)[1])
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.e2e
def test_a_jupyter_kernel_shows_the_report_as_text_and_html(tmp_path, monkeypatch):
    from jupyter_client.manager import KernelManager

    for name in ("JUPYTER_RUNTIME_DIR", "JUPYTER_DATA_DIR", "IPYTHONDIR"):
        monkeypatch.setenv(name, str(tmp_path))
    manager = KernelManager()
    manager.kernel_spec.argv[0] = sys.executable
    manager.start_kernel(cwd=str(tmp_path))
    client = manager.client()

    def show(cell):
        messages = []
        reply = client.execute_interactive(cell, output_hook=messages.append, timeout=HANG_GUARD_S)
        assert reply["content"]["status"] == "ok", reply["content"]
        return next(x["content"]["data"] for x in messages if x["msg_type"] == "execute_result")

    try:
        client.start_channels()
        client.wait_for_ready(HANG_GUARD_S)
        before = show("import torch, manyhands as mh\n(a := mh.accelerate())")
        loop = "m = torch.nn.Linear(4, 2)\nfor _ in range(50): m(torch.ones(3, 4)).square().sum().backward()\n"
        shown = [show(loop + "a"), show("a.report()")]
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
    assert before == {
        "text/plain": "manyhands: acceleration is on. After a training, this handle shows what it has gained."
    }
    for data in shown:
        assert data["text/plain"].startswith("manyhands: training took")
        assert data["text/html"].startswith("<p><strong>manyhands: training took")
        assert "of 50 steps" in data["text/html"]

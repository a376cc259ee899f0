"""``manyhands watch`` on folders whose records and times are given."""

import io
import itertools
import json
import math
import os
import subprocess
import sys
import time

import pytest
from rich.console import Console

from manyhands._internal.records import format_json
from manyhands._internal.reports.text_plot import plot_curve
from manyhands.cli.commands import watch
from manyhands.cli.watch import snapshot
from manyhands.cli.watch.diagnosis import diagnose_run
from manyhands.cli.watch.screen import format_screen
from manyhands.cli.watch.snapshot import read_snapshot
from manyhands.training.logging.status_files import (
    AttemptRecord,
    PhaseTotals,
    WorkerRecord,
    get_status_path,
    record_end,
    write_record,
)

#: The time of this machine, and that of the run's host, whose clock is far ahead.
NOW_S, HOST_NOW_S = 1e9, 2e9


@pytest.fixture(autouse=True)
def fixed_clock(monkeypatch):
    monkeypatch.setattr(time, "time", lambda: NOW_S)


def worker(fetch=1, compute=90, exchange=9, wait=0, *, evaluation_s=0.0, checkpoint_s=0.0, age_s=0.0, **fields):
    """Return the fields of a worker that has taken 100 steps with these milliseconds each."""
    times = PhaseTotals(100, fetch / 10, compute / 10, exchange / 10, wait / 10, evaluation_s, checkpoint_s)
    usual = {"state": "running", "error": "", "step": 400, "since_step_s": 0.0, "is_waiting": False, "activity": ""}
    usual |= {"recent": times, "total": times, "memory_B": 3 * 10**8, "gpu_memory_B": 0, "lost": [], "attempt": "x"}
    return usual | {"time_s": HOST_NOW_S - age_s} | fields


def write_run(folder, *workers, age_s=0.0, **fields):
    """Write the status of a run whose newest file arrived ``age_s`` ago."""
    (folder / "status").mkdir(parents=True, exist_ok=True)
    usual = {"id": "x", "time_s": HOST_NOW_S - 40, "hosts": ["a"] * len(workers), "strategy": "synchronous"}
    usual |= {"transport": "shared", "is_lockstep": True, "separates_wait": True, "split": "", "is_user_loop": False}
    write_record(folder, AttemptRecord(**usual | {"may_restart": False, "total_steps": 1000} | fields))
    for rank, record in enumerate(workers):
        if record is not None:
            write_record(folder, WorkerRecord(rank=rank, **record))
    for path in (folder / "status").iterdir():
        os.utime(path, (NOW_S - age_s,) * 2)
    return read_snapshot(folder, NOW_S)


def write_lines(path, lines, *, tail="", age_s=0.0):
    path.write_text("".join(format_json(line) + "\n" for line in lines) + tail)
    os.utime(path, (NOW_S - age_s,) * 2)


GLOO = {"transport": "gloo", "separates_wait": False}


def test_json_has_progress_rows_and_the_diagnosis(run, tmp_path):
    write_run(tmp_path, worker(compute=30, wait=60), worker(age_s=0.5), hosts=["a", "b"], age_s=1.0)
    write_lines(tmp_path / "metrics.jsonl", [{"step": 1, "loss": 2.0}, {"step": 399, "loss": 0.5}])
    status, out, _ = run("watch", tmp_path, "--json")
    data = json.loads(out)
    assert status == 0
    assert [data[key] for key in ("state", "step", "total_steps", "loss", "left_s")] == ["running", 400, 1000, 0.5, 60]
    assert [(row["host"], row["age_s"], row["memory_B"]) for row in data["workers"]] == [("a", 1, 3e8), ("b", 1.5, 3e8)]
    assert data["workers"][0]["step_s"] == pytest.approx(
        {"fetch": 0.001, "compute": 0.03, "exchange": 0.009, "wait": 0.06}
    )
    assert data["diagnosis"] == {
        "cause": "straggler",
        "ranks": [1],
        "text": "Worker 1 on b is the straggler, with 90 ms of compute a step against 30 ms, so the other waits 60 % "
        "of the time: check what else runs there, or give it fewer samples with --shares.",
    }


@pytest.mark.parametrize(
    ("workers", "attempt", "cause", "ranks", "words"),
    [
        ([worker(), worker(compute=85, wait=5)], {}, "none", [], "Nothing stands out: computing takes 88 %"),
        ([worker(exchange=0)], {}, "none", [], "99 % of a step."),
        ([worker(60, 31), worker(60, 31)], {}, "fetch", [], "60 % of a step of 100 ms: load ahead with more --fetch"),
        ([worker(60, 31)], {"is_user_loop": True}, "fetch", [], "num_workers"),
        ([worker(1, 19, 80)] * 2, GLOO, "exchange", [], "80 % of a step of 100 ms: try a larger batch"),
        ([worker(1, 19, 80)] * 2, {"is_lockstep": False}, "exchange", [], "less often"),
        ([worker(1, 50, 9, 40)] * 2, {}, "wait", [], "at least 40 %"),
        ([worker(1, 50, 9, 40)] * 2, {"split": "mesh(pipeline=2)"}, "wait", [], "--micro-batches"),
        ([worker(1, 30, 69), worker(61, 30)], GLOO, "straggler", [1], "61 ms of fetch a step against 1 ms"),
        ([worker(), *[worker(1, 30, 69)] * 3, worker()], GLOO, "straggler", [0, 4], "the others wait 60 %"),
        ([worker(1, 30), worker()], GLOO | {"is_lockstep": False}, "straggler", [1], "against 30 ms: check"),
        ([worker(1, 30), worker(1, 30, 69)], GLOO | {"is_lockstep": False}, "straggler", [1], "check the link"),
        ([worker(evaluation_s=30)] * 2, {}, "evaluation", [], "75 % of the run's time"),
        ([worker(checkpoint_s=10)] * 2, {}, "checkpoint", [], "--checkpoint"),
        ([worker(0.01, 0.01, 0.5)] * 2, {}, "unknown", [], "Too few steps"),
        ([worker(recent=None, total=None, since_step_s=30)], {}, "unknown", [], "starting"),
        ([worker(recent=None, total=None, since_step_s=90)], {}, "stalled", [0], "For 1 min 30 s"),
        ([worker(is_waiting=True), worker(age_s=20)], {}, "silent", [1], "from worker 1 for 20 s, while 1 other waits"),
        ([worker(), None], {}, "silent", [1], "for 40 s"),
        ([worker(), worker(attempt="earlier")], {}, "silent", [1], "for 40 s"),
        ([worker(age_s=9), worker(), worker(age_s=9)], {"hosts": list("aab")}, "silent", [0], "worker 0 on a"),
        ([worker(lost=[1]), worker(compute=900, age_s=20)], {}, "none", [], "Nothing stands out"),
        ([worker(), worker(state="done", age_s=20)], {}, "none", [], "Nothing stands out"),
        ([worker(since_step_s=30, activity="evaluation")] * 2, {}, "none", [], "Nothing stands out"),
        ([worker(compute=20_000, since_step_s=15, activity="m.py:1 in f")], {}, "none", [], "Nothing stands out"),
        ([worker(since_step_s=30, is_waiting=True)] * 2, {}, "stalled", [0, 1], "link is slow or dead"),
        (
            [worker(since_step_s=30, is_waiting=True), worker(since_step_s=30, activity="data.py:7 in read")],
            {},
            "stalled",
            [1],
            "For 30 s, worker 1 has finished no step, while 1 other waits: see what it does at data.py:7 in read.",
        ),
    ],
)
def test_the_sentence_names_the_cause(tmp_path, workers, attempt, cause, ranks, words):
    diagnosis = diagnose_run(write_run(tmp_path, *workers, **attempt))
    assert (diagnosis.cause, list(diagnosis.ranks)) == (cause, ranks)
    assert words in diagnosis.text


def test_only_the_rows_of_stalled_and_silent_workers_age(tmp_path):
    stuck = {"since_step_s": 30.0}
    run = write_run(tmp_path, worker(is_waiting=True, **stuck), worker(**stuck), worker(age_s=20), age_s=1)
    assert [(row.state, row.age_s) for row in run.workers] == [("waiting", 1), ("stalled", 31), ("silent", 21)]


def test_on_gloo_the_wait_for_a_straggler_is_taken_out_of_the_exchange(tmp_path):
    run = write_run(tmp_path, worker(1, 30, 69), worker(1, 60, 30, 9), worker(), **GLOO)
    assert [row.step_s.exchange for row in run.workers] == pytest.approx([0.009] * 3)
    assert [row.step_s.wait for row in run.workers] == pytest.approx([0.06, 0.03, 0])


@pytest.mark.parametrize(
    ("workers", "attempt", "state", "error"),
    [
        ([None], {}, "starting", ""),
        ([worker(state="done"), worker(state="done")], {}, "running", ""),
        ([worker()], {"age_s": 11}, "silent", ""),
        ([worker(state="finished"), worker(state="done")], {"age_s": 1e6}, "finished", ""),
        ([worker(state="interrupted")], {}, "interrupted", ""),
        ([worker(state="starting")], {"age_s": 20}, "starting", ""),
        (
            [worker(state="failed", error="lost"), worker(state="failed", error="bug", age_s=0.1)],
            {},
            "failed",
            "on worker 1, bug",
        ),
        ([worker(state="failed", error="lost")], {"state": "failed", "error": "killed"}, "failed", "killed"),
    ],
)
def test_the_state_of_the_run(tmp_path, workers, attempt, state, error):
    run = write_run(tmp_path, *workers, **attempt)
    assert (run.state, run.error) == (state, error)


def test_a_locked_folder_is_starting_until_its_workers_report(tmp_path):
    write_lines(tmp_path / ".lock", [], age_s=20)
    assert read_snapshot(tmp_path, NOW_S).state == "starting"
    assert write_run(tmp_path, worker(state="interrupted"), age_s=30).state == "starting"
    assert write_run(tmp_path, worker()).state == "running"


def test_the_time_left_includes_pauses_and_respects_a_time_limit(tmp_path):
    assert write_run(tmp_path, worker(evaluation_s=5), worker(step=900)).left_s == pytest.approx(90)
    assert write_run(tmp_path, worker(), time_limit_s=25).left_s == pytest.approx(15)
    assert write_run(tmp_path, worker(), total_steps=None).left_s is None


@pytest.mark.parametrize(
    ("event", "summary_steps", "age_s", "state"),
    [
        ("checkpoint", 8, 99, "finished"),
        ("checkpoint", 4, 0, "running"),
        ("checkpoint", 4, 99, "silent"),
        ("interrupted", 4, 0, "interrupted"),
        ("failed", 4, 0, "failed"),
    ],
)
def test_a_run_of_an_earlier_version_has_a_state_and_a_curve(
    run, tmp_path, monkeypatch, event, summary_steps, age_s, state
):
    write_lines(tmp_path / "metrics.jsonl", [{"step": 1, "loss": 2}, {"step": 7, "loss": 1}], age_s=age_s)
    write_lines(tmp_path / "events.jsonl", [{"event": event, "step": 8}], age_s=age_s)
    write_lines(tmp_path / "summary.json", [{"steps": summary_steps}])
    (tmp_path / "plan.toml").write_text("[task]\nsteps = 8")
    monkeypatch.chdir(tmp_path.parent)  # a long path would wrap the first line
    status, out, _ = run("watch", tmp_path.name)
    assert status == 0
    for words in (f": {state}\n", "step 8 of 8, loss 1\n", "loss, smoothed", f"{event} at step 8"):
        assert words in out


def test_repeated_steps_damaged_lines_and_nonfinite_losses(run, tmp_path):
    steps = [(1, 3.0), (2, 9.0), (3, 9.0), (2, 2.0), (3, math.inf), (4, 1.0), (5, math.nan)]
    lines = [{"step": step, "loss": loss} for step, loss in steps]
    write_lines(tmp_path / "metrics.jsonl", [{"step": "x"}, {"step": 0, "loss": [1]}, *lines], tail='[]\n}\n{"step": 6')
    data = json.loads(run("watch", tmp_path, "--json")[1])
    assert data["curve"] == [[1, 3], [2, 2], [3, None], [4, 1], [5, None]]
    assert (data["step"], data["nonfinite"], data["diagnosis"]["cause"]) == (5, {"loss": "nan"}, "nonfinite")
    assert "! marks NaN" in run("watch", tmp_path)[1]


def test_a_long_log_is_sampled_from_its_first_line_to_its_last(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot, "SAMPLED_LINES", 50)
    monkeypatch.setattr(snapshot, "TAIL_B", 400)
    (tmp_path / "metrics.jsonl").write_text("".join(f'{{"step": {i}, "my_loss": {i}}}\n' for i in range(1, 20_001)))
    losses = snapshot.read_losses(tmp_path)
    steps = [step for step, _ in losses.points]
    assert (losses.name, steps[0], steps[-5:]) == ("my_loss", 1, list(range(19_996, 20_001)))
    assert len(steps) < 70
    assert all(0 < later - earlier < 500 for earlier, later in itertools.pairwise(steps))


def test_routine_events_do_not_displace_a_restart(run, tmp_path):
    restart = {"event": "restarted", "step": 5, "reason": "host b is lost", "hosts": ["a", "c"]}
    routine = [{"event": kind, "step": step} for step in range(6, 30) for kind in ("epoch", "checkpoint")]
    write_lines(tmp_path / "events.jsonl", [restart, *routine], tail='{"event": "fai')
    assert run("watch", tmp_path)[1].splitlines()[-3:] == [
        "restarted at step 5: host b is lost, hosts a c",
        "evaluation at step 29",
        "checkpoint at step 29",
    ]


def test_texts_from_the_folder_stay_text(run, tmp_path):
    text = "[bold]:x:\x1b[2J"
    write_run(tmp_path, worker(state="failed", error=text), hosts=[text], strategy=text)
    write_lines(tmp_path / "events.jsonl", [{"event": text, "time_s": 1e300}])
    out = run("watch", tmp_path)[1]
    assert "\x1b" not in out
    assert out.count("[bold]:x:\\u001b[2J") == 4


@pytest.mark.parametrize("size", [(120, 50), (80, 24), (40, 20), (24, 24)], ids=str)
@pytest.mark.parametrize("is_ascii", [False, True])
def test_the_view_fits_the_terminal_and_keeps_the_straggler(tmp_path, size, is_ascii):
    write_lines(tmp_path / "metrics.jsonl", [{"step": step, "loss": 1 / step} for step in range(1, 50)])
    write_lines(tmp_path / "events.jsonl", [{"event": "checkpoint", "step": 3}])
    run = write_run(tmp_path, *[worker(1, 0.5, 9, 89.5)] * 29, worker())
    run = type(run)(**vars(run) | {"folder": "run"})
    lines = format_screen(run, diagnose_run(run), width=size[0], height=size[1], is_ascii=is_ascii)
    assert len(lines) <= size[1]
    assert max(len(line.text) for line in lines) <= size[0]
    assert any(line.text.split()[:1] == ["29"] and line.style == "yellow" for line in lines)
    assert all(line.text.isascii() for line in lines) == is_ascii


def test_a_curve_runs_from_its_highest_to_its_lowest_value():
    assert plot_curve([(0, 3.0), (1, 2.0), (2, 1.0), (3, math.nan)], width=15, height=3, is_ascii=True) == [
        "        3 |*",
        "          | *",
        "        1 |  *",
        "              !",
        "           step 0 3",
    ]
    assert plot_curve([(1, 1.0), (2, math.nan)], width=40, height=3, is_ascii=False) == []
    assert "(log)" in plot_curve([(1, 1e308), (2, 1e-308)], width=40, height=3, is_ascii=False)[1]


@pytest.mark.parametrize(
    ("last", "state"), [(None, "failed"), ("finished", "finished"), ("Ctrl-C", "running")], ids=str
)
def test_the_live_view_outlasts_a_restart_and_ends_with_the_run(tmp_path, monkeypatch, last, state):
    changes = iter(["failed", "running", last])

    def change(_):
        if (new := next(changes)) == "Ctrl-C":
            raise KeyboardInterrupt
        write_run(tmp_path, worker(state=new or "failed"), may_restart=True, age_s=0 if new else 61)

    monkeypatch.setattr(time, "sleep", change)
    console = Console(file=io.StringIO(), force_terminal=True, width=200, height=24)
    assert watch.follow_run(write_run(tmp_path, worker()), console).state == state
    shown = console.file.getvalue()
    assert (shown.count("Ctrl-C ends this view"), shown.count("Waiting for a restart")) == (3, 1)
    assert shown.rfind("\x1b[?1049l") > shown.rfind("Ctrl-C")  # the terminal has its own screen again


def test_no_restart_is_awaited_once_the_supervisor_has_recorded_the_end(tmp_path):
    assert not watch.is_over(write_run(tmp_path, worker(state="interrupted"), may_restart=True))
    record_end(tmp_path, KeyboardInterrupt())
    assert watch.is_over(read_snapshot(tmp_path, NOW_S))


def test_a_folder_that_is_no_run_is_rejected(run, tmp_path):
    write_run(tmp_path / "runs" / "first", worker())
    for path in ("runs/first/metrics.jsonl", "empty/plan.toml", "copy/checkpoints/x"):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).touch()
    for name, words in {
        "missing": "There is no folder",
        "empty/plan.toml": "There is no folder",
        "empty": "holds no run. Name",
        "runs": f"Runs below it: {tmp_path / 'runs' / 'first'}.",
        "copy": "first host",
    }.items():
        status, out, err = run("watch", tmp_path / name)
        assert (status, out) == (2, "")
        assert words in err


def test_watching_needs_no_torch_and_suits_an_ascii_terminal(tmp_path):
    write_run(tmp_path, worker(state="finished"))
    get_status_path(tmp_path, 1).write_text("{")
    code = "import sys; from manyhands.cli import main; assert not main(sys.argv[1:]) and 'torch' not in sys.modules"
    env = os.environ | {"PYTHONIOENCODING": "ascii"}
    done = subprocess.run([sys.executable, "-c", code, "watch", tmp_path], env=env, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    assert b"########............  step 400 of 1,000" in done.stdout

"""``watch``, ``report`` and the page, on a sweep that runs."""

import argparse
import contextlib
import dataclasses
import io
import json
import os
import shutil
import time

import pytest
from rich.console import Console

from manyhands._internal.host.folder_lock import FolderLock
from manyhands._internal.reports.terminal import format_blocks
from manyhands.cli.commands import report, watch
from manyhands.cli.watch.sweep_screen import format_sweep
from manyhands.errors import BadInput
from manyhands.scripts.sweep import live_page, results
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.live import SweepMonitor
from manyhands.scripts.sweep.presence import CommandPresence
from manyhands.scripts.sweep.report import SweepReport
from manyhands.scripts.sweep.settings import SettingsGrid, parse_values
from manyhands.scripts.sweep.slurm import JobArray
from tests.launch.hosts.fake_ssh import write_files
from tests.scripts.sweep.project import finish
from tests.scripts.sweep.test_ranking import make_sweep
from tests.waiting import wait_until

GOAL = {"metrics": ["loss"], "objective": "loss"}
NOW_S = 1e9


@contextlib.contextmanager
def running(folder, *held):
    (presence := CommandPresence(folder)).begin()
    presence.note(len(held), held)
    try:
        yield presence
    finally:
        presence.end()


def begin(folder, name, output, *, elapsed_s=0.0):
    (attempt := folder.begin(name)).joinpath("output.log").write_text(output)
    (attempt / "files").symlink_to("view")
    os.utime(attempt / "files", (NOW_S - elapsed_s,) * 2, follow_symlinks=False)
    return attempt


def end(folder, attempt, x):
    TrialRecord(settings={"x": x}, status="done", seconds=1).store(attempt)
    folder.settle(attempt)


def test_snapshot_follows_trials_and_a_growing_grid_and_reads_each_result_once(tmp_path, monkeypatch):
    sweep, folder = make_sweep(tmp_path, ["x=1..4"], ["loss 5", "", None, None], **GOAL)
    attempt = begin(folder, "x-3", "Epoch 1\nloss 9\nEpoch 2\n", elapsed_s=0.25)
    reads, read_record, monitor = [], results.read_record, SweepMonitor(tmp_path)
    monkeypatch.setattr(results, "read_record", lambda path: reads.append(path.name) or read_record(path))
    with running(folder, 2):
        now = monitor.read(NOW_S)
        assert now.count_trials() == {"done": 1, "failed": 1, "running": 1, "waiting": 1}
        assert now.left_s == 0.75 + 1
        assert now.running[0][:5] == ("x-3", {"x": "3"}, {"loss": 9}, "epoch", 2)
        assert now.standings.conclude()[0] == "Leader so far: x=1, with loss 5."
        for text, loss in ("a bar\r" * 100, 9), ("epoch 3 loss 4", 4), ("5\n", 45):
            with open(attempt / "output.log", "a") as file:
                file.write(text)
            assert monitor.read(NOW_S).running[0].values == {"loss": loss}
        end(folder, attempt, "3")
        folder.store(dataclasses.replace(sweep, grid=SettingsGrid([parse_values("x=1..6")])))
        assert monitor.read(NOW_S).count_trials() == {"done": 2, "failed": 1, "running": 0, "waiting": 3}
        assert reads == ["x-1", "x-2", "x-3"]
        folder.set_aside(folder.trials / "x-3")
        end(folder, begin(folder, "x-3", "loss 1"), "3")
    begin(folder, "x-4", "loss 0")
    now = monitor.read(NOW_S)
    assert (now.state, now.running, now.left_s) == ("interrupted", [], None)
    assert now.standings.conclude()[0] == "Best: x=3, with loss 1."


def test_owner_of_the_lock_counts_only_while_it_lives_and_another_host_while_it_writes(tmp_path):
    make_sweep(tmp_path, ["x=1"], [None])
    lock = FolderLock(tmp_path, "the sweep's")
    assert SweepMonitor(tmp_path).read(NOW_S).state == "running"
    os.utime(tmp_path / ".lock", (NOW_S, NOW_S))  # before this process began
    assert SweepMonitor(tmp_path).read(NOW_S).state == "interrupted"
    lock.release()
    (tmp_path / ".manyhands-progress").write_text('["another host", 0, []]\n')
    os.utime(tmp_path / ".manyhands-progress", (NOW_S, NOW_S))
    assert [SweepMonitor(tmp_path).read(NOW_S + x).state for x in (10, 100)] == ["running", "interrupted"]


@pytest.mark.parametrize("height", [None, 23, 10])
def test_view_fits_the_terminal_and_keeps_values_text(tmp_path, height):
    over = [f"model={'long' * 30}\x1b[2J", "x=1..40"]
    sweep, folder = make_sweep(tmp_path, over, ["loss 1", "", *[None] * 38], **GOAL)
    for number in range(2, 32):
        begin(folder, sweep.name(number), "epoch 7 loss 0.5")
    with running(folder, *range(2, 32)):
        lines = [x.text for x in format_sweep(SweepMonitor(tmp_path).read(NOW_S), width=80, height=height)]
    assert max(map(len, lines)) <= 80
    assert len(lines) <= (height or 50)
    assert "\x1b" not in "".join(lines)
    shown = sum(line.split()[2:4] == ["7", "0.5"] for line in lines)
    assert shown == 30 if height is None else f"{30 - shown} more; --once shows all" in lines


def test_live_view_ends_with_the_sweep(tmp_path, monkeypatch):
    _, folder = make_sweep(tmp_path, ["x=1,2"], ["loss 2", None], **GOAL)
    attempt, monitor = begin(folder, "x-2", "loss 1"), SweepMonitor(tmp_path)
    console = Console(file=io.StringIO(), force_terminal=True, width=80, height=24)
    with running(folder, 1) as presence:
        changes = iter([lambda: end(folder, attempt, "2"), presence.end])
        monkeypatch.setattr(time, "sleep", lambda _: next(changes)())
        assert watch.follow_trials(monitor, monitor.read(NOW_S), console).state == "finished"
    assert console.file.getvalue().count("Ctrl-C ends this view, not the sweep.") == 2


def test_slurm_is_asked_rarely_and_its_killed_attempts_are_not_running(tmp_path, monkeypatch):
    _, folder = make_sweep(tmp_path, ["x=1..3"], [None] * 3, is_on_slurm=True, **GOAL)
    os.utime(begin(folder, "x-1", "loss 1") / "output.log", (0, 0))
    begin(folder, "x-2", "loss 2")
    answers, monitor = iter([["RUNNING", "PENDING"], []]), SweepMonitor(tmp_path)
    monkeypatch.setattr(JobArray, "list_states", lambda _: next(answers))
    seen = [monitor.read(NOW_S + x) for x in (0, 1, 100)]
    assert [(x.state, [trial.name for trial in x.running]) for x in seen] == [
        *[("detached", ["x-2"])] * 2,
        ("interrupted", []),
    ]


def test_hosts_show_what_is_known_here(tmp_path):
    sweep, folder = make_sweep(tmp_path, ["x=1..3"], [None] * 3, **GOAL)
    (spool := SweepFolder(tmp_path / f".manyhands-sweep-{sweep.id}-local")).store(sweep)
    end(spool, begin(spool, "x-1", "loss 1"), "1")
    begin(spool, "x-2", "loss 2")
    with running(folder, 1, 2):
        now = SweepMonitor(tmp_path).read(NOW_S)
    assert [(x.name, x.values) for x in now.running] == [("x-2", {"loss": 2}), ("x-3", {})]
    assert "on other hosts" in now.remarks[0]
    (tmp_path / ".manyhands-detached.json").write_text("{}")
    with running(spool):
        now = SweepMonitor(tmp_path).read(NOW_S)
    assert (now.state, now.count_trials()) == ("detached", {"done": 1, "running": 1, "missing": 1})
    assert "manyhands attach" in now.remarks[0]
    assert not SweepMonitor(tmp_path).read(NOW_S).running


def test_page_reloads_only_while_a_command_runs(tmp_path, monkeypatch):
    _, folder = make_sweep(tmp_path, ["x=1,2"], ["loss 2", None], **GOAL)
    begin(folder, "x-2", "epoch 3 loss 0.125")
    pages, store_page = [], SweepReport.store_page
    reading, writing = os.pipe()

    def store(self, text):
        store_page(self, text)
        pages.append(text)
        if len(pages) == 1:  # the command is killed
            presence.end()
            os.close(writing)

    monkeypatch.setattr(SweepReport, "store_page", store)
    with running(folder, 1) as presence, open(reading) as pipe:
        live_page.follow_command(tmp_path, pipe.fileno())
    assert [["refresh" in x, ">0.125" in x, "No command is running" in x] for x in pages] == [
        [True, True, False],
        [False, False, True],
    ]


def test_report_of_a_sweep_rejects_export(tmp_path):
    make_sweep(tmp_path, ["x=1"], ["loss 1"])
    with pytest.raises(BadInput, match=r"results\.csv"):
        report.execute(argparse.Namespace(folder=tmp_path, exports=[tmp_path / "rows.csv"]))


@pytest.mark.wide
@pytest.mark.parametrize("overlay", ["1", "0"])
def test_real_attempt_shows_its_own_files_until_its_command_is_killed(project, tmp_path, monkeypatch, overlay):
    monkeypatch.setenv("MANYHANDS_OVERLAY", overlay)
    (tmp_path / "disk").mkdir()
    (project.folder / "runs").symlink_to(tmp_path / "disk")
    write_files({project.folder / "mine.json": '{"a": 7}', project.folder / "log.csv": "epoch,b,c\n9,9,9\n"})
    project.write(
        "open('log.csv', 'a').write('0,1,\\n')\n"
        "Path(f'runs/x-{X}.json').write_text('{\"d\": 4}')\n"
        "print('loss', X)\n"
        "X == '1' or pause()"
    )
    metrics = [f"--metric={x}" for x in ("mine.json:a", "log.csv:b", "log.csv:c", "runs/{trial}.json:d")]
    command = project.start("1,2", "--at-once=1", "--minimize=loss", *metrics)
    project.await_paused(1)
    monitor = SweepMonitor(project.out)
    wait_until(lambda: monitor.read(time.time()).running[0].values["loss"])
    seen = json.loads(finish(project.command("watch", "out", "--json")))
    assert (seen["state"], seen["best"]["settings"]) == ("running", {"x": "1"})
    assert seen["running"][0]["values"] == {"loss": 2, "a": None, "b": 1, "c": None, "d": 4}
    text = format_blocks(report.execute(argparse.Namespace(folder=project.out)).document.blocks)
    assert "Leader so far: x=1" in text
    assert "2 trials: 1 done, 1 running" in text
    command.kill()
    project.await_no_orphans()
    assert "No command is running this sweep." in finish(project.command("watch", "out"))
    shutil.rmtree(project.out, ignore_errors=True)
    with pytest.raises(BadInput, match="cannot be read"):
        monitor.read(time.time())

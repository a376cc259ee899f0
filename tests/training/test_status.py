"""Workers report their step, times and memory to the run's folder, beside the training."""

import contextlib
import errno
import json
import os
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import torch

import manyhands as mh
from manyhands.cli.watch.snapshot import read_snapshot
from manyhands.communication.transports.mpi import Mpi
from manyhands.communication.transports.mpi.launcher import find_mpiexec
from manyhands.communication.transports.torch_distributed.store_board import StoreRelay
from manyhands.errors import BadInput, WorkerFailed
from manyhands.training.logging import status
from manyhands.training.logging.status_files import (
    AttemptRecord,
    PhaseTotals,
    WorkerRecord,
    get_status_path,
    read_record,
    record_failure,
)
from tests.training.factories import HERE
from tests.waiting import HANG_GUARD_S, wait_until

ROOT = Path(__file__).parent.parent.parent


def train(out, *, steps=6, workers=2, data=f"{HERE}:data", **options):
    task = mh.Task(model=f"{HERE}:model", data=data, batch_size=10, steps=steps)
    plan = mh.Plan(workers=workers, transport="threads", fetchers=0)
    return mh.train(task, plan, out=out, progress=False, log=None if out is None else "none", **options)


def read_worker(folder, rank):
    return read_record(WorkerRecord, get_status_path(folder, rank))


def look(folder):
    return read_snapshot(folder, time.time())


def test_every_worker_leaves_a_final_record_and_training_is_unchanged(tmp_path):
    watched, plain = train(tmp_path), train(None)
    run = look(tmp_path)
    assert (run.state, run.step, run.total_steps) == ("finished", 6, 6)
    assert [(row.rank, row.host, row.step) for row in run.workers] == [(r, socket.gethostname(), 6) for r in (0, 1)]
    assert all(row.memory_B > 10**7 and row.step_s.compute > 0 and row.step_s.fetch > 0 for row in run.workers)
    assert sorted(path.name for path in (tmp_path / "status").iterdir()) == [
        "run.json",
        "worker-0.json",
        "worker-1.json",
    ]
    assert watched.summary.sent_B_per_step == plain.summary.sent_B_per_step
    assert all(torch.equal(value, plain.state[name]) for name, value in watched.state.items())


def test_a_run_without_a_folder_starts_no_reporter(monkeypatch):
    monkeypatch.setattr(status, "broadcast_value", None)
    assert train(None).summary.steps == 6


def test_a_resume_on_fewer_workers_drops_their_records_and_a_finished_run_keeps_its_own(tmp_path):
    train(tmp_path)
    before = look(tmp_path).attempt.id
    train(tmp_path, resume=True)
    assert (look(tmp_path).attempt.id, look(tmp_path).state, len(look(tmp_path).workers)) == (before, "finished", 2)
    train(tmp_path, resume=True, steps=9, workers=1)
    assert [(row.rank, row.step) for row in look(tmp_path).workers] == [(0, 9)]
    assert not get_status_path(tmp_path, 1).exists()


def test_a_full_disk_does_not_end_the_run(tmp_path, monkeypatch):
    def fail(path, content):
        path.touch()
        raise OSError(errno.ENOSPC, "No space left on device")

    original = Path.write_bytes
    monkeypatch.setattr(Path, "write_bytes", lambda p, x: (fail if p.parent.name == "status" else original)(p, x))
    assert train(tmp_path).summary.steps == 6
    assert not list((tmp_path / "status").iterdir())
    assert look(tmp_path).state == "finished"


class BlockingData(torch.utils.data.Dataset):
    """Calls ``block`` before it returns a sample."""

    def __init__(self, block):
        self.block = block

    def __len__(self):
        return 40

    def __getitem__(self, index):
        self.block()
        return torch.ones(4) * index / 40, index % 3


def test_a_blocked_worker_reports_its_line_while_rank_0_reports_from_a_collective(tmp_path, monkeypatch):
    monkeypatch.setattr(status, "REPORT_EVERY_S", 0.01)
    reporters, seen = {}, []
    create = status.StatusReporter.__init__

    def remember(self, comm, *args, **kwargs):
        reporters[threading.get_ident()] = comm.rank
        create(self, comm, *args, **kwargs)

    def has_both():
        first, second = read_worker(tmp_path, 0), read_worker(tmp_path, 1)
        if first and second and first.is_waiting and "waiting.py" in second.activity:
            seen.extend([first, second])
        return seen

    def block():
        if reporters.get(threading.get_ident()) == 1 and not seen:
            wait_until(has_both)
            wait_until(lambda: read_worker(tmp_path, 0).since_step_s > seen[0].since_step_s)

    monkeypatch.setattr(status.StatusReporter, "__init__", remember)
    task = mh.Task(model=torch.nn.Linear(4, 3), data=BlockingData(block), batch_size=10, steps=2)
    mh.train(task, mh.Plan(workers=2, transport="threads", fetchers=0), out=tmp_path, progress=False, log="none")
    assert not seen[1].is_waiting
    assert seen[1].activity.endswith(" in wait_until")


def test_the_phases_add_up_and_recent_ones_forget_old_steps(tmp_path, monkeypatch):
    now = [0.0]
    with mh.join() as worker:
        comm, counters = worker.coordinator.comm, worker.coordinator.comm.counters
        monkeypatch.setattr(time, "perf_counter", lambda: now[0])
        reporter = status.start_status_reports(comm, tmp_path, worker.plan, device="cpu")
        for step in range(1, 32):
            now[0] += 1.0
            counters.communicate_s += 0.25
            counters.wait_s += 0.125
            if step == 5:
                with reporter.count_pause("evaluation"):
                    now[0] += 4.0
                    counters.wait_s += 3.0
            reporter.count_step(step, 0.5 if step <= 11 else 0.0)
        reporter.close()
    record = read_worker(tmp_path, 0)
    assert record.total == PhaseTotals(30, 5.0, 30 * 0.625 - 5.0, 7.5, 3.75, 4.0, 0.0)
    assert record.recent == PhaseTotals(10, 0.0, 6.25, 2.5, 1.25, 0.0, 0.0)


@pytest.mark.parametrize(
    ("error", "state", "message"),
    [(None, "finished", ""), (KeyboardInterrupt(), "interrupted", ""), (KeyError("x"), "failed", "KeyError: 'x'")],
)
def test_a_users_loop_reports_its_steps_checkpoints_and_end(tmp_path, error, state, message):
    with contextlib.suppress(KeyboardInterrupt, KeyError), mh.join(out=tmp_path) as worker:
        model = torch.nn.Linear(2, 1)
        loader = torch.utils.data.DataLoader(torch.ones(12, 2), batch_size=4)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
        for batch in loader:
            optimizer.zero_grad()
            model(batch).mean().backward()
            optimizer.step()
        worker.save(tmp_path)
        if error is not None:
            raise error
    run = look(tmp_path)
    assert (run.state, run.error, run.step) == (state, message, 3)
    assert [(event["event"], event["step"]) for event in run.events] == [("checkpoint", 3)]
    assert error is not None or run.workers[0].step_s.fetch > 0


def test_the_launcher_records_why_it_ended_an_attempt_but_leaves_an_earlier_one_alone(tmp_path):
    def launch(error, *, starts):
        with contextlib.suppress(type(error)), record_failure(tmp_path):
            if starts:
                train(tmp_path, workers=1)
            raise error

    killed = WorkerFailed(1, 4, "it was killed")
    launch(killed, starts=True)
    launch(BadInput("rejected"), starts=False)
    assert (look(tmp_path).state, look(tmp_path).error) == ("failed", str(killed))


def test_a_store_relays_the_newest_message_and_does_not_wait_for_a_missing_one():
    store = torch.distributed.HashStore()
    first, second, third = (StoreRelay(store, rank, 3) for rank in range(3))
    second.post(b"old")
    second.post(b"new")
    assert first.collect() == {1: b"new"}
    third.post(b"late")
    third.flush()
    assert first.collect() == {1: b"new", 2: b"late"}


#: Each rank is a host with its own folder. Rank 1 stops at step 3 until rank 0's folder shows that.
TWO_HOSTS = """
import os, sys, time
from pathlib import Path
import torch
import manyhands as mh
from manyhands.launch.environment import detect_launcher
from manyhands.cli.watch.snapshot import read_snapshot
from tests.waiting import wait_until

top, rank = Path(sys.argv[1]), detect_launcher().rank
os.environ["MANYHANDS_HOST"] = "ab"[rank]
os.chdir(top / "ab"[rank])

def is_shown():
    if not (top / "a/run/status/run.json").exists():
        return False
    first, second = read_snapshot(top / "a/run", time.time()).workers
    return first.state == "waiting" and second.step == 3 and "waiting.py" in second.activity

with mh.join(out=None if rank else "run", timeout_s=240) as worker:
    model = torch.nn.Linear(2, 1)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    assert worker._progress._status._is_remote == (rank == 1)
    for step in range(5):
        if (rank, step) == (1, 3):
            wait_until(is_shown)
        optimizer.zero_grad()
        model(torch.ones(3, 2)).mean().backward()
        optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("launcher", ["gloo", "mpi"])
def test_records_travel_between_hosts_while_rank_0_is_blocked(tmp_path, launcher):
    for host in "ab":
        (tmp_path / host).mkdir()
    env = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": f"{ROOT}:{os.environ.get('PYTHONPATH', '')}"}
    start = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "--no-python"]
    if launcher == "mpi":
        if reason := Mpi.get_unavailable_reason():
            pytest.skip(str(reason))
        start = [find_mpiexec(), "-n", "2"]
    command = [*start, sys.executable, "-c", TWO_HOSTS, tmp_path]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=HANG_GUARD_S, check=False)
    assert done.returncode == 0, done.stderr
    run = look(tmp_path / "a/run")
    assert (run.state, run.attempt.transport) == ("finished", launcher)
    assert [(row.host, row.step) for row in run.workers] == [("a", 5), ("b", 5)]
    assert run.workers[0].step_s.wait > run.workers[1].step_s.wait
    assert not list((tmp_path / "b").iterdir())


@pytest.mark.parametrize("damage", [{"hosts": "a"}, {"time_s": float("nan")}, {"state": "odd"}, {"total_steps": 1.5}])
def test_a_record_with_a_wrong_field_is_not_read(tmp_path, damage):
    with mh.join(out=tmp_path):
        pass
    path = get_status_path(tmp_path)
    good = json.loads(path.read_text())
    path.write_text(json.dumps(good | {"of a later version": 1}))
    assert read_record(AttemptRecord, path).id == good["id"]
    path.write_text(json.dumps(good | damage))
    assert read_record(AttemptRecord, path) is None

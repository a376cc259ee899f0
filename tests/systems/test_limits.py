"""What containers and job schedulers limit: CPU time, memory, /dev/shm, system calls, the length of TMPDIR."""

import errno
import os
import shutil
import subprocess
import sys
import tempfile

import pytest
import torch

import manyhands as mh
from manyhands._internal.host import futex, quota, socket_paths
from manyhands.cli.diagnostics import doctor
from manyhands.communication import get_transport
from manyhands.communication.transports.mpi.window import WindowRequest, check_capacity
from manyhands.errors import BadInput
from manyhands.launch.worker_group import start_worker_group
from manyhands.training.machine_facts import collect_machine_environment

MB = 10**6
needs_mpi = pytest.mark.skipif(get_transport("mpi").get_unavailable_reason() is not None, reason="needs MPI")


@pytest.mark.parametrize(
    ("groups", "files", "cores", "memory_B"),
    [
        ("0::/a/b/c", {"a/b/cpu.max": "200 100", "a/memory.max": 7}, 2, 7),
        ("0::/a/b", {"a/cpu.max": "200 100", "a/b/cpu.max": "max 100", "a/b/memory.max": "max"}, 2, None),
        ("0::/a", {"cpu.max": "100 200", "a/cpu.max": "50 10", "memory.max": 9, "a/memory.high": 8}, 0.5, 8),
        ("0::/a", {"other/cpu.max": "200 100", "a/child/memory.max": 7}, None, None),
        ("2:cpu,cpuacct:/a/b", {"cpu/a/cpu.cfs_quota_us": 30, "cpu/a/cpu.cfs_period_us": 10}, 3, None),
        ("4:memory:/docker/unseen", {"memory/memory.limit_in_bytes": 7}, None, 7),
        ("4:memory:/a", {"memory/a/memory.limit_in_bytes": 2**63 - 4096}, None, None),
        ("garbage", {"cpu.max": "1 0", "memory.max": ""}, None, None),
    ],
)
def test_the_lowest_limit_of_a_group_and_its_ancestors_counts(tmp_path, groups, files, cores, memory_B):
    for name, text in {**files, "own": groups}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert quota.read_cpu_quota(tmp_path, tmp_path / "own") == cores
    assert quota.read_memory_limit_B(tmp_path, tmp_path / "own") == memory_B


@pytest.mark.parametrize(
    ("groups", "files", "room_B"),
    [
        ("0::/a/b", {"a/memory.max": 100, "a/memory.current": 90, "a/memory.stat": "shmem 7\ninactive_file 20"}, 30),
        ("4:memory:/", {"memory/memory.limit_in_bytes": 9, "memory/memory.usage_in_bytes": 8}, 4),
        ("0::/a", {"a/memory.max": "max", "a/memory.current": 90, "a/memory.stat": "anon 90"}, None),
    ],
)
def test_all_that_runs_in_a_group_takes_its_room_apart_from_cached_files(tmp_path, groups, files, room_B):
    for name, text in {**files, "memory/memory.stat": "active_file 1\ntotal_active_file 3", "own": groups}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert quota.read_memory_room_B(tmp_path, tmp_path / "own") == room_B


def test_plans_are_checked_against_the_memory_limit(monkeypatch):
    monkeypatch.setattr(quota, "get_usable_memory_B", quota.get_usable_memory_B.__wrapped__)
    monkeypatch.setattr(quota, "read_memory_limit_B", lambda: 500 * MB)
    assert collect_machine_environment().memory_B == 500 * MB
    monkeypatch.setattr(quota, "read_memory_limit_B", lambda: 2**60)
    assert collect_machine_environment().memory_B < 2**60


def test_the_windows_of_each_host_count_together():
    here, there = (WindowRequest(host, 25 * MB, 64 * MB, 60 * MB) for host in (0, 1))
    check_capacity([here, here, there, there])
    check_capacity([here._replace(size_B=900 * MB), there])  # alone on its host, so in private memory
    check_capacity([WindowRequest(0, 900 * MB, 0, 0)] * 2)  # no limit
    with pytest.raises(BadInput, match=r"3 workers.* 60\.0 MB free.*--shm-size 1g"):
        check_capacity([here, there, there, there])


def through_a_window(member, size_B):
    comm, value = member.comm, torch.zeros(1)
    quota.get_shm_space = lambda: quota.FileSystemSpace(64 * MB, 60 * MB)
    window, (lock,) = comm.window(size_B), comm.locks(1)
    with lock:
        window.put(1 - comm.rank, (0, torch.ones(1)))
        window.get(1 - comm.rank, (0, value))
    comm.all_reduce(value).wait()
    return float(value)


@pytest.mark.slow
@needs_mpi
def test_mpi_opens_a_window_that_fits_and_refuses_one_that_does_not():
    with start_worker_group("mpi", 2, threads=1) as group:
        assert group.run(f"{__name__}:through_a_window", MB) == [2, 2]
        with pytest.raises(BadInput, match="--shm-size"):
            group.run(f"{__name__}:through_a_window", 40 * MB)


def run_python(code, *, inside=(), **environment):
    command = [*inside, sys.executable, "-c", code]
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=55)
    assert done.returncode == 0, done.stderr
    return done.stdout


LARGE_DATA = """
import torch, manyhands as mh
data = torch.rand(2500, 10000), torch.arange(2500) % 2
mh.train(mh.Task(torch.nn.Linear(10000, 2), data, steps=2), mh.Plan(workers=2, engine="eager"))
"""


@pytest.mark.slow
def test_live_data_may_be_larger_than_dev_shm():
    small_shm = ["unshare", "-m", "sh", "-c", 'mount -t tmpfs -o size=64m tmpfs /dev/shm && exec "$@"', "sh"]
    if not shutil.which("unshare") or subprocess.run([*small_shm, "true"], capture_output=True, timeout=10).returncode:
        pytest.skip("needs the right to make a mount namespace")
    run_python(LARGE_DATA, inside=small_shm)


@pytest.fixture
def memfd_refused(monkeypatch):
    def refuse(*_):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(futex, "AVAILABLE", True)
    monkeypatch.setattr(os, "memfd_create", refuse, raising=False)


@pytest.mark.slow
def test_without_memfd_gloo_trains_and_shared_is_rejected(memfd_refused, caplog):
    task = mh.Task(torch.nn.Linear(3, 2), (torch.ones(200, 3), torch.arange(200) % 2), steps=2)
    plan = mh.train(task, mh.Plan(workers=2)).plan
    assert plan.transport == doctor.diagnose_machine(quick=True).default_transport == "gloo"
    assert "forbids memfd_create" in caplog.text
    with pytest.raises(BadInput, match=r"(?s)forbids memfd_create.*Use transport=gloo"):
        mh.train(task, mh.Plan(workers=2, transport="shared"))


EVERY_TRANSPORT = """
from manyhands.cli.diagnostics import doctor
failed = [finding for finding in doctor.diagnose_machine().sections["transports"] if finding.ok is False]
assert not failed, failed
"""
FETCHERS = """
import torch, manyhands as mh
loader = torch.utils.data.DataLoader([(torch.ones(3), i % 2) for i in range(40)], 4, num_workers=1)
mh.train(mh.Task(torch.nn.Linear(3, 2), loader, steps=2), mh.Plan(workers=1))
"""


@pytest.mark.slow
@pytest.mark.parametrize("code", [EVERY_TRANSPORT, FETCHERS], ids=["transports", "fetchers"])
def test_long_tmpdir_works_and_leaves_no_files(tmp_path, code):
    (folder := tmp_path / ("x" * 110)).mkdir()
    sockets = run_python(f"{code}from multiprocessing import util; print(util.get_temp_dir())", TMPDIR=str(folder))
    assert not os.path.exists(sockets.splitlines()[-1])
    assert not list(folder.glob("manyhands-*"))


def test_error_names_tmpdir_if_no_socket_path_is_short_enough(tmp_path, monkeypatch):
    (folder := tmp_path / ("ä" * 40)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    assert socket_paths.find_socket_dir() in socket_paths.FALLBACK_DIRS
    monkeypatch.setattr(socket_paths, "FALLBACK_DIRS", ())
    with pytest.raises(BadInput, match="Set a shorter TMPDIR"):
        socket_paths.find_socket_dir()

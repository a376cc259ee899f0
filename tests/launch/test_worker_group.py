"""Worker groups run jobs, return results in rank order, report the first failure and clean up."""

import os
import signal
import sys
from pathlib import Path

import pytest
import torch

from manyhands import testing
from manyhands._internal.host.exit_codes import describe_exit_code
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, DeadlineExceeded, PeerLost, UnknownName, WorkerFailed
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.testing import run_ranks
from tests import guards
from tests.training.factories import wait_until_asleep
from tests.waiting import hang, wait_until

HERE = "tests.launch.test_worker_group"
PROCESSES = ("shared", "gloo", "mpi")
ALL = ("threads", "simulated", *PROCESSES)


# -- jobs --------------------------------------------------------------------------------------------------------------


def place(member: WorkerContext) -> list:
    comm = member.comm
    return [comm.rank, comm.size, comm.transport, torch.get_num_threads(), os.getpid(), os.getcwd()]


def echo(member: WorkerContext, *values: object) -> list:
    return list(values)


def live(member: WorkerContext) -> object:
    return member.live


def reports(member: WorkerContext, times: int) -> int:
    for i in range(times):
        member.report({"rank": member.comm.rank, "i": i})
    return member.comm.rank


def raises(member: WorkerContext, rank: int) -> None:
    member.comm.step = 12
    if member.comm.rank == rank:
        raise RuntimeError("what went wrong")
    member.comm.barrier()


def returns_what_cannot_travel(member: WorkerContext) -> object:
    return object()


def registers_as_llvms_openmp_does(member: WorkerContext) -> str:
    (path := Path(f"/dev/shm/__KMP_REGISTERED_LIB_{os.getpid()}_{os.getuid()}")).touch()
    return str(path)


def hangs(member: WorkerContext) -> None:
    hang()


def dies(member: WorkerContext, rank: int, how: int) -> None:
    member.comm.step = 7
    member.comm.barrier()
    if member.comm.rank == rank:
        os.kill(os.getpid(), how)
    member.comm.barrier()


def rank_and_size(comm: Communicator) -> list[int]:
    return [comm.rank, comm.size]


def catches(comm: Communicator) -> str:
    try:
        if comm.rank == 0:
            raise KeyError("mine")
        comm.barrier()
    except PeerLost as e:
        return str(e)
    return ""


# -- what a group does -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("on", ALL)
def test_results_come_in_rank_order(on):
    assert run_ranks(rank_and_size, 3, on=on) == [[0, 3], [1, 3], [2, 3]]


@pytest.mark.parametrize("on", ["threads", "shared", "gloo"])
def test_group_runs_jobs_in_sequence(on):
    with start_worker_group(on, 2) as group:
        assert [group.run(f"{HERE}:echo", i) for i in range(5)] == [[[i]] * 2 for i in range(5)]


def test_workers_are_processes_with_callers_folder_and_requested_threads():
    with start_worker_group("shared", 2, threads=3) as group:
        results = group.run(f"{HERE}:place")
        assert [s[:4] for s in results] == [[0, 2, "shared", 3], [1, 2, "shared", 3]]
        assert [s[4] for s in results] == group.pids
        assert len({os.getpid(), *group.pids}) == 3
        assert {s[5] for s in results} == {os.getcwd()}


@pytest.mark.parametrize("on", PROCESSES)
def test_workers_find_the_modules_beside_the_callers_script(on, tmp_path, monkeypatch):
    (tmp_path / "beside_the_script.py").write_text("def job(member):\n    return member.comm.rank\n")
    monkeypatch.syspath_prepend(tmp_path)
    with start_worker_group(on, 2) as group:
        assert group.run("beside_the_script:job") == [0, 1]


@pytest.mark.parametrize(
    "value", [1, 1.5, True, None, "text", [1, [2]], (1, (2,)), {"a": {"b": 1}}, float("inf"), 2**70, ""]
)
def test_plain_values_round_trip_with_their_types(value):
    (got,) = testing.get_cached_group("shared", 2).run(f"{HERE}:echo", value)[1]
    assert got == value
    assert type(got) is type(value)


@pytest.mark.covering
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.int8, torch.bool])
@pytest.mark.parametrize("shape", [(), (0,), (3, 0), (2, 3)])
def test_tensors_round_trip_bit_for_bit(dtype, shape):
    sent = (torch.arange(6).reshape(2, 3) if shape == (2, 3) else torch.ones(shape)).to(dtype)
    (got,) = testing.get_cached_group("shared", 2).run(f"{HERE}:echo", sent)[1]
    assert got.dtype == dtype
    assert got.shape == sent.shape
    assert torch.equal(got, sent)


def test_tensor_view_round_trips_by_value():
    sent = torch.arange(12.0).view(3, 4).t()[1:]
    (got,) = testing.get_cached_group("shared", 2).run(f"{HERE}:echo", sent)[0]
    assert torch.equal(got, sent)


@pytest.mark.parametrize("on", ["single", "threads", "shared"])
def test_live_objects_reach_every_worker(on):
    size = 1 if on == "single" else 2
    with start_worker_group(on, size, live={"a": [1, 2]}) as group:
        assert group.run(f"{HERE}:live") == [{"a": [1, 2]}] * size


@pytest.mark.parametrize("on", ["threads", "shared"])
def test_each_workers_reports_arrive_in_order(on):
    seen = []
    with start_worker_group(on, 2) as group:
        assert group.run(f"{HERE}:reports", 5, report=lambda rank, value: seen.append((rank, value))) == [0, 1]
    for rank in range(2):
        assert [v for r, v in seen if r == rank] == [{"rank": rank, "i": i} for i in range(5)]


# -- failures ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("on", ["threads", "simulated", "shared", "gloo"])
def test_failure_names_the_raising_worker_not_its_peers(on, rank):
    with pytest.raises(WorkerFailed) as e, start_worker_group(on, 3, timeout_s=10) as group:
        group.run(f"{HERE}:raises", rank)
    assert e.value.rank == rank
    assert "what went wrong" in str(e.value)
    if on in PROCESSES:
        assert e.value.step == 12
        assert e.value.traceback.count("RuntimeError: what went wrong") == 1
        assert "member.py" not in e.value.traceback  # our own frames are no help


def test_group_is_closed_after_a_worker_fails():
    with start_worker_group("shared", 2) as group:
        with pytest.raises(WorkerFailed):
            group.run(f"{HERE}:raises", 0)
        assert group.pids == []
        with pytest.raises(BadInput, match="closed"):
            group.run(f"{HERE}:echo")


def test_run_ranks_gets_a_fresh_group_after_a_failure():
    before = testing.get_cached_group("shared", 2).pids
    with pytest.raises(WorkerFailed):
        testing.run_ranks(fails_on_one, 2)
    assert run_ranks(rank_and_size, 2) == [[0, 2], [1, 2]]
    assert not set(before) & set(testing.get_cached_group("shared", 2).pids)


def fails_on_one(comm: Communicator) -> None:
    if comm.rank == 1:
        raise RuntimeError("on one")


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSEGV, signal.SIGTERM])
def test_killed_worker_is_reported_with_its_signal(how):
    with pytest.raises(WorkerFailed) as e, start_worker_group("shared", 2) as group:
        group.run(f"{HERE}:dies", 1, int(how))
    assert (e.value.rank, e.value.step) == (1, 7)
    assert how.name in str(e.value)


def test_a_worker_that_dies_between_jobs_is_noticed_at_the_next():
    with start_worker_group("shared", 2) as group:
        group.run(f"{HERE}:echo")
        os.kill(group.pids[0], signal.SIGKILL)
        with pytest.raises(WorkerFailed, match=r"worker 0 .*SIGKILL"):
            group.run(f"{HERE}:raises", 5)


def test_workers_ignore_ctrl_c():
    with start_worker_group("shared", 2) as group:
        for pid in group.pids:
            wait_until_asleep(pid)
            os.kill(pid, signal.SIGINT)
        assert group.run(f"{HERE}:echo", 1) == [[1], [1]]


def test_unsendable_result_fails_and_lists_supported_types():
    with (
        pytest.raises(WorkerFailed, match="can hold only tensors, numbers, text"),
        start_worker_group("shared", 2) as group,
    ):
        group.run(f"{HERE}:returns_what_cannot_travel")


def test_a_job_that_outlasts_its_deadline_is_ended():
    with pytest.raises(DeadlineExceeded, match=r"rank 0 .*its own job"), start_worker_group("shared", 2) as group:
        group.run(f"{HERE}:hangs", deadline_s=0.2)


def test_unknown_job_raises_bad_input():
    with pytest.raises(BadInput, match="no_such_job"), start_worker_group("shared", 2) as group:
        group.run(f"{HERE}:no_such_job")


@pytest.mark.parametrize(
    ("on", "size", "options", "message"),
    [
        ("single", 2, {}, "it has only one worker"),
        ("shard", 2, {}, "shared"),
        ("mpi", 2, {"live": 1}, "live objects"),
        ("shared", 2, {"live": lambda: 0}, "my_module:factory"),
    ],
)
def test_invalid_group_is_rejected(on, size, options, message):
    with pytest.raises(BadInput, match=message):
        start_worker_group(on, size, **options)
    assert issubclass(UnknownName, BadInput)


def test_close_is_idempotent():
    group = start_worker_group("shared", 2)
    group.close()
    group.close()
    assert group.pids == []


@pytest.mark.parametrize("on", ["shared", pytest.param("mpi", marks=pytest.mark.slow)])
def test_groups_asked_to_exit_do_so_and_can_still_be_closed(on):
    groups = [start_worker_group(on, 2), start_worker_group(on, 2)]
    pids = [pid for group in groups for pid in group.pids]
    assert len(pids) == 4
    for group in groups:
        group.request_exit()
    wait_until(lambda: all(guards._status(pid)[0] in ("", "Z") for pid in pids))
    for group in groups:
        group.request_exit()
        group.close()


def test_exit_code_is_described():
    assert describe_exit_code(-9) == "was killed by SIGKILL"
    assert describe_exit_code(3) == "exited with status 3"
    assert describe_exit_code(-200) == "exited with status -200"


def reserves(member: WorkerContext) -> int:
    """Takes a megabyte of symmetric memory; the size of the memory file before."""
    segment = member.comm._segment  # type: ignore[attr-defined]
    before = int(segment.end)
    member.comm.barrier()  # the first to reserve moves the end for all
    member.comm.allocate(1 << 18, torch.float32, common=True).fill_(1.0)
    return before


def test_reused_group_releases_the_previous_jobs_memory():
    with start_worker_group("shared", 2) as group:
        ends = [group.run(f"{HERE}:reserves") for _ in range(4)]
    assert ends[1:] == [ends[0]] * 3


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /dev/shm")
def test_the_files_of_llvms_openmp_end_with_their_workers():
    with start_worker_group("shared", 2) as group:
        paths = list(map(Path, group.run(f"{HERE}:registers_as_llvms_openmp_does")))
        assert [path.exists() for path in paths] == [True, True]
    assert [path.exists() for path in paths] == [False, False]

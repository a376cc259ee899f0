"""Behavior specific to gloo: where it listens, how weights are sent, and the errors for dead or late peers.

Each test starts its ranks as plain processes that run a function of this file.
"""

import gc
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from manyhands import testing
from manyhands.communication.reduction import normalize_weights, reduce_into
from manyhands.communication.transports.gloo.communicator import GlooCommunicator
from manyhands.communication.transports.gloo.notices import FailureNotices
from manyhands.communication.transports.nccl.communicator import NcclCommunicator
from manyhands.errors import BadInput, CommunicationError, DeadlineExceeded, Deadlock, PeerLost, Vetoed
from manyhands.launch.groups.fork_server import ForkedProcess
from manyhands.launch.worker_group import start_worker_group
from tests import guards
from tests.waiting import HANG_GUARD_S, UNREACHABLE_TIMEOUT_S, wait_until

ROOT = Path(__file__).parent.parent.parent


def run(fn, size: int, path: Path, *, dies: int | None = None) -> None:
    """Run ``fn(path, rank, size)`` in ``size`` processes; all but rank ``dies`` must succeed silently."""
    with start_worker_group("shared", 1):
        pass  # processes are forked from a server; now it runs, and has imported torch
    ranks = [ForkedProcess(target=as_rank, args=(fn, path, r, size)) for r in range(size)]
    try:
        for p in ranks:
            p.start()
        for p in ranks:
            p.join(HANG_GUARD_S)
    finally:
        for p in ranks:
            p.kill()
            p.join()
    for r, p in enumerate(ranks):
        output = (path / f"output-{r}").read_text()
        assert p.exitcode == (-signal.SIGKILL if r == dies else 0), f"rank {r}: {output}"
        assert r == dies or output == "", f"rank {r}: {output}"


def as_rank(fn, path: Path, rank: int, size: int) -> None:
    """Run ``fn`` with its output, including gloo's own, redirected to a file."""
    torch.set_num_threads(1)
    with open(path / f"output-{rank}", "w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    fn(str(path / "meet"), rank, size)
    gc.collect()  # such a process ends without clearing up as an interpreter does


def listeners() -> list[str]:
    return guards._listening(guards.Snapshot.take().sockets)


# -- where it listens and whom it leaves alone -------------------------------------------------------------------------


def listen(path: str, rank: int, size: int) -> None:
    comm = GlooCommunicator.join_file(path, rank, size, timeout_s=10)
    half = comm.split(rank // 2)
    comm.barrier()
    addresses = listeners()
    assert addresses
    assert all(address.startswith("loopback") for address in addresses), addresses
    assert not dist.is_initialized()
    half.barrier()
    comm.barrier()
    comm.close()
    comm.close()
    half.close()
    assert listeners() == []
    with pytest.raises(CommunicationError, match="was closed"):
        comm.barrier()


def test_it_listens_on_loopback_only_and_makes_no_default_group(tmp_path):
    run(listen, 4, tmp_path)
    assert not (tmp_path / "meet").exists()


def test_the_last_reference_removes_the_file_however_many_ranks_have_finished(tmp_path):
    """Torch counts finished ranks and references in two steps, so a removal that needs both counts is a race."""
    with pytest.raises(DeadlineExceeded):
        GlooCommunicator.join_file(tmp_path / "meet", 0, 2, timeout_s=0.05)
    gc.collect()
    assert not (tmp_path / "meet").exists()


def join_user(path: str, rank: int, size: int) -> None:
    dist.init_process_group("gloo", store=dist.FileStore(path, size), rank=rank, world_size=size)
    for _ in range(2):  # and again after closing
        comm = GlooCommunicator.join_launcher(timeout_s=10)
        assert (comm.rank, comm.size) == (rank, size)
        ours, theirs = torch.ones(5), torch.full((5,), 2.0)
        work = comm.all_reduce(ours)
        dist.all_reduce(theirs)
        work.wait()
        assert ours.tolist() == [size] * 5
        assert theirs.tolist() == [2 * size] * 5
        comm.barrier()
        comm.close()
    dist.barrier()
    dist.destroy_process_group()


@pytest.mark.slow
def test_users_default_group_is_joined_and_left_intact(tmp_path):
    run(join_user, 2, tmp_path)


def join_torchrun() -> None:
    comm = GlooCommunicator.join_launcher(timeout_s=10)
    x = torch.full((3,), float(comm.rank + 1))
    comm.all_reduce(x).wait()
    assert x.tolist() == [3.0] * 3
    assert all(address.startswith("loopback") for address in listeners())
    comm.barrier()


@pytest.mark.slow
def test_it_joins_torchrun(tmp_path):
    script = tmp_path / "script.py"
    script.write_text("from tests.communication.test_gloo import join_torchrun\njoin_torchrun()\n")
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", str(script)]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG_GUARD_S, check=False)
    assert done.returncode == 0, done.stderr


def test_error_without_a_launcher_names_the_missing_variables(monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(BadInput, match=r"RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT are not set.*torchrun"):
        GlooCommunicator.join_launcher()


@pytest.mark.skipif(torch.cuda.is_available(), reason="has CUDA")
def test_nccl_without_cuda_is_rejected(tmp_path):
    with pytest.raises(BadInput, match="Else use gloo"):
        NcclCommunicator.join_file(tmp_path / "meet", 0, 1)


# -- weights -----------------------------------------------------------------------------------------------------------


class Recorder:
    """A backend wrapper that records the calls."""

    def __init__(self, backend) -> None:
        self.backend, self.calls = backend, []

    def __getattr__(self, name):
        self.calls.append(name)
        return getattr(self.backend, name)


def check_weighted_means(path: str, rank: int, size: int) -> None:
    comm = GlooCommunicator.join_file(path, rank, size, timeout_s=10)
    recorder = comm._backends[0] = Recorder(comm._backends[0])

    def mean(weight: float, dtype: torch.dtype = torch.float64) -> tuple[list[torch.Tensor], torch.Tensor, list[str]]:
        parts = [torch.randn(1000, generator=torch.Generator().manual_seed(r)).to(dtype) for r in range(size)]
        x = parts[rank].clone() if weight else torch.full((1000,), torch.nan, dtype=dtype)
        recorder.calls.clear()
        comm.all_reduce(x, weight=weight).wait()
        return parts, x, recorder.calls[:]

    for weights in ([33.0] * 3, [32.0, 33.0, 0.0], [0.1, 1e6, 3.0]):
        parts, x, calls = mean(weights[rank])
        true = sum(w * p for w, p in zip(weights, parts, strict=True)) / sum(weights)
        assert (x - true).abs().max() <= 1e-12
        assert calls == ["allreduce"]
    parts, x, calls = mean([0.0, 7.0, 0.0][rank])
    assert torch.equal(x, parts[1])
    assert calls == ["allreduce", "broadcast"]
    _, x, _ = mean(0.0)
    assert torch.equal(x, torch.zeros(1000, dtype=torch.float64))
    with pytest.raises(Vetoed):
        mean(float("inf") if rank == 2 else 1.0)
    for dtype in (torch.float16, torch.bfloat16):  # summed here, in rank order and float32
        parts, x, calls = mean(rank + 1.0, dtype)
        expected = torch.empty(1000, dtype=dtype)
        reduce_into(expected, parts, normalize_weights([1.0, 2.0, 3.0]))
        assert torch.equal(x, expected)
        assert set(calls) == {"send", "recv"}
    comm.barrier()


@pytest.mark.slow
def test_weights_are_sent_in_the_same_collective(tmp_path):
    run(check_weighted_means, 3, tmp_path)


# -- peers that are gone, late or failing ------------------------------------------------------------------------------


def kill_one_rank(path: str, rank: int, size: int) -> None:
    comm = GlooCommunicator.join_file(path, rank, size, timeout_s=UNREACHABLE_TIMEOUT_S)
    comm.step = 7
    half = comm.split(rank % 2)  # ranks 0 and 2; rank 1 alone
    comm.barrier()
    if rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    calls = {
        "recv": lambda: comm.recv(torch.empty(3), 2),
        "send": lambda: comm.send(torch.empty(3), 2).wait(),
        "all_reduce": lambda: comm.all_reduce(torch.empty(1000)).wait(),
        "reduce_scatter": lambda: comm.reduce_scatter(torch.empty(1000)),
        "barrier": comm.barrier,
    }
    for name, call in calls.items():
        with pytest.raises(PeerLost, match=f"while in {name} at step 7") as caught:
            call()
        assert caught.value.rank == rank
        assert caught.value.peer == (2 if name in ("recv", "send") else None)
    if rank == 0:
        with pytest.raises(PeerLost, match="rank 0 lost rank 2 while in recv at step 7"):
            half.recv(torch.empty(3), 1)  # a group's error names ranks of the world


def test_a_killed_peer_is_noticed_at_once(tmp_path):
    run(kill_one_rank, 3, tmp_path, dies=2)


def time_out_on_late_rank(path: str, rank: int, size: int) -> None:
    comm = GlooCommunicator.join_file(path, rank, size, timeout_s=UNREACHABLE_TIMEOUT_S)
    closed = Path(path).with_name("closed")
    comm.step = 3
    comm.barrier()
    if rank == 1:
        wait_until(closed.exists)
        return
    comm.timeout_s = 0.2
    with pytest.raises(DeadlineExceeded, match=r"rank 0 waited [\d.]+ s in all_reduce at step 3 for rank 1;") as caught:
        comm.all_reduce(torch.empty(3)).wait()
    assert caught.value.seconds > 0.19  # gloo rounds its timeout to milliseconds
    with pytest.raises(DeadlineExceeded, match=r"rank 0 waited [\d.]+ s in recv at step 3 for rank 1;"):
        comm.recv(torch.empty(3), None)
    with pytest.raises(CommunicationError, match="this group ended when its all_reduce failed"):
        comm.recv(torch.empty(3), 1)
    with pytest.raises(Deadlock, match="from itself"):
        comm.recv(torch.empty(3), 0)
    comm.timeout_s = UNREACHABLE_TIMEOUT_S
    comm.close()  # must not wait for the operations that hang
    closed.touch()


def test_a_late_peer_is_named_at_the_deadline(tmp_path):
    run(time_out_on_late_rank, 2, tmp_path)


def fail_and_stay_alive(path: str, rank: int, size: int) -> None:
    comm = GlooCommunicator.join_file(path, rank, size, timeout_s=UNREACHABLE_TIMEOUT_S)
    folder = Path(path).parent
    comm.barrier()
    if rank == 0:
        comm.fail()
        wait_until(lambda: len(list(folder.glob("noticed-*"))) == size - 1)  # stays alive until then
        return
    with pytest.raises(PeerLost):
        comm.all_reduce(torch.empty(100_000)).wait()
    (folder / f"noticed-{rank}").touch()


@pytest.mark.slow
def test_a_failing_peer_is_noticed_before_it_ends(tmp_path):
    run(fail_and_stay_alive, 3, tmp_path)


def test_join_timeout_names_the_missing_ranks(tmp_path):
    with pytest.raises(DeadlineExceeded, match=r"rank 0 waited [\d.]+ s in join for ranks 1, 2;"):
        GlooCommunicator.join_file(tmp_path / "meet", 0, 3, timeout_s=0.5)


def test_rendezvous_in_a_missing_folder_is_rejected(tmp_path):
    with pytest.raises(BadInput, match=r"rank 1 .*absent/meet, because its folder does not exist"):
        GlooCommunicator.join_file(tmp_path / "absent" / "meet", 1, 2, timeout_s=0.5)


def test_failure_notices_are_private_to_their_rendezvous(tmp_path):
    first, second = FailureNotices(tmp_path / "first"), FailureNotices(tmp_path / "second")
    first.post("gone", 3)
    assert FailureNotices(tmp_path / "first").wait_for(3)
    second.post("failed", 3)
    assert not second.wait_for(3)
    assert not first.is_dead(1)


def catch_peer_failure(comm):
    if comm.rank == 0:
        comm.fail()
        return True
    with pytest.raises(PeerLost):
        comm.recv(torch.zeros(1), 0)
    return comm.usable


def test_cached_worker_group_is_replaced_after_a_failure():
    assert testing.run_ranks(catch_peer_failure, 2, on="gloo") == [True, False]
    assert testing.run_ranks(all_reduce_ones, 2, on="gloo") == [2.0, 2.0]


def all_reduce_ones(comm):
    x = torch.ones(1)
    comm.all_reduce(x, weight=None).wait()
    return float(x)

"""Killed workers under this system's own gloo. No deadline is in reach, so only noticing the death ends a wait."""

import os

import pytest
import torch

import manyhands as mh
from manyhands.errors import PeerLost, WorkerFailed
from manyhands.launch.worker_group import start_worker_group
from tests.training.worker_deaths import Doomed, events
from tests.waiting import HANG_GUARD_S, UNREACHABLE_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.installed, pytest.mark.timeout(UNREACHABLE_TIMEOUT_S / 4)]


def lose_the_last_rank(member):
    comm = member.comm
    half = comm.split(comm.rank % 2)
    if comm.rank == 2:
        _pending = comm._backend.recv([torch.empty(3)], 0, 5)  # so rank 0 begins a transfer that cannot end
        for peer in (0, 1):
            comm.recv(torch.empty(1), peer)
        os.kill(os.getpid(), 9)
    comm.send(torch.ones(1), 2).wait()
    calls = [lambda: comm.recv(torch.empty(3), 2), lambda: comm.send(torch.ones(3), 2, 5).wait()]
    calls += [lambda: half.recv(torch.empty(3), 1), half.barrier] if comm.rank == 0 else []
    blamed = []
    for call in calls:
        with pytest.raises(PeerLost) as caught:
            call()
        blamed.append(caught.value.peer)
    del caught
    half.close()
    wait_until(comm.get_failed_ranks)
    rest, x = comm.exclude_ranks(comm.sync_failed_ranks()), torch.ones(1)
    rest.all_reduce(x).wait()
    return [blamed, comm.list_broken_peers(), x.item()]


def test_waits_for_a_dead_rank_end_and_the_others_form_a_new_group():
    with start_worker_group("gloo", 3, timeout_s=UNREACHABLE_TIMEOUT_S) as group:
        results = group.run(f"{__name__}:lose_the_last_rank", may_lose=[2], deadline_s=HANG_GUARD_S)
    assert results == [[[2, 2, 2, None], [2], 2], [[2, 2], [2], 2], None]


def make_doomed():
    return Doomed()


def train(strategy, out):
    task = mh.Task(f"{__name__}:make_doomed", data="digits", optimizer="sgd(lr=0.05)", batch_size=60, epochs=6)
    plan = mh.Plan(strategy=strategy, workers=3, transport="gloo", engine="eager", timeout_s=UNREACHABLE_TIMEOUT_S)
    return mh.train(task, plan, out=out, progress=False).summary


@pytest.mark.parametrize("strategy", ["ssp", "gossip", "local"])
def test_workers_go_on_without_a_killed_one(tmp_path, strategy):
    summary = train(strategy, tmp_path)
    assert [(lost["ranks"], lost["left"]) for lost in events(tmp_path, "workers_lost")] == [([1], [0, 2])]
    assert summary.epochs == 6
    assert summary.test_accuracy > 0.8


def test_a_synchronous_run_ends_and_names_the_killed_worker(tmp_path):
    with pytest.raises(WorkerFailed, match=r"worker 1 .*its process"):
        train("synchronous", tmp_path)

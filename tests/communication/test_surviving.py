"""Survivors get the same results, also of collectives that only some of them have finished. Ranks are threads."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from manyhands.communication.transports.gloo.communicator import GlooCommunicator
from manyhands.communication.transports.gloo.surviving import SurvivingCommunicator
from manyhands.errors import PeerLost
from manyhands.training.json_collectives import all_gather_values
from tests.waiting import HANG_GUARD_S


def run_ranks(function, size=3):
    store, finished = torch.distributed.HashStore(), threading.Barrier(size)

    def run(rank):
        world = GlooCommunicator(store, rank, size, one_host=True, timeout_s=20)
        with contextlib.closing(world), contextlib.closing(SurvivingCommunicator(world)) as comm:
            try:
                return function(comm)
            finally:
                finished.wait(HANG_GUARD_S)

    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(run, range(size)))


@pytest.mark.parametrize("behind", [0, 2])
def test_a_rank_that_has_missed_a_result_gets_it_from_one_that_has_it(behind):
    summed = threading.Barrier(3)

    def run(comm):
        wait = comm._group._await

        def wait_and_miss(*args):
            wait(*args)
            del comm._group._await
            summed.wait(HANG_GUARD_S)
            if comm.rank == behind:
                raise PeerLost(comm.rank, 1, None, "all_reduce")

        comm._group._await = wait_and_miss
        values = torch.full((3, 1), 10.0**comm.rank)
        works = [comm.all_reduce(x) for x in values[: 1 if comm.rank == 1 else 3]]
        seen = [(work.wait(), list(comm.lost_ranks))[1] for work in works]
        if comm.rank == 1:
            return comm.leave()
        return values.flatten().tolist(), seen, all_gather_values(comm, comm.rank)

    assert run_ranks(run)[::2] == [([111, 101, 101], [[], [1], [1]], [0, 2])] * 2


def test_a_lost_rank_has_no_weight_and_repeats_the_first_in_a_gather():
    connected = threading.Barrier(3)

    def run(comm):
        connected.wait(HANG_GUARD_S)
        if comm.rank == 1:
            return comm.leave()
        rows, mean, last = torch.full((3,), comm.rank + 5), torch.tensor([4.0 * comm.rank]), torch.tensor([comm.rank])
        comm.all_gather(rows, [(0, 1), (1, 2), (2, 3)]).wait()
        comm.all_reduce(mean, weight=1.0 + comm.rank).wait()
        comm.broadcast(last, 2).wait()
        comm.barrier()
        return rows.tolist(), mean.item(), last.item(), len(comm._results)

    assert run_ranks(run)[::2] == [([5, 5, 7], 6.0, 2, 1)] * 2

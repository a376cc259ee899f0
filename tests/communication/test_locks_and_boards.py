"""Locks and boards of common memory: mutual exclusion, order, deadlines, and holders that die."""

import multiprocessing
import os
import signal
from pathlib import Path

import pytest
import torch

from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import CommContext
from manyhands.communication.transports.shared import mutex
from manyhands.communication.transports.shared.segment import Segment
from manyhands.errors import BadInput, DeadlineExceeded
from manyhands.testing import run_ranks
from tests.communication.boards import measure_max_lead
from tests.waiting import HANG_GUARD_S, perturb_order, wait_until

SHARING = ("single", "threads", "shared", "simulated")


def count_under_a_lock(comm: Communicator, times: int) -> int:
    counter = comm.allocate(1, torch.int64, common=True)
    (lock,) = comm.locks(1)
    comm.barrier()
    for _ in range(times):
        with lock:
            seen = int(counter[0])
            if comm.transport != "simulated":
                perturb_order()
            counter[0] = seen + 1
    comm.barrier()
    return int(counter[0])


@pytest.mark.covering
@pytest.mark.parametrize("on", SHARING)
@pytest.mark.parametrize("size", [1, 2, 4])
def test_no_count_is_lost_under_a_lock(on, size):
    if on == "single" and size > 1:
        pytest.skip("single is one rank")
    assert run_ranks(count_under_a_lock, size, on=on, args=(200,)) == [200 * size] * size


def keep_order(comm: Communicator, rounds: int) -> list[int]:
    """Write the ranks round-robin: each waits until the previous one has written."""
    board = comm.board()
    written = comm.allocate(rounds * comm.size, torch.int64, common=True)
    comm.barrier()
    for i in range(rounds):
        turn = i * comm.size + comm.rank
        board.wait(turn, "the test", rank=(comm.rank - 1) % comm.size)
        written[turn] = comm.rank
        board.post(turn + 1)
    least = board.wait((rounds - 1) * comm.size + 1, "the test's end")
    comm.barrier()
    assert least > (rounds - 1) * comm.size
    return written.tolist()


@pytest.mark.covering
@pytest.mark.parametrize("on", ["threads", "shared", "simulated"])
@pytest.mark.parametrize("size", [2, 3, 8])
def test_waiting_for_the_previous_rank_orders_the_writes(on, size):
    assert run_ranks(keep_order, size, on=on, args=(20,))[0] == list(range(size)) * 20


@pytest.mark.covering
@pytest.mark.parametrize("on", ["threads", "shared", "simulated"])
@pytest.mark.parametrize("bound", [0, 1, 3])
def test_no_rank_leads_by_more_than_the_bound(on, bound):
    assert max(run_ranks(measure_max_lead, 3, on=on, args=(60, bound))) <= bound


def time_out_on_lock_or_board(comm: Communicator, what: str, folder: str) -> str:
    comm.step = 7
    held = Path(folder, "held")
    expired = Path(folder, "expired")
    usual_s = comm.timeout_s
    if comm.rank == 1 and comm.transport == "shared":
        comm.timeout_s = 0.1  # here the barrier, each lock and each board keep the timeout that they were made with
    (lock,) = comm.locks(1)
    board = comm.board()
    if comm.rank == 1:
        comm.timeout_s = 0.1
    try:
        if what == "board":
            if comm.rank:
                board.wait(1, "the test")
        elif comm.rank == 0:
            with lock:
                held.touch()
                wait_until(expired.exists)
        else:
            wait_until(held.exists)
            with lock:
                pass
    except DeadlineExceeded as e:
        expired.touch()
        return str(e)
    finally:
        comm.timeout_s = usual_s
    return ""


@pytest.mark.covering
@pytest.mark.parametrize("on", ["threads", "shared"])
@pytest.mark.parametrize("what", ["lock", "board"])
def test_lock_or_board_timeout_names_the_awaited_rank(on, what, tmp_path):
    message = run_ranks(time_out_on_lock_or_board, 2, on=on, args=(what, str(tmp_path)))[1]
    assert "rank 1 waited" in message
    assert "rank 0" in message
    assert "at step 7" in message


def request_locks_and_board(comm: Communicator) -> list[str]:
    messages = []
    for ask in (lambda: comm.locks(1), comm.board):
        with pytest.raises(BadInput) as e:
            ask()
        messages.append(str(e.value))
    return messages


def test_locks_and_boards_need_shared_memory():
    assert all(
        "no memory that its workers share" in message for message in run_ranks(request_locks_and_board, 2, on="gloo")[0]
    )


def test_lock_of_a_killed_holder_is_recovered_and_names_it():
    segment = Segment.create()
    try:
        region = segment.map(segment.reserve(mutex.LINE_B), mutex.LINE_B)
        mutex.initialize(region.address)

        def die_with_it() -> None:
            mutex.RobustMutex(region, 0, 5, CommContext(), timeout_s=5).__enter__()
            os.kill(os.getpid(), signal.SIGKILL)

        child = multiprocessing.get_context("fork").Process(target=die_with_it)
        child.start()
        child.join(HANG_GUARD_S)
        assert child.exitcode == -signal.SIGKILL
        lock = mutex.RobustMutex(region, 0, 1, CommContext(), timeout_s=5)
        for _ in range(2):  # it is an ordinary lock again
            with lock:
                pass
        assert lock.lost == [5]
    finally:
        segment.close()


def count_server_accesses(comm: Communicator) -> list[int]:
    x = torch.zeros(100)
    sent_B, messages = comm.counters.sent_B(), comm.counters.messages()
    comm.record_access("pull", x)
    comm.record_access("push", x[:10])
    return [comm.counters.sent_B() - sent_B, comm.counters.messages() - messages]


@pytest.mark.parametrize("on", ["threads", "shared", "simulated"])
def test_in_memory_server_accesses_count_as_messages(on):
    assert run_ranks(count_server_accesses, 2, on=on) == [[440, 2]] * 2
    assert run_ranks(count_server_accesses, 1, on="single") == [[0, 0]]

"""The scheduling of gloo's own threads."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from manyhands.communication.transports.gloo.communicator import GlooCommunicator


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's scheduler")
def test_socket_threads_do_not_preempt_the_holder_of_their_lock(tmp_path):
    with ThreadPoolExecutor(2) as pool:
        comms = list(pool.map(lambda rank: GlooCommunicator.join_file(tmp_path / "store", rank, 2), range(2)))
        names = Path("/proc/self/task").glob("*/comm")
        loops = [int(name.parent.name) for name in names if name.read_text() == "gloo_tcp_loop\n"]
        policies = set(map(os.sched_getscheduler, loops))
        list(pool.map(GlooCommunicator.close, comms))
    assert policies == {os.SCHED_BATCH}

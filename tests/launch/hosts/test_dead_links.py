"""A host that goes silent is named, long before the deadline; one whose ranks are only slow is not."""

import re
import signal
import subprocess

import pytest

from tests.launch.hosts.network import Network
from tests.waiting import HANG_GUARD_S, UNREACHABLE_TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow

SILENT_CHECKS = 4
HEAD = f"""
import ctypes, os, sys, torch, manyhands as mh
from manyhands.communication.transports.torch_distributed import links
links.LINK_TIMEOUT_S = links.SILENT_CHECKS = {SILENT_CHECKS}
links.SUSPICIOUS_CHECKS = 2
rank, TIMEOUT_S = int(os.environ["RANK"]), {UNREACHABLE_TIMEOUT_S}

def hold_gil_until_input():
    print("holding", flush=True)
    ctypes.PyDLL(None).getchar()
"""
LOOP = """
with mh.join(timeout_s=TIMEOUT_S) as worker:
    model = torch.nn.Linear(4, 2)
    loader = torch.utils.data.DataLoader(torch.randn(60, 4), 6)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for step, x in enumerate(loader):
        if rank == 1 and step in (2, 5):
            hold_gil_until_input()
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
"""
#: NCCL does not use sockets that the monitor could shut down, so its operation never ends.
NCCL = """
import tests.devices.installed
from manyhands.communication.transports.nccl import Nccl
from tests.devices import fake_nccl

class Silent(fake_nccl.ProcessGroupNCCL):
    def __init__(self, store, rank, size, options):
        self.options = options
    def allreduce(self, tensors):
        print("waiting", flush=True)
        return fake_nccl.Work(self.options._timeout)
    def abort(self):
        print("aborted")

torch.distributed.ProcessGroupNCCL = Silent
os.environ["LOCAL_RANK"] = str(rank)  # the fake GPUs of all hosts have the same UUIDs
world = Nccl.join_launcher(timeout_s=TIMEOUT_S)
world.step = 7
try:
    world.all_reduce(torch.ones(4, device="cuda")).wait()
finally:
    world.fail()
"""
JOIN = """
from manyhands.communication.transports.gloo import Gloo
from manyhands.communication.transports.torch_distributed import rendezvous
if rank == 0:
    store = rendezvous.connect_to_launcher("gloo", TIMEOUT_S).store
    store.wait(["manyhands/tickets/1"])
    hold_gil_until_input()
Gloo.join_launcher(timeout_s=TIMEOUT_S)
"""
DEAD = r": that host has not answered for \d+ s, so it is down or the link to it is dead"


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path, ssh=False) as network:
        yield network


def start_ranks(network, script):
    launcher = ["WORLD_SIZE=2", "LOCAL_RANK=0", "LOCAL_WORLD_SIZE=1", "MASTER_ADDR=node1", "MASTER_PORT=29500"]
    return [
        host.start(f"RANK={rank}", *launcher, "python", "-c", HEAD + script, stdin=subprocess.PIPE)
        for rank, host in enumerate(network.hosts)
    ]


def expect(process, word):
    assert process.stdout.readline().startswith(word), process.communicate()[1]


def assert_fails_with(process, pattern):
    out, err = process.communicate(timeout=HANG_GUARD_S)
    assert process.returncode == 1, err
    assert re.search(pattern + DEAD, err.replace("\n", " ")), err
    return out, err


def wait_for_probes(host):
    """Wait until twice as many probes have passed as a silent host may miss."""
    for _ in range(2 * SILENT_CHECKS):
        before_B = host.received_B
        wait_until(lambda: host.received_B >= before_B + 4 * 66)  # noqa: B023  (2 connections: a probe and an answer)


def test_a_loop_outlasts_a_stopped_worker_and_reports_a_cut_link_on_both_sides(network):
    first, second = start_ranks(network, LOOP)
    expect(second, "holding")
    network["node2"].interrupt(second, signal.SIGSTOP)
    wait_for_probes(network["node1"])
    network["node2"].interrupt(second, signal.SIGCONT)
    print(file=second.stdin, flush=True)
    expect(second, "holding")
    network.cut(*network.hosts)
    _, err = assert_fails_with(first, r"rank 0 lost rank 1 on node2 while in \w+ at step [45]")
    assert err.count("has not answered") == 1
    assert "Traceback" not in err
    print(file=second.stdin, flush=True)
    assert_fails_with(second, r"rank 1 lost rank 0 on node1 while in \w+ at step 5")


def test_nccl_is_aborted(network):
    first, second = start_ranks(network, NCCL)
    expect(first, "waiting")
    expect(second, "waiting")
    network["node2"].kill()
    out, _ = assert_fails_with(first, "rank 0 lost rank 1 on node2 while in all_reduce at step 7")
    assert "aborted" in out


def test_a_rank_that_waits_for_the_others_reports_a_silent_store(network):
    first, second = start_ranks(network, JOIN)
    expect(first, "holding")
    network["node1"].kill()
    assert_fails_with(second, "rank 1 lost the launcher's store on node1 while in join")

"""Ranks on two hosts whose own host names resolve to loopback."""

import sys
from pathlib import Path

import pytest

from tests.scripts.user_loop.launching import ended, started

pytestmark = pytest.mark.slow

JOINS = """
import os
from manyhands.communication.transports.gloo import Gloo
from manyhands.errors import ManyhandsError
import torch
store = next(torch.distributed.rendezvous("env://"))  # stays between the joins
for interface in ("", "cable", "eth7", "lo"):
    os.environ["GLOO_SOCKET_IFNAME"] = interface
    store[0].set(f"{interface}/{store[1]}", "")
    store[0].wait([f"{interface}/0", f"{interface}/1"])
    try:
        comm = Gloo.join_launcher(timeout_s=1 if interface == "lo" else 30)
        comm.split(0).barrier()
        comm.barrier()
        print("> connected")
    except ManyhandsError as e:
        print(">", type(e).__name__, e)
"""

RESTARTS = """
import os, pathlib
from manyhands.communication.transports.gloo import Gloo
from manyhands.communication.transports.torch_distributed import rendezvous
if os.environ["RANK"] == "1" and not os.path.exists("died"):
    rendezvous.connect_to_launcher("gloo", 40).store.wait(["manyhands/tickets/0"])
    pathlib.Path("died").touch()
    os._exit(3)
Gloo.join_launcher(timeout_s=40).barrier()
print("> restarts", os.environ["TORCHELASTIC_RESTART_COUNT"])
"""


def answers(first, second):
    """Run two command lines side by side; return the lines of each that start with ``>``."""
    with started(first) as one, started(second) as other:
        outcomes = [ended(one), ended(other)]
    assert [status for status, *_ in outcomes] == [0, 0], "".join(err for *_, err in outcomes)
    return [[line[2:] for line in out.splitlines() if line.startswith("> ")] for _, out, _ in outcomes]


def test_ranks_find_each_other_and_a_wrong_interface_is_named(hosts):
    words = ["WORLD_SIZE=2", "MASTER_ADDR=node1", "MASTER_PORT=29500", sys.executable, "-c", JOINS]
    for automatic, named, unknown, wrong in answers(*(x.words(f"RANK={r}", *words) for r, x in enumerate(hosts))):
        assert automatic == named == "connected"
        assert unknown.startswith("BadInput GLOO_SOCKET_IFNAME=eth7")
        assert "cable" in unknown
        assert "set GLOO_SOCKET_IFNAME" in wrong
        assert "--timeout" not in wrong


def test_torchrun_recovers_although_its_hosts_count_restarts_differently(hosts):
    Path("restarts.py").write_text(RESTARTS)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--max-restarts=1"]
    meeting = ["--rdzv-backend=c10d", "--rdzv-endpoint=node1:29500", "--rdzv-id=test"]
    assert answers(*(host.words(*torchrun, *meeting, "restarts.py") for host in hosts)) == [
        ["restarts 0"],
        ["restarts 1"],
    ]

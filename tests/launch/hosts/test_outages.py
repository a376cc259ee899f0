"""Hosts go on while the machine with the command sleeps or is offline."""

import signal
import socket
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.launch.hosts import session
from manyhands.launch.hosts.channel import Channel
from manyhands.launch.hosts.session import HostSession
from tests.launch.hosts.test_ssh import MOCKED, write
from tests.waiting import HANG_GUARD_S, wait_until

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"), pytest.mark.timeout(400)]

#: Counts until the file ``stop`` exists in a folder that all hosts see.
SCRIPT = """
import itertools, sys
from pathlib import Path
numbers, ending = itertools.count(), "stopped"
try:
    wait_until(lambda: print(next(numbers)) or Path(sys.argv[1], "stop").exists())
except KeyboardInterrupt:
    ending = "interrupted"
Path("out/result").write_text(f"{ending} {next(numbers)}")
"""


class CountingRun:
    """`SCRIPT` on two hosts. Their agents' temporary files are in ``folder``."""

    def __init__(self, network, folder, *options):
        self.network, self.folder = network, folder
        write(network.laptop, {"job.py": SCRIPT})
        words = ["--hosts", "node1:1,node2:1", "--out", "out", f"--env=TMPDIR={folder}", *options]
        self.process = network.laptop.start(*MOCKED, "run", *words, "job.py", folder)
        assert self.process.stdout.readline() == "0\n"

    def wait_for_agents(self, file, count=2):
        wait_until(lambda: len(list(self.folder.glob(f"mh-agent-*/{file}"))) == count)

    def wait_for_idle_hosts(self):
        wait_until(lambda: all("sshd" in x.command for host in self.network.hosts for x in host.list_processes()))

    def finish(self):
        """Return the exit status and the script's ending, after checking that each line has arrived once."""
        (self.folder / "stop").touch()
        numbers = self.process.stdout.read().split()
        self.errors = self.process.communicate(timeout=HANG_GUARD_S)[1]
        ending, count = (self.network.laptop.disk / "out/result").read_text().split()
        assert numbers == list(map(str, range(1, int(count))))
        self.wait_for_idle_hosts()
        assert not list(self.folder.glob("mh-agent-*"))
        return self.process.returncode, ending


@pytest.fixture
def folder(tmp_path_factory):
    return Path(tmp_path_factory.mktemp("t"))  # short enough for a socket


@pytest.mark.slow
def test_ranks_outlast_an_outage_and_may_finish_during_the_next(network, folder):
    run = CountingRun(network, folder)
    network.cut(network.laptop)
    run.wait_for_agents("socket")
    network.restore(network.laptop)
    run.wait_for_agents("socket", 0)
    network.cut(network.laptop)
    (folder / "stop").touch()
    run.wait_for_idle_hosts()
    network.restore(network.laptop)
    assert run.finish() == (0, "stopped")
    assert "lost" not in run.errors


@pytest.mark.slow
def test_after_the_grace_period_ranks_save_and_that_is_fetched(network, folder):
    run = CountingRun(network, folder, "--grace", 1)
    network.laptop.interrupt(run.process, signal.SIGSTOP)
    run.wait_for_idle_hosts()
    network.laptop.interrupt(run.process, signal.SIGCONT)
    assert run.finish() == (130, "interrupted")
    assert "this machine was silent for 1 s (--grace)" in run.errors


@pytest.mark.slow
def test_a_command_that_is_killed_after_an_outage_stops_its_hosts(network, folder):
    run = CountingRun(network, folder)
    network.cut(network.laptop)
    assert "no host answers" in run.process.stderr.readline()
    run.wait_for_agents("socket")
    network.restore(network.laptop)
    run.wait_for_agents("socket", 0)
    (next(network["node1"].disk.glob(".manyhands/*/out")) / "mark").touch()
    wait_until((network.laptop.disk / "out/mark").exists)
    network.laptop.interrupt(run.process, signal.SIGKILL)
    run.wait_for_idle_hosts()
    assert not list(folder.glob("mh-agent-*"))


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 4), st.booleans()), max_size=6))
def test_each_message_arrives_once_however_connections_break(connections):
    sender, receiver, sent, arrived = HostSession(), HostSession(), 0, []
    for new, wanted, is_confirmed in [*connections, (0, 99, False)]:
        for number in range(sent, sent := sent + new):
            sender.send({"kind": "answer", "number": number})
        near, far = socket.socketpair()
        with near, far:
            there, back = (Channel(end.fileno(), end.fileno()) for end in (near, far))
            writers = [sender.attach(there, lambda: None), receiver.attach(back, lambda: None)]
            if is_confirmed:
                sender.receive(there)
            goal = min(len(arrived) + wanted, sent)
            while len(arrived) < goal:
                message = receiver.receive(back)
                arrived += [message["number"]] if "number" in message else []
            for side, writer in zip((sender, receiver), writers, strict=True):
                side.detach()
                writer.join(HANG_GUARD_S)
    assert arrived == list(range(sent))


def test_a_full_backlog_does_not_block_without_a_connection(monkeypatch):
    monkeypatch.setattr(session, "MAX_BACKLOG_B", 1000)
    own = HostSession()
    assert own.wait_for_room()
    own.send({"kind": "output", "data": bytes(1000)})
    assert not own.wait_for_room()

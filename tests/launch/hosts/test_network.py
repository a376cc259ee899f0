"""The test network does what the other tests rely on."""

import os
import subprocess
import sys

import pytest

from tests.launch.hosts.network import CHECKOUT, Network
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

OWNER = """
import sys
from tests.launch.hosts.network import Network
with Network(sys.argv[1]) as network:
    session = network.laptop.start("ssh", "node1", "echo; exec cat /dev/zero")
    session.stdout.readline()
    print(*(process.pid for process in network.list_processes()), flush=True)
    input()
"""


def can_reach(host, other):
    """Send one datagram; on these links it has arrived or been dropped by the time its sender has ended."""

    def count_datagrams():  # the line after the header has them as "NoPorts"
        return other.run("grep", "^Udp:", "/proc/net/snmp").stdout.splitlines()[1].split()[2]

    before = count_datagrams()
    assert host.run("bash", "-c", f"echo >/dev/udp/{other.address}/9").returncode == 0
    return count_datagrams() != before


def test_hosts_have_their_own_names_and_disks_and_no_route_out(network):
    first, second = network.hosts
    (first.disk / "note").write_text("first")
    report = "hostname; ls; ip route; python -c 'import manyhands; print(manyhands.__file__)'"
    name, route, package = network.laptop.run("ssh", "node2", report).stdout.splitlines()
    assert (name, route.split()[0]) == ("node2", "10.77.0.0/24")
    assert package.startswith(str(CHECKOUT))
    assert second.run("ls", first.home).returncode != 0
    assert second.run("ssh", first.address, "cat note").stdout == "first"


def test_a_killed_host_loses_its_processes_and_keeps_its_files(network):
    host = network["node2"]
    session = network.laptop.start("ssh", "node2", "echo kept >note; echo; exec cat", stdin=subprocess.PIPE)
    session.stdout.readline()
    wait_until(lambda: "cat" in [process.command for process in host.list_processes()])
    pids = [process.pid for process in host.list_processes()]
    host.kill()
    assert not any(os.path.exists(f"/proc/{pid}") for pid in pids)
    assert session.poll() is None  # nothing has told it
    host.boot()
    assert host.list_processes() == []
    assert network.laptop.run("ssh", "node2", "cat note").stdout == "kept\n"


def test_cuts_affect_one_pair_or_one_host(tmp_path):
    with Network(tmp_path, 3, ssh=False) as network:
        a, b, c = network.hosts
        pairs = [(a, b), (b, a), (a, c), (b, c)]
        network.cut(a, b)
        assert [can_reach(*pair) for pair in pairs] == [False, False, True, True]
        network.restore(a, b)
        network.cut(c)
        assert [can_reach(*pair) for pair in pairs] == [True, True, False, False]


def test_a_full_disk_rejects_writes_until_it_is_freed(tmp_path):
    with Network(tmp_path, ssh=False, disk_B=2**20) as network:
        first, second = network.hosts
        first.fill_disk()
        with pytest.raises(OSError, match="No space"):
            (first.disk / "note").write_text("x")
        (second.disk / "note").write_text("x")
        first.free_disk()
        (first.disk / "note").write_text("x")


def test_a_shaped_link_delivers_and_counts_all_bytes(network):
    first, second = network.hosts
    network.shape(mbit=100, round_trip_ms=10)
    assert len(first.run("ssh", "node2", "head -c 1000000 /dev/zero").stdout) == 10**6
    assert 10**6 < first.received_B < 1.5 * 10**6
    assert second.received_B < 10**5 < second.sent_B


def test_nothing_outlives_a_killed_owner(network, tmp_path):  # beside another network
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", OWNER, tmp_path / "other"], cwd=CHECKOUT, **pipes) as owner:
        pids = owner.stdout.readline().decode().split()
        owner.kill()
    assert pids
    wait_until(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in pids))
    assert network.laptop.run("ssh", "node1", "true").returncode == 0

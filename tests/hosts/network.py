"""Two hosts made of namespaces and joined by one virtual cable. Nothing in them reaches this machine's network.

As on Debian and Ubuntu, each host's own name stands for 127.0.1.1.
"""

import contextlib
import os
import shutil
import subprocess
from dataclasses import dataclass

import pytest

from tests.user_loop.launching import PATIENCE_S

ADDRESSES = {"node1": "10.77.0.1", "node2": "10.77.0.2"}
UNSHARE = ["unshare", "--net", "--uts", "--ipc", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
#: A host's first process: it reaps orphans, and ends the host when its input is closed. MPI finds interfaces in /sys.
BOOT = """
hostname "$0"
mount --bind "$1" /etc/hosts
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs tmpfs /dev/shm
echo up
cat
exit
"""


@dataclass(frozen=True)
class Host:
    name: str
    pid: int  # of the process that holds the namespaces

    def words(self, *words):
        """The command line that runs ``words`` on this host, in the current folder."""
        spaces = ["--net", "--uts", "--ipc", "--mount", f"--pid=/proc/{self.pid}/ns/pid_for_children"]
        return ["nsenter", f"--target={self.pid}", *spaces, "env", f"--chdir={os.getcwd()}", *map(str, words)]

    def ip(self, line):
        subprocess.run(["nsenter", f"--target={self.pid}", "--net", "ip", *line.split()], check=True, timeout=30)


@contextlib.contextmanager
def two_hosts(folder):
    """Yields the hosts; at the end all their processes are killed."""
    if not all(map(shutil.which, ("ip", "unshare", "nsenter"))):
        pytest.skip("needs ip, unshare and nsenter")
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False, timeout=30).returncode:
        pytest.skip("this user may not make namespaces")
    with _host("node1", folder) as first, _host("node2", folder) as second:
        first.ip(f"link add cable type veth peer name cable netns {second.pid}")
        for host in (first, second):
            host.ip(f"address add {ADDRESSES[host.name]}/24 dev cable")
            host.ip("link set cable up")
            host.ip("link set lo up")
        yield first, second


@contextlib.contextmanager
def _host(name, folder):
    names = folder / f"hosts-{name}"
    table = {"localhost": "127.0.0.1", **ADDRESSES, name: "127.0.1.1"}
    names.write_text("".join(f"{address} {host}\n" for host, address in table.items()))
    boot = ["sh", "-ec", BOOT, name, names]
    with subprocess.Popen([*UNSHARE, *boot], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        try:
            if holder.stdout.readline() != b"up\n":
                pytest.skip("this user may not mount in a namespace")
            yield Host(name, holder.pid)
        finally:
            holder.communicate(timeout=PATIENCE_S)

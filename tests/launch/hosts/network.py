"""A network of hosts made of Linux namespaces, for tests and benchmarks. It needs root, and does not import pytest.

    with Network(folder, hosts=2) as network:
        (network.laptop.disk / "train.py").write_text(...)
        done = network.laptop.run("manyhands", "run", "--hosts", "node1,node2", "train.py")

The hosts ``node1``, ``node2``, … and a ``laptop`` are plugged into one switch. There is no route out and no setting of
this machine changes, so networks can run side by side. Everything ends with the process that made it, however that
ends.

Each host has its own processes, ``/dev/shm`` and disk, which holds its home and temporary folders. The rest of this
machine's files, and so Python and the checkout, are visible to all. Each ``node`` runs an sshd that all hosts know and
may log in to. As on Debian and Ubuntu, a host's own name stands for 127.0.1.1.
"""

import contextlib
import errno
import os
import shutil
import signal
import subprocess
import sys
import unittest
from pathlib import Path
from typing import NamedTuple

from tests.waiting import HANG_GUARD_S, wait_until

CHECKOUT = Path(__file__).resolve().parents[3]
#: Frames for this address end at the switch, so their sender gets no answer of any kind.
SWITCH_MAC = "02:77:00:00:00:ff"
#: The variables of this process that ssh sessions get, too.
INHERITED_PREFIXES = ("MANYHANDS_", "OPENBLAS_", "PYTHON")

BOOT_SWITCH = f"""
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /var/log
mkdir /run/sshd /run/disks
ip link add switch address {SWITCH_MAC} up type bridge
"""
#: MPI finds interfaces in /sys.
BOOT_HOST = """
hostname "$1"
for disk in /run/disks/*; do [ "$disk" = "/run/disks/$1" ] || umount "$disk"; done
for file in hosts passwd shadow; do mount --bind "$2/$file" "/etc/$file"; done
[ ! -d /etc/ssh ] || mount --bind "$3" /etc/ssh
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs tmpfs /dev/shm
ip link set lo up
[ -z "$4" ] || "$4" -f "$2/sshd_config" -E "$2/sshd.log"
"""
BOOT_DELAY = '"$1" -I "$2" "$3" "$4" "$5" </dev/null >"$6" 2>&1 &'
SSHD_CONFIG = """\
HostKey /etc/ssh/{name}
AuthorizedKeysFile /etc/ssh/user.pub
AuthenticationMethods publickey
StrictModes no
PidFile none
SetEnv {variables}
"""


class NetworkUnavailable(unittest.SkipTest):
    """This machine lacks something that the network needs. pytest skips a test that raises it."""


class Process(NamedTuple):
    pid: int  # as this process sees it, so `os.kill` takes it
    command: str


class Network:
    """A context manager that boots ``hosts`` nodes and a laptop. Keys, configuration and logs go into ``folder``.

    ``pin`` gives each node one core, in turn. Without ``ssh``, no sshd runs or is needed.
    """

    def __init__(self, folder, hosts=2, *, ssh=True, pin=False, disk_B=512 * 2**20):
        self.folder = Path(folder).resolve() / "network"
        self.has_ssh = ssh
        self.disk_B = disk_B
        cores = sorted(os.sched_getaffinity(0)) if pin else []
        self.hosts = [Host(self, f"node{i + 1}", i + 1, [cores[i % len(cores)]] if pin else None) for i in range(hosts)]
        self.laptop = Host(self, "laptop", 100, None)
        self._everyone = [*self.hosts, self.laptop]
        self._cuts = set()  # of frozensets: one host, or a pair

    def __enter__(self):
        if sys.platform != "linux" or os.geteuid() != 0:
            raise NetworkUnavailable("the test network needs root on Linux")
        _require("iproute2 and util-linux", "ip", "unshare", "nsenter", "setpriv", "setsid", "taskset")
        if self.has_ssh:
            _require("openssh-server and openssh-client", "sshd", "ssh", "ssh-keygen")
        (self.folder / "ssh").mkdir(parents=True)
        with contextlib.ExitStack() as stack:
            try:
                self._switch = _Namespaces([], ["--net"], BOOT_SWITCH)
            except RuntimeError as error:
                raise NetworkUnavailable(f"this user may not make namespaces and mount in them: {error}") from None
            stack.callback(self._switch.close)
            if self.has_ssh:
                self._generate_keys()
            for host in self._everyone:
                host._mount_disk()
                stack.callback(host._shut_down)
            for host in self._everyone:
                host._start()
            self._apply_cuts()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def __getitem__(self, name):
        return {host.name: host for host in self._everyone}[name]

    def cut(self, host, other=None):
        """Silently drop all traffic of ``host``, or only that between it and ``other``."""
        self._cuts.add(frozenset({host, other or host}))
        self._apply_cuts()

    def restore(self, host, other=None):
        """Undo the `cut` with the same arguments."""
        self._cuts.remove(frozenset({host, other or host}))
        self._apply_cuts()

    def add_ipv6(self):
        """Give each host a second address: fd77::1 for node1, and so on. `cut` does not affect those."""
        keys = self.folder / "ssh"
        for host in self._everyone:
            host._system.ip(f"address add fd77::{host._number}/64 dev cable nodad")
        with (keys / "ssh_known_hosts").open("a") as file:
            file.writelines(f"fd77::{x._number} {(keys / f'{x.name}.pub').read_text()}" for x in self.hosts)

    def list_cuts(self):
        """Return the arguments of each `cut` that still holds."""
        return list(map(tuple, self._cuts))

    def shape(self, mbit=None, round_trip_ms=0.0):
        """Set the rate of each node's link, each way, and the round trip between any two nodes."""
        for host in self.hosts:
            if len(self.hosts) == 2:  # one delayed link takes half the CPU time of two
                host.shape(mbit, round_trip_ms / 2 if host is self.hosts[1] else 0.0)
            else:
                host.shape(mbit, round_trip_ms / 4)

    def list_processes(self):
        """Return `Host.list_processes` of all hosts and the laptop; empty if no command has left anything."""
        return [process for host in self._everyone for process in host.list_processes()]

    def _apply_cuts(self):
        """Write each host's neighbor table. It is static, so that no failed ARP request gives a cut away."""
        for host in filter(lambda host: host.is_up, self._everyone):
            lines = []
            for peer in self._everyone:
                is_cut = not peer.is_up or any(cut <= {host, peer} for cut in self._cuts)
                mac = SWITCH_MAC if is_cut else peer.mac
                if peer is not host:
                    lines.append(f"neighbor replace {peer.address} lladdr {mac} dev cable")
            host._system.ip(*lines)

    def _generate_keys(self):
        keys = self.folder / "ssh"
        for name in ("user", *(host.name for host in self.hosts)):
            _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", name, "-f", keys / name)
        known = (f"{host.name},{host.address} {(keys / f'{host.name}.pub').read_text()}" for host in self.hosts)
        (keys / "ssh_known_hosts").write_text("".join(known))
        # The default key exchange takes a tenth of a second of CPU time.
        (keys / "ssh_config").write_text("IdentityFile /etc/ssh/user\nKexAlgorithms curve25519-sha256\n")


class Host:
    """One host of a `Network`. Changes to `cores` and `environment` reach ssh sessions at the next `boot`."""

    def __init__(self, network, name, number, cores):
        self.name = name
        self.address = f"10.77.0.{number}"
        self.mac = f"02:77:00:00:00:{number:02x}"
        self.cores = cores
        #: The home folder, as this host's processes see it. From outside it is `disk`.
        self.home = Path("/run/disks", name, "home")
        #: Where `words`, `start` and `run` execute their commands.
        self.working_folder = self.home
        self.environment = {
            **{key: value for key, value in os.environ.items() if key.startswith(INHERITED_PREFIXES)},
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": ":".join(filter(None, [f"{CHECKOUT}/src:{CHECKOUT}", os.environ.get("PYTHONPATH")])),
            "HOME": str(self.home),
            "TMPDIR": str(self.home.with_name("tmp")),
        }
        self._network = network
        self._number = number
        self._system = self._delay = None
        self._shape = (None, 0.0)
        self._started = []

    def __repr__(self):
        return self.name

    # -- commands --------------------------------------------------------------------------------------------------

    def words(self, *words):
        """Return the command line that runs ``words`` on this host. They may begin with ``NAME=value``."""
        variables = [f"{key}={value}" for key, value in self.environment.items()]
        env = ["env", f"--chdir={self.working_folder}", "--unset=SSH_AUTH_SOCK", *variables]
        return ["setpriv", "--pdeathsig=CONT", *self._system.enter(), *self._pin(), *env, *map(str, words)]

    def start(self, *words, **options):
        """Start a command in a session of its own, with text pipes unless Popen's ``options`` say otherwise."""
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        process = subprocess.Popen(self.words("setsid", "env", *words), **pipes | options)
        self._started.append(process)
        return process

    def run(self, *words, timeout_s=HANG_GUARD_S):
        """Run a command to its end, and return its `subprocess.CompletedProcess`."""
        process = self.start(*words)
        out, err = process.communicate(timeout=timeout_s)
        return subprocess.CompletedProcess(words, process.returncode, out, err)

    def interrupt(self, process, number=signal.SIGINT):
        """Signal the process group of a command from `start`, as a terminal does for Ctrl-C."""
        os.killpg(_find_child(process.pid), number)
        if number == signal.SIGCONT:
            self._resume_nsenter()

    def _resume_nsenter(self):
        """Continue each nsenter that has stopped with its command; a host cannot end before that is reaped."""
        for process in self._started:
            process.send_signal(signal.SIGCONT)

    def list_processes(self):
        """Return the live processes on this host, except those that it has run since it booted."""
        return [x for x in self._system.list_processes() if x.pid not in self._daemons] if self.is_up else []

    # -- power -----------------------------------------------------------------------------------------------------

    @property
    def is_up(self):
        return self._system is not None

    def kill(self):
        """Pull the plug: all processes end, and the other hosts get no sign of it. The disk keeps its files."""
        switch = self._network._switch
        switch.ip(f"link set port{self._number} nomaster")
        self._resume_nsenter()
        self._system.close()
        self._system = None
        with contextlib.suppress(RuntimeError):  # the kernel deletes it too, once the last socket has timed out
            switch.ip(f"link delete port{self._number}")
        self._network._apply_cuts()

    def boot(self):
        """Start a host again after `kill`; sshd listens when this returns."""
        assert not self.is_up
        self._start()
        self._network._apply_cuts()

    # -- disk ------------------------------------------------------------------------------------------------------

    @property
    def disk(self):
        """The home folder as this process sees it, also while the host is down. The path does not survive `resolve`."""
        return Path(f"/proc/{self._network._switch.pid}/root{self.home}")

    def fill_disk(self, leave_B=0):
        """Take all free space of the disk except ``leave_B`` bytes."""
        with self.disk.with_name("filler").open("ab") as filler:
            while (excess_B := shutil.disk_usage(self.disk).free - leave_B) > 0:
                try:
                    os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, excess_B)
                except OSError as error:
                    if error.errno != errno.ENOSPC:  # which means that another process has written meanwhile
                        raise

    def free_disk(self):
        """Undo `fill_disk`."""
        self.disk.with_name("filler").unlink()

    # -- link ------------------------------------------------------------------------------------------------------

    @property
    def sent_B(self):
        """The bytes that this host has sent since it booted, with headers."""
        return self._read_counters()[8]

    @property
    def received_B(self):
        """The bytes that this host has received since it booted, with headers."""
        return self._read_counters()[0]

    def shape(self, mbit=None, delay_ms=0.0):
        """Limit this host's link to ``mbit`` Mbit/s and delay it by ``delay_ms``, each way. It outlasts a reboot."""
        _require("iproute2", "tc")
        switch, port = self._network._switch, f"port{self._number}"
        self._shape = (mbit, delay_ms)
        self._remove_delay()
        for system, device in ((self._system, "cable"), (switch, port)):
            with contextlib.suppress(RuntimeError):  # there may be none
                system.run("tc", "qdisc", "delete", "dev", device, "root")
            add, place = ["tc", "qdisc", "add", "dev", device], ["root"]
            if delay_ms and not self._delay:
                try:
                    system.run(*add, "root", "handle", "1:", "netem", "delay", f"{delay_ms}ms", "limit", 100_000)
                    place = ["parent", "1:1"]
                except RuntimeError:  # the kernel lacks netem
                    self._insert_delay(delay_ms)
            if mbit:
                burst = f"{max(32, int(mbit))}kb"
                system.run(*add, *place, "tbf", "rate", f"{mbit}mbit", "burst", burst, "latency", "200ms")

    def _insert_delay(self, delay_ms):
        """Route the link through `delay_line`: port, a bridge of its own, two tap devices, the switch."""
        if not Path("/dev/net/tun").exists():
            raise NetworkUnavailable("delays need a kernel with netem or tap devices")
        switch = self._network._switch
        port, bridge, near, far = (f"{kind}{self._number}" for kind in ("port", "bridge", "near", "far"))
        switch.ip(
            f"link add {bridge} up type bridge",
            f"link set {port} master {bridge}",
            *(f"tuntap add {tap} mode tap" for tap in (near, far)),
            f"link set {near} txqueuelen 10000 master {bridge} up",
            f"link set {far} txqueuelen 10000 master switch up",
        )
        log = self._network.folder / self.name / "delay.log"
        command = [sys.executable, Path(__file__).with_name("delay_line.py"), near, far, delay_ms]
        self._delay = _Namespaces(switch.enter(processes=False), [], BOOT_DELAY, *command, log)
        switch.wait_for_devices(near, far)

    def _remove_delay(self):
        if self._delay:
            self._delay.close()
            self._delay = None
            switch = self._network._switch
            switch.ip(*(f"link delete {kind}{self._number}" for kind in ("bridge", "near", "far")))
            if self.is_up:
                switch.ip(f"link set port{self._number} master switch")

    def _read_counters(self):
        table = Path(f"/proc/{self._system.pid}/net/dev").read_text()
        return [int(number) for number in table.partition("cable:")[2].split()[:16]]

    # -- booting ---------------------------------------------------------------------------------------------------

    def _pin(self):
        return ["taskset", "--cpu-list", ",".join(map(str, self.cores))] if self.cores else []

    def _mount_disk(self):
        switch, disk = self._network._switch, self.home.parent
        switch.run("mkdir", disk)
        switch.run("mount", "-t", "tmpfs", "-o", f"size={self._network.disk_B},mode=755", "tmpfs", disk)
        self.disk.mkdir()
        self.disk.with_name("tmp").mkdir()

    def _start(self):
        network, port = self._network, f"port{self._number}"
        folder = self._write_configuration()
        sshd = shutil.which("sshd") if network.has_ssh and self is not network.laptop else ""
        launcher = [*network._switch.enter(processes=False), *self._pin()]
        arguments = [self.name, folder, network.folder / "ssh", sshd]
        self._system = _Namespaces(launcher, ["--net", "--uts", "--ipc"], BOOT_HOST, *arguments)
        network._switch.ip(
            f"link add {port} up master switch type veth peer name cable address {self.mac} netns {self._system.pid}"
        )
        self._system.ip(f"address add {self.address}/24 dev cable", "link set cable up")
        self._system.wait_for_devices("cable")
        network._switch.wait_for_devices(port)
        if any(self._shape):
            self.shape(*self._shape)
        if sshd:
            wait_until(lambda: ":0016 " in Path(f"/proc/{self._system.pid}/net/tcp").read_text())  # port 22
        wait_until(lambda: any(process.command == "head -n 1" for process in self._system.list_processes()))
        self._daemons = {process.pid for process in self._system.list_processes()}

    def _write_configuration(self):
        folder = self._network.folder / self.name
        folder.mkdir(exist_ok=True)
        addresses = {host.name: host.address for host in self._network._everyone}
        table = {"localhost": "127.0.0.1", **addresses, self.name: "127.0.1.1"}
        (folder / "hosts").write_text("".join(f"{address} {name}\n" for name, address in table.items()))
        users = f"root:*:0:0::{self.home}:{shutil.which('bash') or '/bin/sh'}\nsshd:*:74:74::/run/sshd:/bin/false\n"
        (folder / "passwd").write_text(users)
        (folder / "shadow").write_text("root:*:::::::\n")  # no password, but not locked
        variables = " ".join(f'"{key}={value}"' for key, value in self.environment.items())
        (folder / "sshd_config").write_text(SSHD_CONFIG.format(name=self.name, variables=variables))
        return folder

    def _shut_down(self):
        self._resume_nsenter()
        for namespaces in filter(None, (self._system, self._delay)):
            namespaces.close()
        self._system = self._delay = None
        for process in self._started:
            with process:  # closes its pipes, and waits for it
                process.kill()


class _Namespaces:
    """New namespaces for processes, mounts and ``kinds``, set up by a shell script.

    The shell stays as their first process, which reaps orphans. It ends when its input is closed, at the latest with
    this process, and the kernel then kills all the others.
    """

    def __init__(self, launcher, kinds, script, *arguments):
        unshare = ["unshare", *kinds, "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        shell = ["sh", "-ec", f"{script}\necho up\nhead -n 1\nexit", "sh", *map(str, arguments)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        self._holder = subprocess.Popen([*launcher, *unshare, *shell], text=True, start_new_session=True, **pipes)
        if self._holder.stdout.readline() != "up\n":
            raise RuntimeError(self._holder.communicate(timeout=HANG_GUARD_S)[1].strip())
        self.pid = _find_child(self._holder.pid)

    def enter(self, processes=True):
        """Return the start of a command line that runs in these namespaces; nsenter forks only for ``processes``."""
        return ["nsenter", f"--target={self.pid}", "--net", "--uts", "--ipc", "--mount", *["--pid"] * processes]

    def run(self, *words):
        return _run(*self.enter(), *words)

    def ip(self, *lines):
        """Run ``ip`` commands, in which process ids are those that this process sees."""
        return _run("nsenter", f"--target={self.pid}", "--net", "ip", "-batch", "-", text="\n".join(lines))

    def wait_for_devices(self, *devices):
        wait_until(lambda: self.ip(*(f"link show {name}" for name in devices)).count("state UP") == len(devices))

    def list_processes(self):
        own, found = os.readlink(f"/proc/{self.pid}/ns/pid"), []
        for folder in _list_process_folders():
            with contextlib.suppress(OSError):  # it has ended meanwhile
                if os.readlink(folder / "ns/pid") == own and (command := (folder / "cmdline").read_bytes()):
                    found.append(Process(int(folder.name), os.fsdecode(command).replace("\0", " ").strip()))
        return found

    def close(self):
        self._holder.communicate("\n", timeout=HANG_GUARD_S)


def _require(packages, *programs):
    if missing := [program for program in programs if not shutil.which(program)]:
        raise NetworkUnavailable(f"the test network needs {packages} (not found: {', '.join(missing)})")


def _run(*words, text=""):
    words = list(map(str, words))
    done = subprocess.run(words, input=text, capture_output=True, text=True, check=False, timeout=HANG_GUARD_S)
    if done.returncode:
        raise RuntimeError(f"{' '.join(words)} {text}: {done.stderr.strip()}")
    return done.stdout


def _find_child(pid):
    for folder in _list_process_folders():
        with contextlib.suppress(OSError):
            if f"\nPPid:\t{pid}\n" in (folder / "status").read_text(errors="replace"):
                return int(folder.name)
    raise ProcessLookupError(f"process {pid} has no child")


def _list_process_folders():
    return [Path("/proc", name) for name in reversed(os.listdir("/proc")) if name.isdecimal()]

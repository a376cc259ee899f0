"""A run of `paced_task` with ``--hosts`` on a test network, for the tests and the benchmark that inject faults."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from manyhands.training.checkpoints import checkpoint
from tests.launch.hosts import paced_task
from tests.launch.hosts.network import CHECKOUT
from tests.waiting import HANG_GUARD_S, wait_until

#: Float64 sums of 12 samples in another order, over 600 steps. One batch more or less moves a weight by 1e-4.
ROUNDING = 1e-12

TRAIN_OPTIONS = (
    *("--model", "paced_task:model", "--data", "paced_task:data", "--loss", "squared_error", "--engine", "eager"),
    *("--optimizer", f"sgd(lr={paced_task.LR}, momentum={paced_task.MOMENTUM})", "--epochs", str(paced_task.EPOCHS)),
    *("--batch-size", str(paced_task.BATCH_SIZE), "--checkpoint", str(paced_task.SAVE_EVERY), "--evaluate", "never"),
    *("--log", "none", "--out", "run", "--no-progress"),
)


class Attempt(NamedTuple):
    """One start of the ranks that has taken a step."""

    number: int
    workers: dict[str, int]  # the pid of each host's worker, as that host sees it


class ObservedRun:
    """Starts ``manyhands COMMAND`` on the laptop, with a worker on each host. Its steps are slow until `finish`."""

    def __init__(self, network, command, *options):
        self._network = network
        self._control = network.folder / "control"
        self._control.mkdir()
        for name in ("slow", "steps"):
            (self._control / name).touch()
        for host in network.hosts:
            host.environment["CONTROL"] = str(self._control)
            host.kill()
            host.boot()
        shutil.copy(paced_task.__file__, network.laptop.disk)
        hosts = ",".join(f"{host.name}:1" for host in network.hosts)
        words = [*TRAIN_OPTIONS, *options] if command == "train" else [*options, "--out", "run", "paced_task.py"]
        with (self._control / "output").open("w") as output:
            self.process = network.laptop.start(
                "manyhands", command, "--hosts", hosts, *words, stdout=output, stderr=subprocess.STDOUT
            )

    @property
    def output(self):
        """What the command has printed so far."""
        return (self._control / "output").read_text(errors="replace")

    def _read_steps(self):
        return [line.split() for line in (self._control / "steps").read_text().split("\n")[:-1]]

    def count_steps(self):
        """Count the steps of all attempts, repeated ones too."""
        return sum(rank == "0" for _, rank, _, _ in self._read_steps())

    def get_attempt(self):
        """Return the newest attempt in which every worker has taken a step; its number is -1 before the first."""
        steps = self._read_steps()
        first_ranks = [int(number) for number, rank, _, _ in steps if rank == "0"]
        repeated = [number for number in set(first_ranks) if first_ranks.count(number) > 1]
        newest = max(repeated, default=-1)
        return Attempt(newest, {host: int(pid) for number, _, pid, host in steps if int(number) == newest})

    def wait(self, condition):
        """Wait until ``condition`` is true; fail with the command's output if that ends or hangs before."""
        with contextlib.suppress(AssertionError):
            wait_until(lambda: condition() or self.process.poll() is not None)
        assert condition(), f"the run {'hangs' if self.process.poll() is None else 'has ended'}:\n{self.output}"

    def wait_for_attempt(self, *, after=-1, hosts=1):
        """Wait for a step of a later attempt than ``after`` on at least so many hosts, and return that attempt."""
        self.wait(lambda: (attempt := self.get_attempt()).number > after and len(attempt.workers) >= hosts)
        return self.get_attempt()

    def wait_for_steps(self, count):
        """Wait until so many more steps have been taken."""
        goal = self.count_steps() + count
        self.wait(lambda: self.count_steps() >= goal)

    @contextlib.contextmanager
    def hold_in_save(self, host, flush=1):
        """Within the block, ``host`` stands in the middle of a save, before the given one of its flushes."""
        (self._control / "hold").write_text(f"{host.name} {flush}")
        self.wait((self._control / "held").exists)
        try:
            yield
        finally:
            (self._control / "held").unlink()

    def kill_worker(self, host):
        """Kill the worker of the newest attempt on ``host``; return False if it has ended already."""
        return kill_process(host, self.get_attempt().workers.get(host.name))

    def finish(self):
        """Let the run end at full speed; check that it succeeds and leaves no process."""
        (self._control / "slow").unlink()
        self.wait(lambda: self.process.poll() is not None)
        assert self.process.returncode == 0, f"exit status {self.process.returncode}:\n{self.output}"
        self.check_no_orphans()

    def check_no_orphans(self):
        """Wait until the hosts have no process of ours. sshd keeps its own until TCP gives up on a cut connection."""

        def list_orphans():
            return [process for process in self._network.list_processes() if not process.command.startswith("sshd")]

        with contextlib.suppress(AssertionError):
            wait_until(lambda: not list_orphans())
        assert not list_orphans(), f"orphans: {list_orphans()}"

    def list_folders(self):
        """Return the run's folder on each host that has one."""
        return [folder for host in self._network.hosts for folder in host.disk.glob("**/run")]

    def verify_checkpoints(self):
        """Load every checkpoint on every host, which checks its hashes; return them."""
        paths = [path for folder in self.list_folders() for path in folder.glob("checkpoints/step-*")]
        return [checkpoint.load(path) for path in paths]

    def measure_deviation(self, expected):
        """Verify all checkpoints, and return the largest difference between a final weight and the expected one."""
        finals = [saved.model for saved in self.verify_checkpoints() if saved.step == paced_task.STEPS]
        assert finals, f"no host has the last checkpoint:\n{self.output}"
        return max(float((final[name] - value).abs().max()) for final in finals for name, value in expected.items())

    def read_events(self, kind):
        """Return the events of a kind from the run's folder on the laptop."""
        lines = (self._network.laptop.disk / "run" / "events.jsonl").read_text().splitlines()
        return [event for event in map(json.loads, lines) if event["event"] == kind]


def kill_process(host, inner_pid):
    """Kill the process that has this id on ``host``; return False if it has ended already."""
    for process in host.list_processes():
        with contextlib.suppress(OSError):
            status = Path(f"/proc/{process.pid}/status").read_text(errors="replace")
            if status.partition("NSpid:")[2].partition("\n")[0].split()[-1] == str(inner_pid):
                os.kill(process.pid, signal.SIGKILL)
                return True
    return False


def train_undisturbed(command, folder):
    """Return the final weights of the task in one process of this machine."""
    folder.mkdir()
    shutil.copy(paced_task.__file__, folder)
    words = ["-m", "manyhands", "train", *TRAIN_OPTIONS, "--workers", "1"] if command == "train" else ["paced_task.py"]
    variables = os.environ | {"PYTHONPATH": f"{CHECKOUT}/src:{CHECKOUT}"}
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, env=variables, capture_output=True, text=True, timeout=HANG_GUARD_S
    )
    assert done.returncode == 0, done.stderr
    return checkpoint.load_newest(folder / "run" / "checkpoints").model

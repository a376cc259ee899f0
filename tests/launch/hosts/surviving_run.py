"""A run of `two_line_task` on a test network, and faults that its workers have to outlast."""

import json
import shutil
import signal
import subprocess
import time
from collections import defaultdict

from tests.launch.hosts import two_line_task
from tests.launch.hosts.observed_run import ObservedRun, kill_process

KINDS = ("kill a worker", "kill a host", "cut a host off", "cut one link", "let the laptop sleep")
#: So slow that most of a step is spent sending, and the hosts leave the cores idle.
LINK_MBIT = 8
#: Longer than the silence after which both sides give up a connection.
SLEEP_S = 13


class SurvivingRun(ObservedRun):
    """Starts the script on the laptop, with a worker on each host."""

    def __init__(self, network, *, loader_processes=0):
        self._network, self._control = network, network.folder / "control"
        self._control.mkdir()
        (self._control / "journal").touch()
        self._notes, self._read_B = [], 0
        network.shape(LINK_MBIT)
        shutil.copy(two_line_task.__file__, network.laptop.disk / "train.py")
        words = ["--hosts", ",".join(f"{host.name}:1" for host in network.hosts), "--out", "run", "--threads", 1]
        words += [f"--env=CONTROL={self._control}", f"--env=LOADER_PROCESSES={loader_processes}", "train.py"]
        with (self._control / "output").open("w") as output:
            self.process = network.laptop.start("manyhands", "run", *words, stdout=output, stderr=subprocess.STDOUT)

    def list_notes(self, key, host=None):
        """Return the entries of the journal that have ``key``."""
        with (self._control / "journal").open() as file:
            file.seek(self._read_B)
            for line in file.read().split("\n")[:-1]:
                self._notes.append(json.loads(line))
                self._read_B += len(line) + 1
        return [note for note in self._notes if key in note and host in (None, note["host"])]

    def count_steps(self):
        return len(self.list_notes("step", "node1"))

    def list_training(self):
        """Return the hosts that have taken the last step but one."""
        step = self.count_steps() - 1
        return [
            host for host in self._network.hosts if any(x["step"] == step for x in self.list_notes("step", host.name))
        ]

    def count_affected_steps(self):
        """Count the steps for which the workers that finished them did not have exactly a whole batch."""
        last, samples = self.count_steps(), defaultdict(list)
        for note in self.list_notes("step"):
            samples[note["step"]] += note["samples"]
        return sum(not len(samples[x]) == len(set(samples[x])) == two_line_task.BATCH_SIZE for x in range(1, last))

    def inject(self, kind, host, other):
        """Cause a fault and wait until the run has got over it; return what it has cost."""
        network, affected, size = self._network, self.count_affected_steps(), len(self.list_training())
        began, seen = time.monotonic(), {"kind": kind}
        if kind == "let the laptop sleep":
            self._sleep(began)
        else:
            strikes = {
                "kill a worker": lambda: kill_process(host, self.list_notes("pid", host.name)[-1]["pid"]),
                "kill a host": host.kill,
                "cut a host off": lambda: network.cut(host),
                "cut one link": lambda: network.cut(host, other),
            }
            strikes[kind]()
            self.wait(lambda: self.list_notes("size", "node1")[-1]["size"] < size)
            stepped = next(note["at_s"] for note in self.list_notes("size", "node1") if note["size"] < size)
            detected = min(note["at_s"] for note in self.list_notes("detected") if note["at_s"] > began)
            seen |= {"after_fault_s": stepped - began, "after_detection_s": stepped - detected}
        self.wait_for_steps(6)
        assert len(self.list_training()) == size - ("after_fault_s" in seen), self.output
        return seen | {"affected": self.count_affected_steps() - affected}

    def _sleep(self, began):
        laptop = self._network.laptop
        self._network.cut(laptop)
        laptop.interrupt(self.process, signal.SIGSTOP)
        self.wait(lambda: self.list_notes("step")[-1]["at_s"] > began + SLEEP_S)
        self._network.restore(laptop)
        laptop.interrupt(self.process, signal.SIGCONT)

    def finish(self):
        """End the run; check that it has never started over, that its workers agree, and that nothing is left."""
        size = len(self.list_training())
        (self._control / "stop").touch()
        self.wait(lambda: self.process.poll() is not None)
        assert self.process.returncode == 0, self.output
        assert "Traceback" not in self.output
        steps = [note["step"] for note in self.list_notes("step", "node1")]
        assert steps == list(range(1, len(steps) + 1)), self.output
        checksums = [note["checksum"] for note in self.list_notes("checksum")]
        assert checksums == checksums[:1] * size
        assert (self._network.laptop.disk / "run/steps-node1").read_text() == str(len(steps))
        self.check_no_orphans()

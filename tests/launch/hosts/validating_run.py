"""A run of `validating_task` on a test network, with faults at chosen batches of its training and validation."""

import json
import os
import shutil
import subprocess
import sys
from typing import NamedTuple

import pytest

from tests.launch.hosts import validating_task
from tests.launch.hosts.network import CHECKOUT
from tests.launch.hosts.observed_run import ROUNDING, ObservedRun, kill_process
from tests.waiting import HANG_GUARD_S, perturb_order

KINDS = ("kill a worker", "kill a host", "cut a host off", "cut one link", "cut a host off briefly")
#: Shorter than the default link timeout.
BRIEF_S = 3
#: The script trains for at least so many epochs.
EPOCHS = 6


class PlacedFault(NamedTuple):
    """``victim`` counts among the hosts that still take part."""

    kind: str
    epoch: int
    phase: str
    batch: int
    victim: int

    @property
    def file_name(self):
        return f"hold-{self.epoch}-{self.phase}-{self.batch}"


def read_notes(control, key):
    notes = map(json.loads, (control / "journal").read_text().split("\n")[:-1])
    return [note for note in notes if key in note]


def end_undisturbed(folder):
    """Return the last epoch, best loss and learning rate of the script in one process."""
    folder.mkdir()
    command = [sys.executable, validating_task.__file__, "sum"]
    variables = os.environ | {"CONTROL": str(folder), "PYTHONPATH": f"{CHECKOUT}/src:{CHECKOUT}"}
    subprocess.run(command, cwd=folder, env=variables, check=True, capture_output=True, timeout=HANG_GUARD_S)
    return read_notes(folder, "ending")[0]["ending"]


class ValidatingRun(ObservedRun):
    """Starts the script on the laptop, with a worker on each host. ``method`` is its argument."""

    def __init__(self, network, method, faults):
        self._network, self._control, self._method = network, network.folder / "control", method
        self._control.mkdir()
        for name in ("journal", *(fault.file_name for fault in faults)):
            (self._control / name).touch()
        shutil.copy(validating_task.__file__, network.laptop.disk / "train.py")
        words = ["--hosts", ",".join(f"{host.name}:1" for host in network.hosts), "--out", "run", "--threads", 1]
        words += [f"--env=CONTROL={self._control}", "train.py", method]
        with (self._control / "output").open("w") as output:
            self.process = network.laptop.start("manyhands", "run", *words, stdout=output, stderr=subprocess.STDOUT)

    def inject(self, fault):
        """Cause a fault once the workers stand at its place, and let them go on."""

        def list_held():
            return {x["host"]: x["pid"] for x in read_notes(self._control, "held") if x["held"] == fault.file_name}

        self.wait(list_held)
        perturb_order(0.5)  # for the other workers; one that comes later is just not chosen
        network, pids = self._network, list_held()
        host, other = (network[sorted(pids)[(fault.victim + i) % len(pids)]] for i in range(2))
        if fault.kind == "kill a worker":
            assert kill_process(host, pids[host.name])
        elif fault.kind == "kill a host":
            host.kill()
        else:
            network.cut(host, other if fault.kind == "cut one link" else None)
        (self._control / fault.file_name).unlink()
        if fault.kind == "cut a host off briefly":
            perturb_order(BRIEF_S)
            network.restore(host)

    def finish(self, undisturbed):
        """Check every sum and gather, the ending, and that nothing is left. Return how many were checked."""
        self.wait(lambda: self.process.poll() is not None)
        assert self.process.returncode == 0, self.output
        assert "Traceback" not in self.output, self.output
        counts = [note["rows"] for note in read_notes(self._control, "rows")]
        assert set(counts) == {validating_task.ROWS}, self.output
        assert all(x["is_whole"] and x["error"] < ROUNDING for x in read_notes(self._control, "error")), self.output
        endings = [note["ending"] for note in read_notes(self._control, "ending")]
        assert endings, self.output
        # Where the script only gathers, the others go on after a fault in training, and one step lacks some samples.
        expected = undisturbed if self._method == "sum" else endings[-1]
        assert endings[-1] == pytest.approx(expected, abs=ROUNDING, rel=0), (endings, expected, self.output)
        self._restore_links()
        self.check_no_orphans()
        return len(counts)

    def _restore_links(self):
        """A host that is cut off cannot know that the run has ended."""
        for cut in self._network.list_cuts():
            self._network.restore(*cut)

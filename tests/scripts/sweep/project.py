"""A user's folder, in which sweeps run as processes of their own: the runner forks."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import psutil

from tests.launch.hosts.fake_ssh import CHECKOUT
from tests.waiting import HANG_GUARD_S, wait_until

#: Copied into each script, since hosts would get all of this package for an import.
WAITING = (CHECKOUT / "tests/waiting.py").read_text()
#: ``X`` is the first argument. ``pause()`` stands still until the test calls `Project.release`.
HEAD = """
import json, os, shutil, signal, subprocess, sys
from pathlib import Path
X, CONTROL = sys.argv[1], Path({control!r})
def mark(kind):
    (CONTROL / f"{{kind}} {{os.environ['MANYHANDS_TRIAL']}} {{os.getpid()}} {{os.urandom(4).hex()}}").touch()
def pause():
    mark("paused")
    wait_until((CONTROL / "go").exists)
mark("started")
"""


class Project:
    def __init__(self, folder, control, prefix=list):
        self.folder, self.control, self.prefix = folder, control, prefix
        control.mkdir()
        self.out = folder / "out"
        self.processes = []
        self.program = "tests.scripts.sweep.pageless"

    def write(self, script):
        (self.folder / "job.py").write_text(WAITING + HEAD.format(control=str(self.control)) + script)

    def command(self, *words):
        words = (words[0], f"--shared={self.control}", *words[1:]) if words[0] == "sweep" else words
        line = self.prefix([sys.executable, "-m", self.program, *map(str, words)])
        variables = os.environ | {"PYTHONPATH": f"{CHECKOUT / 'src'}:{CHECKOUT}", "TEST_SWEEP": str(self.control)}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        self.processes.append(subprocess.Popen(line, env=variables, **pipes))
        return self.processes[-1]

    def start(self, values, *options):
        return self.command("sweep", "--out=out", f"--over=x={values}", *options, "job.py", "{x}")

    def run(self, values, *options, status=0):
        return finish(self.start(values, *options), status)

    def list_marks(self, kind):
        """Return the trial and the process id of each mark."""
        return sorted((x.name.split()[1], int(x.name.split()[2])) for x in self.control.glob(f"{kind} *"))

    def list_started(self):
        return [name.removeprefix("x-") for name, _ in self.list_marks("started")]

    def await_paused(self, count):
        wait_until(lambda: len(self.list_marks("paused")) >= count or self.processes[-1].poll())
        assert not self.processes[-1].poll(), self.processes[-1].communicate()
        return [pid for _, pid in self.list_marks("paused")]

    def release(self):
        (self.control / "go").touch()

    def read_trials(self, key):
        return [trial[key] for trial in json.loads((self.out / "results.json").read_text())["trials"]]

    def read_files(self, value):
        return read_tree(self.out / f"trials/x-{value}/files")

    def list_living(self):
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                found += [process] * (process.environ().get("TEST_SWEEP") == str(self.control))
        return found

    def await_no_orphans(self):
        wait_until(lambda: not self.list_living())

    def close(self):
        for process in self.list_living():
            with contextlib.suppress(psutil.Error):
                process.kill()
        for process in self.processes:
            with process:
                process.kill()


def finish(process, status=0):
    """Return standard error and output of a command that ends with this status."""
    out, err = process.communicate(timeout=HANG_GUARD_S)
    assert process.returncode == status, err + out
    return err + out


def read_tree(top):
    return {str(path.relative_to(top)): path.read_text() for path in Path(top).rglob("*") if path.is_file()}

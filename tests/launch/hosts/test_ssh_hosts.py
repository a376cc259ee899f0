"""Files, links and detached runs on hosts with a real sshd and a disk each."""

import contextlib
import json
import shutil
import sqlite3
from pathlib import Path

import pytest

from tests.waiting import HANG_GUARD_S, perturb_order, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

BOTH = "node1:1,node2:1"
#: ``pause()`` stands still in the first attempt, until the test lets it go on.
HEAD = """
import os, sys
from pathlib import Path
from tests.waiting import wait_until
def pause():
    Path({control!r}, f"paused-{{os.environ['RANK']}}").touch()
    wait_until(Path({control!r}, "go").exists)
"""
JOIN = """
import torch, manyhands as mh
worker = mh.join()
model = torch.nn.Linear(2, 2)
model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), [torch.ones(4, 2)] * 3)
def train_epoch():
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
"""


class Project:
    """The user's folder on the laptop."""

    def __init__(self, network):
        self.network, self.laptop, self.folder = network, network.laptop, network.laptop.disk / "project"
        self.folder.mkdir()
        self.laptop.working_folder = self.laptop.home / "project"

    def start(self, script, *options, hosts=BOTH, out="out"):
        (self.folder / "job.py").write_text(HEAD.format(control=str(self.network.folder)) + script)
        return self.laptop.start("manyhands", "run", "--hosts", hosts, "--out", out, *options, "job.py", out)

    def run(self, script, *options, **places):
        return finish(self.start(script, *options, **places))

    @contextlib.contextmanager
    def while_paused(self, workers=2):
        wait_until(lambda: len(list(self.network.folder.glob("paused-*"))) == workers)
        yield
        (self.network.folder / "go").touch()

    def wait_for_no_process(self):
        wait_until(lambda: all(x.command.startswith("sshd") for x in self.network.list_processes()))


def finish(process, status=0):
    out, err = process.communicate(timeout=HANG_GUARD_S)
    assert process.returncode == status, err
    return out, err


@pytest.fixture
def project(network):
    return Project(network)


def test_a_file_of_another_host_is_fetched_before_it_is_read(project):
    """The hosts are reached by addresses of different families."""
    project.network.add_ipv6()
    (project.folder / "out").mkdir()
    (project.folder / "out/best.txt").write_text("of the last run")
    script = "worker.is_main and Path('out/best.txt').write_text('new')\ntrain_epoch()\n"
    script += "print(worker.gather(Path('out/best.txt').read_text()))"
    out, _ = project.run(JOIN + script, hosts="node1:1,[fd77::2]:1")
    assert out == "['new', 'new']\n"


def test_a_file_that_is_written_outside_the_folder_is_named(project):
    _, err = project.run("Path('../final.txt').write_text('a')", hosts="node1:1")
    assert "final.txt" in err
    assert "node1" in err


def test_results_that_have_come_back_leave_the_host(project):
    for out in ("one", "two"):
        project.run("Path(sys.argv[1], 'model.bin').write_bytes(os.urandom(1000))", hosts="node1:1", out=out)
    assert [path.parent.name for path in project.network["node1"].disk.rglob("model.bin")] == ["two"]
    assert sorted(path.parent.name for path in project.folder.rglob("model.bin")) == ["one", "two"]


def test_rows_of_an_open_database_outlast_their_host(project, tmp_path):
    script = """
import sqlite3
worker.load("out", missing_ok=True)
if worker.is_main:
    database = sqlite3.connect("out/epochs.db")
    database.execute("create table if not exists epochs (number)")
for epoch in range(worker.epoch, 3):
    epoch == 2 and pause()
    train_epoch()
    if worker.is_main:
        database.execute("insert into epochs values (?)", [epoch])
        database.commit()
    worker.save("out")
"""

    def read_epochs(path=project.folder / "out/epochs.db"):
        with contextlib.suppress(OSError, sqlite3.Error):
            copy = shutil.copy(path, tmp_path / "copy.db")
            with contextlib.closing(sqlite3.connect(copy)) as database:
                return [number for (number,) in database.execute("select number from epochs")]

    process = project.start(JOIN + script)
    with project.while_paused():
        wait_until(lambda: read_epochs() == [0, 1])
        second_disk = project.network["node2"].disk  # its copy is made apart from this one, and has any name
        wait_until(lambda: [0, 1] in map(read_epochs, filter(Path.is_file, second_disk.rglob("*"))))
        project.network["node1"].kill()
    finish(process)
    assert read_epochs() == [0, 1, 2]


def test_a_host_that_is_away_for_less_than_the_link_timeout_stays(project):
    process = project.start(JOIN + "pause()\ntrain_epoch()\nprint(worker.size)", "--env=MANYHANDS_LINK_TIMEOUT=120")
    with project.while_paused():
        project.network.cut(project.network["node2"])
    perturb_order(16)  # the default gives up after ten
    project.network.restore(project.network["node2"])
    out, err = finish(process)
    assert out == "2\n"
    assert "restart" not in err


def test_a_script_for_torchrun_listens_only_at_the_named_address(project):
    project.network.add_ipv6()
    script = "import subprocess, torch.distributed as dist\ndist.init_process_group('gloo')\n"
    script += "print(subprocess.getoutput('ss -Htln sport != :22'))\ndist.barrier()\ndist.destroy_process_group()"
    out, _ = project.run(script, hosts="[fd77::1]:1,[fd77::2]:1")
    assert {line.split()[3].rpartition(":")[0] for line in out.splitlines()} == {"[fd77::1]", "[fd77::2]"}


@pytest.mark.e2e
def test_a_detached_run_ends_alone_and_attach_fetches_its_results(project):
    script = (
        "pause()\ntrain_epoch()\nworker.is_main and Path('out/steps.txt').write_text(str(worker.step))\nprint('end')"
    )
    project.run(JOIN + script, "--detach")
    with project.while_paused():
        assert not project.laptop.list_processes()
    wait_until(lambda: list(project.network["node1"].disk.rglob("steps.txt")))
    out, _ = finish(project.laptop.start("manyhands", "attach", "out"))
    assert out == "end\n"
    assert (project.folder / "out/steps.txt").read_text() == "3"
    project.wait_for_no_process()


def test_stop_ends_a_detached_run_with_a_checkpoint(project):
    project.run(JOIN + "train_epoch()\npause()\nwhile True:\n    train_epoch()", "--detach")
    with project.while_paused():
        pass
    finish(project.laptop.start("manyhands", "stop", "out"))
    assert list((project.folder / "out").rglob("step-*"))
    project.wait_for_no_process()


def test_advise_times_a_script_on_the_hosts(project):
    # On the script's own clock, a sample takes a second.
    script = """
import time, torch
now = [0.0]
time.perf_counter = lambda: now[0]
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for x in torch.utils.data.DataLoader(torch.ones(400, 2), 8):
    now[0] += len(x)
    model(x).mean().backward()
    optimizer.step()
open("model.txt", "w").close()
"""
    (project.folder / "job.py").write_text(script)
    options = "--json", "--unprotected", "--workers", "1", "--hosts", BOTH

    advice = json.loads(finish(project.laptop.start("manyhands", "advise", *options, "job.py"))[0])

    assert [(x["workers"], x["speedup"]) for x in advice["rows"] if x["hosts"]] == [(2, 2)]
    assert "manyhands run --hosts node1,node2 job.py" in advice["advice"]
    assert advice["recommended_command"].startswith("python")
    assert not [path for name in ("node1", "node2") for path in project.network[name].disk.rglob("model.txt")]
    project.wait_for_no_process()

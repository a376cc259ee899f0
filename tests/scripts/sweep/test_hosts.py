"""Sweeps on hosts: behind a fake ssh, with a real sshd, and under a real Slurm."""

import contextlib
import os
import random
import signal
from pathlib import Path

import psutil
import pytest

from tests.launch.hosts import test_slurm
from tests.launch.hosts.conftest import network as network
from tests.launch.hosts.fake_ssh import write_files
from tests.launch.hosts.test_slurm import IS_INSTALLED
from tests.launch.hosts.test_slurm import slurm as slurm
from tests.scripts.sweep.project import Project, finish
from tests.waiting import perturb_order, wait_until

pytestmark = pytest.mark.wide

SAVE = "\nPath('model').write_text(X * 600_000)"


def assert_whole(project, values):
    assert project.read_trials("status") == ["done"] * len(values)
    assert len(os.listdir(project.out / "trials")) == len(values)
    assert all(project.read_files(x) == {"model": str(x) * 600_000} for x in values)


def test_free_host_takes_the_trials_that_wait_on_a_busy_one(project, fake):
    project.write("os.environ['MANYHANDS_HOST'] == 'a' and pause()" + SAVE)
    command = project.start("1..7", "--hosts=a:1,b:1")
    wait_until(lambda: len(list(project.out.glob("trials/*"))) == 6 or command.poll())
    project.release()
    assert "changed" not in finish(command)
    assert sorted(project.read_trials("host")) == list("abbbbbb")
    assert project.list_started() == list("1234567")
    assert_whole(project, "1234567")
    assert not list(fake.homes.rglob(".manyhands-sweep*"))


def test_hosts_get_the_files_that_settings_name(project):
    write_files({"a.txt": "size 1", "../b.txt": "size 2", "../data/c": "0"})
    project.write("print(Path(X).read_text() + Path('../data/c').read_text())")
    project.run("a.txt,../b.txt", "--hosts=a", "--send=../data", "--metric=size")
    assert project.read_trials("metrics") == [{"size": 10}, {"size": 20}]


def test_trials_of_a_lost_host_run_elsewhere(project, fake):
    project.write("os.environ['MANYHANDS_HOST'] == 'a' and pause()" + SAVE)
    command = project.start("1..4", "--hosts=a:1,localhost:1")
    _keeper, _runner, _starter, agent, *_ = psutil.Process(project.await_paused(1)[0]).parents()
    fake.set_profile("a", "exit 255")
    agent.kill()
    assert "host a is lost" in finish(command)
    assert set(project.read_trials("host")) == {"localhost"}
    assert_whole(project, "1234")
    project.await_no_orphans()


@pytest.fixture(params=["a:1,localhost:1", *(pytest.param(x, marks=pytest.mark.slow) for x in ("sshd", "slurm"))])
def placed(request, tmp_path):
    """A project, and the options that run two of its trials at once on other machines."""
    if request.param == "slurm":
        if not IS_INSTALLED:
            pytest.skip("needs Debian's Slurm")
        node = request.getfixturevalue("slurm").node
        project = Project(Path.cwd(), tmp_path / "control", lambda words: node.words(*words))
        options = "--slurm", "--at-once=2", "--sbatch=--time=10"
    elif request.param == "sshd":
        project, options = make_project(request.getfixturevalue("network")), ["--hosts=node1:1,node2:1"]
    else:
        project, options = request.getfixturevalue("project"), [f"--hosts={request.param}"]
    with contextlib.closing(project):
        yield project, options


def make_project(network):
    laptop = network.laptop
    (laptop.disk / "project").mkdir()
    laptop.working_folder = laptop.home / "project"
    return Project(laptop.disk / "project", network.folder / "control", lambda words: laptop.words("setsid", *words))


def test_detached_sweep_runs_without_a_command_and_attach_fetches_it(placed):
    project, options = placed
    project.write("pause()" + SAVE)
    assert "manyhands attach out" in project.run("1..5", "--detach", *options)
    assert "manyhands stop out" in project.run("1..5", status=2)
    project.release()
    project.processes.reverse()
    project.await_paused(5)
    assert "5 trials: 5 done" in finish(project.command("attach", "out"))
    assert project.list_started() == list("12345")
    assert_whole(project, "12345")


def test_stopped_sweep_keeps_its_results_and_continues(placed):
    project, options = placed
    project.write("X == '1' or pause()" + SAVE)
    project.run("1..5", "--detach", *options)
    project.await_paused(2)
    assert "5 trials: 1 done, 4 missing" in finish(project.command("stop", "out"))
    assert sorted(os.listdir(project.out / "earlier")) == ["x-2.1", "x-3.1"]
    project.release()
    project.run("1..5", *options)
    assert project.list_started() == list("1223345")
    assert_whole(project, "12345")


@pytest.mark.slow
@pytest.mark.skipif(not IS_INSTALLED, reason="needs Debian's Slurm")
def test_slurm_with_a_low_limit_and_a_clean_environment_runs_all_trials(request, tmp_path, monkeypatch):
    monkeypatch.setattr(
        test_slurm, "CONFIGURATION", f"{test_slurm.CONFIGURATION}SchedulerParameters=max_array_tasks=2\n"
    )
    node = request.getfixturevalue("slurm").node
    variables = "SQUEUE_PARTITION=other", "SBATCH_EXPORT=NONE"
    with contextlib.closing(Project(Path.cwd(), tmp_path / "control", lambda x: node.words(*variables, *x))) as project:
        Path("job.py").write_text("import os\nprint('cuda', os.environ['MANYHANDS_CUDA_AS_CPU'])")
        assert "up to 3 in turn" in project.run("1..5", "--slurm", "--cuda-as-cpu", "--threads=2", "--metric=cuda")
        assert project.read_trials("metrics") == [{"cuda": 1}] * 5


@pytest.mark.slow
@pytest.mark.extra
@pytest.mark.timeout(900)
def test_fifty_seeded_kills_leave_one_whole_result_for_each_trial(network):
    def find(hosts, word):
        return [x.pid for host in hosts for x in host.list_processes() if word in x.command]

    def kill(pids):
        with contextlib.suppress(ProcessLookupError):
            os.kill(choices.choice(pids), signal.SIGKILL)

    choices, options = random.Random(0), ("0..199", "--hosts=node1:1,node2:1")
    with contextlib.closing(make_project(network)) as project:
        # Before each kill, the test lets the trials end that have begun.
        project.write(f"{SAVE}\nos.truncate('model', 9)\nwait_until(lambda: (CONTROL / X).exists()){SAVE}")
        command = project.start(*options)
        for victim in choices.sample(["trial"] * 20 + ["host", "command"] * 15, 50):
            wait_until(lambda: set(project.list_started()) - set(os.listdir(project.control)))
            for value in (started := set(project.list_started())):
                (project.control / value).touch()
            wait_until(lambda: set(project.list_started()) - started)
            perturb_order(choices.random() / 2)
            if victim == "trial":
                kill(find(network.hosts, "job.py"))
            elif victim == "host":
                (host := choices.choice(network.hosts)).kill()
                host.boot()
            else:
                network.laptop.interrupt(command, signal.SIGKILL)
                command.communicate()
                wait_until(lambda: not find([*network.hosts, network.laptop], "python"))
                command = project.start(*options)
        for value in range(200):
            (project.control / str(value)).touch()
        finish(command)
        assert_whole(project, range(200))
        wait_until(lambda: not find([*network.hosts, network.laptop], "python"))

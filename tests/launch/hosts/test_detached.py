"""A run goes on without its command, and a later one follows it, stops it or only fetches its results."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from manyhands import cli
from manyhands._internal.host.socket_paths import find_socket_dir
from manyhands.launch.hosts.detached import DetachedRun
from tests.launch.hosts.fake_ssh import FakeHosts, mock_ranks, write_files
from tests.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
slow = pytest.mark.slow

#: Each stage waits for a file in the folder of the hosts' homes, and leaves one.
SCRIPT = """
import json, os, sys
from pathlib import Path
{imports}
homes = Path(os.environ["FAKE_HOMES"])
attempt = json.loads(os.environ.get("MANYHANDS_ATTEMPT", "{{}}")).get("number", 0)
(homes / f"pid-{{RANK}}").write_text(str(os.getpid()))
notify("training", step=0)
try:
    for stage in ("one", "two"):
        wait_until((homes / stage).exists)
        if (homes / "fail").exists() and RANK == 1 and not attempt:
            os.kill(os.getpid(), 9) if "kill" in sys.argv else sys.exit(3)
        print(stage, attempt)
        if RANK == 0:
            print(stage, file=open("out/train.log", "a"), flush=True)
        (homes / f"{{stage}}-{{RANK}}").touch()
    barrier()
    Path(f"out/model-{{RANK}}").write_text("done")
except KeyboardInterrupt:
    Path(f"out/model-{{RANK}}").write_text("interrupted")
    raise
"""


@pytest.fixture
def state_home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state"


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    mock_ranks(monkeypatch.setattr)
    hosts = FakeHosts(tmp_path, monkeypatch)
    yield hosts
    for pid in list_processes(hosts):
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def list_processes(hosts):
    """Return the agents and their descendants, which know the hosts' homes."""
    found = []
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            is_ours = os.fsencode(f"FAKE_HOMES={hosts.homes}\0") in Path(f"/proc/{pid}/environ").read_bytes()
            found += [int(pid)] * (is_ours and b"remote.agent" in Path(f"/proc/{pid}/cmdline").read_bytes())
    return found


def start(hosts, *words, names="a:1,b:1", imports=""):
    write_files({"job.py": SCRIPT.format(imports=imports)})
    assert cli.main(["run", "--hosts", names, "--out", "out", "--detach", "job.py", *words]) == 0
    assert list_processes(hosts)


def finish_alone(hosts):
    write_files({hosts.homes / "one": "", hosts.homes / "two": ""})
    wait_until(lambda: not list_processes(hosts))


@contextlib.contextmanager
def attached(hosts, stage):
    """Follow the run from another process, until it has shown a stage."""
    words = ["env", "--default-signal=INT,HUP", sys.executable, "-m", "manyhands", "attach", "out"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            (hosts.homes / stage).touch()
            assert process.stdout.readline() == f"{stage} 0\n"
            yield process
        finally:
            process.kill()


def list_tokens():
    return [host["token"] for host in DetachedRun(Path("out"), "attach").read()["hosts"]]


def read_results():
    return {path.name: path.read_text() for path in Path("out").glob("[!.]*") if path.is_file()}


DONE = {"model-0": "done", "model-1": "done", "train.log": "one\ntwo\n"}


@pytest.mark.parametrize("names", ["a:1,b:1", pytest.param("localhost:1,b:1", marks=slow), "localhost:2"])
def test_a_run_that_has_ended_alone_leaves_nothing_running_and_is_fetched(hosts, capfd, names, monkeypatch):
    start(hosts, names=names)
    assert "manyhands attach out" in capfd.readouterr().err
    finish_alone(hosts)
    with monkeypatch.context() as elsewhere:
        elsewhere.chdir("..")
        assert cli.main(["attach", "project/out"]) == 0
    assert (capfd.readouterr().out, read_results(), list_processes(hosts)) == ("one 0\ntwo 0\n", DONE, [])
    assert cli.main(["attach", "out"]) == cli.main(["stop", "out"]) == 0
    assert "the run has ended" in capfd.readouterr().err


@pytest.mark.wide
def test_secrets_stay_out_of_the_runs_folder_and_still_reach_a_restart(hosts, state_home, monkeypatch, capfd):
    check = "import manyhands\nassert (os.environ['KEY'][2:], os.environ['TYPED'][2:]) == ('same-a', 'same-b')"
    write_files({"job.py": SCRIPT.format(imports=check)})
    monkeypatch.setenv("KEY", "sesame-a")
    words = ["--hosts", "a:1,b:1", "--out", "out", "--detach", "--env", "KEY", "--env", "TYPED=sesame-b"]
    assert cli.main(["run", *words, "job.py", "kill"]) == 0
    (private,) = state_home.glob("manyhands/*")
    assert private.stat().st_mode & 0o077 == 0
    stored = b"".join(path.read_bytes() for path in Path("out").rglob("*") if path.is_file()).decode()
    assert not [secret for secret in ("sesame", *list_tokens()) if secret in stored]
    monkeypatch.delenv("KEY")
    with monkeypatch.context() as other_user:
        other_user.setenv("XDG_STATE_HOME", str(state_home / "other"))
        assert cli.main(["attach", "out"]) == 2
        assert "Only the user and the machine" in capfd.readouterr().err
    write_files({hosts.homes / name: "" for name in ("fail", "one", "two")})
    assert cli.main(["attach", "out"]) == 0
    assert "two 1" in capfd.readouterr().out
    assert not list(state_home.glob("manyhands/*"))


@pytest.mark.wide
def test_a_record_that_holds_its_secrets_itself_is_taken_up(hosts, state_home):
    start(hosts)
    record, (private,) = Path("out/.manyhands-detached.json"), state_home.glob("manyhands/*")
    record.write_text(
        json.dumps({"protocol": json.loads(record.read_text())["protocol"]} | json.loads(private.read_text()))
    )
    private.unlink()
    finish_alone(hosts)
    assert (cli.main(["attach", "out"]), read_results()) == (0, DONE)


@slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP, signal.SIGKILL])
def test_a_follower_may_end_in_any_way(hosts, capfd, number):
    start(hosts)
    with attached(hosts, "one") as follower:
        wait_until(Path("out/train.log").exists)
        assert cli.main(["attach", "out"]) == 2
        wait_until(lambda: "train.log" in Path("out/.manyhands-detached-files.json").read_text())
        follower.send_signal(number)
        assert follower.wait(30) == (-9 if number == signal.SIGKILL else 130)
    (hosts.homes / "two").touch()
    assert cli.main(["attach", "out"]) == 0
    assert (capfd.readouterr().out, read_results(), list_processes(hosts)) == ("two 0\n", DONE, [])


@pytest.mark.wide
@pytest.mark.parametrize("is_followed", [False, pytest.param(True, marks=slow)])
def test_stop_is_ctrl_c(hosts, is_followed):
    start(hosts)
    with attached(hosts, "one") if is_followed else contextlib.nullcontext() as follower:
        assert cli.main(["stop", "out"]) == 0
        assert follower is None or follower.wait(30) == 130
    assert [read_results()[f"model-{rank}"] for rank in range(2)] == ["interrupted"] * 2
    assert not list_processes(hosts)
    assert cli.main(["attach", "out"]) == 130


@slow
def test_a_failure_meanwhile_is_reported(hosts, capfd):
    start(hosts)
    write_files({hosts.homes / "fail": "", hosts.homes / "one": ""})
    wait_until((hosts.homes / "one-0").exists)
    assert cli.main(["attach", "out"]) == 3
    assert "worker 1 on b" in capfd.readouterr().err
    assert not list_processes(hosts)


@slow
def test_a_killed_worker_is_restarted_by_the_follower(hosts, capfd):
    start(hosts, "kill", imports="if False: import manyhands")
    write_files({hosts.homes / name: "" for name in ("fail", "one", "two")})
    assert cli.main(["attach", "out"]) == 0
    out, err = capfd.readouterr()
    assert out.endswith("one 1\ntwo 1\n")
    assert "restart 1" in err
    assert not list_processes(hosts)


@slow
def test_other_runs_keep_out_and_the_results_outlast_a_reboot(hosts, capfd):
    start(hosts)
    assert cli.main(["run", "--hosts", "a:1", "--out", "out", "job.py"]) == 2
    assert "has a detached run" in capfd.readouterr().err
    finish_alone(hosts)
    write_files({"other.py": "open('second/result', 'w')"})
    assert cli.main(["run", "--hosts", "a:1,b:1", "--out", "second", "other.py"]) == 0
    for token in list_tokens():
        shutil.rmtree(Path(find_socket_dir(), f"mh-agent-{token}"))
    assert cli.main(["attach", "out"]) == 1
    assert "no longer know how the run has ended" in capfd.readouterr().err
    assert (read_results(), list_processes(hosts)) == (DONE, [])


@slow
def test_hosts_that_do_not_answer_keep_their_run(hosts, capfd):
    start(hosts)
    finish_alone(hosts)
    for name in "ab":
        hosts.set_profile(name, "echo 'No route to host' >&2; exit 255")
    assert cli.main(["attach", "out"]) == 1
    assert "there is no route to it" in capfd.readouterr().err
    for name in "ab":
        hosts.set_profile(name, "")
    assert (cli.main(["attach", "out"]), read_results()) == (0, DONE)


NO_ROUTE = "echo 'No route to host' >&2; exit 255"


@pytest.mark.wide
@pytest.mark.parametrize("imports", ["", "if False: import manyhands"])
def test_a_host_that_only_the_command_cannot_reach_goes_on(hosts, imports):
    start(hosts, imports=imports)
    hosts.set_profile("b", NO_ROUTE)
    with attached(hosts, "one") as follower:
        assert "host b cannot be reached" in follower.stderr.readline()
        hosts.set_profile("b", "")
        (hosts.homes / "two").touch()
        assert (follower.wait(60), follower.stdout.read()) == (1, "two 0\n")
    assert (cli.main(["attach", "out"]), read_results()) == (0, DONE)


@pytest.mark.wide
@pytest.mark.parametrize(("command", "name"), [("attach", "a"), ("stop", "b")])
def test_a_host_that_cannot_be_reached_is_not_taken_for_done(hosts, capfd, command, name):
    start(hosts)
    finish_alone(hosts)
    hosts.set_profile(name, NO_ROUTE)
    assert cli.main([command, "out"]) == 1
    assert f"host {name} cannot be reached" in capfd.readouterr().err
    hosts.set_profile(name, "")
    assert (cli.main(["attach", "out"]), read_results()) == (0, DONE)


@slow
def test_one_rebooted_host_is_not_taken_for_done_but_its_files_are_fetched(hosts):
    start(hosts)
    finish_alone(hosts)
    shutil.rmtree(Path(find_socket_dir(), f"mh-agent-{list_tokens()[0]}"))
    assert (cli.main(["attach", "out"]), read_results()) == (1, DONE)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("run --detach --out out job.py", "--detach needs"),
        ("run --detach --hosts a job.py", "--detach needs"),
        ("run --detach --hosts a --out out --grace 0 job.py", "--grace 0 with --detach"),
        ("attach nowhere", "nowhere has no detached run"),
        ("stop job.py", "job.py has no detached run"),
    ],
)
def test_bad_input(hosts, capfd, words, message):
    write_files({"job.py": ""})
    assert cli.main(words.split()) == 2
    assert message in capfd.readouterr().err
    assert os.listdir() == ["job.py"]

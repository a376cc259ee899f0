"""``--hosts`` with a fake ssh and ranks without torch: variables, output, files, failures, signals and clean-up."""

import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from manyhands import cli
from manyhands._internal.host.folder_lock import FolderLock
from manyhands.launch.hosts.attempt import AttemptResult
from manyhands.launch.hosts.channel import CHUNK_B
from manyhands.launch.hosts.checks import WorkerRequest
from manyhands.launch.hosts.events import RankExit
from manyhands.launch.hosts.files import command
from manyhands.launch.hosts.files.contents import ChecksumCache
from manyhands.launch.hosts.files.results import ResultsFolder
from manyhands.launch.hosts.files.versions import LINK, FileVersion, parse_listing
from manyhands.launch.hosts.job import HostJob, InputFiles
from manyhands.launch.hosts.spec import parse_hosts
from manyhands.launch.hosts.supervisor import HostSupervisor
from tests.launch.hashes import compute_hash
from tests.launch.hosts.fake_ssh import FakeHosts, mock_ranks, write_files
from tests.waiting import HANG_GUARD_S, UNREACHABLE_TIMEOUT_S, wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

HEAD = "import json, os, signal, subprocess, sys\nfrom pathlib import Path\n"


@pytest.fixture
def fake(tmp_path, monkeypatch):
    mock_ranks(monkeypatch.setattr)
    return FakeHosts(tmp_path, monkeypatch)


@pytest.fixture
def run(fake, capfd):
    """``run(text, *options)`` runs a script on hosts, and returns the status and both outputs."""

    def run(text, *options, hosts="a:1", arguments=()):
        Path("job.py").write_text(HEAD + text)
        status = cli.main(["run", "--hosts", hosts, *options, "job.py", *arguments])
        return status, *capfd.readouterr()

    return run


def test_ranks_get_torchruns_variables_and_the_users_text(fake, run):
    fake.set_profile("b", "echo Welcome; printf 'no newline'; echo warning >&2")
    text = "'$(touch x)' \"; `y` \\ \n é *"
    names = "RANK WORLD_SIZE LOCAL_RANK LOCAL_WORLD_SIZE GROUP_RANK MANYHANDS_HOST MASTER_ADDR TEXT"
    script = f"print(json.dumps([*map(os.environ.get, {names.split()}), sys.argv[1], os.getcwd()]))"
    status, out, _ = run(script, "--all-output", f"--env=TEXT={text}", hosts="localhost:1,b:2", arguments=[text])
    assert status == 0
    assert sorted(map(json.loads, out.splitlines())) == [
        ["0", "3", "0", "1", "0", "localhost", "127.0.0.1", text, text, os.getcwd()],
        ["1", "3", "0", "2", "1", "b", "127.0.0.1", text, text, str(fake.get_folder("b"))],
        ["2", "3", "1", "2", "1", "b", "127.0.0.1", text, text, str(fake.get_folder("b"))],
    ]
    called = (fake.homes / "arguments").read_text()
    assert called.endswith("--\nb\nexec sh\n")
    assert called.count("exec sh") == 1
    assert "BatchMode=yes" in called
    assert "hostkey" not in called.lower()
    assert "knownhosts" not in called.lower()


@pytest.mark.wide
@pytest.mark.parametrize(("options", "seed"), [((), "0"), (("--env=PYTHONHASHSEED=5",), "5")])
def test_all_hosts_have_one_hash_seed(fake, run, monkeypatch, options, seed):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    fake.set_profile("b", "export PYTHONHASHSEED=9")
    _, out, _ = run("os.write(1, b'%d\\n' % hash('label'))", "--all-output", *options, hosts="localhost:1,b:1")
    assert out.split() == [str(compute_hash(seed))] * 2


@pytest.mark.wide
def test_a_variable_that_the_script_reads_and_a_host_does_not_get_is_named(run, monkeypatch):
    for name in ("RATE", "DEBUG", "SENT", "ASSIGNED"):
        monkeypatch.setenv(name, "secret")
    script = "os.environ['ASSIGNED'] = str([os.getenv('RATE'), 'DEBUG' in os.environ, os.environ['SENT']])\n"
    script += "os.environ.get('HOME'), os.environ.get('NOT_SET_HERE')"
    assert run(script, "--env", "SENT", hosts="localhost:1,b:1")[2].splitlines() == [
        f"manyhands: your code reads {name}, whose value here does not reach b. Add --env {name}"
        for name in ("DEBUG", "RATE")
    ]


def test_output_is_rank_zeros_and_what_only_others_have_to_say(run):
    script = "sys.stdout.write(f'out {RANK}')\nsys.stderr.write('common\\n' + 'own' * RANK)"
    assert run(script, hosts="localhost:1,b:1") == (0, "out 0", "common\n[worker 1 on b] own\n")


def test_the_problems_of_all_hosts_are_reported_together(fake, run):
    fake.set_profile("a", "echo 'Host key verification failed.' >&2; exit 255")
    Path("hosts").write_text("a\nb python='~/no such/python'\n")
    status, out, err = run("", hosts="hosts")
    assert (status, out) == (2, "")
    first, second = err.splitlines()
    assert first.startswith("manyhands: host a: its host key is unknown")
    assert second.startswith("host b: no Python with manyhands")
    assert f"tried: {fake.homes}/b/no such/python" in second


@pytest.mark.wide
def test_login_that_a_busy_sshd_drops_is_repeated(fake, run, monkeypatch):
    monkeypatch.setattr("manyhands.launch.hosts.connection.RETRY_INTERVAL_S", 0.0)
    dropped = "kex_exchange_identification: read: Connection reset by peer"
    fake.set_profile("a", f"if mkdir first 2>/dev/null; then echo '{dropped}' >&2; exit 255; fi")
    assert run("")[0] == 0
    fake.set_profile("a", f"echo '{dropped}' >&2; exit 255")
    assert run("")[0] == 2


@pytest.mark.wide
def test_doctor_shows_hosts_links_and_fixes(fake, capfd):
    fake.set_profile("c", "echo 'c: Permission denied (publickey).' >&2; exit 255")
    assert cli.main(["doctor", "--hosts", "a,b,c", "--json"]) == 1
    shown = json.loads(capfd.readouterr().out)
    assert [host["problem"] is None for host in shown["hosts"]] == [True, True, False]
    assert "ssh-copy-id c" in shown["hosts"][2]["problem"]
    assert [(link["source"], link["target"], link["problem"]) for link in shown["links"]] == [
        ("a", "b", ""),
        ("b", "a", ""),
    ]


@pytest.mark.slow
def test_copies_follow_the_files_here_but_a_hosts_own_file_is_kept(fake, run):
    script = "import helper\nprint(helper.X, sorted(os.listdir('data')), len(Path(sys.argv[1]).read_bytes()))"
    write_files({"helper.py": "X = 1", "data/a": "", "data/b": "", "../far.bin": "x" * 2 * CHUNK_B})

    def run_again():
        return run(script, "--send", "data", arguments=["../far.bin"])

    assert run_again()[:2] == (0, f"1 ['a', 'b'] {2 * CHUNK_B}\n")
    Path("helper.py").write_text("X = 22")
    Path("data/a").unlink()
    assert run_again()[:2] == (0, f"22 ['b'] {2 * CHUNK_B}\n")
    theirs = fake.get_folder("a") / "helper.py"
    theirs.write_text("X = 'edited there'")
    status, out, err = run_again()
    assert (status, out) == (0, f"22 ['b'] {2 * CHUNK_B}\n")
    kept = fake.get_folder("a") / ".manyhands-files/kept"
    assert f"keeps them in {kept}: helper.py" in err
    assert (kept / "helper.py").read_text() == "X = 'edited there'"


@pytest.mark.slow
def test_every_host_sees_a_sent_folder_as_it_is_here(run):
    write_files({"data/v2/a": "", "data/.metadata": ""})
    Path("data/latest").symlink_to("v2")
    Path("data/empty").mkdir()
    script = "print(sorted(f'{at}/{x}' for at, a, b in os.walk('data', followlinks=True) for x in a + b))"
    expected = [f"data/{name}" for name in (".metadata", "empty", "latest", "latest/a", "v2", "v2/a")]
    for _ in range(2):
        assert run(script, "--send", "data", "--all-output", hosts="localhost:1,a:1") == (0, f"{expected}\n" * 2, "")


@pytest.mark.slow
def test_large_data_must_be_on_the_host_or_be_asked_for(run, monkeypatch):
    monkeypatch.setattr("manyhands.launch.hosts.files.start.MAX_DATA_B", 3)
    Path("big").write_text("1234")
    script = "print(sys.argv[1], Path(sys.argv[1]).read_text())"
    status, _, err = run(script, arguments=["big"])
    assert status == 2
    assert "host a: it lacks big" in err
    assert run(script, arguments=[os.path.abspath("big")])[:2] == (0, f"{os.path.abspath('big')} 1234\n")
    assert run(script, "--send", "big", arguments=["big"])[:2] == (0, "big 1234\n")
    assert run(script, arguments=["big"])[:2] == (0, "big 1234\n")


SAVE = """
for step in sys.argv[1:]:
    Path(f"out/checkpoints/step-0000000{step}").mkdir(parents=True)
    Path(f"out/checkpoints/step-0000000{step}/manifest.json").write_text(step)
print(*sorted(name[-1] for name in os.listdir("out/checkpoints")))
"""


def list_steps(out):
    return sorted(path.parent.name[-1] for path in Path(out).glob("checkpoints/*/manifest.json"))


@pytest.mark.slow
def test_checkpoints_and_their_link_come_back_and_go_to_a_new_host(fake, run):
    link = "os.symlink('checkpoints/step-00000001', 'out/best')"
    assert run(SAVE + link, "--out", "out", arguments="123")[:2] == (0, "1 2 3\n")
    assert list_steps("out") == ["1", "2", "3"]
    assert Path("out/best/manifest.json").read_text() == "1"
    assert run(SAVE, "--out", "out", hosts="b:1", arguments="4")[:2] == (0, "1 2 3 4\n")
    assert (fake.get_folder("b") / "out/best/manifest.json").read_text() == "1"
    assert list_steps("out") == ["1", "2", "3", "4"]


@pytest.mark.slow
def test_the_newest_checkpoint_comes_from_whichever_host_has_it(fake, run):
    script = "sys.argv[1:] = str(RANK + 1)\nPath('out/log').write_text(str(RANK))\nPath('other').touch()" + SAVE
    status, _, err = run(script, "--out", "out", hosts="a:1,b:1")
    assert (status, list_steps("out"), Path("out/log").read_text()) == (0, ["1", "2"], "0")
    assert "are now in out/elsewhere: other" in err


@pytest.mark.slow
def test_a_file_that_no_rank_has_changed_does_not_replace_the_users_edit(run):
    write_files({"out/notes.txt": "first"})
    assert run("print(Path('out/notes.txt').read_text())", "--out", "out") == (0, "first\n", "")
    write_files({"out/notes.txt": "edited"})
    assert run("print(Path('out/notes.txt').read_text())", "--out", "out") == (0, "edited\n", "")
    assert Path("out/notes.txt").read_text() == "edited"


@pytest.mark.slow
def test_a_hosts_copy_of_another_run_is_moved_aside(fake, run):
    run(SAVE, "--out", "out", arguments="9")
    write_files({fake.get_folder("a") / "out/checkpoints/step-00000008/manifest.json": "never fetched"})
    shutil.rmtree("out")
    write_files({"out/checkpoints/step-00000002/manifest.json": "2"})
    status, out, err = run(SAVE, "--out", "out")
    assert (status, out) == (0, "2\n")
    moved = fake.get_folder("a") / ".manyhands-files/kept"
    assert list_steps(moved / "out") == ["8"]
    assert str(moved) in err


@pytest.mark.slow
def test_a_folder_that_the_host_shares_is_not_copied_or_locked(run, tmp_path):
    lock = "from manyhands._internal.host.folder_lock import FolderLock\nFolderLock(Path(sys.argv[1]), '').release()"
    out = str(tmp_path / "shared")
    assert run(lock, "--out", out, arguments=[out])[0] == 0


@pytest.mark.slow
def test_two_commands_cannot_share_a_runs_folder(run):
    Path("out").mkdir()
    lock = FolderLock(Path("out"), "the run's")
    status, _, err = run("", "--out", "out")
    lock.release()
    assert status == 2
    assert "out is in use" in err


@pytest.mark.slow
def test_logs_arrive_while_the_ranks_run(run, monkeypatch):
    monkeypatch.setattr(command, "MIRROR_INTERVAL_S", 0.02)
    script = """
log, copy = Path("out/metrics.jsonl"), Path(sys.argv[1], "out/metrics.jsonl")
for text in ("a" * 5000, "a" * 5000 + "b" * 600_000, "c" * 700_000, "shorter"):
    log.write_text(text)
    wait_until(lambda: copy.exists() and copy.read_text() == text)
"""
    assert run(script, "--out", "out", arguments=[os.getcwd()])[0] == 0


class ListingHost:
    """Claims that every file has the content ``x``."""

    name, shares_out = "a", False

    def start_read(self, **_):
        return lambda: b"x"


def test_what_comes_back_stays_in_the_runs_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    out, outside = Path("out"), tmp_path / "outside"
    write_files({outside / "kept": "mine", out / "old": ""})
    (out / "link").symlink_to(outside)
    (out / "file").symlink_to(outside / "kept")
    folder = ResultsFolder(HostJob("run", (), out), ChecksumCache())
    folder.collect_earlier([])
    file = FileVersion(hashlib.sha256(b"x").hexdigest(), 1, 0o4755, 0, "a", 1, {"a": 1})
    inner = ["../outside/new", "link/new", ".lock", "a/../../new", "file", "good/new"]
    listing = dict.fromkeys([*(f"out/{name}" for name in inner), str(outside / "new"), "../new"], file)
    links = {"up": "../outside", "root": str(outside), "round": "link/../old", "best": "good"}
    listing |= {f"out/{name}": file._replace(content=LINK + target) for name, target in links.items()}
    listing |= {"out/link/kept": file._replace(content=""), "out/odd": file._replace(content="../../outside/kept")}
    folder.merge([(ListingHost(), parse_listing(listing))], ["a"], is_final=True)
    assert sorted(os.listdir(out)) == [".run-id", "best", "file", "good", "link", "old"]
    assert (sorted(os.listdir()), os.listdir(outside)) == (["out", "outside"], ["kept"])
    assert (outside / "kept").read_text() == "mine"
    assert (out / "good/new").stat().st_mode & 0o7777 == 0o755


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "status", "cause"),
    [
        ("fail('its own', 2, False)", 2, "on b: its own"),
        ("os._exit(3)", 3, "worker 1 on b exited with status 3"),
        ("os.kill(os.getpid(), 9)", 1, "worker 1 on b was killed by SIGKILL"),
        ("os.kill(os.getppid(), 9)", 1, "host b is lost: its connection has ended"),
    ],
)
def test_the_cause_is_shown_once_and_its_consequences_are_not(run, tmp_path, monkeypatch, ending, status, cause):
    monkeypatch.setattr("manyhands.launch.hosts.attempt.FAILURE_GRACE_S", UNREACHABLE_TIMEOUT_S)
    script = f"""
def fail(message, status, is_secondary):
    notify("failure", message=message, status=status, is_secondary=is_secondary, error_class="")
    Path({str(tmp_path / "failed")!r}).touch()
    sys.exit(status)
if RANK == 0:
    fail("lost rank 1", 1, True)
wait_until(Path({str(tmp_path / "failed")!r}).exists)
{ending}
hang()
"""
    assert run(script, "--max-restarts=0", hosts="localhost:1,b:1") == (status, "", f"manyhands: {cause}\n")


@pytest.mark.slow
def test_a_worker_that_leaves_does_not_let_the_others_wait_to_join(run):
    status, _, err = run("if RANK == 0:\n    notify('progress', joins=1)\n    hang()", hosts="a:1,b:1")
    assert status == 1
    assert "worker 0 calls mh.join(), but worker 1 on b has ended its script" in err


@pytest.mark.slow
def test_a_host_may_go_once_its_ranks_have_finished_and_logs_follow_rank_zero(fake):
    script = """
if RANK == 0:
    with open("out/metrics.jsonl", "a") as log:
        log.write(os.environ["MANYHANDS_HOST"])
    wait_until(Path(sys.argv[1]).exists)
"""
    write_files({"job.py": HEAD + script})
    gone = Path("gone").absolute()
    job = HostJob(
        "run",
        ("job.py", str(gone)),
        Path("out"),
        entry="tests.launch.hosts.fake_ssh",
        inputs=InputFiles({"job.py": Path("job.py")}),
    )
    with HostSupervisor(parse_hosts("a:1,b:1,c:1"), job) as supervisor:
        supervisor.start(WorkerRequest())
        a, b, c = supervisor.hosts

        def observe(event):
            if event == RankExit("b", 1, 0):
                b.close()
            elif event is None and b.loss:
                gone.touch()

        assert supervisor.run_attempt([a, b], observe=observe) == AttemptResult("done", lost=("b",))
        supervisor.fetch_results()
        assert supervisor.run_attempt([c]).outcome == "done"
        supervisor.fetch_results()
    assert Path("out/metrics.jsonl").read_text() == "ac"


@pytest.mark.slow
def test_a_restart_runs_the_code_that_the_command_began_with(fake, capfd):
    write_files({"job.py": "import helper", "helper.py": "import os; os.write(1, b'old\\n')", "settings": "1"})
    files = InputFiles({name: Path(name) for name in os.listdir()})
    job = HostJob("run", ("job.py",), inputs=files, shows_all_output=True, entry="tests.launch.hosts.fake_ssh")
    with HostSupervisor(parse_hosts("localhost:1,b:1,wiped:1"), job) as supervisor:
        supervisor.start(WorkerRequest())
        supervisor.run_attempt(supervisor.hosts)
        Path("helper.py").write_text("print('newer')")
        supervisor.hosts[2].close()
        shutil.rmtree(fake.homes / "wiped")
        supervisor.reconnect(supervisor.specs[2]).result()
        supervisor.run_attempt(supervisor.hosts)
        Path("settings").write_text("2")
        assert "settings has changed since the command began" in supervisor.run_attempt(supervisor.hosts).cause
    assert capfd.readouterr().out.split() == ["old"] * 6


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.fixture
def start(fake):
    """``start(text)`` starts a supervisor's process, whose script prints a line when it is ready."""
    started = []

    def start(text, *options):
        Path("job.py").write_text(HEAD + text)
        words = [sys.executable, "-m", "tests.launch.hosts.fake_ssh", "run", "--hosts", "a:1", *options, "job.py"]
        started.append(subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return started[-1], started[-1].stdout.readline()

    yield start
    for process in started:
        process.kill()
        process.communicate(timeout=HANG_GUARD_S)


#: Starts a daemon, which has neither the rank's session nor a parent, and prints the pids of all processes.
FAMILY = """
daemon = subprocess.check_output("setsid tail -f job.py >/dev/null 2>&1 & echo $!", shell=True)
agent = Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()[1]
print(json.dumps({"daemon": int(daemon), "rank": os.getpid(), "starter": os.getppid(), "agent": int(agent)}))
"""


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["supervisor", "agent", "starter", "rank", "nobody"])
def test_no_process_outlives_the_connection(start, victim):
    process, line = start(FAMILY + ("" if victim == "nobody" else "hang()"), "--max-restarts=0")
    pids = json.loads(line) | {"supervisor": process.pid}
    if victim != "nobody":
        os.kill(pids[victim], signal.SIGKILL)
    assert process.wait(HANG_GUARD_S) == {"supervisor": -9, "nobody": 0}.get(victim, 1)
    wait_until(lambda: not any(map(is_running, pids.values())))


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_lets_the_ranks_save_and_brings_that_back(start, number):
    script = """
def save(number, _):
    Path("out/saved").write_text(str(number))
    sys.exit(0)
signal.signal(signal.SIGINT, save), signal.signal(signal.SIGTERM, save)
print("ready")
hang()
"""
    before = signal.signal(number, signal.SIG_DFL)  # under nohup, the supervisor would inherit that it is ignored
    try:
        process, _ = start(script, "--out", "out")
    finally:
        signal.signal(number, before)
    process.send_signal(number)
    assert process.wait(HANG_GUARD_S) == 130
    assert Path("out/saved").read_text() == ("2" if number == signal.SIGINT else "15")


@pytest.mark.slow
def test_results_come_back_after_ctrl_c_has_ended_the_reader_of_the_output(start, monkeypatch):
    script = """
def save(*_):
    print("saving"), print("saving", file=sys.stderr)
    Path("out/saved").write_bytes(bytes(10**6))
    sys.exit(0)
signal.signal(signal.SIGINT, save)
print("ready")
hang()
"""
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    process, _ = start(script, "--out", "out")
    process.stdout.close()
    process.stderr.close()
    process.send_signal(signal.SIGINT)
    assert process.wait(HANG_GUARD_S) == 130
    assert Path("out/saved").stat().st_size == 10**6


@pytest.mark.slow
def test_a_second_signal_ends_ranks_that_ignore_the_first(start):
    process, line = start("signal.signal(signal.SIGINT, lambda *_: print('ignored'))\n" + FAMILY + "hang()")
    process.send_signal(signal.SIGINT)
    assert process.stdout.readline() == "ignored\n"
    wait_until(lambda: process.send_signal(signal.SIGINT) or not is_running(json.loads(line)["rank"]))
    assert process.wait(HANG_GUARD_S) in (130, -signal.SIGINT)  # yet another may come while Python exits
    wait_until(lambda: not any(map(is_running, json.loads(line).values())))


@pytest.mark.slow
def test_rank_zero_has_a_terminal_if_the_user_has_one(fake):
    Path("job.py").write_text("import os\nprint(os.isatty(1), os.isatty(2))")
    terminal, stdout = os.openpty()
    words = [sys.executable, "-m", "tests.launch.hosts.fake_ssh", "run", "--hosts", "localhost:1", "job.py"]
    subprocess.run(words, stdout=stdout, stderr=subprocess.PIPE, check=True, timeout=HANG_GUARD_S)
    assert os.read(terminal, 100) == b"True False\r\n"
    os.close(terminal)
    os.close(stdout)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("ending", "options", "attempts"),
    [("sys.exit(3)", [], "0"), ("sys.exit(3)", ["--max_restarts=1"], "01"), ("os.kill(os.getpid(), 9)", [], "0123")],
)
def test_a_script_for_torchrun_restarts_as_often_as_it_may(run, ending, options, attempts):
    status, out, _ = run(f"print(os.environ['TORCHELASTIC_RESTART_COUNT']); {ending}", *options)
    assert (bool(status), out.split()) == (True, list(attempts))

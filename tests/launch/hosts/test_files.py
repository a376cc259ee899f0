"""A run on hosts reads and leaves the files that it would on one machine. Ranks only write files."""

import contextlib
import hashlib
import json
import os
import random
import shutil
import sys
import textwrap
from pathlib import Path

import pytest

from manyhands import cli
from manyhands.errors import BadInput
from manyhands.launch.hosts.channel import CHUNK_B
from manyhands.launch.hosts.checks import WorkerRequest
from manyhands.launch.hosts.connection import HostConnection
from manyhands.launch.hosts.files import command, contents
from manyhands.launch.hosts.files.barrier import AGENT_VARIABLE, SECRET_B, AgentLink
from manyhands.launch.hosts.job import HostJob, InputFiles
from manyhands.launch.hosts.spec import parse_hosts
from manyhands.launch.hosts.supervisor import HostSupervisor
from tests.launch.hosts.fake_ssh import FakeHosts, mock_ranks, write_files
from tests.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
slow = pytest.mark.slow

SCRIPT = """
import os, shutil
from pathlib import Path
def add(name, text):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    with open(name, "a") as file:
        file.write(text)
def read(name):
    return Path(name).read_text() if os.path.isfile(name) else None
exec(os.environ["CODE"])
"""
LARGE = "x" * 2 * CHUNK_B


class Command:
    """One command, whose attempts run the code that they are given."""

    def __init__(self, supervisor):
        self.supervisor = supervisor

    def __getitem__(self, name):
        return next(host for host in self.supervisor.hosts if host.name == name)

    def attempt(self, code="", on=None):
        hosts = [self[name] for name in on] if on else self.supervisor.hosts
        variables = {"CODE": textwrap.dedent(code), "HERE": os.getcwd()}
        assert self.supervisor.run_attempt(hosts, variables=variables).outcome == "done"
        return self

    def reconnect(self, name):
        self.supervisor.reconnect(next(spec for spec in self.supervisor.specs if spec.name == name)).result()

    def wait_for_second_copy(self, holder, name, text):
        """Wait until ``holder`` has this version of another host's file."""
        content = hashlib.sha256(text.encode()).hexdigest()
        wait_until(lambda: any(content in x.get(name, ()) for x in self[holder].call("list_results", hosts=[])[1:]))

    def finish(self):
        self.supervisor.fetch_results()
        return read_folder(self.supervisor.job.out or "out")


def read_folder(folder):
    paths = (path for path in Path(folder).rglob("*") if path.name not in (".run-id", ".lock") and path.is_file())
    return {str(path.relative_to(folder)): path.read_text() for path in paths}


@pytest.fixture
def fake(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "MIRROR_INTERVAL_S", 1000)
    return FakeHosts(tmp_path, monkeypatch)


@pytest.fixture
def start(fake):
    """Ends the previous command, as a kill would unless it has finished, and starts another."""

    def start(hosts="a:1,b:1", *, send=(), out="out", beside=False, **options):
        if not beside:
            stack.close()
        inputs = InputFiles({name: Path(name) for name in ("job.py", *send)})
        job = HostJob(
            "run", ("job.py",), out and Path(out), entry="tests.launch.hosts.fake_ssh", inputs=inputs, **options
        )
        supervisor = stack.enter_context(HostSupervisor(parse_hosts(hosts), job))
        supervisor.start(WorkerRequest())
        return Command(supervisor)

    write_files({"job.py": SCRIPT})
    with contextlib.ExitStack() as stack:
        start.end = stack.close
        yield start


def name_manifest(folder, step):
    return f"{folder}checkpoints/step-{step:08}/manifest.json"


@pytest.mark.covering
@pytest.mark.parametrize("hosts", ["a:2,b:1", "localhost:1,b:2", "a:2,localhost:1"])
def test_after_a_barrier_all_see_what_any_has_written_and_it_comes_back(start, caplog, hosts):
    write_files({"out/old": "1", "out/turns/a": ""})
    code = f"""
        assert read("out/old") == "1"
        barrier()
        if RANK == 2:
            os.remove("out/old"), os.mkdir("out/empty"), shutil.rmtree("out/turns"), add("out/turns", "file")
        barrier()
        assert (read("out/old"), read("out/turns")) == (None, "file")
        Path(f"out/empty/.{{RANK}}").write_text("x" * {len(LARGE)} + str(RANK))
        for turn in range(3):
            RANK == turn and add("out/log.csv", str(RANK))
            assert barrier() == []
        assert [read(f"out/empty/.{{rank}}")[-1] for rank in range(3)] == list(read("out/log.csv"))
    """
    expected = {f"empty/.{rank}": f"{LARGE}{rank}" for rank in range(3)} | {"log.csv": "012", "turns": "file"}
    assert (start(hosts).attempt(code).finish(), caplog.messages) == (expected, [])


def test_of_rival_versions_the_first_hosts_gets_the_name_and_the_other_is_kept(start, caplog):
    code = """
        add("out/same", "both"), add("out/early", str(RANK)), add("out/a.log", str(RANK))
        notes = " ".join(barrier())
        assert "out/early.from-b" in notes and "several hosts write out/a.log" in notes
        assert read("out/early") == "0"
        add("out/late", str(RANK)), add("out/a.log", str(RANK))
    """
    rivals = {"early": "0", "early.from-b": "1", "late": "0", "late.from-b": "1", "a.log": "00", "a.log.from-b": "11"}
    assert start().attempt(code).finish() == {"same": "both", **rivals}
    assert caplog.messages[0].endswith("are kept as out/a.log.from-b, out/late.from-b")


@pytest.mark.wide
def test_files_outside_come_back_below_out_and_the_next_run_does_not_see_them(start, caplog):
    write_files({"model.pt": "mine"})
    code = """
        assert (read("model.pt"), read("cache/x")) == ("mine", None)
        barrier()
        RANK or (add("model.pt", "{}"), add("cache/x", "same"))
        barrier()
        assert read("cache/x") == "same"
    """
    start(send=["model.pt"]).attempt(code.format(1)).finish()
    assert caplog.messages == [
        "the script wrote outside --out; these files are now in out/elsewhere: model.pt, cache/x"
    ]
    start(send=["model.pt"]).attempt(code.format(2)).finish()
    assert read_folder("out/elsewhere") == {"model.pt": "mine2", "model.pt.earlier": "mine1", "cache/x": "same"}
    assert (Path("model.pt").read_text(), Path("cache").exists()) == ("mine", False)


@slow
def test_without_out_files_are_kept_on_their_host_and_checkpoints_stay_in_place(fake, start, caplog):
    saved = name_manifest("ckpt/", 5)
    start("a:1", out=None).attempt(f"add('model.pt', 'only copy'), add('{saved}', '5')").finish()
    assert f"the script wrote model.pt, {saved} in a:{fake.get_folder('a')}" in caplog.text
    start("a:1", out=None).attempt(f"assert (read('model.pt'), read('{saved}')) == (None, '5')")
    assert read_folder(fake.get_folder("a") / ".manyhands-files/kept") == {"model.pt": "only copy"}
    assert "still has checkpoints of an earlier command in ckpt/checkpoints" in caplog.text


@slow
def test_an_earlier_input_stays_only_if_it_is_still_the_same_everywhere(start, caplog):
    write_files(dict.fromkeys(["same", "edited", "gone/file"], "1"))
    start(send=["same", "edited", "gone/file"])
    write_files({"edited": "2"})
    shutil.rmtree("gone")
    start().attempt("assert (read('same'), read('edited'), os.path.exists('gone')) == ('1', None, False)")
    assert "host a no longer has its earlier copy of edited" in caplog.text
    start("a:1,c:1").attempt("assert read('same') is None")


@slow
def test_a_file_that_the_script_names_and_hosts_lack_is_named_beforehand(fake, monkeypatch, capfd):
    mock_ranks(monkeypatch.setattr)
    write_files({"job.py": "'last.pt', './data/', 'runs', 'runs/a/x', 'sent', 'missing'", "runs/a/x": ""})
    write_files(dict.fromkeys(["last.pt", "data/x", "sent", "unnamed"], ""))
    assert cli.main(["run", "--hosts", "a:1", "--out", "runs/a", "--send", "sent", "job.py"]) == 0
    assert "your script names data, last.pt, which hosts do not get" in capfd.readouterr().err


@slow
def test_unchanged_data_is_neither_read_nor_sent_again_even_under_another_name(start, monkeypatch):
    monkeypatch.setattr(contents, "_TICK_NS", -1)
    write_files({"data": LARGE})
    start(send=["data"])
    kinds, request = [], HostConnection.request
    monkeypatch.setattr(HostConnection, "request", lambda x, kind, **v: kinds.append(kind) or request(x, kind, **v))
    with monkeypatch.context() as patch:
        patch.setattr(contents, "hash_beginning", None)
        start(send=["data"])
    os.rename("data", "renamed")
    start(send=["renamed"])
    start(send=["renamed"], out="other", beside=True).attempt(f"assert len(read('renamed')) == {len(LARGE)}")
    assert "add_chunk" not in kinds


@slow
def test_commands_at_the_same_time_have_their_own_snapshots(start):
    write_files({"settings": "1"})
    first = start(send=["settings"])
    write_files({"settings": "2"})
    start(send=["settings"], out="other", beside=True).attempt("assert read('settings') == '2'")
    first.attempt("assert read('settings') == '1'")


@pytest.mark.wide
def test_a_second_host_continues_the_files_of_a_lost_one_and_gives_them_back(start, caplog):
    write_files({"out/marker": ""})
    run = start().attempt(f"RANK or (os.remove('out/marker'), add('out/last.pt', 'x' * {len(LARGE)}))")
    run.wait_for_second_copy("b", "out/last.pt", LARGE)
    run["a"].close()
    run.attempt("assert read('out/marker') is None\nadd('out/last.pt', 'b')")
    run.reconnect("a")
    assert run.attempt("RANK or add('out/last.pt', 'a')").finish() == {"last.pt": LARGE + "ba"}
    assert caplog.messages == []


@slow
def test_a_half_written_file_replaces_no_second_copy(fake, start):
    run = start().attempt("RANK or add('out/last.pt', 'whole')")
    run.wait_for_second_copy("b", "out/last.pt", "whole")
    code = f"""
        if RANK == 0:
            with open("out/last.pt", "w") as file:
                print("half", file=file, flush=True)
                add("out/later", "later")
                list_copies = lambda: list(map(read, Path("{fake.homes}/b").rglob("backups/*/" + "?" * 64)))
                wait_until(lambda: "later" in list_copies())
                assert "half\\n" not in list_copies()
    """
    run.attempt(code)


@slow
@pytest.mark.parametrize("last", ["ab", "b"])
def test_a_returning_host_brings_its_files_but_replaces_no_newer_one(start, caplog, last):
    run = start().attempt("add('out/best.pt', 'a'), add('out/first.pt', 'a')", on="a")
    run["a"].close()
    run.attempt("add('out/best.pt', 'b')")
    run.reconnect("a")
    assert run.attempt(on=last).finish() == {"best.pt": "b", "first.pt": "a", "best.pt.from-a": "a"}
    assert caplog.messages == ["some files have several versions; the others are kept as out/best.pt.from-a"]


@slow
def test_a_lost_host_that_may_hold_files_is_named(fake, start, caplog):
    run = start().attempt("add('out/best.pt', 'a')", on="a")
    run["a"].close()
    assert run.attempt().finish() == {}
    assert caplog.messages == [f"files that never arrived here may remain in a:{fake.get_folder('a')}/out"]


@slow
def test_a_host_that_was_left_out_adds_only_checkpoints_that_are_further(start):
    last, best, pruned = name_manifest("", 9), name_manifest("best/", 5), name_manifest("", 5)
    run = start().attempt(f"add('out/{best}', 'b'), add('out/{pruned}', 'b')", on="b")
    assert run.attempt(f"add('out/{last}', 'a')", on="a").finish() == {last: "a", best: "b"}


@slow
@pytest.mark.parametrize("is_named", [False, True])
def test_hosts_may_share_a_disk(fake, start, caplog, is_named):
    write_files({"out/log.csv": "0", "hosts": "a:1 folder=work\nb:1 folder=work"})
    (fake.homes / "a").mkdir()
    (fake.homes / "b").symlink_to("a")
    code = "for turn in range(2):\n    RANK == turn and add('out/log.csv', str(RANK + 1))\n    barrier()"
    for expected in ("012", "01212"):
        assert start("hosts" if is_named else "a:1,b:1").attempt(code).finish() == {"log.csv": expected}
    assert caplog.messages == []


@slow
def test_a_folder_that_the_user_names_keeps_its_own_files(fake, start):
    folder = fake.homes / "a/work"
    write_files({"hosts": "a:1 folder=work", "sent": "1", "both": "1", folder / "both": "1", folder / "theirs": "1"})
    start("hosts", send=["sent", "both"]).attempt("add('new', '1')").finish()
    os.remove("sent"), os.remove("both")
    start("hosts").attempt("assert [*map(read, ['sent', 'both', 'theirs', 'new'])] == [None, '1', '1', '1']")
    write_files({"theirs": "2"})
    with pytest.raises(BadInput, match="theirs differs from the file here"):
        start("hosts", send=["theirs"])


@slow
@pytest.mark.parametrize("hosts", ["a:1", "b:1,a:1", "b:1"])
def test_the_next_command_continues_what_a_killed_one_has_left(start, caplog, hosts):
    write_files({"out/last": "1"})
    start().attempt("RANK or add('out/last', '2')").wait_for_second_copy("b", "out/last", "12")
    assert start(hosts).attempt("RANK or add('out/last', '3')").finish() == {"last": "123"}
    assert caplog.messages == ["an earlier command left files on the hosts, which are here now: out/last"]


@slow
@pytest.mark.parametrize("are_records_damaged", [False, True])
def test_both_versions_are_kept_if_both_have_changed_between_commands(fake, start, are_records_damaged):
    write_files({"out/last": "1"})
    start("a:1").attempt("add('out/last', 'a')")
    start.end()
    records = fake.get_folder("a") / ".manyhands-files/records.json"
    write_files({"out/last": "12"} | ({records: "[1]"} if are_records_damaged else {}))
    assert start("a:1").attempt("add('out/last', '3')").finish() == {"last": "123", "last.from-a": "1a"}


@slow
def test_resuming_without_a_folder_here_takes_that_of_the_hosts(start):
    start("a:1").attempt("add('out/last', '1')").finish()
    shutil.rmtree("out")
    start("b:1,a:1", resumes=True).attempt("assert read('out/last') == '1'")


def test_an_edit_here_during_the_run_is_kept_and_does_not_enter_it(start, monkeypatch):
    monkeypatch.setattr(command, "MIRROR_INTERVAL_S", 0.02)
    write_files({"out/notes": "1"})
    run = start("a:1").attempt("add('out/last', '1'), wait_until(lambda: read(os.environ['HERE'] + '/out/last'))")
    write_files({"out/last": "mine", "out/notes": "mine"})
    run.attempt("add('out/last', '2'), os.remove('out/notes')")
    assert run.finish() == {"last": "mine", "last.from-a": "12", "notes": "mine"}


@slow
def test_a_wiped_host_removes_nothing_here(fake, start):
    write_files({"out/precious": "1"})
    run = start().attempt()
    run["a"].close()
    shutil.rmtree(fake.get_folder("a") / "out")
    run.reconnect("a")
    assert run.attempt("assert read('out/precious')").finish() == {"precious": "1"}


@slow
def test_links_times_and_modes_travel_both_ways(start):
    write_files({"out/1": "1"})
    os.utime("out/1", (5, 5))
    os.symlink("1", "out/last")
    code = """
        assert (read("out/last"), os.path.getmtime("out/1")) == ("1", 5)
        add("out/2", "2"), os.utime("out/2", (7, 7)), os.chmod("out/2", 0o750)
        os.remove("out/last"), os.symlink(os.path.abspath("out/2"), "out/last")
    """
    start("a:1").attempt(code).finish()
    assert (os.readlink("out/last"), os.path.getmtime("out/2"), os.stat("out/2").st_mode & 0o777) == ("2", 7, 0o750)


@slow
def test_an_agent_gives_only_written_files_and_only_for_the_secret(start):
    run = start().attempt("add('out/written', '1'), barrier()")
    address, port, secret = json.loads(run["a"].variables[AGENT_VARIABLE])
    with contextlib.closing(AgentLink(address, port, secret)) as link:
        for name, data in {"out/written": b"1", "job.py": b"", os.path.abspath("job.py"): b""}.items():
            assert link.start_read(name=name, content="0" * 64, offset=0, size_B=9)() == data
    with contextlib.closing(AgentLink(address, port, "0" * SECRET_B)) as link, pytest.raises(ConnectionError):
        link.call("offer", hosts=[])


#: Ranks take turns. What each writes depends on all that it can read.
TURNS = """
import zlib
for turn, (action, name, other) in enumerate(ACTIONS):
    if turn % SIZE == RANK:
        paths = [path for folder in ("out", "data") for path in Path(folder).rglob("*") if path.is_file()]
        seen = sorted((str(path), read(path)) for path in paths if path.name not in (".run-id", ".lock"))
        if action in ("write", "remove"):
            Path(name).unlink(missing_ok=True)
        if action in ("write", "append"):
            add(name, f"{zlib.crc32(repr(seen).encode())}\\n")
        if action == "rename" and read(name):
            add(other, ""), os.replace(name, other)
    assert not barrier()
"""
OUTPUTS = ["out/last.pt", "out/log.csv", "out/.hidden", "out/deep/er/best.pt", "out/é b"]


@slow
@pytest.mark.parametrize(
    ("seed", "events"), [(0, 12), *(pytest.param(seed, 40, marks=pytest.mark.extra) for seed in range(6))]
)
def test_any_history_leaves_the_files_of_local_runs_alone(fake, start, monkeypatch, tmp_path, seed, events):
    monkeypatch.setattr(command, "MIRROR_INTERVAL_S", 0.05)
    draw, project, twin = random.Random(seed), Path.cwd(), tmp_path / "twin"
    twin.mkdir()

    def run_here(folder, code):
        with contextlib.chdir(folder):
            monkeypatch.setenv("CODE", code)
            exec(SCRIPT, {"RANK": 0, "SIZE": 1, "barrier": list})

    for step in range(events):
        event = draw.choice(
            ["edit", "edit", "delete", "clear", "wipe", "local", "remote", "remote", "remote", "killed"]
        )
        name, hosts = draw.choice([*OUTPUTS, "data/a", "data/b"]), draw.sample(["a", "b", "c", "localhost"], 2)
        kinds = ["write", "append"] + ["remove", "rename"] * (event != "killed")
        code = f"ACTIONS = {[(draw.choice(kinds), *draw.sample(OUTPUTS, 2)) for _ in range(4)]}\n{TURNS}"
        for folder in (project, twin):
            if event in ("edit", "killed"):
                write_files({folder / (name if event == "edit" else "out/notes"): f"edit {step % 3}"})
            if event == "delete":
                (folder / name).unlink(missing_ok=True)
            elif event == "clear":
                shutil.rmtree(folder / "out", ignore_errors=True)
            elif event == "wipe":
                shutil.rmtree(fake.homes / hosts[0], ignore_errors=True)
            elif event == "local" or (folder == twin and event != "edit"):
                run_here(folder, code)
            elif event != "edit":
                hosts, data = ",".join(f"{host}:1" for host in hosts), list(map(str, Path().glob("data/*")))
                run = start(hosts, send=data).attempt(f"SIZE = 2\n{code}")
                (start(hosts, send=data).attempt() if event == "killed" else run).finish()
                start.end()
        assert read_folder(project / "out") == read_folder(twin / "out"), (step, event)
    assert not list(fake.homes.rglob("kept"))

"""The run's folder stays complete and current when rank 0 moves between hosts. Ranks only write files."""

import contextlib
import json
import sys
from pathlib import Path

import pytest

from manyhands.launch.hosts import results
from manyhands.launch.hosts.channel import CHUNK_B
from manyhands.launch.hosts.checks import WorkerRequest
from manyhands.launch.hosts.job import HostJob, InputFiles
from manyhands.launch.hosts.spec import parse_hosts
from manyhands.launch.hosts.supervisor import HostSupervisor
from tests.hosts.fake_ssh import FakeHosts, write_files

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

#: Rank 0 appends texts to files in ``out``, or removes them, and may wait until the supervisor has a copy.
SCRIPT = """
import json, os
from pathlib import Path
for name, text in json.loads(os.environ["TEXTS"]).items() if RANK == 0 else ():
    path, copy = Path("out", name), Path(os.environ["COPY"], name)
    path.parent.mkdir(parents=True, exist_ok=True)
    if text is None:
        path.unlink()
        continue
    with path.open("a") as file:
        file.write(text * (SIZE if name.endswith(".pt") else 1))
    if os.environ["COPY"]:
        wait_until(lambda: copy.exists() and copy.read_text() == path.read_text())
""".replace("SIZE", str(CHUNK_B))


class MovingRun:
    """Runs attempts of `SCRIPT` on chosen hosts. Nothing is mirrored during an attempt unless it asks for that."""

    def __init__(self, supervisor, fake, monkeypatch):
        self.supervisor, self.fake, self.monkeypatch = supervisor, fake, monkeypatch

    def get_host(self, name):
        return next(host for host in self.supervisor.hosts if host.name == name)

    def attempt(self, names, texts, *, is_mirrored=False):
        self.monkeypatch.setattr(results, "MIRROR_INTERVAL_S", 0.02 if is_mirrored else 1000)
        variables = {"TEXTS": json.dumps(texts), "COPY": str(Path("out").absolute()) if is_mirrored else ""}
        assert self.supervisor.run_attempt(list(map(self.get_host, names)), variables=variables).outcome == "done"

    def lose(self, name):
        self.get_host(name).close()

    def reconnect(self, name):
        self.supervisor.reconnect(next(spec for spec in self.supervisor.specs if spec.name == name)).result()

    def finish(self):
        self.supervisor.fetch_results()
        return read_folder(Path("out"))


def read_folder(out):
    texts = {str(path.relative_to(out)): path.read_text() for path in out.rglob("[!.]*") if path.is_file()}
    return {name: text[::CHUNK_B] if ".pt" in name else text for name, text in texts.items()}


@pytest.fixture
def fake(tmp_path, monkeypatch):
    return FakeHosts(tmp_path, monkeypatch)


@pytest.fixture
def start(fake, monkeypatch):
    def start(hosts="a:1,b:1"):
        stack.close()  # the previous command
        write_files({"job.py": SCRIPT})
        inputs = InputFiles({"job.py": Path("job.py")})
        job = HostJob("run", ("job.py",), Path("out"), entry="tests.hosts.fake_ssh", inputs=inputs)
        supervisor = stack.enter_context(HostSupervisor(parse_hosts(hosts), job))
        supervisor.start(WorkerRequest())
        return MovingRun(supervisor, fake, monkeypatch)

    with contextlib.ExitStack() as stack:
        yield start


def name_manifest(folder, step):
    return f"{folder}checkpoints/step-{step:08}/manifest.json"


def test_each_checkpoint_folder_comes_from_the_host_with_its_newest_step(fake, start):
    run = start()
    run.attempt("ab", {name_manifest("", 9): "last", name_manifest("best/", 2): "stale"})
    write_files({fake.get_folder("b") / "out" / name_manifest(*at): "b" for at in [("", 9), ("best/", 5)]})
    found = run.finish()
    assert (found[name_manifest("", 9)], found.get(name_manifest("best/", 5))) == ("last", "b")


def test_each_checkpoint_folder_that_is_newer_here_goes_to_the_first_host(fake, start):
    here = {name_manifest("", 9): "last", name_manifest("best/", 5): "best"}
    write_files({Path("out", name): text for name, text in here.items()})
    write_files({fake.get_folder("a") / "out" / name_manifest("", 9): "last"})
    start()
    assert read_folder(fake.get_folder("a") / "out") == here


def test_files_of_the_script_follow_rank_zero_there_and_back(start, caplog):
    run = start()
    run.attempt("ab", {"log.csv": "1"}, is_mirrored=True)
    run.lose("a")
    run.attempt("b", {"log.csv": "2", "best.pt": "b"})
    run.reconnect("a")
    run.attempt("ab", {"log.csv": "3"})
    assert run.finish() == {"log.csv": "123", "best.pt": "b"}
    assert caplog.messages == []


@pytest.mark.parametrize("last", ["ab", "b"])
def test_returning_host_brings_its_files_but_replaces_no_newer_one(start, caplog, last):
    run = start()
    run.attempt("ab", {"best.pt": "a", "first.pt": "a"})
    run.lose("a")
    run.attempt("b", {"best.pt": "b"})
    run.reconnect("a")
    run.attempt(last, {})
    assert run.finish() == {"best.pt": "b", "first.pt": "a", "best.pt.from-a": "a"}
    assert caplog.messages == ["host a had other versions of some files, which are kept as out/best.pt.from-a"]


def test_new_first_host_keeps_what_its_own_ranks_have_written(fake, start, caplog):
    run = start()
    run.attempt("ab", {"epoch.json": "1"}, is_mirrored=True)
    write_files({fake.get_folder("b") / "out/epoch.json": "2"})  # a script that saves on every host
    run.lose("a")
    run.attempt("b", {})
    assert read_folder(fake.get_folder("b") / "out") == run.finish() == {"epoch.json": "2"}


def test_lost_host_that_may_hold_files_is_named_once(fake, start, caplog):
    run = start()
    run.attempt("ab", {"best.pt": "a"})
    run.lose("a")
    run.attempt("b", {})
    run.attempt("b", {})
    assert run.finish() == {}
    assert caplog.messages == [f"files that never arrived here may remain in a:{fake.get_folder('a')}/out"]


def test_lost_host_with_the_newest_checkpoint_of_a_folder_is_named(fake, start, caplog):
    run = start()
    run.attempt("b", {name_manifest("best/", 5): "b"})
    run.attempt("ab", {})
    run.lose("b")
    run.finish()
    assert caplog.messages == [f"files that never arrived here may remain in b:{fake.get_folder('b')}/out"]


def test_hosts_that_share_a_disk_keep_their_newer_files(fake, start, caplog):
    (fake.homes / "a").mkdir()
    (fake.homes / "b").symlink_to("a")
    run = start()
    run.attempt("ab", {"log.csv": "1"}, is_mirrored=True)
    run.attempt("ab", {"log.csv": "2"})
    run.lose("a")
    run.attempt("b", {"log.csv": "3"})
    assert run.finish() == {"log.csv": "123"}
    assert caplog.messages == []


def test_removed_files_and_checkpoints_of_a_trainer_are_not_sent(fake, start):
    run = start()
    run.attempt("ab", {"marker": "1", "checkpoint-5/config.json": "1", "kept": "1"}, is_mirrored=True)
    run.attempt("ab", {"marker": None})
    run.attempt("b", {})
    assert read_folder(fake.get_folder("b") / "out") == {"kept": "1"}


@pytest.mark.parametrize(("mirrored", "copied"), [("1", "12"), ("12", "1")])
def test_new_first_host_continues_the_longer_log(fake, start, caplog, mirrored, copied):
    run = start()
    run.attempt("ab", {"metrics.jsonl": mirrored}, is_mirrored=True)
    write_files({fake.get_folder("b") / "out/metrics.jsonl": copied})  # as `worker.save` does
    run.lose("a")
    run.attempt("b", {"metrics.jsonl": "3"})
    assert run.finish() == {"metrics.jsonl": "123"}


def test_results_come_back_after_ctrl_c_during_a_move(start, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    run = start()
    run.attempt("ab", {name_manifest("", 9): "last"})
    monkeypatch.setattr(run.get_host("b"), "send_files", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run.attempt("b", {})
    assert run.finish() == {name_manifest("", 9): "last"}


@pytest.mark.parametrize("name", ["last", "train.log", "checkpoint-5/state", name_manifest("", 9)])
def test_the_next_command_continues_a_file_that_has_changed_here(start, caplog, name):
    run = start("a:1")
    run.attempt("a", {name: "1"})
    run.finish()
    Path("out", name).write_text("12")
    run = start("a:1")
    run.attempt("a", {name: "3"})
    assert run.finish() == {name: "123"}
    assert caplog.messages == []


def test_commands_on_alternating_hosts_continue_each_other(start, caplog):
    for host in "aba":
        run = start(f"{host}:1")
        run.attempt(host, {"last.pt": host})
        found = run.finish()
    assert (found, caplog.messages) == ({"last.pt": "aba"}, [])


@pytest.mark.parametrize("hosts", ["a:1", "b:1,a:1"])
def test_the_next_command_continues_a_file_that_a_killed_one_has_left_on_a_host(start, caplog, hosts):
    write_files({"out/last": "1"})
    start("a:1").attempt("a", {"last": "2"})
    write_files({Path("out", name_manifest("", 9)): "newer here"})
    run = start(hosts)
    run.attempt(hosts[0], {"last": "3"})
    assert (run.finish()["last"], caplog.messages) == ("123", [])


@pytest.mark.parametrize("is_record_damaged", [False, True])
def test_both_versions_are_kept_if_both_have_changed_between_commands(start, is_record_damaged):
    write_files({"out/last": "1"})
    start("a:1").attempt("a", {"last": "a"})
    write_files({"out/last": "12"} | ({Path("out", results.RECORDS_FILE): "[1]"} if is_record_damaged else {}))
    run = start("a:1")
    run.attempt("a", {"last": "3"})
    assert run.finish() == {"last": "123", "last.from-a": "1a"}


def test_a_file_that_is_written_here_during_the_run_is_kept(start, caplog):
    run = start("a:1")
    run.attempt("a", {"last": "1"}, is_mirrored=True)
    write_files({"out/last": "mine"})
    run.attempt("a", {"last": "2"})
    assert run.finish() == {"last": "mine", "last.from-a": "12"}
    assert caplog.messages == ["host a had other versions of some files, which are kept as out/last.from-a"]


def test_a_new_first_host_does_not_replace_the_users_file(fake, start):
    run = start()
    run.attempt("ab", {})
    write_files({"out/last": "mine", fake.get_folder("b") / "out/last": "b"})
    run.attempt("b", {})
    assert run.finish() == {"last": "mine", "last.from-b": "b"}


def test_a_link_follows_the_side_that_has_moved_it(fake, start):
    here, there = Path("out/last"), fake.get_folder("a") / "out/last"
    write_files({f"out/{epoch}": epoch for epoch in "123"})
    for link, epoch in [(there, "1"), (there, "2"), (here, "3")]:
        run = start("a:1")
        run.attempt("a", {})
        link.unlink(missing_ok=True)
        link.symlink_to(epoch)
        assert run.finish()["last"] == epoch
    start("a:1")
    assert there.read_text() == "3"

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
    def start():
        write_files({"job.py": SCRIPT})
        inputs = InputFiles({"job.py": Path("job.py")})
        job = HostJob("run", ("job.py",), Path("out"), entry="tests.hosts.fake_ssh", inputs=inputs)
        supervisor = stack.enter_context(HostSupervisor(parse_hosts("a:1,b:1"), job))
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

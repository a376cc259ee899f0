"""A trial sees and leaves the files that it would in a copy of the project, and changes none of the user's."""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from manyhands.launch.script.record import StartRecord
from manyhands.scripts.workspace import copies, overlay, places, snapshot
from manyhands.scripts.workspace.plan import Workspace, WorkspacePlan
from manyhands.scripts.workspace.written import collect_files
from tests.launch.hosts.fake_ssh import write_files
from tests.scripts.sweep.project import finish, read_tree

FILES = {"model.pt": "old", "log": "1", "data/a/b/x": "x", "data/a/y": "y", "runs/last": "r", "../beside/z": "z"}
HEAD = "import glob, gzip, os, pickle, shutil, sqlite3, subprocess, tempfile\nfrom pathlib import Path\n"
TAIL = "\nprint(sorted((str(x), x.read_bytes()) for x in Path('..').rglob('*') if x.is_file()))"
USES = [
    "open('model.pt', 'w').write('new'); open('log', 'a').write('2'); open(b'data/a/y', 'r+').write('Y')",
    "Path('data/a/b/x').resolve().write_text('X'); Path('../beside/z').resolve().write_text('Z')",
    "os.write(os.open('log', os.O_WRONLY | os.O_APPEND), b'2'); os.truncate('model.pt', 1)",
    "os.rename('model.pt', 'runs/last'); os.replace('data/a', 'moved'); open('moved/b/x', 'a').write('2')",
    "os.remove('data/a/b/x'); os.rmdir('data/a/b'); shutil.rmtree('runs'); shutil.rmtree('../beside')",
    "os.chdir('data/a'); open('y', 'w').write('Y'); os.chdir('../..')",
    "os.symlink('data/a/y', 'own'); open('own', 'w').write('Y'); os.link('log', 'hard'); open('hard', 'a').write('2')",
    "shutil.copytree('data', 'runs/copy'); shutil.copy2('log', 'model.pt'); shutil.move('log', 'runs')",
    "os.makedirs('runs', exist_ok=True); subprocess.run('echo 1 > runs/new', shell=True)",
    "f = tempfile.NamedTemporaryFile(dir='runs', delete=False); os.replace(f.name, 'runs/last')",
    "sqlite3.connect('runs/db').execute('create table t(a)'); gzip.GzipFile('model.pt', 'w', mtime=0).close()",
    "print(sorted(x for _, _, names in os.walk('.') for x in names), sorted(glob.glob('**', recursive=True)))",
    "pickle.loads(pickle.dumps(open))('log', 'w').write('3')",
]


@pytest.mark.parametrize("view", ["overlay", "linked", "copied"])
@pytest.mark.parametrize("use", USES, ids=range(len(USES)))
def test_script_cannot_tell_its_workspace_from_a_copy(fake, tmp_path, monkeypatch, use, view):
    (current := tmp_path / "home/project").mkdir(parents=True)
    monkeypatch.chdir(current)
    monkeypatch.setenv(overlay.VARIABLE, str(int(view == "overlay")))
    if view != "copied":
        monkeypatch.setattr(snapshot, "MAX_FILES", 0)
        monkeypatch.setattr(copies, "MAX_ENTRIES", 0)
    write_files(FILES)
    os.symlink("runs/last", "best")
    os.symlink("a/y", "data/first")
    before, words = read_tree(".."), [sys.executable, "-W", "ignore", "-c", HEAD + use + TAIL]
    expected = subprocess.check_output(words, cwd=shutil.copytree("..", tmp_path / "copy", symlinks=True) / "project")
    (out := tmp_path / "out").mkdir()
    project = snapshot.ProjectSnapshot([], [], skipped=[])
    plan = WorkspacePlan(project, places.choose_trial_places(project, []), [], hidden=str(out))
    if view == "overlay" and plan.obstacle:
        pytest.skip(plan.obstacle)
    with contextlib.closing(workspace := Workspace(plan, out, trial="a")):
        workspace.build()
        variables = StartRecord(workspace=workspace.describe()).export(os.environ | workspace.list_variables())
        assert subprocess.check_output(words, env=variables, preexec_fn=workspace.enter) == expected
    collect_files(out, workspace.stamps, {})
    assert read_tree("..") == before


def test_trials_that_write_the_same_paths_keep_their_own(project):
    write_files({**FILES, "model.pt": "0" * 2**21, "cache/kept": ""})
    project.write("""
for path in "model.pt", Path(__file__).resolve().parent / "runs/last", "../beside/z", f"cache/{X}":
    Path(path).write_text(X)
os.symlink(os.path.abspath("model.pt"), "best")
subprocess.run(["sh", "-c", "cat data/a/y >> log"])
""")
    project.run("1,2", "--shared=cache")
    for x in "12":
        assert project.read_files(x) == {"model.pt": x, "best": x, "runs/last": x, "log": "1y"}
        assert list(read_tree(project.out / f"trials/x-{x}/elsewhere").values()) == [x]
    assert read_tree("cache") == {"kept": "", "1": "1", "2": "2"}
    assert {name: Path(name).read_text() for name in FILES} == {**FILES, "model.pt": "0" * 2**21}


@pytest.mark.wide
def test_command_with_its_own_import_path_and_absolute_arguments_stays_in_its_workspace(project):
    write_files({"model": "0" * 2**21, "base": "1" * 2**21, "../results/r": "old", ".out/r": "old"})
    Path("job.py").write_text("""
import os, sys
open(os.path.dirname(__file__) + "/model", "w").write(sys.argv[1])
os.system("echo new > ../results/r; echo new > .out/r; mv base moved")
""")
    words = "env", "PYTHONPATH=.", sys.executable, Path("job.py").resolve(), "{x}"
    finish(project.command("sweep", "--out=out", "--over=x=1", *words))
    assert project.read_files(1) == {"model": "1", ".out/r": "new\n", "moved": "1" * 2**21}
    assert [Path(x).read_text()[:3] for x in ("model", "base", "../results/r", ".out/r")] == [
        "000",
        "111",
        "old",
        "old",
    ]

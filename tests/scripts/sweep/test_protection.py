"""Whatever a trial does to a file, by whatever path, the user's own stays as it is."""

import functools
import json
import os
from pathlib import Path

import pytest

from manyhands.scripts.workspace.copies import MAX_COPIED_B, MAX_ENTRIES
from tests.launch.hosts.fake_ssh import write_files
from tests.scripts.sweep.levels import LEVELS, confine
from tests.scripts.sweep.project import finish, read_tree

pytestmark = pytest.mark.wide

#: Each changes the file ``P``, which lies in the folder ``D``. These are seen by Python's audit events.
PYTHON_WAYS = {
    "write": "open(P, 'w').write('new')",
    "append": "open(P, 'a').write('new')",
    "update": "open(P, 'r+').write('new')",
    "raw": "io.FileIO(P, 'w').write(b'new')",
    "descriptor": "os.write(os.open(P, os.O_WRONLY), b'new')",
    "map": "mmap.mmap(os.open(P, os.O_RDWR), 3)[:] = b'new'",
    "truncate": "os.truncate(P, 1)",
    "replace": "Path(P + '.new').write_text('new'); os.replace(P + '.new', P)",
    "replace-from-tmp": "os.replace(tempfile.NamedTemporaryFile(delete=False).name, P)",
    "rename": "os.rename(P, P + '.old')",
    "rename-folder": "os.rename(os.path.realpath(D) if os.path.islink(D) else D, 'moved-' + N)",
    "remove": "os.remove(P)",
    "rmtree": "shutil.rmtree(os.path.realpath(D) if os.path.islink(D) else D)",
    "copy": "shutil.copy2('job.py', P)",
    "hard-link": "os.link(P, P + '.link'); open(P + '.link', 'w').write('new')",
    "own-link": "os.symlink(os.path.abspath(P), 'own-' + N); open('own-' + N, 'w').write('new')",
    "numpy": "import numpy; numpy.savetxt(P, [1])",
}
OTHER_WAYS = {
    "fopen": "c(libc.fopen(P.encode(), b'w') == 0)",
    "c-truncate": "c(libc.truncate(P.encode(), 1))",
    "c-unlink": "c(libc.unlink(P.encode()))",
    "c-rename": "c(libc.rename(P.encode(), P.encode() + b'.old'))",
    "parquet": "import pyarrow.parquet as q, pyarrow; q.write_table(pyarrow.table({'a': [1]}), P)",
    "torch": "import torch; torch.save(1, P)",
    "torch-writer": "import torch; torch._C.PyTorchFileWriter(P).write_end_of_file()",  # as TorchScript saves
    "safetensors": "import numpy, safetensors.numpy as s; s.save_file({'a': numpy.ones(1)}, P)",
    "redirect": "sh('echo new > $P')",
    "redirect-append": "sh('echo new >> $P')",
    "cp": "sh('cp job.py $P')",
    "mv": "sh('mv $P $P.old')",
    "rm": "sh('rm -f $D/*')",
    "rm-tree": "sh('rm -rf $D/')",
    "find-delete": "sh('find $D/ -name mine -delete')",
    "dd": "sh('echo new | dd of=$P conv=notrunc')",
    "sed": "sh('sed -i --follow-symlinks -z -n 1q $P')",
    "tar": "sh('mkdir -p t && echo new > t/mine && tar -C t -c mine | tar -C $D -x')",
    "ln": "sh('ln -f $P $P.link && echo new > $P.link')",
    "isolated-python": "sh(sys.executable + ' -I -c \"import sys; open(sys.argv[1], chr(119))\" $P')",
}
SCRIPT = """
import ctypes, io, mmap, tempfile, warnings
warnings.simplefilter("ignore")
libc = ctypes.CDLL(None)
def c(has_failed):
    assert not has_failed
def sh(line):
    subprocess.run(line, shell=True, check=True, env=os.environ | dict(P=P, D=D))
def look():
    return os.path.exists(P) and (os.path.getsize(P), open(P, "rb").read(9))
works = {{}}
for N, D in {folders!r}.items():
    D = D.replace("@", os.environ["MINE"])
    before = look() if (P := D + "/mine") else None
    try:
        exec({ways!r}[X])
    except Exception as e:
        print(N, repr(e))
    works[N] = before != look() and bool(before)
json.dump(works, open("works.json", "w"))
"""
#: ``@`` is the folder above the project, which the script learns only when it runs.
FOLDERS = {
    "relative": "relative",
    "absolute": "@/project/absolute",
    "above": "../above",
    "linked": "linked",
    "target": "@/scratch/target",
    "crowded": "data/crowded",
    "large": "large",
}


def describe_files(*tops):
    paths = (x for top in tops for x in Path(top).rglob("*") if "out" not in x.parts[:1])
    return {str(x): ((s := x.lstat()).st_mode, s.st_size, s.st_mtime_ns, s.st_ino) for x in paths if not x.is_dir()}


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("ways", [PYTHON_WAYS, OTHER_WAYS], ids=["python", "other"])
def test_no_file_of_the_user_changes(project, monkeypatch, level, ways):
    places = "relative", "absolute", "../above", "../scratch/linked", "../scratch/target", "data/crowded", "large"
    write_files({f"{place}/mine": "mine\0" for place in places})
    write_files({f"data/samples/{number}": "" for number in range(MAX_ENTRIES)})
    os.truncate("large/mine", MAX_COPIED_B + 1)
    os.symlink(project.folder.parent / "scratch/linked", "linked")
    os.symlink("../scratch/target", "other")
    monkeypatch.setenv("MINE", str(project.folder.parent))
    # Without the kernel's help, only what is copied is safe from other programs.
    copied = {name: FOLDERS[name] for name in ("relative", "above", "linked")}
    project.write(SCRIPT.format(folders=copied if (level, ways) == ("none", OTHER_WAYS) else FOLDERS, ways=ways))
    project.prefix = functools.partial(confine, level)
    before = describe_files(".", "../above", "../scratch")
    command = project.start(",".join(ways))
    text = "".join(command.communicate())
    after = describe_files(".", "../above", "../scratch")
    assert {path: after.get(path) for path in before} == before
    assert ("nothing protects your files" in text) == (level == "none")
    assert ("too large for that is a link, which `find` follows only with -L: data, large/mine" in text) == (
        level != "overlay"
    )
    own = set(FOLDERS if level == "overlay" else copied)
    for way in ways:
        works = json.loads((project.out / f"trials/x-{way}/files/works.json").read_text())
        assert own <= {name for name in works if works[name]}, (
            way,
            (project.out / f"trials/x-{way}/output.log").read_text(),
        )
    assert level != "overlay" or (after == before and not command.returncode), text


@pytest.mark.parametrize("line", ["open(os.environ['MINE'] + '/large', 'w')", "os.system('echo new > large')"])
def test_rejected_write_fails_the_trial_with_the_name_and_the_cure(project, monkeypatch, line):
    Path("large").touch()
    os.truncate("large", MAX_COPIED_B + 1)
    monkeypatch.setenv("MINE", str(project.folder))
    project.write(line)
    project.prefix = functools.partial(confine, "landlock")
    assert "x=1 may not write large, which belongs to you. Move it away, give each trial" in project.run("1", status=1)
    project.run("1", "--shared=large")
    assert os.path.getsize("large") <= 4


@pytest.mark.parametrize("level", LEVELS)
def test_shared_files_and_databases_are_written_in_place(project, level):
    write_files({"cache/kept": "", "log": "0", "databases/runs.db": ""})
    project.write("""
import sqlite3
Path("cache", X).write_text(X)
open("log", "a").write(X)
database = sqlite3.connect("databases/runs.db", timeout=100)
database.executescript(f"pragma journal_mode = wal; create table t{X}(a)")
print("tables", len(database.execute("select * from sqlite_master").fetchall()))
os._exit(0)  # which leaves the rows in the journal
""")
    project.prefix = functools.partial(confine, level)
    shared = "--shared=cache", "--shared=log", "--shared=databases/runs.db"
    text = project.run("1,2", "--at-once=1", "--metric=tables", *shared)
    assert project.read_trials("metrics") == [{"tables": 1}, {"tables": 2}]
    assert (sorted(os.listdir("cache")), Path("log").read_text()) == (["1", "2", "kept"], "012")
    assert project.read_files(1) == {}
    assert ("a shared database lies among them" in text) == (level != "overlay")


@pytest.mark.parametrize("level", LEVELS[:2])
def test_links_into_a_cache_are_protected_and_the_cache_takes_new_files(project, monkeypatch, level):
    cache = project.folder.parent / "home/.cache"
    monkeypatch.setenv("HOME", str(cache.parent))
    targets = {"data/index": "a/index", "data/large": "a2/large", "weights": "w"}
    targets |= {f"data/{n}": f"samples/{n}" for n in range(1100)} | {f"wandb/{n}": f"logs/{n}.log" for n in range(400)}
    write_files({cache / x: "mine" for x in ("w/best", *targets.values()) if x != "w"})
    os.truncate(cache / "a2/large", MAX_COPIED_B + 1)
    for link, target in targets.items():
        Path(link).parent.mkdir(exist_ok=True)
        os.symlink(cache / target, link)
    project.write("""
os.system("for x in data/index data/large data/1099 weights/best; do echo new >> $x; done 2> /dev/null")
Path.home().joinpath(".cache/logs/new.log").touch()
""")
    project.prefix = functools.partial(confine, level)
    before = describe_files(cache)
    project.run("1")
    after = describe_files(cache)
    assert {path: after[path] for path in before} == before
    assert (cache / "logs/new.log").exists()


@pytest.mark.parametrize("level", LEVELS[:2])
def test_sweep_in_the_home_folder_shares_its_caches(project, monkeypatch, level):
    monkeypatch.setenv("HOME", str(project.folder))
    write_files({".cache/hub/config.json": "{}", "model": "mine"})
    project.write("Path.home().joinpath('.cache/hub', X).touch()\nPath('model').write_text(X)")
    project.prefix = functools.partial(confine, level)
    project.run("1")
    assert (Path(".cache/hub/1").exists(), Path("model").read_text()) == (True, "mine")
    assert project.read_files(1) == {"model": "1"}


@pytest.mark.parametrize("level", LEVELS)
def test_git_and_find_see_the_project_and_no_other_trial(project, level):
    write_files({"embeddings": "0" * 2**21, **{f"data/{number}.wav": "" for number in range(1100)}})
    project.write("""
def count(line):
    return len(subprocess.check_output(line, shell=True).splitlines())
print("changes", count("git status --porcelain"), "samples", count("find data -type f"))
print("models", count("find . -name '*.pt'"))
Path("model.pt").touch()
""")
    assert not os.system("git init -q && git add . && git -c user.name=A -c user.email=a@example.org commit -qm first")
    project.prefix = functools.partial(confine, level)
    project.run("1,2", "--at-once=1", "--metric=changes", "--metric=samples", "--metric=models")
    assert project.read_trials("metrics") == [{"changes": 0, "samples": 1100, "models": 0}] * 2
    assert project.read_files(2) == {"model.pt": ""}


@pytest.mark.parametrize("level", LEVELS)
def test_package_that_is_found_by_its_absolute_path_is_the_trials_own(project, monkeypatch, level):
    write_files(
        {"src/lab.py": "import pathlib\nBEST = pathlib.Path(__file__).resolve().parents[1] / 'best'", "best": "0"}
    )
    project.write("import lab\nlab.BEST.write_text(X)\npause()\nprint('tested', lab.BEST.read_text())")
    project.prefix = lambda words: [
        "sh",
        "-c",
        'PYTHONPATH=$PWD/src:$PYTHONPATH exec "$@"',
        "sh",
        *confine(level, words),
    ]
    command = project.start("1..3", "--at-once=2", "--metric=tested")
    project.await_paused(2)
    Path("src/lab.py").write_text("raise SystemExit(1)")
    project.release()
    finish(command)
    assert project.read_trials("metrics") == [{"tested": 1}, {"tested": 2}, {"tested": 3}]
    assert Path("best").read_text() == "0"


@pytest.mark.parametrize("level", LEVELS)
def test_a_second_sweep_leaves_the_results_of_the_first(project, monkeypatch, level):
    write_files({(home := project.folder.parent / "home") / "runs/paper": "mine"})
    monkeypatch.setenv("HOME", str(home))
    project.prefix = functools.partial(confine, level)
    for out in "first", "second":
        project.write(f"Path(sys.argv[2]).write_text({out!r})")
        words = "sweep", f"--out={out}", "--over=x=1", "job.py", "{x}", f"{home}/runs/{{trial}}.txt"
        text = finish(project.command(*words))
    assert f"{home}/runs" in text
    assert Path(f"second/trials/x-1/elsewhere{home}/runs/x-1.txt").read_text() == "second"
    assert (home / "runs/x-1.txt").read_text() == "first"


def test_a_file_that_a_trial_begins_and_then_appends_to_arrives_whole(project, monkeypatch):
    write_files({(home := project.folder.parent / "home") / "results/paper": "mine"})
    monkeypatch.setenv("HOME", str(home))
    project.write("""
Path(log := os.path.expanduser("~/results/log")).write_text("header ")
open(log, "a").write(X)
""")
    project.prefix = functools.partial(confine, "overlay")
    finish(project.command("sweep", "--out=out", "--over=x=1,2", "--at-once=1", "job.py", "{x}"))
    assert (home / "results/log").read_text() == "header 1"
    assert Path(f"{project.out}/trials/x-2/elsewhere{home}/results/log").read_text() == "header 2"


@pytest.mark.parametrize("level", LEVELS)
def test_new_results_reach_the_absolute_paths_that_are_spelled_and_replace_nothing(project, monkeypatch, level):
    home = project.folder.parent / "home"
    write_files({home / "results/paper": "mine", home / "results/log": "0"})
    monkeypatch.setenv("HOME", str(home))
    project.write("""
os.makedirs(sys.argv[2])
Path(sys.argv[2], "model").write_text(X)
Path(os.path.expanduser("~/results"), X).write_text(X)
open(os.path.expanduser("~/results/log"), "a").write(X)
Path.home().joinpath(".cache", X).write_text(X)
X == "2" and Path(os.path.expanduser("~/results"), "paper").write_text(X)
""")
    project.prefix = functools.partial(confine, level)
    words = "sweep", "--out=out", "--over=x=1,2", "--at-once=1", "job.py", "{x}", f"{home}/runs/{{trial}}"
    text = finish(project.command(*words))
    found = {
        str(x.relative_to(home)): x.read_text() for x in home.rglob("*") if x.is_file() and "matplotlib" not in str(x)
    }
    assert found == {"results/paper": "mine", "results/log": "012"} | {
        name.format(x): x for x in "12" for name in ("runs/x-{}/model", "results/{}", ".cache/{}")
    }
    assert f"{home}/results has not taken all files of the trials (a name is taken)" in text
    assert Path(f"{project.out}/trials/x-2/elsewhere{home}/results/paper").read_text() == "2"


@pytest.mark.parametrize("level", LEVELS[:2])
def test_output_path_does_not_expose_the_files_beside_it(project, monkeypatch, level):
    write_files({(home := project.folder.parent / "home") / "runs/best/model": "mine"})
    monkeypatch.setenv("HOME", str(home))
    project.write("""
os.system(f"mkdir {sys.argv[2]} && cd {sys.argv[2]} && echo {X} > model; cp model ../best; rm -r ../best")
""")
    project.prefix = functools.partial(confine, level)
    finish(project.command("sweep", "--out=out", "--over=x=1", "job.py", "{x}", f"{home}/runs/{{trial}}"))
    assert read_tree(home / "runs") == {"best/model": "mine", "x-1/model": "1\n"}


@pytest.mark.parametrize("level", LEVELS)
def test_continued_sweep_keeps_what_the_user_has_put_into_a_failed_trials_folder(project, monkeypatch, level):
    (home := project.folder.parent / "home").mkdir()
    monkeypatch.setenv("HOME", str(home))
    project.prefix = functools.partial(confine, level)
    words = "sweep", "--out=out", "--over=x=1", "job.py", "{x}", f"{home}/runs/{{trial}}"
    script = "os.makedirs(sys.argv[2], exist_ok=True)\nPath(sys.argv[2], 'model').write_text(X)\nsys.exit({})"
    project.write(script.format(1))
    finish(project.command(*words), 1)
    assert not (home / "runs/x-1").exists()
    write_files({home / "runs/x-1/model": "mine"})
    project.write(script.format(0))
    finish(project.command(*words))
    assert read_tree(home / "runs") == {"x-1/model": "mine"}
    assert read_tree(f"{project.out}/trials/x-1/elsewhere{home}/runs") == {"x-1/model": "1"}

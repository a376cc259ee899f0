"""An attempt writes to its own layer, and only one that is done is published, once."""

import functools
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from manyhands.scripts.sweep.publication import TrialOutputs, describe_output
from tests.launch.hosts.fake_ssh import CHECKOUT, write_files
from tests.scripts.sweep.levels import LEVELS, confine
from tests.scripts.sweep.project import finish, read_tree
from tests.waiting import HANG_GUARD_S


@pytest.fixture
def home(project, monkeypatch):
    (home := project.folder.parent / "home").mkdir()
    monkeypatch.setenv("HOME", str(home))
    return home


def finish_attempt(folder, path, text, *, appended_at=None, is_replaced=False):
    outputs = TrialOutputs(folder)
    write_files({(source := outputs.locate(str(path))): text})
    outputs.files[str(path)] = describe_output(source, str(path), appended_at=appended_at, is_replaced=is_replaced)
    outputs.store()
    return TrialOutputs(folder)


@pytest.mark.parametrize(
    ("before", "appended_at"),
    [("", 6), ("", 0), ("", None), ("x,acc\n12,5\n", 11), ("x,acc\n12,5\n", None)],
    ids=["header first", "header appended", "written at once", "appended", "rewritten"],
)
def test_table_has_the_users_lines_one_header_and_the_rows_that_count(tmp_path, before, appended_at):
    table, head = tmp_path / "all.csv", before or "x,acc\n"
    write_files({table: before} if before else {})
    trials = [finish_attempt(tmp_path / x, table, f"{head}{x},5\n", appended_at=appended_at) for x in "123"]
    for trial in trials * 2:
        trial.publish()
    assert table.read_text() == f"{head}1,5\n2,5\n3,5\n"
    table.write_text(f"{table.read_text()}22,5\n")
    for trial in trials[:2] * 2:
        trial.withdraw()
    assert table.read_text() == f"{head}3,5\n22,5\n"


def test_rows_that_the_user_has_edited_stay_with_a_warning(tmp_path, caplog):
    (trial := finish_attempt(tmp_path / "a", table := tmp_path / "log", "1,5\n", appended_at=0)).publish()
    table.write_text("1,5,good\n")
    trial.withdraw()
    assert table.read_text() == "1,5,good\n"
    assert "its rows have been edited" in caplog.text


def test_table_with_other_columns_gets_no_rows(tmp_path):
    trial = finish_attempt(tmp_path / "a", table := tmp_path / "all.csv", "x,acc\n1,5\n")
    table.write_text("name\nmine\n")
    trial.publish()
    trial.withdraw()
    assert table.read_text() == "name\nmine\n"


@pytest.mark.parametrize("stores", [0, 1])
def test_rows_are_added_once_if_the_command_is_killed(tmp_path, monkeypatch, stores):
    write_files({(table := tmp_path / "log"): "mine\n"})
    trial, store = finish_attempt(tmp_path / "a", table, "mine\n1\n"), TrialOutputs.store
    steps = iter([lambda: store(trial)] * stores + [lambda: (stores or store(trial), sys.exit())])
    monkeypatch.setattr(trial, "store", lambda: next(steps)())
    with pytest.raises(SystemExit):
        trial.publish()
    TrialOutputs(tmp_path / "a").publish()
    assert table.read_text() == "mine\n1\n"


@pytest.mark.parametrize("has_links", [True, False], ids=["one disk", "two disks"])
def test_only_the_trials_own_content_is_withdrawn(tmp_path, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(os, "link", lambda *_, **__: os.stat(tmp_path / "missing"))
    for name in "kept", "replaced":
        finish_attempt(tmp_path / "a", tmp_path / "runs" / name, "1")
    (trial := TrialOutputs(tmp_path / "a")).publish()
    assert read_tree(tmp_path / "runs") == {"kept": "1", "replaced": "1"}
    (tmp_path / "runs/replaced").write_text("2")
    trial.withdraw()
    assert read_tree(tmp_path / "runs") == {"replaced": "2"}
    assert read_tree(trial.locate(str(tmp_path / "runs"))) == {"kept": "1"}


def test_files_that_trials_write_whole_are_not_merged(tmp_path):
    for name, text in {"best.txt": "1\n", "predictions.csv": "id,y\n1,0\n2,1\n"}.items():
        assert finish_attempt(tmp_path / "a", tmp_path / name, text).files[str(tmp_path / name)].checksum


@pytest.mark.wide
@pytest.mark.parametrize("level", LEVELS)
def test_trials_that_run_together_read_their_own_files_in_every_kind_of_folder(project, home, monkeypatch, level):
    write_files({home / ".tool/settings": "mine", (temporary := home.parent / "tmp") / "data": "mine"})
    monkeypatch.setenv("TMPDIR", str(temporary))
    monkeypatch.setenv("RESULTS", str(home.parent / "results"))
    project.write("""
import tempfile
temporary = Path(tempfile.gettempdir())
paths = [x / "best" for x in (Path.home() / ".tool", Path.home() / ".new", temporary, Path(os.environ["RESULTS"]))]
paths[0].write_text(X)
for path in paths[1:]:
    subprocess.run(f"mkdir -p {path.parent} && printf {X} > {path}", shell=True, check=True)
Path.home().joinpath(".triton", X).touch()
pause()
assert (temporary / "data").read_text() == "mine"
print("score", "".join(map(Path.read_text, paths)))
""")
    project.prefix = functools.partial(confine, level)
    command = project.start("1,2", "--at-once=2", "--metric=score")
    project.await_paused(2)
    project.release()
    assert "has not taken all files" in finish(command)
    assert project.read_trials("metrics") == [{"score": 1111}, {"score": 2222}]
    assert read_tree(home / ".tool") == {"settings": "mine", "best": "1"}
    assert read_tree(home / ".triton") == {"1": "", "2": ""}
    assert read_tree(temporary) == {"data": "mine"}
    assert [x.read_text() for x in (project.out / "trials/x-2").rglob("best")] == ["2"] * 4


@pytest.mark.wide
@pytest.mark.parametrize("level", LEVELS)
def test_path_that_only_the_code_spells_is_the_trials_own_or_is_rejected(project, home, level):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        write_files({home / "results/paper": "mine"})
        project.write(f"Path({{'1': '{home}/results/new', '2': '{memory}/new'}}[X]).write_text(X)\nsys.exit(3)")
        project.prefix = functools.partial(confine, level)
        project.run("1,2", status=1)
        assert (read_tree(home / "results"), os.listdir(memory)) == ({"paper": "mine"}, [])
    for reason in project.read_trials("reason"):
        assert ("status 3" if level == "overlay" else "pass it as an argument") in reason


@pytest.mark.wide
@pytest.mark.parametrize("level", LEVELS)
def test_model_and_row_are_those_of_the_attempt_that_counts(project, home, level):
    script = """
os.makedirs(folder := Path.home() / "results", exist_ok=True)
(folder / f"model_{{X}}").write_text("{0}")
(folder / "all.csv").exists() or (folder / "all.csv").write_text("x,attempt\\n")
print(X, {0}, sep=",", file=open(folder / "all.csv", "a"))
sys.exit((X, {0}) == ("2", 1))
"""
    project.prefix = functools.partial(confine, level)
    project.write(script.format(1))
    project.run("1..3", status=1)
    assert read_tree(home / "results") == {"model_1": "1", "model_3": "1", "all.csv": "x,attempt\n1,1\n3,1\n"}
    project.write(script.format(2))
    project.run("1..3", "--rerun=x=1")
    table = "x,attempt\n3,1\n1,2\n2,2\n"
    assert read_tree(home / "results") == {"model_1": "2", "model_2": "2", "model_3": "1", "all.csv": table}


@pytest.mark.wide
def test_trial_reaches_a_server_by_its_socket_in_the_temporary_folder(project):
    project.prefix = functools.partial(confine, "overlay")
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, socket.socket(socket.AF_UNIX) as server:
        server.bind(path := f"{folder}/agent")
        server.listen()
        project.write(f"import socket\nsocket.socket(socket.AF_UNIX).connect({path!r})")
        project.run("1")
    assert project.read_trials("status") == ["done"]


@pytest.mark.wide
@pytest.mark.parametrize("level", LEVELS[:2])
def test_large_file_that_is_copied_only_to_be_read_is_named(project, level):
    for name in "tokens", "labels":
        Path(name).touch()
        os.truncate(name, 2**27 + 1)
    project.write("open('tokens', 'r+b').read(1), open('labels', 'rb').read(1)")
    project.prefix = functools.partial(confine, level)
    assert "Trials copy tokens, since they open that for writing" in project.run("1")


@pytest.mark.wide
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs root, to become another user")
def test_trial_writes_into_a_folder_of_the_users_second_group():
    user = {"user": 60000, "group": 60000, "extra_groups": [60001]}
    with tempfile.TemporaryDirectory() as top:
        script = "open('results/2026/new', 'w').write('1')"
        write_files({f"{top}/project/job.py": script, f"{top}/project/results/2026/mine": "0" * 2**21})
        for path in Path(top), *Path(top).rglob("*"):
            os.chown(path, 60000, 60000 + (path.name == "2026"))
        path = os.pathsep.join([str(CHECKOUT / "src"), *filter(os.path.isdir, sys.path)])
        python, options = os.path.realpath(sys.executable), {"cwd": f"{top}/project", "timeout": HANG_GUARD_S, **user}
        options["env"] = {"HOME": top, "PYTHONPATH": path, "PATH": os.defpath}
        if subprocess.run(["sh", "-c", '"$0" -c "import manyhands, rich"', python], **options).returncode:
            pytest.skip("another user cannot read this installation")
        subprocess.run([python, "-m", "manyhands", "sweep", "--out=out", "--over=repeat=1", "job.py"], **options)
        assert read_tree(f"{top}/project/out/trials/repeat-1/files") == {"results/2026/new": "1"}
        assert '"done"' in Path(top, "project/out/trials/repeat-1/result.json").read_text()


@pytest.mark.wide
@pytest.mark.parametrize(
    ("count", "first"),
    [
        (1, 9),
        (1, 41),
        (1, 45),
        *(pytest.param(25, x, marks=[pytest.mark.slow, pytest.mark.extra]) for x in range(0, 300, 25)),
    ],
)
def test_seeded_histories_lose_no_file_and_publish_what_counts(fake, count, first):
    words = confine("overlay", [sys.executable, "-m", "tests.scripts.sweep.histories", count, first])
    done = subprocess.run(words, capture_output=True, text=True, timeout=HANG_GUARD_S)
    assert done.stdout == f"{count} of {count} histories are right\n", done.stdout + done.stderr

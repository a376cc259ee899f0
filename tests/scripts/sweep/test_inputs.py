"""A number in the table belongs to its trial and to the code that the trial has read."""

import functools
import json
import os
import re
from pathlib import Path

import pytest

from tests.launch.hosts.fake_ssh import write_files
from tests.scripts.sweep.levels import confine
from tests.scripts.sweep.project import finish

pytestmark = pytest.mark.wide


@pytest.fixture(params=["overlay", "landlock"])
def confined(project, request):
    project.prefix = functools.partial(confine, request.param)
    return project


@pytest.mark.parametrize(
    ("confined", "options"),
    [("overlay", ()), ("landlock", ("--hosts=a", "--send=conf", "--send=models"))],
    ids=["here", "host"],
    indirect=["confined"],
)
def test_edit_outdates_exactly_the_trials_that_have_read_the_file(confined, options):
    files = {"open": "conf/a.yaml", "import": "models/wide.py", "shell": "conf/b.sh"}
    write_files(
        {"conf/a.yaml": "1", "models/wide.py": "N = 1", "conf/b.sh": "echo n 1", "plot.py": "", "conf/c.yaml": ""}
    )
    confined.write("""
import importlib
X == "open" and print("n", open("conf/" + "a.yaml").read())
X == "import" and print("n", importlib.import_module("models." + "wide").N)
X == "shell" and os.system(". conf/b" + ".sh")
""")
    run = functools.partial(confined.run, ",".join(files), "--metric=n", *options)
    run()
    write_files({"plot.py": "# unread", "conf/c.yaml": "unread"})
    assert "changed" not in run("--again")
    for way, path in files.items():
        Path(path).write_text(Path(path).read_text().replace("1", "22"))
        assert f"has changed ({path}): 1 trial ran before that" in run()
        assert confined.read_trials("is_outdated") == [name == way for name in files]
        run("--again")
    assert confined.read_trials("metrics") == [{"n": 22}] * 3
    assert confined.list_started() == sorted([*files] * 2)


@pytest.mark.parametrize(
    ("confined", "options"),
    [("landlock", ()), ("overlay", ("--hosts=a", "--send=data", "--send=scale.sh", "--env=SCALE"))],
    ids=["here", "host"],
    indirect=["confined"],
)
def test_change_of_large_data_or_of_a_variable_outdates_the_trials_that_have_read_it(confined, monkeypatch, options):
    files = {"open": "data/a.csv", "program": "data/b.bin", "many": "data/samples/249.txt"}
    write_files({"data/a.csv": "1" * 2**21, "data/b.bin": "1" * 2**21, "data/unread": "1" * 2**21})
    write_files({f"data/samples/{n}.txt": "1" for n in range(1250)} | {"scale.sh": "echo $SCALE"})
    monkeypatch.setenv("SCALE", "1")
    confined.write("""
X == "open" and open("data/a.csv").read(1)
X == "program" and os.system("head -c 1 data/b.bin")
X == "many" and [open(f"data/samples/{n}.txt").close() for n in range(250)]
X == "variable" and os.system("sh scale" + ".sh")
""")
    run = functools.partial(confined.run, ",".join([*files, "variable"]), *options)
    run()
    write_files({"data/unread": "2" * 2**22})
    monkeypatch.setenv("UNREAD", "1")
    assert "changed" not in run()
    for count, path in enumerate(files.values(), 1):
        Path(path).write_text(Path(path).read_text() + "2")
        assert path.replace("249", "*") in run()
        assert confined.read_trials("is_outdated") == [number < count for number in range(4)]
    monkeypatch.setenv("SCALE", "2")
    assert "$SCALE" in run("--rerun=x=open,program,many")
    run("--again")
    assert confined.read_trials("is_outdated") == [False] * 4
    assert confined.list_started() == sorted([*files, "variable"] * 2)


def test_variable_counts_once_it_is_set_and_no_value_is_stored(project, monkeypatch):
    project.write("print('lr', os.environ.get('LR_SCALE', 1), os.getenv('HF_TOKEN'), os.getenv(f'APP_{X}'))")
    monkeypatch.setenv("HF_TOKEN", "first")
    project.run("1")
    monkeypatch.setenv("HF_TOKEN", "second")
    assert "changed" not in project.run("1")
    for name, shown in ("LR_SCALE", "$LR_SCALE"), ("APP_1", "$APP_"):
        monkeypatch.setenv(name, "0.123456")
        assert shown in project.run("1")
        assert "changed" not in project.run("1", "--again")
    assert not re.search("HF_TOKEN|0.123456", (project.out / "sweep.json").read_text())


def test_shared_data_is_an_input_but_not_what_trials_write_there(project):
    write_files({"data/table": "1" * 2**21, "data/count": ""})
    project.write("open('data/table').read(1)\nPath('data/count').write_text(Path('data/count').read_text() + X)")
    assert "changed" not in project.run("1,2", "--shared=data", "--at-once=1")
    os.truncate("data/table", 2**22)
    assert "(data/table)" in project.run("1,2", "--shared=data")


def test_configuration_outside_the_project_is_frozen_or_noticed(confined):
    write_files({"../named/a.yaml": "1", "../b.yaml": "1"})
    confined.write("print('a', open(sys.argv[2]).read(), 'b', (CONTROL.parent / 'b.yaml').read_text())\npause()")
    words = (
        "--over=x=1,2",
        "--at-once=1",
        "--metric=a",
        "--metric=b",
        "job.py",
        "{x}",
        Path("../named/a.yaml").resolve(),
    )
    command = confined.command("sweep", "--out=out", *words)
    confined.await_paused(1)
    write_files({"../b.yaml": "2", "../named/a.yaml": "2"})
    confined.release()
    finish(command)
    assert confined.read_trials("metrics") == [{"a": 1, "b": 1}, {"a": 1, "b": 2}]
    Path("../named/a.yaml").write_text("1")
    assert "b.yaml): 1 trial ran before that" in finish(confined.command("sweep", "--out=out", *words))


def test_numbers_that_were_in_a_file_before_are_not_the_trials(confined):
    earlier = {"a.jsonl": '{"a": 9}\n', "b.csv": "b,loss\n9,1\n", "c.json": '{"c": 9}', "d.json": '{"d": 1}'}
    earlier["f.csv"] = "f,loss\n9,1\n"
    write_files({**earlier, "../scratch/e.csv": "e,loss\n9,1\n"})
    os.symlink("../scratch", "linked")
    confined.write("""
own = {"1": 1, "2": None}[X]
print(json.dumps({"a": own} if own else {}), file=open("a.jsonl", "a"))
os.system(f"echo {own or ''},0 | tee -a b.csv >> linked/e.csv")
Path("c.json").write_text(json.dumps(json.load(open("c.json")) | ({"c": own} if own else {"loss": 0})))
Path("f.csv").write_text(Path("f.csv").read_text().replace("\\n", f"\\n{own or ''},0\\n", 1))
Path("d.json").write_text('{"d": 1}')
""")
    confined.run("1,2", *(f"--metric={name}:{Path(name).stem}" for name in (*earlier, "linked/e.csv")))
    assert confined.read_trials("metrics") == [dict.fromkeys("abcdef", 1), dict.fromkeys("abcef") | {"d": 1}]


def test_checkpoint_from_which_all_seeds_resume_is_named(confined):
    write_files({"last.ckpt": "0" * 2**21, "model.pt": "old"})
    confined.write("""
print("acc", len(open("last.ckpt").read()) if os.path.exists("last.ckpt") else X)
for name in "last.ckpt", "model.pt":
    Path(name).write_text(X)
""")
    text = confined.run("1,2", "--metric=acc", "--mean-over=x")
    assert "Trials read your last.ckpt and then write their own" in text
    assert "Trials that differ in x have identical values" in text
    os.remove("last.ckpt")
    assert "resume" not in confined.run("1,2", "--mean-over=x", "--rerun=all")
    assert confined.read_trials("metrics") == [{"acc": 1}, {"acc": 2}]


def test_result_of_the_users_that_all_settings_report_is_named(project):
    write_files({"results/score.txt": "0.77"})
    project.write("(p := Path('results/score.txt')).exists() or p.write_text(X)\nprint('score', p.read_text())")
    assert re.search("All trials have identical values.* read results/score.txt", project.run("1,2", "--metric=score"))


def test_small_file_counts_if_a_shell_reads_it_or_the_script_writes_it_back(confined):
    write_files({"d.csv": "1", "config.json": "1", "src/lab.py": "K = 1"})
    confined.write(f"""
X == "shell" and os.system("cat d.csv")
X == "back" and Path("config.json").write_text(Path("config.json").read_text())
X == "path" and pause()
sys.path.insert(0, {str(confined.folder / "src")!r})
X == "later" and print("k", __import__("lab").K)
""")
    command = confined.start("shell,back,path,later", "--at-once=1", "--metric=k")
    confined.await_paused(1)
    write_files({"d.csv": "2", "config.json": "2", "src/lab.py": "K = 2"})
    confined.release()
    finish(command)
    assert confined.read_trials("is_outdated") == [True, True, False, True]
    assert confined.read_trials("metrics")[-1] == {"k": 1}


def test_trial_does_not_resume_unnoticed_from_another_at_an_absolute_path(confined, monkeypatch):
    (home := confined.folder.parent / "home/scratch").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(home.parent))
    script = "p = Path(sys.argv[2])\np.exists() or p.write_text(X * {})\nprint('acc', p.read_text())"
    confined.write(script.format(1))
    words = "--over=x=1,2", "--at-once=1", "--metric=acc", "job.py", "{x}"
    text = finish(confined.command("sweep", "--out=fixed", *words, home / "fixed"))
    assert "acc 2" in text
    assert "acc 3" in finish(confined.command("sweep", "--out=fixed", "--over=x=3", *words[1:], home / "fixed"))
    assert (home / "fixed").read_text() == "1"
    for length in 1, 2:
        confined.write(script.format(length))
        finish(confined.command("sweep", "--out=out", "--again", *words, home / "{trial}"))
    assert confined.read_trials("metrics") == [{"acc": 11}, {"acc": 22}]
    assert [(home / "x-2").read_text(), Path(f"out/earlier/x-2.1/elsewhere{home}/x-2").read_text()] == ["22", "2"]


@pytest.mark.parametrize("target", ["sys.stdout", "open('log', 'w')"])
def test_trial_on_a_full_disk_is_not_done(project, tmp_path, target):
    confine("overlay", [])  # skips without namespaces
    project.write(f"""
import logging
logging.raiseExceptions = False
logging.basicConfig(stream={target})
for epoch in range(2000):
    logging.warning("%s accuracy %d", "." * 1000, epoch)
""")
    (disk := tmp_path / "disk").mkdir()
    text = 'mount -t tmpfs -o size=1m tmpfs "$0" && { "$@"; ls "$0/out/trials" | sed "s/^/stored /"; }'
    project.prefix = lambda words: ["unshare", "--map-root-user", "--mount", "sh", "-c", text, disk, *words]
    output = finish(project.command("sweep", f"--out={disk}/out", "--over=x=1", "job.py", "{x}"))
    assert "No space left on device" in output
    assert "stored x-1" not in output


def test_results_under_absolute_arguments_come_back_from_a_host(project):
    project.write("for path in map(Path, sys.argv[2:]):\n    path.mkdir(parents=True), (path / 'best').write_text(X)")
    paths = f"{project.folder}/runs/{{trial}}", f"{project.folder.parent}/models/{{trial}}"
    finish(project.command("sweep", "--out=out", "--hosts=a", "--over=x=1", "job.py", "{x}", *paths))
    assert project.read_files(1) == {"runs/x-1/best": "1"}
    assert Path(f"{project.out}/trials/x-1/elsewhere{project.folder.parent}/models/x-1/best").read_text() == "1"


def test_sweep_of_format_1_takes_further_seeds(project):
    project.write("print('loss', X)")
    project.run("1,2", "--metric=loss")
    old = "id words is_module grid code checksum configurations threads at_once timeout_s shared metrics mean_over"
    stored = json.loads((project.out / "sweep.json").read_text())
    (project.out / "sweep.json").write_text(json.dumps({"format": 1} | {key: stored[key] for key in old.split()}))
    for path in project.out.glob("trials/*/result.json"):
        new = "inputs", "is_remote", "gpus", "has_used_gpu", "has_own_gpus", "resumes"
        path.write_text(json.dumps({key: x for key, x in json.loads(path.read_text()).items() if key not in new}))
    assert "2 trials: 2 done" in finish(project.command("attach", "out"))
    assert "Best: x=1, with loss 1" in project.run("2,3", "--again", "--minimize=loss")
    assert project.list_started() == list("123")

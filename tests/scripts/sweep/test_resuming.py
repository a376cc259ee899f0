"""An interrupted trial finds its files again, and its curves join."""

import functools
import os
import shutil
import signal
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.scripts.sweep.metrics import TrialMetric
from tests.launch.hosts.fake_ssh import write_files
from tests.scripts.sweep.levels import LEVELS, confine
from tests.scripts.sweep.project import finish, read_tree
from tests.waiting import wait_until

#: It saves after each even epoch, and stands still in the fourth.
TRAINS = """
data = int(Path("data.txt").read_text())
last = Path(sys.argv[2] if sys.argv[2:] else "runs/last")
if not last.parent.exists():
    os.makedirs(last.parent / "figures")
first, total = json.loads(last.read_text()) if last.exists() else (1, 0)
for epoch in range(first, 6):
    total += data * epoch
    print("epoch", epoch, "total", total)
    print(json.dumps({"epoch": epoch, "total": total}), file=open("log.jsonl", "a"))
    if epoch % 2 == 0:
        last.write_text(json.dumps([epoch + 1, total]))
    epoch == 3 and pause()
(last.parent / "figures/first").write_text(str(first))
"""


def interrupt(project, *options, number=signal.SIGINT, words=()):
    count = len(project.list_marks("paused"))
    command = project.command("sweep", "--out=out", "--over=x=1", *options, "job.py", "{x}", *words)
    project.await_paused(count + 1)
    command.send_signal(number)
    finish(command, -number if number == signal.SIGKILL else 130)
    project.await_no_orphans()


def read_curves(project):
    metrics = map(TrialMetric.parse, ["total", "log.jsonl:total"])
    return [[(p.position, p.value) for p in x.read_curve(project.out / "trials/x-1", {})] for x in metrics]


@pytest.fixture
def training(project):
    write_files({"data.txt": "1", "plot.py": ""})
    project.write(TRAINS)
    return project


@pytest.mark.parametrize("level", LEVELS[:2])
def test_trial_goes_on_after_each_interruption(training, level):
    training.prefix = functools.partial(confine, level)
    for number in signal.SIGKILL, signal.SIGTERM:
        interrupt(training, number=number)
    Path("plot.py").write_text("# unread")
    training.release()
    assert "1 trial went on from the files" in training.run("1")
    assert training.read_files(1)["runs/figures/first"] == "3"
    assert "plot.py" not in training.read_files(1)
    assert read_curves(training) == [[(1, 1), (2, 3), (3, 6), (4, 10), (5, 15)]] * 2
    assert training.read_trials("resumes") == [2]
    assert not os.listdir(training.out / "paused")
    assert sorted(os.listdir()) == ["data.txt", "job.py", "out", "plot.py"]


@pytest.mark.wide
def test_trial_whose_keeper_is_killed_goes_on_from_its_last_note(training):
    command = training.start("1")
    [script] = training.await_paused(1)
    wait_until(lambda: any("data.txt" in x.read_text() for x in training.out.glob("running/*/unfinished.json")))
    psutil.Process(script).parent().kill()
    training.await_paused(2)
    training.release()
    finish(command)
    assert training.read_files(1)["runs/figures/first"] == "3"


@pytest.mark.wide
def test_trial_goes_on_on_another_host(training):
    interrupt(training, "--hosts=a", "--send=data.txt")
    training.release()
    training.run("1", "--hosts=b", "--send=data.txt")
    assert training.read_files(1)["runs/figures/first"] == "3"
    assert read_curves(training) == [[(1, 1), (2, 3), (3, 6), (4, 10), (5, 15)]] * 2


@pytest.mark.wide
@pytest.mark.parametrize("change", ["code", "data", "rerun", "removed", "torn"])
def test_trial_starts_clean(training, change):
    interrupt(training)
    training.release()
    match change:
        case "code":
            training.write(TRAINS + "# edited")
        case "data":
            Path("data.txt").write_text("2")
        case "removed":
            shutil.rmtree(training.out / "earlier")
        case "torn":
            (training.out / "earlier/x-1.1/files/runs/last").write_text("[3,")
    text = training.run("1", *["--rerun=all"] * (change == "rerun"))
    assert ("starts again without them" in text) == (change == "torn")
    assert training.read_files(1)["runs/figures/first"] == "1"
    assert read_curves(training)[0][-1] == (5, 30 if change == "data" else 15)
    assert training.read_trials("resumes") == [0]


@pytest.mark.wide
@pytest.mark.parametrize("level", LEVELS[:2])
def test_checkpoint_outside_the_project_returns_and_a_common_table_gets_its_row_once(training, monkeypatch, level):
    write_files({(home := training.folder.parent / "home") / "all.csv": "x,a\n"})
    monkeypatch.setenv("HOME", str(home))
    training.write("print(X + ',1', file=open(Path.home() / 'all.csv', 'a'))" + TRAINS)
    training.prefix = functools.partial(confine, level)
    interrupt(training, words=[path := f"{home}/runs/{{trial}}/last"])
    assert not (home / "runs").exists()
    training.release()
    finish(training.command("sweep", "--out=out", "--over=x=1", "job.py", "{x}", path))
    assert read_tree(home / "runs") == {"x-1/last": "[5, 10]", "x-1/figures/first": "3"}
    assert (home / "all.csv").read_text() == "x,a\n1,1\n"


MISUSES = {
    "skips": "epochs = range(1, 1 if os.path.exists('model') else 6)",
    "warms": "epochs, total = range(1, 6), int(Path('model').read_text()) if os.path.exists('model') else 0",
    "ignores": "epochs, total = range(1, 6), 0",
}


@pytest.mark.wide
@pytest.mark.parametrize(
    ("way", "options"), [("skips", ()), ("warms", ["--metric=total"]), ("ignores", ["--metric=total"])]
)
def test_script_that_cannot_resume_gets_the_result_of_an_unbroken_run(project, way, options):
    project.write(f"""
total = 0
{MISUSES[way]}
for epoch in epochs:
    print("epoch", epoch, "total", total := total + 1)
    Path("model").write_text(str(total))
    epoch == 3 and pause()
""")
    interrupt(project, *options)
    project.release()
    project.run("1", *options)
    assert project.read_files(1) == {"model": "5"}
    assert len(project.list_started()) == (2 if way == "ignores" else 3)


@pytest.mark.wide
def test_trial_that_is_interrupted_after_its_last_epoch_trains_no_more(project):
    project.write("""
for epoch in range(1, 1 if os.path.exists("model") else 6):
    print("epoch", epoch)
Path("model").touch()
X == "1" and pause()
""")
    project.run("2")
    interrupt(project)
    project.release()
    project.run("1")
    assert project.list_started() == list("112")


@given(
    st.lists(st.tuples(st.integers(0, 6), st.integers(1, 4)), min_size=1, max_size=3),
    st.sampled_from(["appends", "replaces", "new file", "prints", "prints headings"]),
)
def test_each_epoch_has_the_value_of_the_last_attempt_that_has_run_it(tmp_path_factory, attempts, way):
    trial, expected, files = tmp_path_factory.mktemp("trial"), {}, {}
    for number, (lost, count) in enumerate([*attempts, (1, 2)], 1):
        first = max(len(expected) - lost, 0) + 1
        own = {epoch: 100 * number + epoch for epoch in range(first, first + count)}
        expected = {epoch: x for epoch, x in expected.items() if epoch < first} | own
        name = {"new file": f"files/{number}.csv", "appends": "files/a.csv", "replaces": "files/a.csv"}
        line = {"prints": "epoch {} acc {}\n", "prints headings": "Epoch {}\nacc {}\n"}.get(way, "{},{}\n")
        path, head = name.get(way, "output.log"), "epoch,acc\n" * (way in name)
        files[path] = (head if way == "replaces" else files.get(path, head)) + "".join(
            map(line.format, own, own.values())
        )
        folder = trial if number > len(attempts) else trial / f"interrupted/{number}"
        write_files({folder / path: text for path, text in files.items()})
    metric = TrialMetric.parse("acc" if way.startswith("prints") else "*.csv:acc")
    assert [(x.position, x.value) for x in metric.read_curve(trial, {})] == list(expected.items())

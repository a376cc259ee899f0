"""A search draws its values, stops trials that fall behind, and names a best setting only on fresh seeds."""

import collections
import json
import math
import random
import signal
from pathlib import Path

import psutil
import pytest

from manyhands.cli.arguments.sweep_settings import read_sweep_settings
from manyhands.errors import BadInput
from manyhands.launch.supervision.processes import signal_processes
from manyhands.scripts.sweep.folder import read_record
from manyhands.scripts.sweep.metrics import TrialMetric
from manyhands.scripts.sweep.optimizer import CandidateScore, TrialPruner, draw_values
from manyhands.scripts.sweep.settings import name_trial
from manyhands.scripts.sweep.summary import SweepSummary
from tests.scripts.sweep.project import finish
from tests.waiting import wait_until

#: The loss is lowest at 0.3. The first seed flatters the values above that.
BOWL = "print('loss', abs(float(X) - 0.3) - (sys.argv[2] == '1') * 2 * float(X) + int(sys.argv[2]) / 100)"


def make_space(*ranges, **options):
    words = [f"{{{text.partition('=')[0]}}}" for text in (*ranges, *options.get("over", ()))]
    return read_sweep_settings({"search": ranges, **options}, words).search


def search(project, *options, status=0):
    words = "--out=out", "--over=seed=1", "--minimize=loss", *options, "job.py", "{x}", "{seed}"
    return finish(project.command("sweep", *words), status), json.loads((project.out / "results.json").read_text())


def draw(space, count, compute_loss):
    tried = []
    while len(tried) < count and (values := draw_values(space, tried)):
        tried.append((values, CandidateScore(compute_loss(values))))
    return tried


def test_values_are_distinct_and_lie_in_their_ranges():
    space = make_space("lr=1e-6..1:log", "beta=0.99..0.999", "n=1..3", "act=relu,a b", sampler="random")
    drawn = [values for values, _ in draw(space, 60, lambda _: 0.0)]
    assert {(x["n"], x["act"]) for x in drawn} == {(n, act) for n in "123" for act in ("relu", "a b")}
    assert all(0.99 <= float(x["beta"]) <= 0.999 and 1e-6 <= float(x["lr"]) <= 1 for x in drawn)
    assert 20 < sum(float(x["lr"]) < 1e-3 for x in drawn) < 40
    assert len(draw(make_space("n=1..3", "act=a,b"), 20, lambda _: 0.0)) == 6


def test_the_page_of_a_search_has_a_chart_for_each_searched_setting():
    summary = SweepSummary(["lr", "act", "data"], ["loss"])
    for *values, loss in [("0.1", "a", "x", 1.0), ("0.01", "a", "x", 3.0), ("1e-3", "b", "y", 5.0)]:
        summary.add(dict(zip(summary.names, values, strict=True)), [loss, 1.0])
    by_rate, by_choice = summary.plot_search(0, make_space("lr=1e-6..1:log", "act=a,b"))
    assert (by_rate.log_x, by_choice.log_x) == (True, False)
    assert [row[:3] for row in by_rate.table()[1]] == [("data=x", 0.1, 1), ("data=x", 0.01, 3), ("data=y", 0.001, 5)]
    assert [row[:3] for row in by_choice.table()[1]] == [("data=x", "a", 2), ("data=y", "b", 5)]


def test_tpe_gathers_at_the_minimum_and_leaves_values_that_fail():
    def compute_loss(values):
        return math.inf if float(values["lr"]) > 0.1 else abs(math.log10(float(values["lr"])) + 4)

    losses = {
        sampler: sorted(
            score.loss for _, score in draw(make_space("lr=1e-8..1e3:log", sampler=sampler), 40, compute_loss)[20:]
        )
        for sampler in ("tpe", "random")
    }
    assert losses["tpe"][10] < losses["random"][10] / 2  # the medians of the later half


def test_only_a_trial_that_is_behind_is_stopped_and_never_near_its_end():
    pruner = TrialPruner(16, start_s=1, total_s=100)
    pruner.judge("first", [1.0] * 16)
    assert not pruner.judge("starting", [])
    assert not any(pruner.judge("better", [0.5] * count) for count in range(1, 17))
    assert pruner.judge("worse", [2.0])
    assert [pruner.judge("stalling", [0.1] + [0.9] * count) for count in range(3)] == [False, False, True]
    assert not pruner.judge("nearly done", [2.0] * 13)
    assert not pruner.judge("behind, but better than any whole one", [0.45])


@pytest.mark.parametrize(("start_s", "first"), [(1, 1), (20, 4), (50, None)])
def test_trial_is_not_judged_before_it_has_trained_as_long_as_it_took_to_start(start_s, first):
    pruner = TrialPruner(16, start_s=start_s, total_s=100)
    pruner.judge("first", [1.0] * 16)
    assert next((count for count in range(1, 17) if pruner.judge("worse", [2.0] * count)), None) == first
    assert pruner.can_stop == (first is not None)


@pytest.mark.parametrize(
    ("ranges", "options", "message"),
    [
        (["x=0..1:log"], {}, "begins above 0"),
        (["x=2..1"], {}, "a range rises"),
        (["x=0.1..0.2,3"], {}, "write one range"),
        (["x=0..1"], {"trials": 0}, "from 1 to 10,000"),
        (["x=0..1"], {"sampler": "tep"}, "Did you mean 'tpe'"),
        (["x=0..1"], {"confirm": 3, "over": ["fold=1,2"]}, "needs a seed"),
        (["x=0..1"], {"over": ["x=1"]}, "given twice"),
        (["x=0..1"], {"stop_early": True, "slurm": True}, "this machine alone"),
        (["x=0..1"], {"detach": True}, "keep running"),
        ([], {"over": ["x=1"], "trials": 3}, "--trials needs --search"),
    ],
)
def test_bad_search_is_rejected(ranges, options, message):
    with pytest.raises(BadInput, match=message):
        make_space(*ranges, **options)


@pytest.mark.parametrize("options", [(), pytest.param(("--hosts=a:2",), marks=pytest.mark.wide)], ids=["here", "host"])
def test_search_is_extended_and_only_fresh_seeds_name_the_best(project, options):
    project.write(BOWL)
    text, results = search(project, "--search=x=0.0..1.0", "--trials=3", *options)
    first = project.list_started()
    assert "Best" not in text
    assert "--confirm" in text
    assert results["best"] is None
    assert results["leader"]["settings"]["x"] == max((x["settings"]["x"] for x in results["trials"]), key=float)
    text, results = search(project, "--search=x=0.0..1.0", "--trials=5", "--confirm=2", *options)
    values = sorted((x["settings"]["x"] for x in results["trials"] if x["settings"]["seed"] == "1"), key=float)
    fresh = {(x["settings"]["x"], x["settings"]["seed"]) for x in results["trials"] if x["settings"]["seed"] != "1"}
    assert fresh == {(x, seed) for x in values[2:] for seed in "23"}
    best = min(values[2:], key=lambda x: abs(float(x) - 0.3))
    assert f"Best: x={best}, with" in text
    assert results["best"]["mean"] == pytest.approx(abs(float(best) - 0.3) + 0.025)
    assert set(first) < set(started := project.list_started())
    assert len(started) == len(set(started)) == 11


@pytest.mark.wide
def test_each_data_set_has_a_search_of_its_own(project):
    project.write("print('loss', abs(int(X) - int(sys.argv[2])))")
    options = "--search=x=1..3", "--over=data=1,3", "--over=repeat=1", "--per=data", "--confirm=2", "--minimize=loss"
    text = finish(project.command("sweep", "--out=out", *options, "job.py", "{x}", "{data}"))
    assert "data=1: Best: x=1" in text
    assert "data=3: Best: x=3" in text
    assert "no further values after 3" in text


@pytest.mark.wide
@pytest.mark.parametrize("metric", ["loss", "logs/loss.csv:loss"])
def test_trial_that_falls_behind_is_stopped_and_stays_so(project, metric):
    Path("../logs").mkdir()
    Path("../logs/loss.csv").write_text("epoch,loss\n" + "".join(f"{n},0\n" for n in range(1, 9)))
    Path("logs").symlink_to("../logs")
    program = "from manyhands.scripts.sweep import search as s; p = s.TrialPruner"
    program += "; s.TrialPruner = lambda length, **_: p(length, start_s=0, total_s=1); from manyhands import cli"
    project.prefix = lambda words: [words[0], "-c", f"{program}; raise SystemExit(cli.main())", *words[3:]]
    project.write("""
is_first = len(list(CONTROL.glob("started *"))) == 1
for epoch in range(1, 9):
    print("epoch", epoch, "loss", loss := 1 if is_first else 2)
    print(epoch, loss, sep=",", file=open("logs/loss.csv", "a"))
    is_first or hang()
""")
    options = "--search=x=0.0..1.0", "--trials=3", "--stop-early", "--at-once=1", f"--minimize={metric}"
    for _ in range(2):
        text, results = search(project, *options)
        assert "1 done, 2 stopped" in text
        assert [(x["status"], x["metrics"]["loss"]) for x in results["trials"]] == [("done", 1), *[("stopped", 2)] * 2]
    assert len(project.list_started()) == 3
    project.await_no_orphans()


@pytest.mark.wide
def test_search_in_a_file_ranks_by_the_best_epoch_and_can_be_watched(project):
    """The last epoch has the opposite order of the best one."""
    Path("a.json").write_text('{"n": 0, "seed": 0}')
    project.write("""
n = json.load(open("a.json"))["n"]
for epoch, loss in enumerate([9, n, 20 - n]):
    print("epoch", epoch, "loss", loss)
""")
    options = "--search=a.json:n=1..5", "--over=a.json:seed=1", "--minimize=loss", "--best-epoch", "--confirm=2"
    assert "Best: n=1, with loss 1 " in finish(project.command("sweep", "--out=out", *options, "job.py", "-"))
    settings = project.read_trials("settings")
    assert {(x["n"], x["seed"]) for x in settings if x["seed"] != "1"} == {(n, seed) for n in "123" for seed in "23"}
    seen = json.loads(project.command("watch", "--json", "out").communicate()[0])
    assert (seen["state"], seen["total_trials"], seen["best"]["settings"]) == ("finished", 11, {"n": "1"})


@pytest.mark.wide
def test_search_ends_if_no_trial_gives_the_metric(project):
    project.write("print('error', X)")
    text, results = search(project, "--search=x=0.0..1.0", "--trials=100", "--at-once=1", status=1)
    assert "None of the first 8 trials has given a number for loss" in text
    assert len(results["trials"]) == 8


#: Each epoch leaves a mark outside the trial, and a checkpoint inside.
RESUMES = """
first, total = json.loads(Path("last").read_text()) if os.path.exists("last") else (1, 0)
for epoch in range(first, 9):
    total += float(X) * epoch
    print("epoch", epoch, "loss", total)
    Path("new").write_text(json.dumps([epoch + 1, total]))
    os.replace("new", "last")
    mark(f"epoch-{epoch}")
    sum(range(10**6))
"""


@pytest.mark.parametrize(
    "kills", [pytest.param(4, marks=pytest.mark.wide), pytest.param(50, marks=[pytest.mark.slow, pytest.mark.extra])]
)
@pytest.mark.timeout(900)
def test_search_loses_nothing_when_it_is_killed(project, kills):
    project.write(RESUMES)
    chance, finished = random.Random(kills), {}
    words = (
        "--out=out",
        "--search=x=0.0..1.0",
        f"--trials={2 * kills}",
        "--minimize=loss",
        "--at-once=2",
        "job.py",
        "{x}",
    )
    for _ in range(kills):
        goal = len(project.list_marks("epoch-*")) + chance.randint(1, 12)
        command = project.command("sweep", *words)
        wait_until(lambda: len(project.list_marks("epoch-*")) >= goal or command.poll() is not None)  # noqa: B023
        family = [process := psutil.Process(command.pid), *process.children(recursive=True)]
        for victim in family if chance.random() < 0.3 else family[:1]:
            signal_processes([victim.pid], "SIGKILL")
        finish(command, -signal.SIGKILL)
        project.await_no_orphans()
        started = collections.Counter(name for name, _ in project.list_marks("started"))
        for record in filter(None, map(read_record, project.out.glob("[tr]*/*"))):
            if record.status == "done":
                finished.setdefault(name := name_trial(record.settings), started[name])
    finish(project.command("sweep", *words))
    started = collections.Counter(name for name, _ in project.list_marks("started"))
    assert {name: started[name] for name in finished} == finished
    trials = json.loads((project.out / "results.json").read_text())["trials"]
    assert {x["trial"] for x in trials} == set(started)
    assert len(trials) == 2 * kills
    assert any(x["resumes"] for x in trials)
    for trial in trials:
        curve = TrialMetric.parse("loss").read_curve(project.out / "trials" / trial["trial"], {})
        rate = float(trial["settings"]["x"])
        assert [(x.position, x.value) for x in curve] == [
            (n, pytest.approx(rate * n * (n + 1) / 2)) for n in range(1, 9)
        ]

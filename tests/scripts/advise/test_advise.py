"""`manyhands advise`. Where a test needs times, its script replaces the clock by one that it advances itself."""

import dataclasses
import json
import os
from pathlib import Path

import pytest

from manyhands import cli
from manyhands.errors import BadInput, WorkerFailed
from manyhands.planning import cluster
from manyhands.scripts.advise import procedure
from manyhands.scripts.advise.procedure import predict_row
from manyhands.scripts.advise.result import AdviceRow, ScriptAdvice
from manyhands.scripts.advise.runner import AdviseRunner, TimedRun
from manyhands.scripts.dry_run import protection
from manyhands.scripts.user_loop.step_times import STEP_PHASES, StepTimes
from manyhands.scripts.workspace import landlock, overlay
from manyhands.training.machine_facts import collect_machine_environment
from tests import guards
from tests.waiting import wait_until

#: A sample takes 1 to read and 10 to compute; an update takes 3.
SETUP = """
import os, sys, time, torch
import manyhands as mh
from pathlib import Path
from torch.utils.data import DataLoader
now = [0.0]
time.perf_counter = lambda: now[0]
def collate(samples):
    now[0] += len(samples)
    return torch.stack(samples)
class Optimizer(torch.optim.SGD):
    def step(self, closure=None):
        now[0] += 3
        return super().step(closure)
def backward(x):
    now[0] += 10 * len(x)
    optimizer.zero_grad()
    model(x).square().mean().backward()
model = torch.nn.Linear(4, 2)
optimizer = Optimizer(model.parameters(), lr=0.01)
loader = DataLoader(torch.randn(80, 4), 8, shuffle=True, collate_fn=collate)
"""
TWO_LINES = "worker = mh.join({})\nmodel, optimizer, loader = worker.prepare(model, optimizer, loader)\n"
LOOP = """
for epoch in range(3):
    for x in loader:
        backward(x)
        optimizer.step()
"""
UNPROTECTED = protection.find_protection_gap() is not None
ADVISE = ["advise", *["--unprotected"] * UNPROTECTED]


@pytest.fixture(autouse=True)
def two_cores(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        procedure,
        "collect_machine_environment",
        lambda: dataclasses.replace(collect_machine_environment(), cores=2, gpus=0),
    )
    monkeypatch.setattr(procedure, "ROUNDS", 1)


def script(text):
    Path("train.py").write_text(text)
    return Path("train.py")


def time_once(text, seconds=40, timeout_s=40):
    runner = AdviseRunner(
        [str(script(text))],
        collect_machine_environment(),
        seconds=seconds,
        timeout_s=timeout_s,
        unprotected=UNPROTECTED,
    )
    return runner.run(TimedRun()), runner


def row(workers, *parts_s, error_s=0.1, **more):
    return AdviceRow(workers, 1, dict(zip(STEP_PHASES, parts_s, strict=True)), error_s, 100, **more)


def files():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*") if path.name != "train.py"}


@pytest.mark.parametrize(
    ("others", "words"),
    [
        ([row(2, 0, 5, 0, 0)], "Use `manyhands run --workers 2 train.py 'a b'`: 2.0 ± 0.0 times as fast."),
        ([row(2, 0, 5, 0, 0), row(4, 0, 4.8, 0, 0)], "--workers 2 "),
        ([row(2, 0, 5, 0, 0), row(4, 0, 2, 0, 0, measured=False)], "--workers 2 "),
        ([row(2, 0, 5, 6, 0)], "Stay with one process: more workers are not clearly faster here; exchanges take"),
        ([row(2, 0, 8, 0, 0, error_s=3)], "Measure again"),
        ([row(1, 0, 5, 0, 0), row(2, 0, 5, 0, 0)], "Stay with one process, but use"),
        ([row(4, 0, 5, 0, 0, measured=False)], "not measured here, though 4 cores may be 2.0"),
        ([row(2, 4, 1, 0, 0)], "more num_workers"),
        ([row(2, 0, 10, 0, 0, batches=2)], "if each worker draws other samples"),
    ],
)
def test_only_what_is_measured_and_clearly_faster_is_advised(others, words):
    assert words in ScriptAdvice(("train.py", "a b"), True, (row(1, 0, 10, 0, 0), *others)).sentence


@pytest.mark.parametrize(
    ("times_s", "command", "sweep"),
    [
        ((1.0, 4.0), "manyhands accelerate 'my train.py'", None),
        ((1.0, 1.0), "manyhands accelerate 'my train.py'", 4.0),
        ((1.0, 0.8), "OMP_NUM_THREADS=1 manyhands accelerate 'my train.py'", 4.0),
        ((2.0, 4.0), "python 'my train.py'", 2.0),
    ],
)
def test_an_unedited_script_gets_the_command_of_its_fastest_row(times_s, command, sweep):
    def build(threads, time_s, workers=1, **more):
        return AdviceRow(workers, threads, dict.fromkeys(STEP_PHASES, time_s), 0.0, 100, **more)

    accelerated = (build(threads, x, is_accelerated=True) for threads, x in zip((4, 1), times_s, strict=True))
    advice = ScriptAdvice(("my train.py",), False, (build(4, 2.0), *accelerated, build(1, 0.1, 4)), cores=4)

    assert (advice.recommended_command, advice.sweep_speedup) == (command, sweep)
    assert advice.sentence.startswith("Add mh.join()")


@pytest.mark.parametrize("cores", [1, 2])
def test_a_predicted_exchange_grows_with_workers_and_bytes(cores):
    cases = (4, 1e6), (64, 1e6), (64, 1e9)
    rows = [predict_row(row(p, 1, 2, 0, 3), cores, size_B, cluster.load("laptop")) for p, size_B in cases]
    assert 6 < rows[0].step_s < rows[1].step_s < rows[2].step_s
    assert all(not r.measured and r.error_s > 1 for r in rows)


def test_report_includes_rare_exchanges():
    times = StepTimes()
    for step in range(70):
        times.exchange_s = 16.0 * (step % 16 == 0)
        times.end_step()
    assert times.summarize()["exchange_s"] == 1


@pytest.mark.parametrize("option", ["--seconds 0", "--timeout -1", "--workers 0", "--workers 9999", "missing.py"])
def test_bad_options_are_rejected_before_the_script_runs(option, capsys):
    assert cli.main(["advise", *option.split(), str(script("1 / 0"))]) == 2
    assert option in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("lines", ["", TWO_LINES.format("'local(every=4)'")])
@pytest.mark.sampled
def test_rows_time_one_batch_share_and_exclude_evaluation(lines, capsys):
    evaluation = "    list(DataLoader(torch.randn(500, 4), 100, collate_fn=collate))\n"
    script(SETUP + lines + "print('noise')\nassert sys.argv[1:] == ['--workers', '7']" + LOOP + evaluation)
    assert cli.main([*ADVISE, "--json", "--seconds", "40", "train.py", "--workers", "7"]) == 0
    answer = json.loads(capsys.readouterr().out)
    single = [(1, True)] * (2 if lines else 3)  # an unedited script is also accelerated, on two threads and on one
    assert [(r["workers"], r["measured"]) for r in answer["rows"]] == [*single, (2, True), (4, False)]
    for r in answer["rows"]:
        data, compute, exchange, update = r["parts_s"].values()
        assert (data, compute, update, r["batches"]) == (8 / r["workers"], 80 / r["workers"], 3, 1)
        assert (exchange == 0) == r["measured"]
    assert ("Add mh.join()" in answer["advice"]) == (not lines)
    assert any("evaluation" in note for note in answer["notes"])


@pytest.mark.slow
def test_a_closure_counts_as_forward_and_backward():
    timing, _ = time_once(SETUP + "for x in loader: optimizer.step(lambda: backward(x))")
    assert timing.stretches_s == [[8, 80, 0, 3]] * 4


@pytest.mark.slow
def test_without_a_loader_more_workers_take_more_samples(capsys):
    script(SETUP + "loader = torch.randn(10, 8, 4)" + LOOP)
    assert cli.main([*ADVISE, "-q", "--workers", "2", "train.py"]) == 0
    out, err = capsys.readouterr()
    assert "2.0 ± 0.0 times the samples a second" in out
    assert bool(err) == UNPROTECTED


@pytest.mark.slow
def test_failure_on_several_workers_drops_only_that_row():
    advice = procedure.advise(script(SETUP + LOOP + "        x.view(8, 4)"), workers=[2], unprotected=UNPROTECTED)
    assert {row.workers for row in advice.rows} == {1}
    assert advice.notes[0].startswith("No row for 2 workers: train.py failed: RuntimeError: shape")


DISTRIBUTED = """
size = int(os.environ.get("WORLD_SIZE", 1))
if {}:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
for step in range(30):
    for _ in range({}):
        backward(torch.randn(8, 4))
    optimizer.step()
"""
FOR_TORCHRUN = SETUP.replace("import manyhands as mh", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("condition", "passes", "step", "batches"), [("True", "2", 163, 2), ("'RANK' in os.environ", "2 // size", 83, 1)]
)
@pytest.mark.sampled
def test_a_script_for_torchrun_connects_its_own_ranks(condition, passes, step, batches):
    advice = procedure.advise(script(FOR_TORCHRUN + DISTRIBUTED.format(condition, passes)), unprotected=UNPROTECTED)

    assert [(x.workers, x.step_s, x.batches) for x in advice.rows] == [*[(1, 163, 1)] * 3, (2, step, batches)]
    assert advice.rows[0].is_ranked == (condition == "True")
    assert advice.recommended_command == "manyhands run --workers 2 train.py"


@pytest.mark.slow
def test_ranks_that_each_do_all_the_work_get_no_row():
    advice = procedure.advise(script(FOR_TORCHRUN + DISTRIBUTED.format("False", "1")), unprotected=UNPROTECTED)

    assert advice.recommended_command == "python train.py"
    assert advice.notes[0].startswith("No row for 2 workers: the script has started no process group")


@pytest.mark.slow
def test_a_script_needs_no_optimizer():
    text = SETUP.replace("optimizer.zero_grad", "model.zero_grad").replace("optimizer = ", "# ")
    advice = procedure.advise(script(text + LOOP.replace("optimizer.step()", "pass")), unprotected=UNPROTECTED)

    assert [(x.workers, x.step_s, x.is_accelerated) for x in advice.rows] == [(1, 88, False), *[(1, 88, True)] * 2]


@pytest.mark.parametrize(
    ("time_s", "command"), [(4, "manyhands run --hosts a,b train.py"), (9.5, "torchrun --standalone train.py")]
)
def test_hosts_are_advised_if_they_are_clearly_faster(time_s, command):
    rows = row(1, 0, 10, 0, 0, is_ranked=True), row(2, 0, time_s, 0, 0, is_ranked=True, is_accelerated=True, hosts=2)
    assert ScriptAdvice(("train.py",), False, rows, host_options=("--hosts", "a,b")).recommended_command == command


WRITES = """
import glob, shutil, sqlite3, tempfile, numpy, safetensors.torch
torch.save(model.state_dict(), "model.pt")
model.load_state_dict(torch.load(Path("model.pt").resolve()))
with open("log.txt", "a") as log:
    log.write(" and more")
assert Path("log.txt").read_text() == "real and more"
os.rename("old", "older")
assert os.listdir("older") == ["best.pt"] and not os.path.exists("old")
shutil.rmtree("runs")
Path("runs/a").mkdir(parents=True)
safetensors.torch.save_file(model.state_dict(), "runs/a/x")
shutil.copy2("runs/a/x", "runs/a/y")
safetensors.torch.load_file("runs/a/y")
assert len(glob.glob("runs/**", recursive=True)) == 4
with tempfile.NamedTemporaryFile(dir=".", delete=False) as file:
    numpy.save(file, [1])
os.replace(file.name, "model.pt")
os.symlink(os.path.abspath("log.txt"), "latest")
Path("latest").write_text("new")
Path("log.txt").unlink()
sqlite3.connect("metrics.db").execute("create table t (x)")
worker.log(loss=1)
worker.save("runs", best=3)
assert worker.load("runs") == {"best": 3}
"""


@pytest.mark.slow
def test_script_reads_its_own_writes_and_no_real_file_changes():
    for path in map(Path, ("model.pt", "log.txt", "old/best.pt", "runs/best.pt")):
        path.parent.mkdir(exist_ok=True)
        path.write_text("real")
    before = files()
    _, runner = time_once(SETUP + TWO_LINES.format("") + LOOP + WRITES)
    assert files() == before
    assert str(Path("model.pt").resolve()) in runner.discarded
    assert not runner.was_write_denied


@pytest.mark.slow
@pytest.mark.skipif(landlock.get_version() < 3, reason="needs Landlock")
def test_another_program_cannot_replace_the_model(monkeypatch):
    monkeypatch.setenv(overlay.VARIABLE, "0")
    Path("model.pt").write_text("real")
    copy = ["cp", "train.py", os.path.abspath("model.pt")]
    _, runner = time_once(SETUP + LOOP + f"import subprocess\nsubprocess.check_call({copy})")
    assert Path("model.pt").read_text() == "real"
    assert runner.was_write_denied


@pytest.mark.slow
def test_an_endless_script_is_killed_with_its_children():
    child = "import subprocess\nPath(str(subprocess.Popen(['sleep', '100']).pid)).touch()\n"
    loader = "loader = DataLoader(torch.randn(8000, 4), 8, num_workers=1, multiprocessing_context='fork')"
    _, runner = time_once(SETUP + child + loader + LOOP.replace("3", "10**9"), seconds=0.1)
    pid = int(Path(*runner.discarded).name)
    wait_until(lambda: guards._status(pid)[0] in ("", "Z"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "error", "words"),
    [
        ("input()", WorkerFailed, "train.py failed: EOFError"),
        ("print('needs --data'); raise SystemExit(2)", WorkerFailed, "exited with 2\nIts last output:\n  needs --data"),
        ("import os; os._exit(3)", WorkerFailed, "exited with status 3"),
        (SETUP + "optimizer.step(); optimizer.step()", BadInput, "ended with only 2 steps"),
    ],
    ids=["asks", "exits", "dies", "short"],
)
@pytest.mark.sampled
def test_a_script_that_cannot_be_timed_gets_a_plain_message(text, error, words):
    with pytest.raises(error, match=words):
        time_once(text)


@pytest.mark.slow
def test_a_script_that_never_steps_is_stopped():
    with pytest.raises(BadInput, match=r"stopped after 2 s with no step.*--timeout"):
        time_once("import signal; signal.pause()", seconds=1, timeout_s=1)

"""Sweeps on this machine: arguments, failures, signals, and the same command again."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from manyhands._internal.host import cpus
from tests.scripts.sweep.project import finish, read_tree
from tests.waiting import wait_until

pytestmark = pytest.mark.wide

CHILD = "subprocess.Popen(['sleep', '999'], start_new_session={}, stdout=(null := subprocess.DEVNULL), stderr=null)\n"


def test_values_reach_the_script_as_they_are(project):
    text = "$(touch a); `b` '*' é/../{x}"
    project.write("json.dump({'score': len(X), 'words': sys.argv[1:]}, open('a.json', 'w'))")
    Path("rows.csv").write_text(f"x,y\n{text},--\n")
    words = "sweep", "--json", "--settings=rows.csv", "--metric=a.json:score", "-m", "job", "{x}", "{y}", "--", "{{x}}"
    answer = json.loads(project.command(*words).communicate()[0])
    [trial] = answer["trials"]
    assert trial["metrics"] == {"score": len(text)}
    stored = Path(answer["folder"], "trials", trial["trial"], "files/a.json")
    assert json.loads(stored.read_text())["words"] == [text, "--", "--", "{x}"]


def test_same_command_runs_what_is_not_done_and_says_that_the_code_has_changed(project):
    Path("helper.py").write_text("BAD = '2'")
    project.write("import helper\nassert X != helper.BAD, 'diverged'\nprint('threads', os.environ['OMP_NUM_THREADS'])")
    assert "x=2 exited with status 1: AssertionError: diverged" in project.run("1..3", "--threads=3", status=1)
    assert project.read_trials("status") == ["done", "failed", "done"]
    Path("helper.py").write_text("BAD = None")
    assert "has changed since 2 of them ran" in project.run("1..4", "--metric=threads")
    assert project.list_started() == list("12234")
    assert project.read_trials("metrics") == [{"threads": 3}] * 4
    assert "changed" not in project.run("1..4", "--again")
    assert project.list_started() == list("1122334")
    assert sorted(os.listdir(project.out / "earlier")) == ["x-1.1", "x-2.1", "x-3.1"]


def test_changed_configuration_outdates_only_the_trials_that_name_it(project):
    project.write("print('size', Path(X).read_text())")
    for size in "12":
        Path("a.json").write_text("0")
        Path("b.json").write_text(size)
        project.run("a.json,b.json", "--metric=size", "--again")
    assert project.read_trials("metrics") == [{"size": 0}, {"size": 2}]
    assert project.list_started() == ["a.json", "b.json", "b.json"]


def test_dry_run_prints_the_commands_and_rerun_replaces_the_chosen_trials(project):
    project.write("json.dump(sys.argv[2:], open('words', 'w'))")
    words = "--over=x=1,2", "--over=size=64 32,8", '--over=extra=--opt adam,""', "job.py", "{x}", "{*size}", "{extra}"
    commands, _ = project.command("sweep", "--out=out", "--dry-run", *words).communicate()
    tails = ["64 32 --opt adam", "64 32", "8 --opt adam", "8"]
    assert commands.splitlines() == [f"python job.py {x} {tail}" for x in "12" for tail in tails]
    assert os.listdir() == ["job.py"]
    finish(project.command("sweep", "--out=out", *words))
    seen = [json.loads((project.out / "trials" / x / "files/words").read_text()) for x in project.read_trials("trial")]
    assert seen == [tail.split() for tail in tails] * 2
    chosen = "--rerun=x=2", "--rerun=size=8", f"--rerun=out/trials/{project.read_trials('trial')[0]}/"
    assert "3 of 8 trials would run" in finish(project.command("sweep", "--out=out", "--dry-run", *chosen, *words))
    finish(project.command("sweep", "--out=out", *chosen, *words))
    assert len(project.list_started()) == 11
    assert "--rerun x=3 is no trial" in finish(project.command("sweep", "--out=out", "--rerun=x=3", *words), 2)


def test_value_that_the_locale_lacks_arrives_in_utf_8(project, monkeypatch):
    project.write("Path('word').write_bytes(os.fsencode(X))")
    Path("rows.csv").write_text("x\nZo\u00eb\n", encoding="utf-8")
    for name, value in ("LC_ALL", "C"), ("PYTHONUTF8", "0"), ("PYTHONCOERCECLOCALE", "0"):
        monkeypatch.setenv(name, value)
    finish(project.command("sweep", "--out=out", "--settings=rows.csv", "job.py", "{x}"))
    assert next(project.out.glob("trials/*/files/word")).read_bytes() == "Zo\u00eb".encode()


def test_failure_at_a_fixed_port_gets_advice(project):
    project.write("import errno\nraise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))")
    assert "Each has a free one in MASTER_PORT" in project.run("1", status=1)


def test_edit_during_a_sweep_reaches_no_trial_and_a_second_command_is_kept_out(project):
    project.write("pause()")
    command = project.start("1,2", "--at-once=1")
    project.await_paused(1)
    assert "is in use" in project.run("1,2", status=2)
    project.write("sys.exit(1)")
    project.release()
    finish(command)
    assert project.read_trials("status") == ["done"] * 2


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_ended_command_leaves_no_orphan_and_no_half_result(project, number):
    body = "Path('model').write_text('half')\ntry: X == '1' or pause()\nexcept KeyboardInterrupt: sys.exit()\n"
    project.write(CHILD.format(True) + body + "Path('model').write_text('whole')")
    command = project.start("1..4", "--at-once=2")
    project.await_paused(2)
    command.send_signal(number)
    finish(command, -number if number == signal.SIGKILL else 130)
    project.await_no_orphans()
    assert os.listdir(project.out / "trials") == ["x-1"]
    project.release()
    project.run("1..4")
    assert project.list_started() == list("122334")
    assert [project.read_files(x) for x in "1234"] == [{"model": "whole"}] * 4
    assert read_tree(project.out / "earlier/x-2.1/files") == {"model": "half"}


def test_killed_trial_starts_again_but_not_for_ever(project):
    project.write("child = " + CHILD.format(False) + "os.kill(os.getpid(), 9) if X == '2' else pause()\nchild.kill()")
    command = project.start("1,2", "--at-once=1")
    psutil.Process(project.await_paused(1)[0]).parent().kill()
    project.await_paused(2)
    project.release()
    assert "x=2 was killed 3 times" in finish(command, 1)
    assert project.list_started() == list("11222")
    project.await_no_orphans()


SAVES = """
import multiprocessing
(loader := multiprocessing.get_context("fork").Process(target=hang, daemon=True)).start()
def save(number, _):
    Path("saved").write_text(f"{signal.Signals(number).name} {loader.is_alive()}")
    loader.kill()
    sys.exit(0)
for number in signal.SIGUSR1, signal.SIGTERM:
    signal.signal(number, save)
try:
    pause()
finally:
    loader.kill()
"""


@pytest.mark.parametrize(
    ("name", "way"), [(x, y) for x in ("SIGUSR1", "SIGTERM") for y in ("python", "shell")] + [("SIGUSR1", "host")]
)
def test_schedulers_signal_reaches_the_handler_and_the_attempt_does_not_count(project, name, way):
    project.write(SAVES)
    Path("job.sh").write_text(f"{sys.executable} job.py $1\necho after")
    words = {"python": ["job.py"], "shell": ["sh", "job.sh"], "host": ["--hosts=a", "job.py"]}[way]
    command = project.command("sweep", "--out=out", "--over=x=1", *words, "{x}")
    project.await_paused(1)
    command.send_signal(signal.Signals[name])
    if name == "SIGUSR1":
        project.await_paused(2)
        project.release()
    finish(command, 130 * (name == "SIGTERM"))
    assert read_tree(project.out / "earlier/x-1.1/files") == {"saved": f"{name} True"}
    assert project.read_trials("status") == ["missing" if name == "SIGTERM" else "done"]


def test_trial_has_the_last_lines_of_a_filter_that_outlives_its_script(project):
    project.write("""
if (script := os.getpid()) and not os.fork():
    wait_until(lambda: os.getppid() != script)
    pause()
print("loss", 1 if os.getpid() == script else 0.5)
""")
    command = project.start("1", "--metric=loss")
    project.await_paused(1)
    project.release()
    finish(command)
    assert project.read_trials("metrics") == [{"loss": 0.5}]


@pytest.mark.parametrize(
    ("child", "limit", "status", "text"),
    [("hang()", "QUIET_S", 0, "leave processes behind"), ("while 1: print()", "SCRIPT_GRACE_S", 1, "still printed")],
)
def test_child_that_never_ends_is_killed_and_reported(project, child, limit, status, text):
    program = f"from manyhands.scripts.sweep import ending; ending.{limit} = 0.5; from manyhands import cli"
    project.prefix = lambda words: [words[0], "-c", f"{program}; raise SystemExit(cli.main())", *words[3:]]
    project.write(f"if not os.fork():\n    {child}")
    assert text in project.run("1", status=status)
    project.await_no_orphans()


def test_trial_fails_at_its_timeout(project):
    project.write("hang()")
    assert "x=1 ran for more than 0.5 s" in project.run("1", "--timeout=0.5", status=1)


def test_youngest_trial_waits_when_memory_runs_out(project):
    program = f"""
import glob, sys
from manyhands import cli
from manyhands.scripts.sweep import capacity
capacity.count_cores = lambda _: 2
capacity.measure_free_B = lambda _: 0 if glob.glob({f"{project.control}/paused *"!r})[1:] else 10**11
sys.exit(cli.main(sys.argv[1:]))
"""
    project.prefix = lambda words: [words[0], "-c", program, *words[3:]]
    project.write("pause()")
    command = project.start("1,2", "--threads=1")
    youngest = project.await_paused(2)[1]
    wait_until(lambda: not psutil.pid_exists(youngest))
    project.release()
    assert "memory is running out, so the trial x=2 starts again later" in finish(command)
    assert project.list_started() == list("122")


@pytest.mark.skipif(cpus.count_usable_cores() < 2, reason="needs two cores")
def test_trials_have_cores_of_their_own(project):
    project.write("pause()")
    command = project.start("1,2", "--at-once=2")
    first, second = map(os.sched_getaffinity, project.await_paused(2))
    project.release()
    finish(command)
    assert not first & second


def test_single_trial_is_not_bound_as_if_others_ran(project):
    project.write("print('cpus', len(os.sched_getaffinity(0)))")
    project.run("1", "--threads=1", "--metric=cpus")
    assert project.read_trials("metrics") == [{"cpus": len(os.sched_getaffinity(0))}]


@pytest.mark.slow
@pytest.mark.e2e
def test_trial_has_the_bits_of_the_script_under_accelerate(project):
    Path("model.pt").write_bytes(bytes(2**21))
    Path("job.py").write_text("""
import sys, torch
torch.manual_seed(int(sys.argv[1]))
model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.Dropout(), torch.nn.Linear(64, 4))
optimizer = torch.optim.Adam(model.parameters())
for _ in range(200):
    optimizer.zero_grad()
    model(torch.randn(16, 32)).square().mean().backward()
    optimizer.step()
torch.save(model.state_dict(), "model.pt")
""")
    project.run("1,2", "--threads=1")
    assert Path("model.pt").read_bytes() == bytes(2**21)
    assert json.loads((project.out / "trials/x-2/acceleration.json").read_text())["native_steps"] > 150
    alone = [sys.executable, "-m", "manyhands", "accelerate", "job.py", "2"]
    subprocess.run(alone, env=os.environ | {"OMP_NUM_THREADS": "1"}, check=True)
    first, second = ((project.out / f"trials/x-{x}/files/model.pt").read_bytes() for x in "12")
    assert first != second == Path("model.pt").read_bytes()

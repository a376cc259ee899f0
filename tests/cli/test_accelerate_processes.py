"""`manyhands accelerate` reaches child processes and commands, and shortens the start and the end of each."""

import contextlib
import gc
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import torch

from manyhands._internal.timing import use_torch_threads
from manyhands.engine.acceleration_report import AccelerationReport, CostlyReason, join_reports
from manyhands.launch.script import children, launcher, reports
from tests.engine.tape.programs import needs_library

needs_posix = pytest.mark.skipif(os.name == "nt", reason="needs fork and a shell")
FOLDS = """
import multiprocessing, subprocess, sys

def fold(_):
    import torch
    model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
    for _ in range(20):
        model(torch.randn(64, 16)).square().mean().backward()

if __name__ == "__main__" and sys.argv[1] == "alone":
    fold(0)
elif __name__ == "__main__" and sys.argv[1] == "subprocess":
    for child in [subprocess.Popen([sys.executable, __file__, "alone"]) for _ in range(2)]:
        child.wait()
elif __name__ == "__main__":
    fold(0)
    processes = [multiprocessing.get_context(sys.argv[1]).Process(target=fold, args=[0]) for _ in range(2)]
    [x.start() for x in processes], [x.join() for x in processes]
"""
THREADS = """
import json, threading, torch
from concurrent.futures import ThreadPoolExecutor
from torch import nn

def train(model, x):
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for _ in range(100):
        together.wait(60)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        threads.add(torch.get_num_threads())

torch.manual_seed(0)
together, threads = threading.Barrier(2), set()
models = [nn.Sequential(nn.Conv2d(3, 16, 3), nn.Tanh(), nn.Conv2d(16, 2, 3)) for _ in range(2)]
with ThreadPoolExecutor(2) as pool:
    list(pool.map(train, models, torch.randn(2, 16, 3, 12, 12)))
weights = [nn.utils.parameters_to_vector(model.parameters()).tolist() for model in models]
print(json.dumps([torch.get_num_threads(), min(threads), weights]))
"""
STARTING = """
import gc, sys, torch
model = torch.nn.Linear(2, 2)
for kind in torch.optim.Adam, torch.optim.Adamax:
    optimizer = kind(model.parameters())
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
import ctypes
print("torch._dynamo" in sys.modules, ctypes.util.__name__, torch.is_grad_enabled())
print(gc.isenabled(), gc.callbacks, gc.get_threshold())
import importlib.util
exists = bool(importlib.util.find_spec("torch.distributed.functional_collectives"))  # in some releases
assert hasattr(torch.distributed, "functional_collectives") == exists
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("folds.py").write_text(FOLDS)
    with tempfile.TemporaryDirectory() as temporary:  # in ``tmp_path``, a socket's path would be too long
        monkeypatch.setenv("TMPDIR", temporary)
        yield


def accelerate(*words, status=0):
    command = [sys.executable, "-m", "manyhands", "accelerate", "--report", "report.json", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert done.returncode == status, done.stderr
    assert not list(Path(os.environ["TMPDIR"]).glob("manyhands-*"))
    return done, json.loads(Path("report.json").read_text())


@needs_library
@pytest.mark.parametrize(
    ("way", "processes"),
    [
        pytest.param("fork", 3, marks=needs_posix),
        ("subprocess", 2),
        pytest.param("forkserver", 3, marks=[needs_posix, pytest.mark.slow]),
    ],
)
def test_trainings_in_child_processes_appear_in_one_report(way, processes):
    done, report = accelerate("folds.py", way)
    assert (report["processes"], report["native_steps"], report["obstacle"]) == (processes, 20 * processes, "")
    assert done.stderr.count("manyhands:") == done.stderr.count(f"steps were replayed in {processes} processes") == 1


def put_on_path(monkeypatch, name, text):
    Path("bin").mkdir(exist_ok=True)
    Path("bin", name).write_text(text)
    Path("bin", name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{Path('bin').resolve()}{os.pathsep}{os.environ['PATH']}")


@needs_posix
def test_a_command_of_this_python_runs_as_a_script(monkeypatch):
    put_on_path(monkeypatch, "fit", f"#!{sys.executable}\nimport sys; print(sys.argv[1:])")
    assert launcher.find_program("fit") == (str(Path("bin/fit").resolve()), True)
    assert accelerate("fit", "--quiet", "a b")[0].stdout == "['--quiet', 'a b']\n"


@pytest.mark.wide
@needs_posix
@needs_library
def test_any_other_command_keeps_its_status_and_gets_a_report(monkeypatch, run):
    put_on_path(monkeypatch, "fit", f"#!/bin/sh\n'{sys.executable}' folds.py alone\nexit 7")
    done, report = accelerate("fit", status=7)
    assert (report["native_steps"], done.stderr.count("of 20 steps were replayed.")) == (20, 1)
    status, _, err = run("accelerate", "--compare", "fit")
    assert (status, "needs a script for this Python" in err) == (2, True)


@needs_posix
def test_a_command_that_cannot_start_is_bad_input(monkeypatch, run):
    put_on_path(monkeypatch, "fit", "#!/no/such/shell")
    monkeypatch.setattr(tempfile, "tempdir", os.environ["TMPDIR"])
    status, _, err = run("accelerate", "fit")
    assert (status, "cannot be started" in err, os.listdir(tempfile.tempdir)) == (2, True, [])


def make_report(**fields):
    return AccelerationReport.from_dict(fields)


def test_reports_add_up_without_the_time_of_a_parent_that_only_waits():
    reason = vars(CostlyReason("a cause", 1.5, "a.py:1", "", ""))
    child = make_report(native_steps=3, torch_steps={"a cause": 1}, torch_s=1.5, outside_s=2.0, reasons=[reason])
    joined = join_reports(make_report(outside_s=9.0), [child, child, make_report(obstacle="it failed")])
    assert (joined.steps, joined.outside_s, joined.processes) == (8, 4, 2)
    assert (joined.torch_steps, [x.time_s for x in joined.reasons]) == ({"a cause": 2}, [3])
    assert joined.summarize().endswith("1 child process ran in plain PyTorch, since it failed")


@pytest.mark.parametrize(("cores", "siblings", "share"), [(2, 1, 1), (16, 3, 4), (64, 4, 12), (4, 9, 1)])
def test_children_share_the_cores_while_they_train(cores, siblings, share, monkeypatch):
    now_s, threads = [1000.0], [cores]
    monkeypatch.setattr(children, "_count_cores", lambda: cores)
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads[-1])
    monkeypatch.setattr(torch, "set_num_threads", threads.append)
    for name in children.THREAD_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    child = children.TrainingProcess(mock.Mock(report=lambda: make_report(native_steps=1)), ".", lambda: now_s[0])
    child.reset()
    for number in range(siblings):
        reports.publish_report(Path(f"{number}.json"), make_report(native_steps=1), busy_until_s=1002.0)
    for now_s[0] in (1000.0, 1001.5, 1003.0):
        child.note_step()
    assert threads == [cores, share, cores]
    threads.append(cores + 1)  # the script's own choice
    reports.publish_report(Path("0.json"), make_report(native_steps=1), busy_until_s=2000.0)
    now_s[0] = 1010.0
    child.note_step()
    assert threads[-1] == cores + 1


@pytest.fixture
def side_by_side(monkeypatch):
    """A first process with 12 cores, three threads, and a function that lets some step and returns all their shares."""
    monkeypatch.setattr(children, "_count_cores", lambda: 12)
    for name in children.THREAD_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    with use_torch_threads(12), contextlib.ExitStack() as stack:
        pools, now_s = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(3)], [1000.0]
        process = children.TrainingProcess(mock.Mock(report=lambda: make_report(native_steps=1)), ".", lambda: now_s[0])

        def take_steps(*numbers):
            now_s[0] += 1.5
            for number in numbers:
                pools[number].submit(process.note_step).result(60)
            return [pool.submit(torch.get_num_threads).result(60) for pool in pools]

        yield process, pools, take_steps


def test_threads_share_the_cores_while_they_train_and_no_other_thread_notices(side_by_side):
    process, _, take_steps = side_by_side
    assert take_steps(0) == [12, 12, 12]
    assert take_steps(1, 0) == [6, 6, 12]
    process.note_step()
    take_steps(0, 1)
    assert torch.get_num_threads() == 12
    take_steps(0, 1, 2)
    assert take_steps(0, 1, 2) == [4, 4, 4]
    with ThreadPoolExecutor(1) as later:
        assert later.submit(torch.get_num_threads).result(60) == 12
    for _ in range(children.BUSY_STEPS - 1):  # the others may only be slow
        assert take_steps(0) == [4, 4, 4]
    assert take_steps(0) == [12, 4, 4]
    assert not reports.list_reports("."), "the first process publishes nothing"


def test_threads_of_a_child_divide_its_share(side_by_side):
    process, _, take_steps = side_by_side
    process.reset()
    reports.publish_report(Path("0.json"), make_report(native_steps=1), busy_until_s=2000.0)
    take_steps(0, 1)
    assert take_steps(0, 1) == [3, 3, 12]


def test_a_thread_keeps_the_threads_that_the_script_has_chosen(side_by_side, monkeypatch):
    _, pools, take_steps = side_by_side
    take_steps()
    pools[0].submit(torch.set_num_threads, 5).result(60)
    assert take_steps(0, 1) == [5, 6, 12]
    with ThreadPoolExecutor(1) as later:
        assert later.submit(torch.get_num_threads).result(60) == 5
    monkeypatch.setenv("OMP_NUM_THREADS", "12")
    assert take_steps(0, 1, 2) == [5, 6, 12]


@pytest.mark.wide
@needs_library
def test_trainings_in_threads_share_the_cores_and_learn_what_they_do_alone(monkeypatch):
    for name in children.THREAD_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    Path("threads.py").write_text(THREADS)
    plain = subprocess.run([sys.executable, "threads.py"], capture_output=True, text=True, timeout=100, check=True)
    done, report = accelerate("threads.py")
    (most, _, expected), (after, fewest, weights) = json.loads(plain.stdout), json.loads(done.stdout)
    assert report["native_steps"] > 0
    assert fewest == max(after // 2, 1)
    assert after <= most  # a container's quota lowers it
    torch.testing.assert_close(torch.tensor(weights), torch.tensor(expected))


@pytest.mark.wide
@needs_library
def test_optimizers_do_not_load_the_compiler_and_the_collector_is_left_alone():
    Path("train.py").write_text(STARTING)
    assert accelerate("train.py")[0].stdout == f"False ctypes.util True\nTrue [] {gc.get_threshold()}\n"


@pytest.mark.e2e("torchvision")
def test_torchvision_does_not_load_the_compiler():
    pytest.importorskip("torchvision")
    script = """
import sys, torch
from torchvision import ops
from torchvision.transforms import v2
v2.Compose([v2.ToImage(), v2.ToDtype(torch.float32), v2.RandomHorizontalFlip(1)])(torch.ones(1, 2, 2))
print("torch._dynamo" in sys.modules, sys.modules["torchvision.ops.roi_align"].is_compile_supported("cpu"))
"""
    Path("train.py").write_text(script)
    assert accelerate("train.py")[0].stdout == "False True\n"


@pytest.mark.wide
def test_a_file_that_needs_the_compilers_classes_still_loads():
    torch.save(torch.nested.nested_tensor([torch.ones(2, 3), torch.ones(4, 3)], layout=torch.jagged), "jagged.pt")
    torch.save(torch.nn.Linear(2, 2).state_dict(), "dense.pt")
    script = """
import sys, torch
torch.optim.Adam(torch.nn.Linear(4, 2).parameters())
torch.load("dense.pt")
print("torch._dynamo" in sys.modules, torch.load("jagged.pt").values().sum().item())
"""
    Path("train.py").write_text(script)
    plain = subprocess.run([sys.executable, "train.py"], capture_output=True, text=True, timeout=100)
    if "_rebuild_njt was not an allowed global" in plain.stderr:
        pytest.skip("this torch refuses the file by itself")
    assert accelerate("train.py")[0].stdout == "False 18.0\n"


def test_another_active_environment_is_named(monkeypatch, tmp_path):
    Path("train.py").write_text("")
    monkeypatch.setenv("VIRTUAL_ENV", str(tmp_path))
    assert f"active environment {tmp_path}." in accelerate("train.py")[0].stderr
    monkeypatch.setenv("VIRTUAL_ENV", sys.prefix)
    assert "active environment" not in accelerate("train.py")[0].stderr

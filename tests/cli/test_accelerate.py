"""A script under `manyhands accelerate` behaves as under ``python``, and a report follows it."""

import json
import os
import re
import signal
import subprocess
import sys
import traceback
import zipapp
from pathlib import Path

import pytest
import torch

import manyhands as mh
from manyhands.launch.script import launcher, tracebacks

NO_TORCH = "manyhands: acceleration is off, since the script has not imported torch.\n"
INTROSPECTION = """
import sys
print(sorted(set(sys.modules) - {"atexit", "gc", "__future__"}), sorted(sys.path_importer_cache))
import atexit, os, pickle, signal
class Own: pass
print(sys.argv, sys.orig_argv, sys.path, sys.flags, sys.stdin.read())
print(sorted(x for x in os.environ.items() if x[0] not in ("PYTHONPATH", "MANYHANDS_ACCELERATE_FOLDER")))
print([x for x in os.environ.get("PYTHONPATH", "").split(os.pathsep) if x and "startup" not in x])
print(__file__, __spec__ and __spec__.name, type(__loader__), sorted(globals()), pickle.dumps(Own()))
print(signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM), sys.stdout.errors)
atexit.register(print, "last", file=sys.stderr)
raise ValueError("a fault")
"""
TRAINING = """
import gc, os, signal, sys
os.environ["OMP_NUM_THREADS"] = os.environ["MKL_NUM_THREADS"] = "1"
import fractions as own
import torch
if __name__ == "__main__":
    import secrets, fractions
    print(fractions is own, secrets.KEY, gc.isenabled(), torch.get_num_threads(), "TorchImport" in str(sys.meta_path))
    print(sys.path, type(torch.__loader__), type(torch.__spec__.loader))
    del sys.modules["secrets"], sys.path[0]  # a loader's workers need the real one
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.Tanh(), torch.nn.Linear(64, 4))
    for x in torch.utils.data.DataLoader(torch.randn(960, 32), 32, num_workers=1, multiprocessing_context=sys.argv[1]):
        model.zero_grad()
        (loss := model(x).square().mean()).backward()
    print(f"{loss.item():.3f}", sys.path)
    signal.raise_signal(signal.SIGINT)
"""


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    Path("app").mkdir()
    Path("app/__main__.py").write_text(INTROSPECTION)
    Path("train.py").write_text(INTROSPECTION)
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job's children would ignore it
    yield
    signal.signal(signal.SIGINT, handler)


def run_python(*words):
    return subprocess.run([sys.executable, *words], input="typed", capture_output=True, text=True, timeout=55)


def run_both_ways(*words, options=(), status=0):
    """Assert that status and output are Python's own, and return what the launcher has added to standard error."""
    plain = run_python(*words)
    ours = run_python("-P", "-m", "manyhands", "accelerate", *options, *words)
    assert plain.returncode == status, plain.stderr
    assert (ours.returncode, ours.stdout, ours.stderr[: len(plain.stderr)]) == (status, plain.stdout, plain.stderr)
    return ours.stderr.removeprefix(plain.stderr)


@pytest.mark.parametrize("program", ["./train.py", "-m app", slow("-m app.__main__"), slow("app"), slow("app.pyz")])
def test_the_script_sees_what_it_sees_under_python(program):
    zipapp.create_archive("app")
    for name in ("tokenize", "logging", "json"):
        Path(f"{name}.py").write_text("print('imported')")
    arguments = "--", "--help", "--quiet", "-m", "", "a b", "--version", "--report"
    assert run_both_ways(*program.split(), *arguments, status=1) == NO_TORCH


@pytest.mark.parametrize("path", ["app", slow(""), slow(f"{os.pathsep}app")])
def test_the_users_path_and_sitecustomize_stay(path, monkeypatch):
    Path("app/sitecustomize.py").write_text("import sys; 'manyhands' in sys.orig_argv or print(__file__, sys.path)")
    monkeypatch.setenv("PYTHONPATH", path)
    assert run_both_ways("train.py", "--help", "--compare", options=["--quiet"], status=1) == ""


@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("signal.raise_signal(signal.SIGINT)", -signal.SIGINT),
        ("os.fork() and os.wait(); sys.exit(7)", 7),
        slow("os.system(sys.executable + ' -c pass')", 0),
        slow("sys.stderr = sys.stdout", 0),
        slow("import importlib.util; print(importlib.util.find_spec('torch').loader.is_package('torch'))", 0),
        slow("(", 1),
    ],
)
def test_one_report_follows_any_ending(ending, status):
    Path("train.py").write_text(f"import os, signal, sys\nos.chdir('app')\n{ending}")
    assert run_both_ways("train.py", options=["--report", "r.json"], status=status) == NO_TORCH
    assert "not imported torch" in json.loads(Path("r.json").read_text())["obstacle"]


def test_a_failing_import_of_torch_has_its_own_traceback():
    Path("torch.py").write_text("raise OSError('damaged')")
    Path("train.py").write_text("import torch")
    assert run_both_ways("train.py", status=1) == NO_TORCH


@pytest.mark.parametrize("step", [0, 3], ids=["logged", "replayed"])
@pytest.mark.parametrize("fault", ["layer", "loss", "hook", "closure"])
def test_the_traceback_of_an_error_in_a_step_has_the_frames_of_plain_torch(step, fault):
    def train():
        model = torch.nn.Sequential(torch.nn.Linear(4, 3))
        optimizer = torch.optim.LBFGS(model.parameters())
        for present in [None] * step + [fault]:
            y = model(torch.ones(2, 4 + (present == "layer")))
            loss = torch.nn.functional.cross_entropy(y, torch.tensor([0, 2 + (present == "loss")]))
            if present == "hook":
                loss.register_hook(lambda _: 1 / 0)
            loss.backward()
            optimizer.step(lambda present=present: 1 / (present != "closure"))

    def list_frames():
        with pytest.raises((RuntimeError, IndexError, ZeroDivisionError)) as caught:
            train()
        tracebacks.hide_engine_frames(caught.value)
        return str(caught.value), [(x.filename, x.name) for x in traceback.extract_tb(caught.value.__traceback__)]

    expected = list_frames()
    with mh.accelerate():
        assert list_frames() == expected


def test_the_script_goes_on_if_acceleration_fails_to_start():
    Path("torch.py").touch()
    Path("train.py").write_text("import torch; print('done')")
    assert re.fullmatch(
        r"manyhands: .*failed to start \(ModuleNotFoundError.*plain PyTorch.\n", run_both_ways("train.py")
    )


def test_a_system_without_exec_waits_for_the_script(monkeypatch, capfd):
    monkeypatch.setattr("manyhands._internal.host.system.IS_WINDOWS", True)
    monkeypatch.setattr("manyhands._internal.host.system.call_windows", lambda *_, **__: 0)
    Path("train.py").write_text("raise SystemExit(7)")
    assert launcher.launch(["train.py"], is_module=False, is_quiet=False, report=None) == 7
    assert capfd.readouterr().err == NO_TORCH


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("", "needs a script"),
        ("-m", "needs a script"),
        ("--report r.json no.py", "no script no.py"),
        ("--compare no.py", "no script no.py"),
        (".", "no __main__.py"),
        ("-m no_such", "no module no_such"),
        ("-m app.no.such", "no module app.no.such"),
        ("-m .app", "no module .app"),
        ("-m train.py", "without -m"),
        ("-m email", "no __main__.py"),
        ("--quite train.py", "--quiet"),
        ("--timeout 3 train.py", "need --compare"),
        ("--compare --timeout 0 train.py", "positive"),
        ("--report no/r.json train.py", "cannot be written"),
        ("--report app train.py", "it is a folder"),
        ("--report link train.py", "would overwrite"),
        ("--report train.py -m train", "would overwrite"),
        ("--report link -m train", "would overwrite"),
    ],
)
def test_bad_input_is_rejected_before_any_work(run, monkeypatch, words, message):
    monkeypatch.delattr(launcher, "launch")
    Path("link").symlink_to("train.py")
    status, out, err = run("accelerate", *words.split())
    assert (status, out, err.count("\n")) == (2, "", 1)
    assert message in err
    assert sorted(os.listdir()) == ["app", "link", "train.py"]
    assert Path("train.py").read_text() == INTROSPECTION


@pytest.mark.parametrize(
    "method", [pytest.param("fork", marks=pytest.mark.e2e("manyhands accelerate train.py")), slow("spawn")]
)
def test_an_interrupted_training_was_replayed_and_kept_its_own_modules(method, monkeypatch):
    # Python's resource tracker warns in some runs only, also without manyhands.
    monkeypatch.setenv("PYTHONWARNINGS", "ignore:resource_tracker")
    Path("train.py").write_text(TRAINING)
    Path("secrets.py").write_text("KEY = 1")
    Path("fractions.py").touch()
    summary = run_both_ways("train.py", method, options=["--report", "r.json"], status=-signal.SIGINT)
    assert summary.count("manyhands:") == summary.count("of 30 steps were replayed") == 1
    assert json.loads(Path("r.json").read_text())["native_steps"] > 20


@pytest.mark.slow
def test_pytest_runs_a_test_in_which_manyhands_imports_torch():
    Path("test_own.py").write_text("import manyhands as mh\ndef test(): assert mh.Acceleration._of_process")
    done = run_python("-m", "manyhands", "accelerate", "-m", "pytest", "--quiet")
    assert done.returncode == 0, done.stdout
    assert done.stderr == "manyhands: this process has neither trained nor evaluated a model.\n"


COMPILING = """
import logging; logging.disable()  # torch warns with the time of day
import torch
from torch import nn
class Kind(torch.Tensor): pass
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
def compute(x): return (model(x.as_subclass(Kind)) * model[2].bias.data * Kind(x).mean()).square().mean()
for function in compute, torch.compile(compute, backend="eager", fullgraph=True):
    for _ in range(4):
        optimizer.zero_grad()
        (loss := function(torch.rand(4, 8))).backward()
        optimizer.step()
torch.compile(optimizer.step, backend="eager")()
print(f"{loss.item():.3g}", type(loss), type(torch.export.export(model, (torch.ones(4, 8),))))
"""


@pytest.mark.slow
def test_the_compiler_may_be_loaded_after_torch_is_patched():
    Path("train.py").write_text(COMPILING)
    assert "3 of 8 steps were replayed" in run_both_ways("train.py")

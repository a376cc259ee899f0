"""An untested release of torch gets a self-test, in a process of its own."""

import contextlib
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

import manyhands as mh
from manyhands._internal.torch_patches import list_patched
from manyhands.engine.tape import support
from tests.engine.tape.programs import needs_library

pytestmark = needs_library

#: Prints the patched attributes of torch whose replacement the self-test has never run.
COVERAGE = """
import json, sys
from manyhands._internal import torch_patches
from manyhands.launch.script import selftest

patches, reached, apply = {}, set(), torch_patches._PatchChain.apply

def identify(code, variables):  # several patches may share their code
    return code, id(variables.get("original", variables.get("kind")))

def note_patch(chain):
    apply(chain)
    x = getattr(chain._top, "__func__", getattr(chain._top, "fget", chain._top))
    if chain.requests:
        x = x if hasattr(x, "__code__") else type(x).__call__ if callable(x) else type(x).__get__
        cells = dict(zip(x.__code__.co_freevars, (cell.cell_contents for cell in x.__closure__ or ())))
        patches.setdefault(f"{chain.owner.__name__}.{chain.name}", set()).add(identify(x.__code__, cells))
        codes.add(id(x.__code__))

def note_call(frame, *_):
    if id(code := frame.f_code) in codes:
        reached.add(identify(code, {name: frame.f_locals.get(name) for name in code.co_freevars}))

codes, torch_patches._PatchChain.apply = set(), note_patch
sys.settrace(note_call)
selftest.main()
print(json.dumps([len(patches), [name for name, forms in patches.items() if not forms & reached]]))
"""
UNSEEN_FUNCTIONS = """
from manyhands.engine.tape import wrappers
wrappers._apply = lambda cls, *args: wrappers.FUNCTION_APPLY.__get__(None, cls)(*args)
wrappers._get_function_attribute = type.__getattribute__
"""
CORRECTED_UPDATES = """
from manyhands.engine.patches import checks
checks.is_same_change = lambda *_: False
"""
WRONG_ROWS = """
from manyhands._internal import tensor_rows
tensor_rows.select_rows = lambda data, indices: [x[sorted(indices)] for x in data.tensors]
"""


@pytest.fixture(autouse=True)
def untested_torch(monkeypatch, tmp_path):
    monkeypatch.setenv("USERPROFILE" if sys.platform == "win32" else "HOME", str(tmp_path))
    monkeypatch.setattr(support, "TESTED_VERSIONS", frozenset())
    support._find_verdict.cache_clear()
    yield
    support._find_verdict.cache_clear()


@pytest.mark.wide
def test_it_passes_and_reaches_each_patch():
    done = subprocess.run([sys.executable, "-c", COVERAGE], capture_output=True, text=True, timeout=115)
    assert done.returncode == 0, done.stderr
    verdict, coverage = done.stdout.splitlines()[-2:]
    count, missed = json.loads(coverage)
    # On Windows, the self-test makes no process group.
    of_ddp = [f"DistributedDataParallel.{name}" for name in ("__init__", "_pre_forward", "_post_forward")]
    assert (verdict.strip(), missed) == (support.VERDICT_MARK, of_ddp if sys.platform == "win32" else [])
    assert count > 45


@pytest.mark.wide
def test_the_callers_settings_neither_reach_it_nor_change():
    state = torch.get_rng_state()
    with torch.autocast("cpu"), torch.device("meta"), torch.inference_mode():
        assert support.find_obstacle() == ""
    assert torch.equal(torch.get_rng_state(), state)


def test_it_runs_once_for_all_threads_and_later_processes(monkeypatch):
    runs = []
    monkeypatch.setattr(support, "run_self_test", lambda: runs.append(1) or "")
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda _: support.find_obstacle(), range(4))) == [""] * 4
    support._find_verdict.cache_clear()
    assert (support.find_obstacle(), len(runs)) == ("", 1)
    support._find_verdict.cache_clear()
    monkeypatch.setattr(torch, "__version__", "2.99.0")
    assert (support.find_obstacle(), len(runs)) == ("", 2)


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        pytest.param("import sys; sys.exit('broken')", "broken", id="exit"),
        pytest.param(UNSEEN_FUNCTIONS, "exited with status 1: KeyError", id="functions", marks=pytest.mark.slow),
        pytest.param(CORRECTED_UPDATES, "differs from torch's", id="updates", marks=pytest.mark.slow),
        pytest.param(WRONG_ROWS, "learns something else", id="rows", marks=pytest.mark.slow),
    ],
)
def test_a_failure_leaves_no_patch(monkeypatch, caplog, fault, message):
    monkeypatch.setattr(support, "_SELF_TEST", fault + support._SELF_TEST)
    before = list_patched()
    with mh.accelerate() as acceleration:
        assert message in acceleration.report().obstacle
        assert list_patched() == before
    assert f"the engine's self-test fails on torch {torch.__version__}" in caplog.text


def test_it_has_a_deadline(monkeypatch):
    monkeypatch.setattr(support, "_SELF_TEST", "import threading; threading.Event().wait()")
    monkeypatch.setattr(support, "SELF_TEST_TIMEOUT_S", 0.1)
    assert "has not ended within 0.1 s" in support.find_obstacle()


def test_a_process_waits_for_the_verdict_of_another(monkeypatch):
    def finish_other_test(_):
        monkeypatch.setattr(support._verdicts, "load", lambda _: "")
        other.close()

    monkeypatch.setattr(support, "run_self_test", lambda: "it ran twice")
    monkeypatch.setattr(
        "manyhands._internal.host.file_system.time", SimpleNamespace(monotonic=float, sleep=finish_other_test)
    )
    with contextlib.ExitStack() as other:
        other.enter_context(support._take_turn())
        assert support.find_obstacle() == ""

"""Checks whether training steps can be recorded. That uses private torch APIs, so an untested release gets a self-test.

The test runs in a process of its own. So it cannot wait for the caller's import of torch, meet or change the caller's
settings and generator, leave a patch behind, or take the script with it in a crash.
"""

import contextlib
import functools
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Iterator

import torch

from manyhands._internal import recording_mode
from manyhands._internal.cache import Cache, get_cache_root
from manyhands._internal.host.exit_codes import describe_exit_code
from manyhands._internal.host.file_system import lock_file
from manyhands._internal.shortcuts import read_disabled
from manyhands._internal.signal_errors import unless_signaled
from manyhands._internal.torch_compat.contexts import find_checkpoint_entry
from manyhands._internal.torch_lookup import INSTALL_HINT, TESTED_VERSIONS, explain_missing
from manyhands.engine.kernels.bindings import library
from manyhands.version import VERSION

log = logging.getLogger(__name__)

SELF_TEST_TIMEOUT_S = 300.0
#: Begins the line with which the self-test ends. The rest of it is what went wrong, if anything did.
VERDICT_MARK = "verdict:"
#: It finds the same packages as its parent, but none of the script's modules that have a standard one's name.
_SELF_TEST = """
import sys
end = next((n for n, folder in enumerate(sys.path) if folder.endswith("-packages")), len(sys.path))
sys.path[end:end] = sys.argv[1:]
from manyhands.launch.script.selftest import main
main()
"""

_verdicts: Cache[str] = Cache("self-test", str, str.strip)
_lock = threading.Lock()  # workers may be threads
_prohibitions: list[str] = []


def forbid_recording(reason: str) -> None:
    """Make `find_obstacle` return ``reason`` for the rest of this process."""
    _prohibitions.append(reason)


def find_obstacle() -> str:
    """Return why no step can be recorded in this process, or an empty string."""
    if _prohibitions:
        return _prohibitions[0]
    find_checkpoint_entry()  # the one name that is not looked up on import
    if missing := explain_missing():
        return missing
    if library.load() is None:
        return f"there is no native library: {library.explain_missing()}"
    if ".".join(torch.__version__.split(".")[:2]) in TESTED_VERSIONS:
        return ""
    with _lock:
        problem = _find_verdict()
    return problem and f"the engine's self-test fails on torch {torch.__version__} ({problem}); {INSTALL_HINT}"


@functools.cache
def _find_verdict() -> str:
    """Return what is wrong with this installation. A pass is kept on disk; a failure may have a passing cause."""
    files = [(path, os.stat(path).st_mtime_ns) for path in (torch.__file__, __file__)]
    key = repr(
        [torch.__version__, VERSION, sys.version, files, library.get_instruction_set(), *sorted(read_disabled())]
    )
    if _verdicts.load(key) == "":
        return ""
    with _take_turn():
        if _verdicts.load(key) == "":
            return ""
        log.warning("the native engine is being tested on torch %s, which takes some seconds once", torch.__version__)
        if not (problem := run_self_test()):
            _verdicts.store(key, problem)
        return problem


@contextlib.contextmanager
def _take_turn() -> Iterator[None]:
    """Wait for another process's self-test, so that many workers do not load torch again all at once."""
    with contextlib.ExitStack() as stack:
        try:
            (root := get_cache_root()).mkdir(parents=True, exist_ok=True)
            file = stack.enter_context((root / "self-test.lock").open("ab"))
            lock_file(file.fileno(), timeout_s=SELF_TEST_TIMEOUT_S)
        except unless_signaled(OSError):
            pass  # without a cache or locks, each process tests for itself
        yield


def run_self_test() -> str:
    """Run `manyhands.launch.script.selftest`; return what went wrong, or an empty string."""
    if not sys.executable or getattr(sys, "frozen", False):
        return "this program cannot start a Python"
    left_out = "PYTHONPATH", "PYTHONWARNINGS", "PYTHONINSPECT", recording_mode.VARIABLE
    variables = {k: x for k, x in os.environ.items() if k not in left_out}
    command = [sys.executable, "-P", "-c", _SELF_TEST, *map(str, sys.path)]
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=variables | {"OMP_WAIT_POLICY": "passive", "CUDA_VISIBLE_DEVICES": ""},
            timeout=SELF_TEST_TIMEOUT_S,
            errors="replace",
        )
    except subprocess.TimeoutExpired:
        return f"it has not ended within {SELF_TEST_TIMEOUT_S:g} s"
    except unless_signaled(OSError) as error:
        return f"it cannot be started: {error}"
    _, mark, problem = done.stdout.rpartition(VERDICT_MARK)
    last_line = done.stderr.strip().rpartition("\n")[2]
    return problem.partition("\n")[0].strip() if mark else f"it {describe_exit_code(done.returncode)}: {last_line}"

"""The record reaches a real Python, and a role sees how its script ends. None of this loads torch."""

import os
import subprocess
import sys
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.launch.script.record import StartRecord, format_pages, read_field

ROLE = """
import contextlib
from manyhands.launch.script.script_end import enclose_script

@contextlib.contextmanager
def show():
    try:
        yield
        print("returned")
    except BaseException as error:
        print(repr(error))

def attach():
    enclose_script(show())
"""
HEAD = "import atexit, contextlib, os, subprocess, sys\natexit.register(print, 'handled')\n"


def run_enclosed(folder, text, *words, role="role:attach"):
    (folder / "role.py").write_text(ROLE)
    (folder / "train.py").write_text(HEAD + text)
    variables = StartRecord(role=role, path=str(folder)).export(os.environ)
    command = [sys.executable, "-u", *(words or ["train.py"])]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=60)
    return done.returncode, " ".join(done.stdout.split())


@pytest.mark.skipif(sys.platform != "linux", reason="glibc's tunables")
@pytest.mark.parametrize(
    ("users", "expected"),
    [
        ({}, "True None"),
        ({"MANYHANDS_DISABLE": "huge_pages"}, "False None"),
        ({"MALLOC_ARENA_MAX": "2"}, "False None"),
        ({"GLIBC_TUNABLES": "glibc.malloc.top_pad=1"}, "False glibc.malloc.top_pad=1"),
    ],
)
def test_only_glibc_sees_the_request_for_huge_pages_and_a_users_settings_stay(users, expected):
    text = "import os; print(b'hugetlb' in open('/proc/self/environ', 'rb').read(), os.getenv('GLIBC_TUNABLES'))"
    with patch.dict(os.environ, users):
        variables = StartRecord(pages=format_pages()).export(os.environ)
    output = subprocess.check_output([sys.executable, "-c", text], env=variables, text=True, timeout=60)
    assert output.strip() == expected


@given(st.text("%;=3B25 \n"))
def test_any_text_stays_in_its_field(text):
    with patch.dict(os.environ, StartRecord(options=text, engine="eager").export({})):
        assert (read_field("options"), read_field("engine")) == (text, "eager")


@pytest.mark.parametrize("words", [["train.py"], pytest.param(["-m", "train"], marks=pytest.mark.wide)], ids=" ".join)
@pytest.mark.parametrize(
    ("text", "status", "output"),
    [
        ("sys.exit(0)", 0, "handled SystemExit(0)"),
        ("exit(3)", 3, "SystemExit(3) handled"),
        ("raise SystemExit(3)", 3, "handled returned"),
        ("raise KeyError", 1, "KeyError() handled"),
        ("sys.excepthook = lambda *_: None; raise KeyError", 1, "KeyError() handled"),
        ("with contextlib.suppress(SystemExit): sys.exit(3)", 0, "handled returned"),
        ("try: 1 / 0\nexcept Exception: sys.excepthook(*sys.exc_info())", 0, "handled returned"),
        ("subprocess.run([sys.executable, '-c', '1 / 0'])", 0, "handled returned"),
    ],
)
def test_a_failure_is_seen_before_exit_handlers_and_a_success_after(tmp_path, words, text, status, output):
    assert run_enclosed(tmp_path, text, *words) == (status, output)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_forked_child_does_not_end_the_job(tmp_path):
    assert run_enclosed(tmp_path, "os.wait() if os.fork() else sys.exit(3)") == (0, "handled handled returned")


def test_no_script_runs_without_its_role(tmp_path):
    assert run_enclosed(tmp_path, "", role="role:missing") == (1, "")

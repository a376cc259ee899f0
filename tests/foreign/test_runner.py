"""The runner of other projects' tests finds what passes only without the engine."""

import pytest

from tests.foreign.__main__ import main

TESTS = """
import os, sys, torch

def test_crashes_with_us():
    "manyhands" not in sys.modules or os._exit(3)

def test_trains():
    model = torch.nn.Linear(2, 2)
    for _ in range(3):
        model(torch.ones(2)).sum().backward()

def test_always_fails():
    assert False
"""


@pytest.mark.slow
def test_it_goes_on_after_a_crash_and_counts_replays(tmp_path, capsys):
    (tmp_path / "test_some.py").write_text(TESTS)
    assert main(["--out", str(tmp_path / "out"), str(tmp_path)]) == 1
    broken, summary = capsys.readouterr().out.splitlines()
    assert broken == "crashed: test_some.py::test_crashes_with_us"
    assert summary.startswith("2 of 3 tests pass in plain PyTorch, 1 of them only there. 1 ran a program, and 1 replay")

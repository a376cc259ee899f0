"""What a newcomer tries first leads to the right command, and what is printed fits a terminal."""

import contextlib
import io
import os
import re
import sys
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import manyhands as mh
from manyhands._internal.wrapping import wrap_for, wrap_lines
from manyhands.cli.arguments.parser import explain_late_compare
from manyhands.errors import BadInput
from tests.scripts.user_loop.running import on_workers


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run").mkdir()
    for name in ("train.py", "a.csv", "run/plan.toml"):
        Path(name).touch()


def test_a_wrong_guess_ends_with_the_right_command(run):
    guesses = {
        "train.py --epochs 2": "accelerate train.py --epochs 2",
        "train train.py": "accelerate train.py",
        "search train.py": "advise train.py",
        "train a.csv": "train --data a.csv",
        "predict run a.csv": "apply run a.csv",
        "accelerate --workers 2 train.py": "run --workers 2 train.py",
        "report run": "watch run",
    }
    for typed, meant in guesses.items():
        status, out, err = run(*typed.split())
        assert (status, out, err.rpartition(": ")[2]) == (2, "", f"manyhands {meant}\n")


def test_compare_after_a_script_is_explained_unless_the_script_knows_it():
    words = "train.py", "--epochs", "1", "--compare"
    assert explain_late_compare(words).endswith(": manyhands accelerate --compare train.py --epochs 1")
    Path("train.py").write_text("parser.add_argument('--compare')")
    assert explain_late_compare(words) == ""


def test_a_model_in_the_place_of_a_task_is_explained():
    model = torch.nn.Linear(2, 2)
    with pytest.raises(BadInput, match=r"takes a Task, not a Linear.*mh\.accelerate\(\)"):
        mh.train(model)
    with pytest.raises(BadInput, match=r"call model\(x\)"):
        mh.predict(model, torch.ones(3, 2))


@given(st.lists(st.text("abc,.", min_size=1, max_size=20), min_size=1, max_size=40), st.integers(40, 100))
def test_wrapping_keeps_the_words_and_fits_the_width(words, width):
    wrapped = wrap_lines(" ".join(words), width)
    assert wrapped.split() == words
    assert max(map(len, wrapped.splitlines())) <= width


@pytest.mark.parametrize(
    "copied",
    [
        "manyhands train --resume --out runs/a-long-name --data-dir some/folder",
        """--data "file('my long table name.csv', ignore=['a b'], bad_cells='missing')\"""",
        "`manyhands run --workers 2 train.py --epochs 100 --lr 0.1`",
    ],
)
def test_what_the_user_copies_stays_in_one_line(copied):
    assert copied in wrap_lines(f"manyhands: something has happened, so try this: {copied}", 40)


@pytest.mark.skipif(sys.platform == "win32", reason="needs a pseudo-terminal")
def test_only_a_terminal_gets_wrapped_lines():
    import termios

    text = "word " * 30 + "end"
    with open("file", "w") as file:
        assert wrap_for(file, text) == text
    with open((ends := os.openpty())[0], "rb"), open(ends[1], "w") as terminal:
        termios.tcsetwinsize(terminal, (24, 80))
        assert wrap_for(terminal, text) == wrap_lines(text, 80) != text


def loop_with_two_loaders(worker):
    with contextlib.redirect_stderr(io.StringIO()) as errors:  # workers outlive the capture of the test that began them
        for _ in range(2):
            worker.prepare(torch.utils.data.DataLoader(torch.ones(8, 2), 4))
    return errors.getvalue()


@pytest.mark.parametrize("workers", [1, 2])
def test_several_workers_say_once_that_a_sum_is_partial(workers):
    errors = "".join(on_workers(loop_with_two_loaders, workers))
    assert len(re.findall(r"worker\.sum.*?manyhands check", errors, re.DOTALL)) == workers - 1

"""The lines of several ranks stay whole, in whatever pieces they arrive."""

import math

import pytest

from manyhands.launch.supervision import output


@pytest.fixture
def printer(monkeypatch):
    monkeypatch.setattr(output, "MAX_WAIT_S", 1e6)
    return output.RankOutputPrinter(["a", "b"], shows_all=True)


def write(printer, *pieces):
    for rank, data in pieces:
        printer.write(rank, 1, data)


def test_line_of_another_rank_waits_until_rank_0_has_ended_its_own(printer, capsys):
    write(printer, (0, b"loss"), (1, b"other"), (1, b"\n"), (0, b" 1"))
    assert capsys.readouterr().out == "loss 1"
    write(printer, (0, b"\nnext"))
    assert capsys.readouterr().out == "\nother\nnext"


@pytest.mark.parametrize("end", [lambda x: x.show_waiting_lines(math.inf), lambda x: x.finish(None)])
def test_progress_bar_does_not_hold_lines_back_for_good(printer, capsys, end):
    write(printer, (0, b"\r10%"), (1, b"other\n"))
    end(printer)
    assert capsys.readouterr().out == "\r10%\nother\n"

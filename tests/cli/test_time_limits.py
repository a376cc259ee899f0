"""``--time-limit`` ends a command itself; ``--seconds`` describes the training that a command is asked about."""

import pytest

from manyhands.cli import options


@pytest.mark.parametrize(("command", "key"), [("train", "seconds"), ("search", "search_s"), ("study", "budget_s")])
def test_time_limit_sets_the_limit_of_its_command(command, key):
    assert getattr(options.parse([command, "--time-limit", "3"]), key) == 3


def test_time_limit_of_a_study_differs_from_the_seconds_of_each_run():
    parsed = options.parse(["study", "--time-limit", "60", "--seconds", "2"])
    assert (parsed.budget_s, parsed.seconds) == (60, 2)


@pytest.mark.parametrize("command", ["advise", "predict", "simulate", "scale", "plan"])
def test_no_time_limit_where_seconds_do_not_limit_the_command(run, command):
    status, _, err = run(command, "--time-limit", "3", *(["train.py"] if command == "advise" else []))
    assert status == 2
    assert "--time-limit" in err

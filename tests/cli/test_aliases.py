"""Options and commands with two spellings: both work, and ``--help`` shows both."""

import re

import pytest

from manyhands.cli import options
from manyhands.launch import add_worker_requests


@pytest.mark.parametrize(
    ("command", "name", "earlier_name", "key"),
    [
        ("run", "--accumulate", "--micro-batches", "micro_batches"),
        ("check", "--accumulate", "--micro-batches", "micro_batches"),
        ("train", "--time-limit", "--seconds", "seconds"),
        ("search", "--time-limit", "--seconds", "search_s"),
        ("study", "--time-limit", "--budget", "budget_s"),
    ],
)
def test_both_spellings_set_the_same_option(command, name, earlier_name, key):
    script = ["train.py"] if command in ("run", "check") else []
    parsed = options.parse([command, name, "3", *script])
    assert getattr(parsed, key) == 3
    assert parsed == options.parse([command, earlier_name, "3", *script])
    assert re.search(
        rf"^  {name}( \w)?, {earlier_name} ", options.build_parsers()[1][command].format_help(), re.MULTILINE
    )


def test_time_limit_of_a_study_differs_from_the_seconds_of_each_run():
    parsed = options.parse(["study", "--time-limit", "60", "--seconds", "2"])
    assert (parsed.budget_s, parsed.seconds) == (60, 2)


@pytest.mark.parametrize("command", ["advise", "predict", "simulate", "scale", "plan"])
def test_no_time_limit_where_seconds_do_not_limit_the_command(run, command):
    status, _, err = run(command, "--time-limit", "3", *(["train.py"] if command == "advise" else []))
    assert status == 2
    assert "--time-limit" in err


@pytest.mark.parametrize("command", ["add-worker", "join"])
def test_both_commands_request_a_worker(run, monkeypatch, tmp_path, command):
    requests = []

    def request_worker(folder, timeout_s):
        requests.append((folder, timeout_s))
        return {"step": 7, "pause_s": 0.5, "workers": 3}

    monkeypatch.setattr(add_worker_requests, "request_worker", request_worker)
    status, out, _ = run(command, tmp_path, "--timeout", 9)
    assert (status, out) == (0, "A worker has joined at step 7, after a pause of 0.50 s; there are 3 now.\n")
    assert requests == [(tmp_path, 9)]

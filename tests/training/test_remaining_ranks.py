"""After a restart by ``--hosts``, a plan is fitted to the ranks that are left, and the global batch stays."""

import os

import pytest

import manyhands as mh
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.cli import options
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.launch.hosts import events
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.training.plan import PlanEnvironment
from manyhands.training.remaining_ranks import list_possible_sizes, shrink_plan


@pytest.mark.parametrize(
    ("plan", "ranks", "changes"),
    [
        ({"workers": 4}, [0, 1, 3], {"workers": 3}),
        ({"mesh": "tensor=2,data=2"}, [2, 3], {"mesh": "tensor=2,data=1"}),
        ({"mesh": "tensor=2,data=2"}, [1, 2, 3], {}),
        ({"shares": "4,3,2,1"}, [1, 3], {"shares": "3,1"}),
        ({"shares": "3,1"}, [1, 3], {}),  # fitted already
        ({"shares": "4,3,2,1", "transport": "gloo"}, [2], {"shares": "equal", "transport": "auto"}),
        ({"strategy": "ssp", "workers": 3, "shares": "3,2,1"}, [0, 2, 3], {"workers": 2, "shares": "3,1"}),  # a server
        ({"workers": 4, "shares": "4,3,2,1"}, [0, 1, 2, 3], {}),
    ],
    ids=str,
)
def test_only_the_number_of_replicas_changes(plan, ranks, changes):
    assert shrink_plan(mh.Plan(**plan), ranks, 4) == mh.Plan(**plan | changes)


@pytest.mark.parametrize(
    ("plan", "sizes"),
    [
        ({"workers": 6, "shares": "1,2,3,4,5,6"}, [1, 2, 3, 4, 5, 6]),
        ({"mesh": "data=3,tensor=2"}, [2, 4, 6]),
        ({"mesh": "pipeline=6"}, [6]),
        ({"strategy": "asynchronous(servers=2)"}, [1, 3, 4, 5, 6]),
        ({"strategy": "backup_workers(backups=2)"}, [1, 2, 4, 5, 6]),
    ],
    ids=str,
)
def test_possible_sizes_are_those_that_validation_accepts(plan, sizes):
    facts = PlanEnvironment(cores=2, launched=6, launcher="torchrun")
    assert list_possible_sizes(mh.Plan(**plan), facts, 6) == sizes


@pytest.fixture
def _second_of_three_ranks_is_lost(monkeypatch):
    monkeypatch.setattr(events, "is_supervised", lambda: True)
    attempt = events.AttemptContext(number=1, full_size=3, ranks=[0, 2], folders=["runs/a"])
    launcher = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    for name, value in (attempt.as_variables() | launcher).items():
        monkeypatch.setenv(name, value)


@pytest.mark.usefixtures("_second_of_three_ranks_is_lost")
def test_restarted_command_keeps_its_global_batch_and_records_what_was_asked():
    task, plan, _ = build_task_and_plan(options.parse(["train", "--batch-per-worker", "10", "--shares", "3,2,1"]))
    decision = PlanResolver(task, plan)
    assert (task.batch_size, decision.plan.workers) == (30, 2)
    assert (decision.plan.shares, decision.asked.shares) == ("3,1", "3,2,1")


@pytest.mark.usefixtures("_second_of_three_ranks_is_lost")
def test_script_that_names_its_workers_continues_with_fewer():
    assert resolve_loop_plan({"workers": 3}, PlanEnvironment(cores=2, launched=2, launcher="torchrun")).workers == 2


@pytest.mark.usefixtures("_second_of_three_ranks_is_lost")
def test_only_folders_of_earlier_attempts_are_resumed():
    assert events.is_restart_of(os.path.join(".", "runs", "a", ""))
    assert not events.is_restart_of("runs/b")
    assert not events.is_restart_of(None)

"""The restart loop of ``--hosts``, on simulated hosts and a simulated clock."""

import logging
from itertools import combinations, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.launch.hosts import recovery
from manyhands.launch.hosts.attempt import AttemptResult
from manyhands.launch.hosts.host_pool import choose_hosts_to_drop
from tests.launch.hosts.fake_hosts import FakeSupervisor, Fault

RESUME = "To continue: manyhands train --hosts a,b,c --resume --out run"


@pytest.fixture(autouse=True)
def _capture_warnings(caplog):
    caplog.set_level(logging.WARNING, logger="manyhands")


def list_hosts(supervisor):
    return ["".join(start.workers) for start in supervisor.starts]


def test_undisturbed_run_is_one_silent_attempt(caplog):
    supervisor = FakeSupervisor()
    assert supervisor.run().outcome == "done"
    assert (supervisor.attempts, caplog.messages) == (1, [])


@pytest.mark.parametrize("command", ["train", "run"])
@pytest.mark.parametrize(
    ("fault", "left", "reason"),
    [
        (Fault("down", "a", 50), "bc", "host a is lost (no answer)"),
        (Fault("down", "c", 50), "ab", "host c is lost (no answer)"),
        (Fault("cut", "a", 50, other="b"), "ac", "host b is cut off from a"),
        (Fault("kill", "b", 50), "abc", "a worker on b was killed"),
    ],
)
def test_run_continues_from_the_newest_checkpoint(caplog, command, fault, left, reason):
    supervisor = FakeSupervisor([fault], command=command)
    assert supervisor.run().outcome == "done"
    _, second = supervisor.starts
    assert ("".join(second.workers), second.step) == (left, 80)
    assert second.context.ranks == ["abc".index(name) for name in left]
    assert second.context.restarts == [{"number": 1, "reason": reason, "hosts": list(left), "workers": len(left)}]
    assert f"restart 1: {reason}. The run continues on {', '.join(left)} from its newest checkpoint" in caplog.messages


def test_run_goes_down_to_one_host():
    supervisor = FakeSupervisor([Fault("down", "a", 20), Fault("down", "c", 60)])
    assert supervisor.run().outcome == "done"
    assert list_hosts(supervisor) == ["abc", "bc", "b"]


def test_link_that_breaks_in_the_rendezvous_is_found():
    supervisor = FakeSupervisor([Fault("cut", "b", 1, other="c")])
    assert supervisor.run().outcome == "done"
    assert list_hosts(supervisor) == ["ab"]


@pytest.mark.parametrize("command", ["train", "run"])
def test_returning_host_is_taken_in_at_a_fresh_checkpoint(command):
    supervisor = FakeSupervisor([Fault("down", "a", 50, 40)], command=command)
    assert supervisor.run().outcome == "done"
    assert list_hosts(supervisor) == ["abc", "bc", "abc"]
    assert supervisor.starts[2].workers == {"a": 1, "b": 1, "c": 1}
    assert [event["reason"] for event in supervisor.starts[2].context.restarts] == ["host a is back"]
    without_return = FakeSupervisor([Fault("down", "a", 50)], command=command)
    without_return.run()
    assert supervisor.steps_taken == without_return.steps_taken + (command == "run")  # a script goes one step on


def test_flapping_host_does_not_starve_the_run():
    supervisor = FakeSupervisor([Fault("down", "b", at_s, 15) for at_s in range(20, 3000, 40)], steps=2000)
    assert supervisor.run().outcome == "done"
    assert supervisor.attempts <= 7
    assert supervisor.now_s < 1.15 * 1000  # the undisturbed run's


def test_returning_host_that_breaks_the_start_is_left_out_again(caplog):
    supervisor = FakeSupervisor([Fault("down", "b", 20, 20)], rejects={"b": 60})
    assert supervisor.run().outcome == "done"
    assert list_hosts(supervisor) == ["abc", "ac", "ac", "abc"]
    assert "the data on b differs" in caplog.messages


@pytest.mark.parametrize("status", [1, 2])
def test_error_of_the_ranks_is_not_retried(status):
    error = AttemptResult("failed", status, "worker 1 on b failed: KeyError", "b", 1)
    supervisor = FakeSupervisor(ends={50: error})
    assert supervisor.run() == error
    assert supervisor.attempts == 1


def test_host_whose_worker_is_killed_again_is_left_out():
    supervisor = FakeSupervisor([Fault("kill", "b", 50), Fault("kill", "b", 55)])
    assert supervisor.run().outcome == "done"
    assert list_hosts(supervisor)[:3] == ["abc", "abc", "ac"]


def test_restarts_without_progress_are_limited():
    killed = AttemptResult("killed", 1, "worker 0 on a was killed by SIGKILL", "a", 0)
    supervisor = FakeSupervisor(workers={"a": 2}, ends={50: killed})
    result = supervisor.run()
    assert supervisor.attempts == 1 + recovery.MAX_FRUITLESS_RESTARTS
    assert result.status == 1
    assert result.cause.startswith("worker 0 on a was killed by SIGKILL, after 3 restarts without a new checkpoint.")
    assert "The last checkpoint is step 40 in run" in result.cause


def test_mesh_gets_the_largest_number_of_ranks_that_it_can_use():
    supervisor = FakeSupervisor([Fault("down", "b", 20)], workers={"a": 3, "b": 1, "c": 2}, sizes=[2, 4, 6])
    assert supervisor.run().outcome == "done"
    assert supervisor.starts[1].workers == {"a": 3, "c": 1}
    assert supervisor.starts[1].context.ranks == [0, 1, 2, 4]


def test_sizes_are_learned_later_if_the_first_attempt_never_told_them():
    supervisor = FakeSupervisor([Fault("down", "b", 0)], workers={"a": 2, "b": 1, "c": 1}, sizes=[2, 4])
    assert supervisor.run().outcome == "done"
    assert [start.workers for start in supervisor.starts] == [{"a": 2}]


def test_fixed_mesh_waits_for_its_host_and_then_ends_with_the_command_that_resumes():
    patient = FakeSupervisor([Fault("down", "b", 50, 40)], sizes=[3])
    assert patient.run().outcome == "done"
    assert list_hosts(patient) == ["abc", "abc"]
    result = FakeSupervisor([Fault("down", "b", 50)], sizes=[3]).run()
    assert result.status == 1
    assert result.cause == (
        "host b is lost (no answer); hosts a, c cannot go on alone: the mesh or strategy needs 3 ranks. "
        f"The last checkpoint is step 80 in run, on the hosts. {RESUME}"
    )


def test_run_survives_the_loss_of_all_connections_for_a_while():
    supervisor = FakeSupervisor([Fault("down", name, 50, 30) for name in "abc"])
    assert supervisor.run().outcome == "done"
    assert list_hosts(supervisor) == ["abc", "abc"]
    assert "; no host is left" in FakeSupervisor([Fault("down", name, 50) for name in "abc"]).run().cause


def test_host_with_an_old_checkpoint_does_not_continue_alone():
    outage = [Fault("down", "a", 20, 110), Fault("down", "b", 110, 50), Fault("down", "c", 110, 50)]
    supervisor = FakeSupervisor(outage)
    assert supervisor.run().outcome == "done"
    assert [start.step for start in supervisor.starts] == [0, 20, 160]
    result = FakeSupervisor([outage[0], Fault("down", "b", 110), Fault("down", "c", 110)]).run()
    assert "the newest checkpoint is only on b, c. The last checkpoint is step 160" in result.cause


def test_hosts_that_reject_the_run_wait_for_another_and_say_if_it_lacks_the_checkpoint(caplog):
    supervisor = FakeSupervisor([Fault("down", "a", 50, 30)], workers={"a": 1, "b": 1}, full_disks={"b"})
    assert supervisor.run().outcome == "done"
    assert [(start.step, "".join(start.workers)) for start in supervisor.starts] == [(0, "ab"), (80, "ab")]
    assert "run cannot be written" in caplog.messages
    late = [Fault("down", "a", 10, 45), Fault("down", "c", 50)]
    assert FakeSupervisor(late, full_disks={"b"}).run().outcome == "done"
    assert "the ranks have not found step 40 in run, and continue from step 0" in caplog.messages


@pytest.mark.parametrize("command", ["train", "run"])
@pytest.mark.parametrize("earlier", [[], [Fault("kill", "b", 45)]], ids=["saved", "loaded"])
def test_host_whose_copy_has_failed_does_not_continue_alone(caplog, command, earlier):
    def make(lasts_s, **options):
        faults = [*earlier, Fault("down", "a", 52, lasts_s)]
        return FakeSupervisor(faults, {"a": 2, "b": 1}, command, full_from={"b": 40}, **options)

    where = "The last checkpoint is step 80 in run, on host a. To continue"
    assert f"the newest checkpoint is only on a. {where}" in make(1000).run().cause
    assert make(1000, interrupt_at_s=80).run().cause.startswith(f"interrupted. {where}")
    assert not any("continues on b" in message for message in caplog.messages)
    patient = make(40)
    assert patient.run().outcome == "done"
    assert patient.starts[-1].step == 80


def test_checkpoint_that_the_ranks_have_not_found_is_not_named_again():
    supervisor = FakeSupervisor([Fault("down", "a", 50)], interrupt_at_s=68)
    run_attempt = supervisor.run_attempt

    def run_with_damaged_copies(hosts, **options):
        supervisor.copies = dict.fromkeys(supervisor.copies, 60)
        return run_attempt(hosts, **options)

    supervisor.run_attempt = run_with_damaged_copies
    assert "The last checkpoint is step 60 in run, on hosts b, c." in supervisor.run().cause


def test_run_without_a_folder_says_that_it_would_start_anew_and_does(caplog):
    supervisor = FakeSupervisor([Fault("down", "a", 50, 30)], out=None)
    assert supervisor.run().outcome == "done"
    assert [(start.step, len(start.workers)) for start in supervisor.starts] == [(0, 3), (0, 2)]
    assert caplog.messages[0].startswith("without --out there are no checkpoints")
    assert caplog.messages[1].endswith("from the beginning, because it has no --out")


def test_script_that_never_saves_starts_anew_and_is_not_stopped_for_a_host(caplog):
    supervisor = FakeSupervisor([Fault("down", "a", 50, 30)], command="run", out=None, loads="never")
    assert supervisor.run().outcome == "done"
    assert list_hosts(supervisor) == ["abc", "bc"]
    assert caplog.messages[0].endswith("from the script's beginning, with the files that it has written")


def test_script_that_saves_but_never_loads_is_ended_before_it_replaces_a_checkpoint():
    supervisor = FakeSupervisor([Fault("down", "a", 50)], command="run", loads="never")
    result = supervisor.run()
    assert (result.status, supervisor.saved) == (1, 80)
    assert "without loading its checkpoint" in result.cause
    assert "add `worker.load('run', missing_ok=True)`" in result.cause


def test_script_that_loads_only_an_existing_checkpoint_continues():
    supervisor = FakeSupervisor([Fault("down", "a", 50)], command="run", loads="if saved")
    assert supervisor.run().outcome == "done"
    assert supervisor.starts[1].step == 80


def test_interrupt_while_waiting_names_the_last_checkpoint():
    result = FakeSupervisor([Fault("down", "b", 50)], sizes=[3], interrupt_at_s=70).run()
    assert (result.outcome, result.status) == ("interrupted", 130)
    assert result.cause.endswith(f"step 80 in run, on the hosts. {RESUME}")


@given(st.sets(st.sampled_from(list(combinations("abcde", 2)))))
def test_dropped_hosts_cover_all_broken_links_and_leave_one(broken):
    dropped = choose_hosts_to_drop({name: range(i, i + 1) for i, name in enumerate("abcde")}, broken)
    assert all({*link} & {*dropped} for link in broken)
    assert len(dropped) <= min(4, len(broken))


@st.composite
def draw_fault(draw):
    kind = draw(st.sampled_from(["down", "cut", "kill"]))
    host, other = draw(st.permutations("abc"))[:2]
    lasts_s = draw(st.sampled_from([2, 12, 30, 100, 1e6]))
    return Fault(kind, host, draw(st.integers(0, 250)), lasts_s, other if kind == "cut" else "")


@given(
    faults=st.lists(draw_fault(), max_size=12),
    command=st.sampled_from(["train", "run"]),
    sizes=st.sampled_from([None, [2, 4], [4]]),
)
def test_any_sequence_of_faults_ends_done_or_with_the_reason(faults, command, sizes):
    supervisor = FakeSupervisor(faults, workers={"a": 1, "b": 2, "c": 1}, command=command, sizes=sizes)
    result = supervisor.run()  # it raises if the run hangs, or if an attempt uses a lost host
    if result.outcome == "done":
        assert supervisor.saved == supervisor.steps
    elif "without a new checkpoint" in result.cause:
        assert len(faults) > recovery.MAX_FRUITLESS_RESTARTS
    else:
        assert any(why in result.cause for why in ("cannot go on alone", "no host is left", "checkpoint is only on"))
        assert any(fault.lasts_s > recovery.RETURN_TIMEOUT_S / 2 for fault in faults)
        assert sizes or len(faults) > 1
    assert supervisor.attempts <= 2 + 3 * len(faults)
    assert all(before.step <= after.step for before, after in pairwise(supervisor.starts))
    assert all(list(start.workers) == sorted(start.workers) for start in supervisor.starts)
    recorded = [event["number"] for start in supervisor.starts for event in start.context.restarts]
    assert recorded == list(range(1, len(recorded) + 1))

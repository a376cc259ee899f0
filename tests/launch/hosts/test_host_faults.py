"""Runs with ``--hosts`` outlive their hosts and take them in again, with a real sshd on each."""

import pytest

from tests.launch.hosts import paced_task
from tests.launch.hosts.network import Network
from tests.launch.hosts.observed_run import ROUNDING, ObservedRun, train_undisturbed
from tests.launch.hosts.surviving_run import SurvivingRun

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def test_training_outlives_the_first_host_and_takes_it_in_again(network, tmp_path):
    first = network.hosts[0]
    run = ObservedRun(network, "train", "--shares", "2,1")
    run.wait_for_steps(paced_task.SAVE_EVERY + 1)
    with run.hold_in_save(first):
        first.kill()
    assert list(run.wait_for_attempt(after=0).workers) == ["node2"]
    first.boot()
    run.wait_for_attempt(after=1, hosts=2)
    run.finish()

    assert run.measure_deviation(train_undisturbed("train", tmp_path / "alone")) <= ROUNDING
    lost, back = run.read_events("restarted")
    assert (lost["hosts"], back["hosts"]) == (["node2"], ["node1", "node2"])
    assert paced_task.SAVE_EVERY <= lost["step"] <= back["step"]
    assert "restart 1: host node1 is lost" in run.output
    assert "restart 2: host node1 is back" in run.output
    assert "Traceback" not in run.output


@pytest.mark.extra
def test_script_outlives_a_link_between_two_hosts_and_a_killed_worker(tmp_path):
    with Network(tmp_path, hosts=3, disk_B=16 * 2**20) as network:
        first, second, third = network.hosts
        run = ObservedRun(network, "run")
        run.wait_for_steps(paced_task.SAVE_EVERY + 1)
        network.cut(first, second)
        assert set(run.wait_for_attempt(after=0).workers) == {"node1", "node3"}
        third.fill_disk()
        assert run.kill_worker(third)
        run.wait_for_attempt(after=1, hosts=2)
        network.restore(first, second)
        run.wait_for_attempt(after=2, hosts=3)
        third.free_disk()
        run.finish()

        assert run.measure_deviation(train_undisturbed("run", tmp_path / "alone")) <= ROUNDING
        reasons = [event["reason"] for event in run.read_events("restarted")]
        assert reasons[0] == "host node2 is cut off from node1"
        assert "SIGKILL" in reasons[1]
        assert reasons[2:] == ["host node2 is back"]
        assert "the restarted script has loaded step " in run.output
        assert f" ({paced_task.EPOCHS} full epochs); the last restart was from step " in run.output
        assert "Traceback" not in run.output


def test_script_without_checkpoints_goes_on_without_a_link_and_a_host(tmp_path):
    with Network(tmp_path, hosts=3, disk_B=16 * 2**20) as network:
        _, second, third = network.hosts
        run = SurvivingRun(network, loader_processes=1)
        run.wait_for_steps(3)
        for kind in ("cut one link", "kill a host"):
            assert run.inject(kind, second, third)["affected"] <= 1
        run.finish()
        assert [event["hosts"] for event in run.read_events("regrouped")] == [["node3"], ["node2"]]

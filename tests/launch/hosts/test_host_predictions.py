"""`predict`, `search` and `calibrate` with real ranks on two hosts."""

import json
import shlex
import sys

import pytest

from manyhands.planning.cluster import read
from tests.launch.hosts.network import Network

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

#: 1.2 MB of parameters, which take half a second at 20 Mbit/s, and a step of a few milliseconds.
TASK = ("--model", "perceptron(hidden=(512, 512))", "--data", "digits", "--engine", "eager")

SEARCH = """
import json, torch, manyhands as mh
model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
before = [p.clone() for p in model.parameters()]
task = mh.Task(model=model, data="digits", optimizer="sgd(lr=0.5)", epochs=5)
ranking = mh.search(task, strategies=["synchronous", "local"], compressors=["none"], plan=mh.Plan(engine="eager"),
                    target="accuracy=0.5", seconds=200, hosts=True)
assert all(map(torch.equal, before, model.parameters()))
print(json.dumps(ranking.as_dict()))
"""


def run_ranks(hosts, *words):
    """Run a command as one rank on each host, with torchrun's variables; return what each printed."""
    common = (
        "WORLD_SIZE=2",
        "LOCAL_RANK=0",
        "LOCAL_WORLD_SIZE=1",
        f"MASTER_ADDR={hosts[0].address}",
        "MASTER_PORT=29500",
    )
    ranks = [host.start(f"RANK={rank}", f"GROUP_RANK={rank}", *common, *words) for rank, host in enumerate(hosts)]
    outputs = [rank.communicate(timeout=280) for rank in ranks]
    assert [rank.returncode for rank in ranks] == [0, 0], outputs
    return [out for out, _ in outputs]


@pytest.fixture
def slow_hosts(tmp_path):
    with Network(tmp_path, hosts=2, ssh=False, pin=True) as network:
        network.shape(mbit=20)
        yield network.hosts


def test_predict_advises_one_machine_behind_a_slow_link_with_a_command_that_works(slow_hosts):
    first, second = run_ranks(slow_hosts, "manyhands", "predict", *TASK, "--steps", "2", "--json")
    assert second == ""
    predicted = json.loads(first)
    advice = predicted["advice"]
    assert next(iter(predicted)) == "advice"
    assert advice["sentence"].startswith("Stay on one machine, node")
    assert predicted["hosts"] == {"node1": 1, "node2": 1}
    assert list(predicted["link_B_per_step"]) == ["between"]
    # The limiter bounds the rate from above; a busy machine may reach any less.
    assert predicted["step_s"]["median"] > 0.5 * predicted["sent_B_per_step"] / (20e6 / 8)
    trained = slow_hosts[0].run(*shlex.split(advice["command"]), timeout_s=120)
    assert trained.returncode == 0, trained.stderr


def test_search_in_a_script_gives_every_rank_the_advice_and_leaves_the_model(slow_hosts):
    first, second = map(json.loads, run_ranks(slow_hosts, sys.executable, "-c", SEARCH))
    assert first["advice"] == second["advice"]
    assert first["choice"] == first["advice"]["plan"]
    assert first["by"] == "target"
    assert {len(entry["prediction"]["hosts"]) for entry in first["ranked"]} == {1, 2}
    assert second["ranked"] == []


def test_calibrate_writes_hosts_that_predict_uses_without_them(slow_hosts):
    first, second = run_ranks(slow_hosts, "manyhands", "calibrate")
    assert (first.splitlines()[-1], second) == ("written to cluster.toml", "")
    assert not (slow_hosts[1].disk / "cluster.toml").exists()
    cluster = read(slow_hosts[0].disk / "cluster.toml")
    assert cluster.workers_by_host == {"node1": 1, "node2": 1}
    link = cluster.get_host_link("node2", "node1")
    assert link.bandwidth_Bps() < 2 * 20e6 / 8

    done = slow_hosts[0].run("manyhands", "predict", *TASK, "--cluster", "cluster.toml", "--json", timeout_s=200)
    assert done.returncode == 0, done.stderr
    predicted = json.loads(done.stdout)
    assert predicted["hosts"] == cluster.workers_by_host
    wire_s = predicted["sent_B_per_step"] / link.bandwidth_Bps() + 4 * link.latency.si
    assert predicted["step_parts_s"]["communicate"] == pytest.approx(wire_s, abs=0.11)  # a burst saves a pause at most


def test_hosts_option_measures_over_ssh_and_brings_the_file_back(network):
    done = network.laptop.run("manyhands", "calibrate", "--hosts", "node2:1,node1:2", timeout_s=200)
    assert done.returncode == 0, done.stderr
    cluster = read(network.laptop.disk / "cluster.toml")
    assert list(cluster.workers_by_host.items()) == [("node2", 1), ("node1", 2)]
    assert [link["hosts"] for link in cluster.describe_hosts()["links"]] == [["node2", "node1"], ["node1", "node1"]]

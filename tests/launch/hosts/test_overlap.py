"""On real hosts, each way to train sends less than its gradients, says whether the hosts pay, and outlasts one."""

import json
import re
import sys

import pytest

from tests.launch.hosts.network import Network
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

STEPS, GRADIENTS_B = 40, 4 * 2**20
FACTORS = "--strategy=synchronous(factors=True)"
SCRIPT = f"""
import os, sys, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
model = nn.Sequential(nn.Embedding(4096, 128), nn.Flatten(), nn.Linear(512, 1024), nn.Tanh(), nn.Linear(1024, 1))
x = torch.randint(4096, (8 * {STEPS}, 4))
y = torch.ones(len(x), 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
loader = DataLoader(TensorDataset(x, y), 8)
%s
for step, (tokens, target) in enumerate(loader):
    optimizer.zero_grad()
    nn.functional.mse_loss(model(tokens), target).backward()
    optimizer.step()
    open("steps", "a").write(".")
with torch.no_grad():
    print("loss", float(nn.functional.mse_loss(model(x), y)))
"""
JOINED = """
import manyhands as mh
model, optimizer, loader = mh.join(shares="equal").prepare(model, optimizer, loader)
"""
DISTRIBUTED = """
torch.distributed.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(model)
loader = [[part[int(os.environ["RANK"]) :: 2] for part in batch] for batch in loader]
"""
TRAINED = """
import manyhands as mh
data = (x, y), (x[:8], y[:8])
task = mh.Task(model=model, data=data, loss=nn.MSELoss(), optimizer="sgd(lr=0.001)", batch_size=8, epochs=1)
result = mh.train(task, mh.Plan(strategy="synchronous(factors=True)", shares="equal", transport=sys.argv[1]))
result.summary and print("verdict", result.summary.payoff["hosts"])
loader = []
"""


@pytest.fixture
def slow_network(tmp_path):
    with Network(tmp_path, pin=True) as network:
        network.shape(mbit=50)
        yield network


def write_script(network, middle):
    for folder in network.folder.parent, *(host.disk for host in network.hosts):
        (folder / "train.py").write_text(SCRIPT % middle)


def read_loss(output):
    return float(re.search(r"loss (\S+)", output)[1])


@pytest.mark.parametrize("way", ["ddp", "join", "train", "mpi"])
def test_rows_and_factors_travel_and_the_run_has_a_verdict(slow_network, tmp_path, way):
    first = slow_network.hosts[0]
    write_script(slow_network, "")
    expected = read_loss(first.run(sys.executable, "train.py").stdout)
    write_script(slow_network, {"ddp": DISTRIBUTED, "join": JOINED}.get(way, TRAINED))
    words = {
        "train": ("torchrun", "--nnodes=2", f"--master-addr={first.address}", "--master-port=29500"),
        "mpi": ("mpiexec", "-hosts", "node1,node2", "-iface", "cable", "-wdir", tmp_path, "-genvnone", sys.executable),
    }.get(way, ("manyhands", "run", "--hosts=node1,node2", FACTORS))
    if way == "train":
        other = slow_network.hosts[1].start(*words, "--node-rank=1", "train.py", "gloo")
        words += ("--node-rank=0",)
    done = first.run(*words, "train.py", "mpi" if way == "mpi" else "gloo")
    if way == "train":
        other.communicate(timeout=60)
    assert done.returncode == 0, done.stderr
    assert read_loss(done.stdout) == pytest.approx(expected, rel=1e-4 if way in ("ddp", "join") else 0.02)  # shuffled
    assert first.sent_B < 0.3 * STEPS * GRADIENTS_B
    assert "2 hosts do not pay" in done.stderr
    assert ("verdict 2" in done.stdout) == (way in ("train", "mpi"))


def test_a_loop_goes_on_alone_if_the_host_of_its_factors_is_lost(slow_network):
    first, second = slow_network.hosts
    write_script(slow_network, "")
    expected = read_loss(first.run(sys.executable, "train.py").stdout)
    (steps := first.disk / "steps").unlink()
    write_script(slow_network, JOINED)
    slow_network.shape(mbit=20)  # so that a step is mostly its exchange
    process = first.start("manyhands", "run", "--hosts=node1,node2", FACTORS, "train.py")
    wait_until(lambda: steps.exists() and len(steps.read_text()) > STEPS // 2)
    second.kill()
    out, err = process.communicate(timeout=240)
    assert process.returncode == 0, err
    assert "the others go on" in err
    assert read_loss(out) == pytest.approx(expected, rel=0.05)  # one step lacks half of its samples


def test_search_ranks_a_pipeline_over_the_hosts_for_a_large_model(slow_network):
    """Its place among the plans depends on the machine's speed."""
    first = slow_network.hosts[0]
    slow_network.shape(mbit=200)
    task = "--model=gpt(layers=6, width=384, heads=6)", "--data=markov(limit=256)", "--batch-size=32", "--steps=2"
    done = first.run("manyhands", "search", "--hosts=node1,node2", *task, "--json", timeout_s=380)
    assert done.returncode == 0, done.stderr
    spread = [entry for entry in json.loads(done.stdout)["ranked"] if len(entry["prediction"]["hosts"]) == 2]
    assert sum("ahead=2" in (entry["plan"].get("pipeline") or "") for entry in spread) == 1

"""On real hosts, each way to train sends less than its gradients, says whether the hosts pay, and outlasts one."""

import contextlib
import io
import json
import re
import sys

import pytest
import torch

from tests.launch.hosts.network import Network
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

STEPS, GRADIENTS_B = 40, 4 * 2**20
FACTORS = "--strategy=synchronous(factors=True)"
SCRIPT = f"""
import os, torch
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
    with open("steps", "a") as file:
        file.write(".")
with torch.no_grad():
    print(end="loss " + str(float(nn.functional.mse_loss(model(x), y))) + "\\n")  # one write for a shared pipe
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
result = mh.train(task, mh.Plan(strategy="synchronous(factors=True)", shares="equal", transport="mpi"))
result.summary and print(end=f"verdict {result.summary.payoff['hosts']}\\n")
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


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    """The final loss in plain torch."""
    with (
        contextlib.chdir(tmp_path_factory.mktemp("plain")),
        torch.random.fork_rng(),
        contextlib.redirect_stdout(io.StringIO()) as output,
    ):
        exec(SCRIPT % "", {})
    return read_loss(output.getvalue())


@pytest.mark.parametrize("way", ["ddp", "join", "mpi"])
@pytest.mark.sampled
def test_rows_and_factors_travel_and_the_run_has_a_verdict(slow_network, tmp_path, expected, way):
    first = slow_network.hosts[0]
    write_script(slow_network, {"ddp": DISTRIBUTED, "join": JOINED, "mpi": TRAINED}[way])
    mpiexec = "mpiexec", "-hosts", "node1,node2", "-iface", "cable", "-wdir", tmp_path, "-genvnone", sys.executable
    words = mpiexec if way == "mpi" else ("manyhands", "run", "--hosts=node1,node2", FACTORS)
    done = first.run(*words, "train.py")
    assert done.returncode == 0, done.stderr
    assert read_loss(done.stdout) == pytest.approx(expected, rel=1e-4 if way in ("ddp", "join") else 0.02)  # shuffled
    assert first.sent_B < 0.3 * STEPS * GRADIENTS_B
    assert "2 hosts do not pay" in done.stderr
    assert ("verdict 2" in done.stdout) == (way == "mpi")


def test_a_loop_goes_on_alone_if_the_host_of_its_factors_is_lost(slow_network, expected):
    first, second = slow_network.hosts
    steps = first.disk / "steps"
    write_script(slow_network, JOINED)
    slow_network.shape(mbit=20)  # so that a step is mostly its exchange
    process = first.start("manyhands", "run", "--hosts=node1,node2", FACTORS, "train.py")
    wait_until(lambda: steps.exists() and len(steps.read_text()) > STEPS // 2)
    second.kill()
    out, err = process.communicate(timeout=240)
    assert process.returncode == 0, err
    assert "the others go on" in err
    assert read_loss(out) == pytest.approx(expected, rel=0.05)  # one step lacks half of its samples


@pytest.mark.extra
def test_search_ranks_a_pipeline_over_the_hosts_for_a_large_model(slow_network):
    """Its place among the plans depends on the machine's speed."""
    first = slow_network.hosts[0]
    slow_network.shape(mbit=200)
    task = "--model=gpt(layers=6, width=384, heads=6)", "--data=markov(limit=256)", "--batch-size=32", "--steps=2"
    done = first.run("manyhands", "search", "--hosts=node1,node2", *task, "--json", timeout_s=380)
    assert done.returncode == 0, done.stderr
    spread = [entry for entry in json.loads(done.stdout)["ranked"] if len(entry["prediction"]["hosts"]) == 2]
    assert sum("ahead=2" in (entry["plan"].get("pipeline") or "") for entry in spread) == 1

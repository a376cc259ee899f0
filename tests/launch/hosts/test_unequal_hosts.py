"""Hosts that differ in speed or data, under ``--hosts`` on the test network."""

import pytest

from tests.launch.hosts.test_ssh import MANYHANDS, write
from tests.scripts.check.test_check import CHECK

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

#: On an injected clock, node2 takes three times as long for a sample. With ``shifted``, it also has other inputs.
SCRIPT = """
    import os, sys, time, torch
    import manyhands as mh
    worker, is_second = mh.join(), os.environ["MANYHANDS_HOST"] == "node2"
    model = torch.nn.Linear(4, 2)
    loader = torch.utils.data.DataLoader(torch.randn(240, 4), 12)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    clock, ahead = time.perf_counter, []
    time.perf_counter = lambda: clock() + sum(ahead)
    for x in loader:
        ahead.append(len(x) * (3000 if is_second else 1000))
        optimizer.zero_grad()
        model(x + (is_second and "shifted" in sys.argv)).square().mean().backward()
        optimizer.step()
    print(worker.gather(len(x)))
"""


def test_the_faster_host_gets_more_of_each_batch_without_an_option(network):
    write(network.laptop, {"train.py": SCRIPT})
    done = network.laptop.run(*MANYHANDS, "run", "--hosts", "node1:1,node2:1", "train.py")
    assert (done.returncode, done.stdout) == (0, "[9, 3]\n"), done.stderr
    assert "a worker on node1 is 3.0 times as fast as one on node2" in done.stderr


def test_check_names_the_host_with_other_data(network):
    write(network.laptop, {"train.py": SCRIPT})
    done = network.laptop.run(*MANYHANDS, *CHECK, "--hosts", "node1:2,node2:1", "train.py", "shifted")
    assert (done.returncode, done.stderr) == (1, "")
    assert "other inputs at step 1 on host node2 than on node1" in " ".join(done.stdout.split())
    assert network.list_processes() == []

"""The manual's torchrun line works on hosts whose own names resolve to loopback."""

import json

import pytest

from tests.launch.hosts.network import Network
from tests.waiting import HANG_GUARD_S

pytestmark = pytest.mark.slow

LINE = "torchrun --nproc-per-node 1 --nnodes 2 --node-rank {node} --master-addr node1 -m manyhands train"


def test_the_first_host_may_be_given_by_name(tmp_path):
    with Network(tmp_path, ssh=False) as network:
        options = ["--data=digits", "--model=perceptron", "--steps=3", "--out=run"]
        launchers = [host.start(*LINE.format(node=node).split(), *options) for node, host in enumerate(network.hosts)]
        for launcher in launchers:
            _, err = launcher.communicate(timeout=HANG_GUARD_S)
            assert launcher.returncode == 0, err
        assert json.loads((network["node1"].disk / "run/summary.json").read_text())["workers"] == 2

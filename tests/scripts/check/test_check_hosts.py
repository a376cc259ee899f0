"""`manyhands check` on the ranks of a launcher, in separate folders as on hosts without a shared disk."""

import json
import os
import socket
import subprocess
import sys
from types import SimpleNamespace

import pytest

from manyhands.errors import DeadlineExceeded, WorkerFailed
from manyhands.launch.supervision.failures import FailureReport, describe_failure
from manyhands.scripts.dry_run.ranks import LaunchedDryRun, RankOutcome
from tests.scripts.check.test_check import CHECK

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

#: ``input.txt`` differs between the hosts. The first argument says how the script uses it.
SCRIPT = """
import os, sys, torch
from pathlib import Path
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import manyhands as mh
assert "RANK" not in os.environ
worker, use, own = mh.join(), sys.argv[1], int(Path("input.txt").read_text())
x = torch.randn(45, 6)
data = TensorDataset(x + own * (use == "data"), x[:, :3].argmax(1))
model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data, 12, shuffle=True))
Path("input.txt").write_text("overwritten")
for epoch in range(1000):
    for x, y in loader:
        print("step", worker.step)
        assert not (own and use == "error" and worker.step == 2), "a broken file"
        x = x + (torch.randn_like(x) if use == "noise" else own * (use == "inputs"))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y, label_smoothing=0.3 * own * (use == "loss")).backward()
        optimizer.step()
"""
#: Runs several commands in one process, which saves importing torch for each.
RANK = """
import contextlib, io, json, os, sys
from manyhands import cli
results = {}
for name, port, words in json.loads(sys.argv[1]):
    os.environ["MASTER_PORT"] = str(port)
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as errors:
        results[name] = cli.main(words), " ".join(out.getvalue().split()), errors.getvalue()
print(json.dumps(results))
"""
COMMANDS = {
    "equal": ["--shares", "2,1", "train.py", "noise"],
    "missing": ["first.py"],
    **{use: ["train.py", use] for use in ("data", "inputs", "loss", "error")},
}


@pytest.fixture(scope="module")
def checks(tmp_path_factory):
    """Return rank 0's exit status, output and errors for each of `COMMANDS`."""
    folder = tmp_path_factory.mktemp("hosts")
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in COMMANDS]
    commands = [
        [name, listener.getsockname()[1], [*CHECK, "--steps", "4", *words]]
        for listener, (name, words) in zip(listeners, COMMANDS.items(), strict=True)
    ]
    for listener in listeners:
        listener.close()
    ranks = []
    for rank, host in enumerate(("attic", "cellar")):
        (folder / host).mkdir()
        for name in ("train.py", "first.py")[: 2 - rank]:
            (folder / host / name).write_text(SCRIPT)
        (folder / host / "input.txt").write_text(str(rank))
        variables = {"RANK": rank, "GROUP_RANK": rank, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1, "WORLD_SIZE": 2}
        variables |= {"MASTER_ADDR": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "MANYHANDS_HOST": host}
        environment = os.environ | {name: str(value) for name, value in variables.items()}
        line = [sys.executable, "-c", RANK, json.dumps(commands)]
        ranks.append(subprocess.Popen(line, cwd=folder / host, env=environment, stdout=subprocess.PIPE, text=True))
    try:
        first, second = (json.loads(rank.communicate(timeout=880)[0]) for rank in ranks)
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()
            rank.stdout.close()
    assert second == {name: [0, "", ""] for name in COMMANDS}
    assert [(folder / host / "input.txt").read_text() for host in ("attic", "cellar")] == ["0", "1"]
    return first


def test_workers_on_two_hosts_equal_one_process(checks):
    status, out, _ = checks["equal"]
    assert status == 0
    assert "train.py on 2 workers (attic, cellar) and in one process: equal to" in out


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("data", "rank 1 (host cellar)"),
        ("inputs", "gives its model other inputs at step 1 on host cellar than on attic"),
        ("loss", "computes another loss from the same inputs at step 1 on host cellar than on attic"),
        ("error", "on host cellar: AssertionError: a broken file Its last output: step 0 step 1 step 2"),
    ],
)
def test_the_verdict_names_the_host_that_differs(checks, name, cause):
    status, out, _ = checks[name]
    assert status == 1
    assert cause in out


def test_a_script_that_one_host_lacks_is_rejected_with_its_name(checks):
    status, _, errors = checks["missing"]
    assert status == 2
    assert "on host cellar: " in errors


@pytest.mark.parametrize(("peer_lost", "error"), [(False, WorkerFailed), (True, DeadlineExceeded)])
def test_a_timeout_on_one_host_does_not_hide_an_error_on_another(tmp_path, peer_lost, error):
    timeout = describe_failure(0, None, DeadlineExceeded(0, "its worker", None, 300.0, "the job"))
    failure = FailureReport(rank=1, step=2, reason="a broken file", peer_lost=peer_lost)
    outcomes = [RankOutcome([], timeout, ""), RankOutcome([], failure, "")]
    ranks = SimpleNamespace(facts=None, scratch=tmp_path, run_together=lambda *_: outcomes)
    with pytest.raises(error):
        LaunchedDryRun("train.py", ranks, folder=tmp_path, unprotected=False).launch(None, lambda *_: False, 60)

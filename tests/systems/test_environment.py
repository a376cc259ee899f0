"""The README's commands on unedited scripts. `environments.py` runs this with each Python, torch and installer."""

import json
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from torch import nn

from manyhands.engine.operators.common.user_code import find_user_method

DEADLINE_S = 300
pytestmark = [pytest.mark.slow, pytest.mark.extra, pytest.mark.timeout(3 * DEADLINE_S)]

MANYHANDS = os.environ.get("MANYHANDS_TEST_COMMAND", Path(sys.executable).with_name("manyhands"))
STEPS, MIN_REPLAYED = 60, 55
SCRIPT = f"""
import json, multiprocessing, os, sys
import torch
from torch import nn
from torch.nn import functional as F

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv, self.norm, self.head = nn.Conv2d(1, 8, 3, bias=False), nn.BatchNorm2d(8), nn.Linear(288, 3)

    def forward(self, x):
        h = self.norm(self.conv(x)).tanh().flatten(1)
        return self.head(F.dropout(h + 0.1 * torch.randn_like(h), 0.2, self.training))

def fit():
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn({16 * STEPS}, 1, 8, 8), torch.randint(3, ({16 * STEPS},)))
    model = net = Net()
    if "RANK" in os.environ:  # all ranks have the same data, so their average is one process's gradient
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters())
    for x, y in torch.utils.data.DataLoader(data, 16, shuffle=True):
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    os.write(1, json.dumps(net.conv.weight.flatten().tolist()).encode() + b"\\n")

if __name__ == "__main__":
    folds = [multiprocessing.get_context(method).Process(target=fit) for method in sys.argv[1:]]
    for fold in folds:
        fold.start()
    for fold in folds:
        fold.join()
    folds or fit()
"""


def run(*words):
    done = subprocess.run(words, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=DEADLINE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done


def list_weights(done):
    return [json.loads(line) for line in done.stdout.splitlines() if re.match(r"\[-?\d", line)]


def count_replayed(done):
    return sum(map(int, re.findall(r"(\d+) of \d+ steps", done.stderr)))


@pytest.fixture(scope="module")
def weights():
    (plain,) = list_weights(run(sys.executable, "-c", SCRIPT))
    return pytest.approx(plain, abs=1e-5)  # sixty steps of float32


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)


def test_accelerate_replays_steps_and_learns_the_same(weights):
    done = run(MANYHANDS, "accelerate", "--report", "report.json", "train.py")
    assert list_weights(done) == [weights]
    assert count_replayed(done) >= MIN_REPLAYED, done.stderr
    assert json.loads(Path("report.json").read_text())["native_updates"] == STEPS - 1, done.stderr


def test_every_fold_in_a_child_process_is_replayed(weights):
    done = run(MANYHANDS, "accelerate", "train.py", "fork", "fork", "fork", "forkserver")
    assert list_weights(done) == [weights] * 4
    assert count_replayed(done) >= 4 * MIN_REPLAYED, done.stderr


def test_compare_finds_no_difference():
    assert re.search(rf"\b[56]\d of {STEPS} steps", run(MANYHANDS, "accelerate", "--compare", "train.py").stdout)


def test_a_script_for_torchrun_is_replayed_on_two_workers(weights):
    done = run(MANYHANDS, "run", "--workers", "2", "train.py")
    assert list_weights(done) == [weights] * 2
    assert count_replayed(done) >= MIN_REPLAYED, done.stderr


def test_a_detached_run_is_attached(weights):
    started = run(MANYHANDS, "run", "--hosts", "localhost:2", "--out", "out", "--detach", "train.py")
    assert list_weights(started) + list_weights(run(MANYHANDS, "attach", "out")) == [weights] * 2


def test_an_annotation_is_no_code_of_the_user():
    class Annotated(nn.Linear):
        width: int

    assert Annotated.__annotations__
    assert find_user_method(Annotated(2, 2)) == ""


@pytest.mark.skipif(not sysconfig.get_config_var("Py_GIL_DISABLED"), reason="this Python has a GIL")
def test_a_free_threaded_python_trains_in_torch_and_is_told_why(weights):
    done = run(MANYHANDS, "accelerate", "train.py")
    assert list_weights(done) == [weights]
    assert "does not support free-threaded Python; use a Python with the GIL" in done.stderr

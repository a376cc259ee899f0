"""Workers and loader processes as macOS starts them: `pretending` forbids a fork once torch is imported."""

import json
import re
import subprocess
import sys

import pytest
import torch
from torch.utils.data import DataLoader

import manyhands as mh
from tests.systems.pretending import make_environment
from tests.waiting import UNREACHABLE_TIMEOUT_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="imitates macOS on Linux"),
    pytest.mark.timeout(UNREACHABLE_TIMEOUT_S / 4),
]

ITEMS = """
import os, torch
import manyhands as mh

class Items(torch.utils.data.Dataset):
    def __len__(self):
        return 32
    def __getitem__(self, n):
        return torch.tensor([n / 32, 1.0]), n % 2
"""
LOOP = f"""{ITEMS}
if __name__ == "__main__":
    os.close(os.open("written", os.O_CREAT | os.O_WRONLY, dir_fd=os.open(".", os.O_RDONLY)))
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    loader = torch.utils.data.DataLoader(Items(), batch_size=4, num_workers=1)
    model, optimizer, loader = mh.join().prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    print(model.weight.flatten().tolist())
"""


@pytest.fixture
def run(tmp_path):
    def run_python(script, *words, status=0):
        (tmp_path / "script.py").write_text(script)
        command = [sys.executable, *(("-m", "manyhands", *words) if words else ["script.py"])]
        done = subprocess.run(command, env=make_environment(tmp_path), cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == status, done.stdout + done.stderr
        assert status or not re.search("Traceback|leaked", done.stderr), done.stderr
        return done.stderr if status else done.stdout

    return run_python


@pytest.mark.extra
def test_a_script_gives_the_same_weights_on_two_workers(run):
    weights = json.loads(run(LOOP, "run", "--workers=2", "script.py"))
    assert weights == pytest.approx(json.loads(run(LOOP)), abs=1e-6)  # float32, summed in another order


def test_a_check_passes_and_redirects_paths_relative_to_a_descriptor(run, tmp_path):
    run(LOOP, "check", "--unprotected", "script.py")
    assert not (tmp_path / "written").exists()


@pytest.mark.extra
def test_the_study_runs(run):
    text = run("", "study", "--quick", "--steps=6", "--no-predict", f"--time-limit={UNREACHABLE_TIMEOUT_S}")
    assert re.search(r"^synchronous +\d+ +\w+ +[\d.]+ %", text, re.MULTILINE), text


class NoisyItems:
    def __len__(self):
        return 32

    def __getitem__(self, n):
        return torch.randn(2), n % 2


def generate_items():
    for n in range(32):
        yield torch.randn(2), n % 2


def train(data, workers=1):
    torch.manual_seed(0)
    task = mh.Task(torch.nn.Linear(2, 2), data=data, batch_size=4, steps=3)
    plan = mh.Plan(workers=workers, fetchers=1, engine="eager")
    return mh.train(task, plan, progress=False).model.weight.flatten().tolist()


def train_on_each_kind():
    loader = DataLoader(NoisyItems(), batch_size=4, num_workers=1)
    return [*train(NoisyItems(), workers=2), *train(loader), *train(generate_items)]


def test_spawned_fetchers_give_the_weights_of_forked_ones_and_do_not_rerun_the_script(run):
    weights = json.loads(run(f"from {__name__} import *\nprint(train_on_each_kind())"))
    assert weights == pytest.approx(train_on_each_kind(), abs=1e-6)  # gloo sums in another order


def test_fetchers_find_a_class_of_the_main_script(run):
    script = f"from {__name__} import train\n{ITEMS}\nif __name__ == '__main__':\n    print(len(train(Items())))"
    assert run(script) == "4\n"


def test_workers_that_die_before_reading_large_objects_are_reported(run):
    script = f"from {__name__} import train\n{ITEMS}\nitems = Items()\nitems.text = bytes(2**22)\ntrain(items, 2)"
    assert 'under `if __name__ == "__main__":`' in run(script, status=1)


def test_a_host_forks_its_ranks_before_torch_is_imported(run):
    script = """
import sys
from manyhands.launch.hosts.remote import agent, rank_starter
starter = rank_starter.RankStarter(1)
starter.preload("manyhands.cli.hosts.rank", "run")
print(repr(starter._import_problem), "torch" in sys.modules)
"""
    assert run(script) == "'' False\n"

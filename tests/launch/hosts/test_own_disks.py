"""Real ranks on loopback, each in a working folder of its own, as hosts without a shared disk."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
from datetime import timedelta
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.launch.worker_group import start_worker_group
from manyhands.tasks.optim import optimizers
from manyhands.training.checkpoints import checkpoint
from tests.scripts.user_loop.launching import PATIENCE_S, ended
from tests.scripts.user_loop.running import assert_all_equal, fresh
from tests.training import test_large_models as large
from tests.training.fake_hosts import fill_disks, list_steps, read_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def describe_rank(rank, host, port):
    place = {"RANK": rank, "WORLD_SIZE": 2, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 2, "MASTER_PORT": port}
    return {name: str(x) for name, x in place.items()} | {"MASTER_ADDR": "127.0.0.1", "MANYHANDS_HOST": host}


def run_command(root, hosts, words):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank, host in enumerate(hosts):
            (root / host).mkdir(exist_ok=True)
            line = [sys.executable, "-m", "manyhands", "train", "-q", "--threads", "1", *words.split()]
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
            variables = os.environ | describe_rank(rank, host, port)
            ranks.append(stack.enter_context(subprocess.Popen(line, cwd=root / host, env=variables, **pipes)))
            stack.callback(ranks[-1].kill)
        for status, _, errors in map(ended, ranks):
            assert status == 0, errors


def test_the_command_resumes_with_the_plan_of_the_only_host_that_has_the_run(tmp_path):
    run_command(tmp_path, "ab", "--data digits --lr 0.02 --engine eager --log none --steps 3 --out run")
    run_command(tmp_path, "cb", "--resume --out run --steps 5")
    task = mh.Task(data="digits", steps=5, optimizer=optimizers.with_lr(mh.Task().optimizer, 0.02))
    expected = mh.train(task, mh.Plan(workers=1, engine="eager"), progress=False).state
    for host, steps in {"a": [3], "b": [3, 5], "c": [3, 5]}.items():
        assert list_steps(tmp_path / host / "run") == steps
    loaded = checkpoint.load_newest(tmp_path / "c" / "run" / "checkpoints")
    torch.testing.assert_close(dict(loaded.model), dict(expected))  # float32 sums in another order


def call_as_host(member, name, root, hosts, port, arguments):
    """Call this module's function ``name`` as a rank of torchrun, in its host's folder."""
    host = hosts[member.comm.rank]
    Path(root, host).mkdir(exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(Path(root, host))
        for key, value in (
            describe_rank(member.comm.rank, host, port) | {"TORCHELASTIC_USE_AGENT_STORE": "True"}
        ).items():
            patch.setenv(key, value)
        try:
            return globals()[name](*arguments)
        except BadInput as e:
            return str(e)


@pytest.fixture(scope="module")
def on_hosts():
    """Two processes that become other hosts for each call, which saves importing torch again."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=PATIENCE_S))
    with start_worker_group("gloo", 2, threads=1) as workers:

        def call(function, root, hosts, *arguments):
            return workers.run(f"{__name__}:call_as_host", function.__name__, str(root), hosts, store.port, arguments)

        yield call
    store = None


def train_in_parts(steps, resume, full):
    with pytest.MonkeyPatch.context() as patch:
        fill_disks(patch, lambda path: Path.cwd().name == full and not path.is_absolute())
        result = large.train("shard", out="run", resume=resume, steps=steps)
    return result.model and [large.is_mapped(result), dict(result.state), dict(result.ema)]


@pytest.mark.parametrize("full", ["", "a"])
def test_a_model_that_no_rank_holds_is_saved_and_resumed(tmp_path, on_hosts, full):
    on_hosts(train_in_parts, tmp_path, "ab", 2, False, full)
    assert [list_steps(tmp_path / host / "run") for host in "ab"] == [[] if full else [2], [2]]
    (is_mapped, state, ema), _ = on_hosts(train_in_parts, tmp_path, "ab" if full else "cb", 5, True, full)
    expected = large.train("one", in_parts=False)
    assert is_mapped
    large.assert_same(state, expected.state, 1e-9)  # float64 sums in another order, through Adam
    large.assert_same(ema, expected.ema, 1e-9)


def train_with_server(steps):
    task = mh.Task(data="digits", steps=steps)
    plan = mh.Plan(strategy="asynchronous", threads=1, engine="eager")
    mh.train(task, plan, out="run", resume=True, progress=False, log="none")


def test_a_host_with_only_a_server_provides_the_run(tmp_path, on_hosts):
    mh.train(mh.Task(data="digits", steps=2), mh.Plan(workers=1), out=tmp_path / "b" / "run", progress=False)
    assert on_hosts(train_with_server, tmp_path, "ab", 4) == [None, None]
    assert list_steps(tmp_path / "a" / "run") == [2, 4]


def build_loop():
    torch.manual_seed(0)
    model = nn.Linear(4, 2).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), DataLoader(torch.randn(12, 4).double(), 6)


def run_epoch(model, optimizer, loader, after_step=lambda: None):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        after_step()


def run_loop(epochs, load):
    with mh.join(out="log", engine="eager") as worker:
        model, optimizer, loader = worker.prepare(*build_loop())
        try:
            values = worker.load("saved", missing_ok=load == "maybe") if load else {}
            for epoch in range(worker.epoch, epochs):
                run_epoch(model, optimizer, loader, lambda: worker.log(epoch=worker.epoch))
                assert worker.save("saved", keep=2, done=[epoch, worker.rank]).is_dir()
                worker.save("best", keep=1)  # never loaded, but the same training's
        except BadInput as e:
            return str(e)
    return [values, dict(model.state_dict())]


def test_a_users_loop_continues_from_any_one_host(tmp_path, on_hosts):
    for error in on_hosts(run_loop, tmp_path, "ab", 3, "yes"):
        assert error.startswith("There is no checkpoint in saved on any host (a, b).")
    on_hosts(run_loop, tmp_path, "ab", 3, "maybe")
    assert read_tree(tmp_path / "a" / "saved") == read_tree(tmp_path / "b" / "saved")
    assert list_steps(tmp_path / "b" / "saved") == [4, 6]
    parts = build_loop()
    for _ in range(4):
        run_epoch(*parts)
    for values, state in on_hosts(run_loop, tmp_path, "cb", 4, "yes"):
        assert values == {"done": [2, 0]}
        torch.testing.assert_close(state, dict(parts[0].state_dict()), rtol=0, atol=1e-12)
    assert list_steps(tmp_path / "b" / "best") == [8]
    lines = (tmp_path / "c" / "log" / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(line)["step"] for line in lines] == list(range(1, 9))


def test_a_users_loop_replaces_its_earlier_run_but_not_another_hosts(tmp_path, on_hosts):
    for _ in range(2):
        assert all(isinstance(result, list) for result in on_hosts(run_loop, tmp_path, "ab", 1, ""))
    shutil.rmtree(tmp_path / "a")
    before = read_tree(tmp_path / "b")
    for error in on_hosts(run_loop, tmp_path, "ab", 1, ""):
        assert "on host b holds another run (step-00000002)" in error
    assert read_tree(tmp_path / "b") == before


def run_trainer(resume):
    from tests.integrations import transformers_jobs

    with fresh("float64"):
        options = {"save_steps": 2, "save_total_limit": 2, "use_cpu": False}  # which would connect the ranks
        return transformers_jobs.train({"engine": "eager"}, "out", "classifier", resume, **options)["weights"]


@pytest.mark.skipif(not all(map(find_spec, ["transformers", "accelerate"])), reason="needs the extra transformers")
def test_a_trainer_continues_from_any_one_host(tmp_path, on_hosts):
    whole, _ = on_hosts(run_trainer, tmp_path, "ab", None)
    assert sorted(path.name for path in (tmp_path / "b" / "out").iterdir()) == ["checkpoint-4", "checkpoint-6"]
    assert read_tree(tmp_path / "a" / "out") == read_tree(tmp_path / "b" / "out")
    (tmp_path / "b" / "out" / "checkpoint-6" / "trainer_state.json").unlink()  # as if it was killed during the copy
    (tmp_path / "b" / "out" / "checkpoint-best-500").mkdir()  # the user's, and no candidate
    (tmp_path / "b" / "out" / "checkpoint-best-500" / "trainer_state.json").write_text("{}")
    assert_all_equal(on_hosts(run_trainer, tmp_path, "cb", True), whole, 0)

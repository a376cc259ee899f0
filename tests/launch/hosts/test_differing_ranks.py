"""Ranks with different settings or data all report the difference before the first step; host options may differ."""

import contextlib
import functools
import os
import sys
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import manyhands as mh
from manyhands.api.plans import loader_processes
from manyhands.errors import BadInput
from manyhands.launch.worker_group import start_worker_group
from manyhands.parallel.partitions.pipeline.splitting import sequential
from tests.scripts.user_loop.launching import RUN, command, ended, job_with_a_free_port, slurm_variables, started, write
from tests.scripts.user_loop.running import (
    assert_all_equal,
    epochs,
    network,
    on_workers,
    one_step,
    plain,
    samples,
    warnings_logged,
    weights,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def make_table(sign=1, root=None):
    x = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
    return x, (sign * x.sum(1) > 0).long()


def draw_table():
    return np.random.randn(40, 4), np.arange(40) % 2


class Observer:
    def on_step(self, moment):
        pass


def make_requests(rank):
    """Return changes to task, plan and options, by the text that the error must have; "" if they must be accepted."""
    return [
        ("optimizer, lr: 0.1 on rank 0, 0.2 on rank 1", {"optimizer": f"sgd(lr=0.{rank + 1})"}, {}, {}),
        ("optimizer, lr: 1 on rank 0, 2", {"optimizer": lambda p: torch.optim.SGD(p, lr=rank + 1)}, {}, {}),
        ("schedule, gamma", {"schedule": lambda o: torch.optim.lr_scheduler.StepLR(o, 1, 1 / (rank + 1))}, {}, {}),
        ("loss, label_smoothing", {"loss": nn.CrossEntropyLoss(label_smoothing=rank / 10)}, {}, {}),
        ("seed: 0 on rank 0, 1 on rank 1", {"seed": rank}, {}, {}),
        ("batch_size: 10 on rank 0, 11", {"batch_size": 10 + rank}, {}, {}),
        ("steps: 2 on rank 0, 3", {"steps": 2 + rank}, {}, {}),
        ("float32 [5, 4] on rank 0, float32 [6, 4]", {"model": f"perceptron(hidden={5 + rank})"}, {}, {}),
        (
            "layer 1: Tanh() on rank 0, ReLU()",
            {"model": nn.Sequential(nn.Linear(4, 2), [nn.Tanh, nn.ReLU][rank]())},
            {},
            {},
        ),
        ("training data, tensor 1", {"data": functools.partial(make_table, 1 - 2 * rank)}, {}, {}),
        ("test data, tensor 1", {"data": (make_table(), make_table(1 - 2 * rank))}, {}, {}),
        ("int8", {}, {"compress": ["top_k", "int8"][rank]}, {}),
        ("strategy: ", {}, {"strategy": ["synchronous", "asynchronous"][rank]}, {}),
        ("engine: eager on rank 0, auto", {}, {"engine": ["eager", "auto"][rank]}, {}),
        ("pipeline: none on rank 0, gpipe", {}, {"mesh": "pipeline=2", "pipeline": [None, "gpipe"][rank]}, {}),
        ("fetchers: 0 on rank 0, 1 or more", {}, {"mesh": "tensor=2", "fetchers": rank}, {}),
        ("evaluate: epoch on rank 0, never", {}, {}, {"evaluate": ["epoch", "never"][rank]}),
        ("out: none on rank 0, given", {}, {}, {"out": [None, "lost"][rank]}),
        ("callbacks: on_step on rank 0, none", {}, {}, {"callbacks": [Observer()][rank:]}),
        (
            "",
            {"data": draw_table},
            {"threads": rank, "timeout_s": 50 + rank, "fetchers": rank},
            {"out": f"run{rank}", "keep": 1 + rank},
        ),
        (
            "",
            {"data": functools.partial(make_table, root=f"/{rank}")},
            {},
            {"out": ["only", None][rank], "trace": ["t.json", None][rank]},
        ),
    ]


def imitate_launcher(rank, folder):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")  # unused, since the ranks share a file
    dist.init_process_group("gloo", store=dist.FileStore(f"{folder}/store", 2), rank=rank, world_size=2)
    os.chdir(folder)


def train_each_request(member, folder):
    rank = member.comm.rank
    imitate_launcher(rank, folder)
    np.random.seed(rank)
    messages = []
    for _, task, plan, options in make_requests(rank):
        try:
            mh.train(
                mh.Task(**{"data": make_table, "steps": 2, "batch_size": 10, **task}),
                mh.Plan(**{"engine": "eager", "device": "cpu", **plan}),
                **{"progress": False, "log": "none", **options},
            )
            messages.append("")
        except BadInput as e:
            messages.append(str(e))
    return messages


def test_train_rejects_differing_requests_on_every_rank(tmp_path):
    with start_worker_group("gloo", 2, threads=1, timeout_s=60) as workers:
        first, second = workers.run(f"{__name__}:train_each_request", str(tmp_path), deadline_s=250)
    assert first == second
    for message, (expected, *_) in zip(first, make_requests(0), strict=True):
        assert expected in message if expected else not message
    assert {path.name for path in tmp_path.iterdir()} - {"store"} == {"run0", "run1", "only", "t.json"}


def make_chain():
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2))


def train_with_other_timings(member, folder):
    """The first layer is slow on rank 0 and the last on rank 1; only rank 0 finds its samples slow to fetch."""
    rank = member.comm.rank
    imitate_launcher(rank, folder)
    task = mh.Task(model=make_chain, data=make_table, steps=2, batch_size=16)
    outcomes = []
    with (
        patch.object(sequential, "_time_parts", return_value=[[9, 1, 1], [1, 1, 9]][rank]),
        patch.object(loader_processes, "_choose_fetcher_count", return_value=1 - rank),
    ):
        for options in ({}, {"strategy": "pipedream"}, {"compress": "auto"}):
            plan = mh.Plan(mesh="pipeline=2", device="cpu", **options)
            with patch("manyhands.api.train.launched_ranks.log_notes") as log_notes:
                result = mh.train(task, plan, progress=False, log="none")
            logged = [note for call in log_notes.call_args_list for note in call.args[0]]
            assert sorted(logged) == sorted(result.notes)
            outcomes.append({"plan": result.plan.as_table(), "notes": list(result.notes)})
    return outcomes


def test_ranks_with_different_timings_use_rank_0s_choices(tmp_path):
    with start_worker_group("gloo", 2, threads=1, timeout_s=60) as workers:
        first, second = workers.run(f"{__name__}:train_with_other_timings", str(tmp_path), deadline_s=250)
    assert first == second
    for outcome in second:
        assert outcome["plan"]["pipeline"].endswith("(cut='1')")
        assert outcome["plan"]["fetchers"] == 1


def prepare_each(worker):
    rank = worker.rank
    data = samples()
    model = network()
    cases = {
        "parameter weight: float32 [2, 3] on rank 0, float32 [3, 2]": [nn.Linear(3 - rank, 2 + rank, False).float()],
        "float32 [2, 2] on rank 0, float64": [nn.Linear(2, 2).to([torch.float32, torch.float64][rank])],
        "parameter a: ": [nn.ParameterDict({"ab"[rank]: torch.zeros(1)})],
        "buffer running_mean": [nn.BatchNorm1d(2, track_running_stats=bool(rank))],
        "optimizer, lr: 1 on rank 0, 2 on rank 1": [model, torch.optim.SGD(model.parameters(), lr=1 + rank)],
        "(Sequential, SGD) on rank 0, (Sequential, Adam)": [
            model,
            [torch.optim.SGD, torch.optim.Adam][rank](model.parameters()),
        ],
        "batch_size: 13 on rank 0, 12": [DataLoader(data, 13 - rank)],
        "drop_last": [DataLoader(data, 13, drop_last=bool(rank))],
        "SequentialSampler on rank 0, RandomSampler": [DataLoader(data, 13, shuffle=bool(rank))],
        "number of samples: 53 on rank 0, 54": [DataLoader(TensorDataset(torch.zeros(53 + rank)), 13)],
        "loader 2, tensor 0": [DataLoader(data), DataLoader(TensorDataset(torch.full((9,), rank)))],
    }
    for expected, objects in cases.items():
        with pytest.raises(BadInput) as caught:
            worker.prepare(*objects)
        assert expected in str(caught.value)
        assert "Random numbers" not in str(caught.value)
    own = samples(20 + rank)
    worker.prepare(DataLoader(own, 4, sampler=DistributedSampler(own, 2, rank)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=bool(rank))
    worker.prepare(model, optimizer)
    later = network()
    worker.prepare(later, torch.optim.SGD(later.parameters(), lr=1 + rank))
    with pytest.raises(BadInput, match="Random numbers are a likely cause"):
        worker.prepare(DataLoader(samples(), 13))
    one_step(model, optimizer, *data[rank::2])
    with warnings_logged() as messages:
        worker.prepare(DataLoader(samples(), 13))
    return sum("different data" in message and "Random numbers" in message for message in messages)


def test_prepare_rejects_differing_objects_on_every_worker():
    assert on_workers(prepare_each) == [1, 0]


class CountedReads:
    """Each read of a sample changes it, so an additional one would change what is learned."""

    def __init__(self):
        self.data = samples(8)

    def __len__(self):
        return 8

    def __getitem__(self, index):
        x, y = self.data[index]
        return x.mul_(2).clone(), y


def train_on_counted_reads(worker):
    model = network()
    loader = DataLoader(CountedReads(), 4, shuffle=True)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for x, y in epochs(loader, 1):
        one_step(model, optimizer, x, y)
    return weights(model)


def test_the_comparison_does_not_change_what_is_learned():
    assert_all_equal(on_workers(train_on_counted_reads), plain(train_on_counted_reads))


SCRIPTS = {
    "reduction: mean on rank 0, sum": "mh.join(reduction=['mean', 'sum'][int(os.environ['SLURM_PROCID'])])",
    "strategy: local(every=1": "mh.join(f'local(every={int(os.environ[\"SLURM_PROCID\"]) + 1})')",
}


@pytest.mark.parametrize("expected", SCRIPTS)
def test_every_launched_script_exits_with_2(tmp_path, monkeypatch, expected):
    monkeypatch.chdir(tmp_path)
    line = [sys.executable, write(SCRIPTS[expected])]
    job = job_with_a_free_port()
    with contextlib.ExitStack() as stack:
        ranks = [stack.enter_context(started(line, **slurm_variables(rank, 2, job))) for rank in range(2)]
        for status, _, errors in map(ended, ranks):
            assert status == 2, errors
            assert expected in errors


def test_manyhands_run_exits_with_2(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    expected = "drop_last: False on rank 0, True"
    script = write("worker = mh.join(); worker.prepare(*parts(drop_last=bool(worker.rank)))")
    status, _, errors = command(*RUN, "--workers", "2", script)
    assert status == 2
    assert errors.count(expected) == 1

"""Forks the ranks of a loop as ``--hosts`` would, and kills some in the middle of a chosen collective.

``python -m tests.launch.hosts.dying_workers FOLDER CASES`` runs once for each entry of the JSON list CASES. That is a
variant of the loop, and a map from ranks to the collective, counted from the third step, in which they die. Each rank
records what it has seen.
"""

import gc
import importlib
import itertools
import json
import os
import signal
import socket
import sys
import traceback
from multiprocessing import resource_tracker, set_forkserver_preload
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands.communication.gradients import exchange
from manyhands.communication.transports.gloo.surviving import SurvivingCommunicator
from manyhands.communication.transports.torch_distributed.rendezvous import confine_store
from manyhands.launch.hosts.events import NOTICE_VARIABLE, AttemptContext
from manyhands.launch.hosts.files.barrier import AGENT_VARIABLE
from manyhands.scripts.user_loop.join import script_context

WORKERS, SAMPLES, BATCH_SIZE, EPOCHS = 4, 48, 12, 4
PLANS = {
    "shares": {"shares": "2,1,1,2"},
    "compressed": {"compress": "int8"},
    "local": {"strategy": "local(every=2)"},
    "diloco": {"strategy": "diloco(inner=2)", "compress": "top_k(ratio=0.5)"},
    "sharded": {"shard": 1},
}
#: What a script may do, before or after the training, whose result would be partial or stale after a loss.
USES_BEFORE = {"size": lambda worker: worker.size, "rank": lambda worker: worker.rank, "early sum": lambda x: x.sum(1)}
USES_AFTER = {"late sum": lambda x: x.sum(1), "late mean": lambda x: x.mean(1.0), "values": lambda x: x.gather(1)}


class Lookup(nn.Embedding):
    def forward(self, x):
        return super().forward(x.mul(4).long() + 32).squeeze(2)


def make_task(variant):
    torch.manual_seed(0)
    dtype = torch.float32 if variant == "native" else torch.float64
    x = torch.randn(SAMPLES, 5, dtype=dtype)
    model = nn.Sequential(nn.Linear(5, 64), nn.Tanh(), nn.Linear(64, 2)).to(dtype)
    if variant == "buckets":
        model.insert(0, Lookup(64, 1, dtype=dtype))
    return model, torch.optim.SGD(model.parameters(), lr=0.01), TensorDataset(x, x[:, :2].sin(), torch.arange(SAMPLES))


def compute_loss(variant, model, x, y):
    squares = (model(x) - y).square()
    return squares.sum() / 20 if variant == "sum" else squares.sum() / len(x) if variant == "len" else squares.mean()


def get_weights(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def die_in_collective(number):
    """Even numbers strike before a collective begins, and odd ones while it is under way."""
    moments, begin = itertools.count(), SurvivingCommunicator._begin

    def begin_or_die(*args, **options):
        if next(moments) == number:
            os.killpg(0, signal.SIGKILL)
        work = begin(*args, **options)
        if next(moments) == number:
            os.killpg(0, signal.SIGKILL)
        return work

    SurvivingCommunicator._begin = begin_or_die
    if not number:
        os.killpg(0, signal.SIGKILL)


def apply_uses(uses, variant, worker):
    for name, use in uses.items():
        if variant in (name, "all uses"):
            use(worker)


def train(variant, death, folder, note):
    worker = mh.join(**{"shares": "equal", "timeout_s": 60, "threads": 1} | PLANS.get(variant, {}))
    model, optimizer, data = make_task(variant)
    loader = DataLoader(data, BATCH_SIZE, shuffle=True, num_workers=int(variant == "prefetch"))
    model, optimizer, loader = worker.prepare(model, optimizer, list(loader) if variant == "list" else loader)
    if variant == "resumable":
        worker.load(folder / "run", missing_ok=True)
    apply_uses(USES_BEFORE, variant, worker)
    for _ in range(EPOCHS):
        for x, y, indices in loader:
            if worker.step == 2 and death is not None:
                assert variant != "error"
                die_in_collective(death)
            note(step=worker.step, samples=indices.tolist(), weights=get_weights(model).tolist())
            optimizer.zero_grad()
            if variant == "accumulate":
                with worker.accumulate():
                    (compute_loss(variant, model, x, y) / 2).backward()
            (compute_loss(variant, model, x, y) / (1 + (variant == "accumulate"))).backward()
            optimizer.step()
        if variant in ("saves", "compressed"):
            worker.save(folder / "run")
    if variant in ("saves", "compressed"):
        worker.load(folder / "run")
    with torch.no_grad():
        seen = torch.cat([indices for *_, indices in loader])
    evaluated = sorted(worker.gather(seen).tolist())
    apply_uses(USES_AFTER, variant, worker)
    note(final=get_weights(model).tolist(), rank=worker.rank, size=worker.size, evaluated=evaluated)


def run_rank(variant, rank, deaths, folder, port):
    if variant == "prefetch":  # outside the group that dies, since it removes the loader's semaphores
        resource_tracker.ensure_running()
    if variant == "buckets":  # so that ranks die inside the backward pass, and between a table's flags and its rows
        exchange.MIN_BUCKET_B = exchange.MIN_TABLE_B = 1
    os.setpgid(0, 0)
    notices = os.open(folder / f"notices-{rank}", os.O_WRONLY | os.O_CREAT)
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": WORKERS, "LOCAL_WORLD_SIZE": WORKERS}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, AGENT_VARIABLE: ""}
    variables |= AttemptContext(number=0, full_size=WORKERS, ranks=list(range(WORKERS))).as_variables()
    os.environ.update({key: str(x) for key, x in variables.items()} | {NOTICE_VARIABLE: f"{notices}:{os.getpid()}"})
    with (folder / f"notes-{rank}").open("w") as file:

        def note(**values):
            print(json.dumps(values), file=file, flush=True)

        try:
            with confine_store("127.0.0.1", port), script_context(None):
                train(variant, deaths.get(str(rank)), folder, note)
        except Exception as e:
            note(error=type(e).__name__, traceback=traceback.format_exc())


def main(top, cases):
    torch.set_num_threads(1)
    make_task("plain")
    for module in ("scripts.user_loop.join", "scripts.user_loop.worker", "engine.native"):  # not in each forked rank
        importlib.import_module(f"manyhands.{module}")
    # A fork server preloads a main script but no main module, so each epoch's loader process would import torch.
    set_forkserver_preload([__spec__.name])
    gc.freeze()
    for number, (variant, deaths) in enumerate(json.loads(cases)):
        (folder := Path(top, str(number))).mkdir()
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        for rank in range(WORKERS):
            if os.fork() == 0:
                run_rank(variant, rank, deaths, folder, port)
                os._exit(0)
        for _ in range(WORKERS):
            os.wait()


if __name__ == "__main__":
    main(*sys.argv[1:])

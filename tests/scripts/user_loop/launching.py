"""Starts real scripts as users do. Everything connects on loopback."""

import contextlib
import os
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from manyhands.communication import get_transport
from manyhands.communication.transports.mpi import mpiexec
from manyhands.communication.transports.torch_distributed import rendezvous
from manyhands.scripts.run import script

PATIENCE_S = 240
RUN = [sys.executable, "-m", "manyhands", "run"]

HEAD = """\
import atexit, os, signal, sys, threading, time
from pathlib import Path
import torch
from torch.utils.data import DataLoader
import manyhands as mh

def parts(**options):
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
    return model, torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(torch.randn(36, 4), 6, **options)

def train(model, optimizer, loader):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return model

def record(worker, model):
    with open(f"weights-{worker.rank}", "a") as file:
        print([x.tolist() for x in model.state_dict().values()], file=file)
"""


def write(body, name="train.py"):
    """A script in the current folder."""
    Path(name).write_text(HEAD + textwrap.dedent(body))
    return name


def needs(transport):
    if transport != "auto" and (missing := get_transport(transport).get_unavailable_reason()):
        pytest.skip(str(missing))


def run(name, *arguments, workers=2, transport="auto", **options):
    """``manyhands run`` with this process as the launcher, which saves importing torch twice."""
    needs(transport)
    script.run(Path(name), arguments, {"workers": workers, "transport": transport, **options})


def assert_same_weights(workers=2, trainings=1):
    first, *others = [path.read_text() for path in Path().glob("weights-*")]
    assert others == [first] * (workers - 1)
    assert len(first.splitlines()) == trainings


@contextlib.contextmanager
def started(command, **variables):
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env=os.environ | variables, text=True, process_group=0, **pipes) as process:
        try:
            yield process
        finally:
            process.terminate()


def ended(process):
    """Status, standard output and standard error."""
    out, err = process.communicate(timeout=PATIENCE_S)
    return process.returncode, out, err


def command(*words, **variables):
    with started(words, **variables) as process:
        return ended(process)


def torchrun(size, *words):
    meeting = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    return command(sys.executable, "-m", "torch.distributed.run", *meeting, f"--nproc-per-node={size}", *words)


def mpirun(size, *words):
    needs("mpi")
    return command(*mpiexec(size), sys.executable, *words, UCX_TLS="self,posix,sysv,cma")


def slurm_variables(rank, size, job=77):
    """What srun sets for a task on one node (Slurm's src/common/env.c)."""
    step = {"JOB_ID": job, "STEP_ID": 0, "STEP_NUM_NODES": 1, "STEP_NODELIST": "localhost", "STEP_NUM_TASKS": size}
    return {f"SLURM_{name}": str(x) for name, x in {**step, "NTASKS": size, "PROCID": rank, "LOCALID": rank}.items()}


def job_with_a_free_port():
    for job in range(os.getpid(), os.getpid() + 100):
        port = rendezvous.PORTS[job * rendezvous.PORTS_PER_JOB % len(rendezvous.PORTS)]
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return job
    raise AssertionError("no free port")


def srun(size, *words):
    """Stands in for srun, which returns the highest status and by default ends no task when another fails."""
    job = job_with_a_free_port()
    with contextlib.ExitStack() as stack:
        tasks = [started([sys.executable, *words], **slurm_variables(rank, size, job)) for rank in range(size)]
        statuses, outs, errs = zip(*map(ended, [stack.enter_context(task) for task in tasks]), strict=True)
    return max(status if status >= 0 else 128 - status for status in statuses), "".join(outs), "".join(errs)

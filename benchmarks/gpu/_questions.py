"""The part of ``make gpu`` that checks what mocks of CUDA and NCCL cannot show."""

from __future__ import annotations

import threading
import time
import traceback
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from benchmarks.gpu._page import Page, ratio
from benchmarks.harness.reporting import format_time
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.synchronous import Synchronous


def on_two_workers(job: str) -> list[Any]:
    """Run a function of this file on two workers: over NCCL if each can have a GPU, else over gloo."""
    with start_worker_group("nccl" if torch.cuda.device_count() > 1 else "gloo", 2, threads=1, timeout_s=30) as workers:
        return workers.run(f"{__name__}:{job}", deadline_s=45)


def add_up(member: WorkerContext) -> float:
    """Compute a sum on this worker's GPU."""
    return torch.ones(3, device="cuda").sum().item()


def forked_workers(page: Page) -> str:
    """Do forked workers get CUDA?"""
    torch.ones(1, device="cuda")
    assert on_two_workers("add_up") == [3, 3]
    return "yes, also after the launcher has used it"


def steps_with_hooks(member: WorkerContext) -> list[Any]:
    """Run steps with a bucket for each parameter, and compare them with a plain loop on the whole batch."""
    comm, threads, models = member.comm, set(), []
    for _ in range(2):
        torch.manual_seed(0)
        models.append(nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 10)).double().cuda())
    ours, plain = models
    optimizer, plain_optimizer = (torch.optim.SGD(model.parameters(), lr=0.1) for model in models)
    replica = DataReplica(ours, optimizer, F.cross_entropy, comm, common=False, bucket_B=1)
    worker = Synchronous(update="replicated").start(replica, comm)
    ours[0].weight.register_post_accumulate_grad_hook(lambda _: threads.add(threading.get_ident()))
    x, y = torch.randn(64, 256).double().cuda(), (torch.arange(64) % 10).cuda()
    for step in range(5):
        comm.step = step
        worker.step(Batch(x[comm.rank :: 2], y[comm.rank :: 2], 32, 64))
        plain_optimizer.zero_grad()
        F.cross_entropy(plain(x), y).backward()
        plain_optimizer.step()
    difference = max((a - b).abs().max().item() for a, b in zip(ours.parameters(), plain.parameters(), strict=True))
    return [difference, replica.runs, comm.transport, threading.get_ident() in threads]


def hooks(page: Page) -> str:
    """Are gradients right that are sent from autograd's thread?"""
    difference, buckets, transport, same_thread = max(on_two_workers("steps_with_hooks"))
    assert difference < 1e-10, f"parameters differ from a plain loop's by {difference:.1e}"
    answer = "not shown, since hooks ran on the main thread" if same_thread else "yes"
    return (
        f"{answer}; with {buckets} buckets over {transport}, parameters are within {difference:.1e} of a plain loop's"
    )


def start_group(member: WorkerContext) -> list[float]:
    """Measure the time and GPU memory of one more process group, including its first collective."""
    x = torch.ones(1024, device="cuda")
    member.comm.all_reduce(x).wait()
    torch.cuda.synchronize()
    began, free_B = time.perf_counter(), torch.cuda.mem_get_info()[0]
    member.comm.split_with_mesh(member.comm.mesh).all_reduce(x).wait()
    torch.cuda.synchronize()
    return [time.perf_counter() - began, free_B - torch.cuda.mem_get_info()[0]]


def groups(page: Page) -> str:
    """What does the NCCL group of a mesh axis cost?"""
    if torch.cuda.device_count() < 2:
        return "not measured: it needs two GPUs"
    start_s, taken_B = max(on_two_workers("start_group"))
    return f"{format_time(start_s)} to start, and {taken_B / 1e6:.0f} MB on a GPU (measured once)"


def alignment(page: Page) -> str:
    """Are kernels slower on parameters that are not aligned to 16 bytes?"""
    n, answers = 16 if page.quick else 2048, []
    layers = {F.linear: ((n, n), (n, n)), F.conv2d: ((n // 16, n // 16, 16, 16), (n // 16, n // 16, 3, 3))}
    for layer, (inputs, weights) in layers.items():
        x, size = torch.randn(inputs, device="cuda"), torch.Size(weights).numel()
        flat = torch.randn(size + 1, device="cuda")
        views = {"aligned": flat[:size], "shifted": flat[1:]}
        rounds = page.compare({name: partial(layer, x, view.view(weights)) for name, view in views.items()})
        answers.append(f"{layer.__name__} {ratio(rounds.ratio('shifted', 'aligned'))}")
    return f"time of forward in float32, shifted by 4 bytes / aligned: {', '.join(answers)}"


def memory(page: Page) -> str:
    """Does `predict` know the GPU's memory?"""
    model = f"perceptron(hidden={16 if page.quick else 100_000})"
    task = mh.Task(model=model, data="digits", optimizer="adam", batch_size=500, steps=3)
    plan = mh.Plan(workers=1, device="cuda")
    measured_B = mh.train(task, plan, progress=False).summary.peak_gpu_memory_B
    predicted_B = mh.predict(task, plan).summary.peak_gpu_memory_B
    return f"`{model}` with Adam: {predicted_B / 1e6:.1f} MB predicted, {measured_B / 1e6:.1f} MB measured"


def measure(page: Page) -> None:
    """Write a row for each question, headed by its docstring; one that fails does not stop the others."""
    page.table("question", "answer")
    failed = []
    for question in (forked_workers, hooks, groups, alignment, memory):
        try:
            answer = question(page)
        except Exception as e:
            traceback.print_exc()
            failed.append(question.__name__)
            answer = f"**failed**: {type(e).__name__}: {' '.join(str(e).split())[:300]}"
        page.row(question.__doc__, answer)
    if failed:
        raise SystemExit(f"failed: {', '.join(failed)}")

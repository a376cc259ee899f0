"""Runs a loop on several workers, and as plain torch. A loop is a function of its worker and some options."""

import contextlib
import functools
import logging
import logging.handlers

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands._internal.registry import import_object
from manyhands.communication import get_transport
from manyhands.scripts.user_loop.join import script_context
from manyhands.tasks.data.loaders.random_state import seed_all
from manyhands.testing import run_ranks
from manyhands.training.plan import parse_strategy


class NoWorker:
    """A fake worker that runs a loop as plain PyTorch."""

    rank = 0
    size = 1
    is_main = True

    def prepare(self, *objects, example=None):
        return objects if len(objects) > 1 else objects[0]

    def accumulate(self, enabled=True):
        return contextlib.nullcontext()

    def mean(self, x):
        return x

    any = gather = sum = mean

    def backward(self, loss, *, count=None, reduction=None, retain_graph=None):
        loss.backward(retain_graph=retain_graph)

    def synchronize(self):
        pass

    reset = synchronize


@contextlib.contextmanager
def fresh(dtype):
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    torch.set_default_dtype(getattr(torch, dtype))
    seed_all(0)
    try:
        yield
    finally:
        torch.set_default_dtype(torch.float32)
        torch.set_num_threads(threads)


@functools.cache
def plain(loop, dtype="float64", **options):
    with fresh(dtype):
        return loop(NoWorker(), **options)


def job(comm, loop, plan, dtype, options):
    with fresh(dtype), script_context(comm):
        return import_object(loop, kind="loop")(mh.join(**plan), **options)


def on_workers(loop, size=2, plan=None, *, on="shared", dtype="float64", **options):
    """What ``loop`` returns on each worker; ``plan`` is a strategy or the options of `mh.join`."""
    plan = {"strategy": plan} if isinstance(plan, str) else plan or {}
    on = "single" if size == 1 else on
    in_memory = get_transport(on).has_in_memory_servers()
    servers = parse_strategy(plan.get("strategy", "synchronous")).count_server_ranks(in_memory=in_memory)
    name = f"{loop.__module__}:{loop.__name__}"
    return run_ranks(job, size, on=on, args=(name, plan, dtype, options), servers=servers, timeout_s=50)


@contextlib.contextmanager
def warnings_logged():
    """A list that has the library's messages afterwards."""
    handler, messages = logging.handlers.BufferingHandler(1000), []
    logging.getLogger("manyhands").addHandler(handler)
    try:
        yield messages
    finally:
        logging.getLogger("manyhands").removeHandler(handler)
        messages += [record.getMessage() for record in handler.buffer]


def unexpected(messages):
    """Leave out the line that every run logs."""
    return [message for message in messages if "samples in all" not in message]


def weights(*models):
    return torch.cat([x.detach().double().flatten() for model in models for x in model.state_dict().values()])


def count_native_nodes(output):
    """Count the functions in the graph of ``output`` that are written in Python, as only the operators' are."""
    nodes, waiting = set(), [output.grad_fn]
    while waiting:
        if (node := waiting.pop()) is not None and node not in nodes:
            nodes.add(node)
            waiting += [before for before, _ in node.next_functions]
    return sum(isinstance(node, torch.autograd.function.BackwardCFunction) for node in nodes)


def samples(n=53):
    """Batches of 13 divide unevenly among 2, 3 and 4 workers, and the last has a single sample."""
    x = torch.randn(n, 8)
    return TensorDataset(x, (x @ torch.randn(8, 4)).argmax(1))


def network():
    return nn.Sequential(nn.Linear(8, 24), nn.Tanh(), nn.Linear(24, 4))


def usual(worker, optimizer=None, n=53, shuffle=True):
    """Model, optimizer and loader, prepared."""
    loader, model = DataLoader(samples(n), 13, shuffle=shuffle), network()
    optimizer = optimizer or functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9)
    return worker.prepare(model, optimizer(model.parameters()), loader)


def epochs(loader, count):
    for _ in range(count):
        yield from loader


def one_step(model, optimizer, x, y, clip=None):
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(x), y)
    loss.backward()
    if clip:
        nn.utils.clip_grad_norm_(model.parameters(), clip)
    optimizer.step()
    return loss


def assert_all_equal(results, expected, tolerance=1e-12):
    """Float64 rounds at 1e-16, and a loop takes some dozen steps."""
    for result in results:
        torch.testing.assert_close(result, expected, rtol=0, atol=tolerance)
        torch.testing.assert_close(result, results[0], rtol=0, atol=0)

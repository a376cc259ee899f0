"""Helpers that compare a network partitioned by a scheme with the whole one: outputs, traffic and training."""

import copy
import functools
from itertools import pairwise

import torch
from torch import nn

from manyhands.communication.topology import Mesh, split_evenly
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.partitions.tensor.planner import plan_tensor_partition
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.training.plan import parse_strategy

EXACT = {"rtol": 1e-12, "atol": 1e-12}


def build_perceptron(*sizes, activation=nn.Tanh):
    """Build a float64 perceptron with these layer sizes."""
    torch.manual_seed(3)
    modules = [nn.Flatten()]
    for n_in, n_out in pairwise(sizes):
        modules += [nn.Linear(n_in, n_out), activation()]
    return nn.Sequential(*modules[:-1]).double()


def make_samples(rows, *shape):
    return torch.randn(rows, *shape, dtype=torch.float64, generator=torch.Generator().manual_seed(rows))


def run_forward_backward(model, x, input_requires_grad=True):
    """Return the output, the gradients of the input and of each parameter, and the buffers."""
    x = x.clone().requires_grad_(input_requires_grad)
    y = model(x)
    (y * torch.linspace(-1, 1, y.numel(), dtype=y.dtype).view(y.shape)).sum().backward()
    return y.detach(), x.grad, {n: p.grad for n, p in model.named_parameters()}, dict(model.named_buffers())


def assert_matches_whole(whole, x, text, size):
    """Check outputs and gradients on ``size`` ranks against the whole model; return each rank's blocks and model."""
    partition = plan_tensor_partition(whole, text, size, x[:1])
    y, grad_x, grads, buffers = run_forward_backward(copy.deepcopy(whole), x)

    def run(comm):
        local = copy.deepcopy(whole)
        result = partition.apply(local, comm)
        return *run_forward_backward(local, x), result.blocks, local

    results = SimulatedWorld(size).run(run)
    for own_y, own_grad_x, own_grads, own_buffers, blocks, _ in results:
        torch.testing.assert_close(own_y, y, **EXACT)
        torch.testing.assert_close(own_grad_x, grad_x, **EXACT)
        assert own_grads.keys() == grads.keys(), "parameters keep the user's names"
        for key, grad in own_grads.items():
            torch.testing.assert_close(grad, blocks[key].take(grads[key]) if key in blocks else grads[key], **EXACT)
        for key, value in own_buffers.items():
            torch.testing.assert_close(value, buffers[key], **EXACT)
    return [(blocks, local) for *_, blocks, local in results]


def measure_traffic(whole, x, text, size):
    """Return each rank's forward and backward bytes by operation; the inputs need no gradient."""
    partition = plan_tensor_partition(whole, text, size, x[:1])

    def tally(comm):
        return {name: t.sent_B for name, t in comm.counters.tallies["cut"].items()}

    def run(comm):
        local = copy.deepcopy(whole)
        partition.apply(local, comm)
        y = local(x)
        forward = tally(comm)
        y.sum().backward()
        both = tally(comm)
        assert comm.counters.sent_B("step") == 0
        return forward, {name: n - forward.get(name, 0) for name, n in both.items()}

    return SimulatedWorld(size).run(run)


def train_rank(comm, mesh, text, whole, x, y, *, clip=None, strategy="synchronous(update='sharded')", steps=4):
    """Return this rank's parameters and blocks after some steps on the batch ``x``, ``y``."""
    comm.mesh = mesh
    model, built_strategy = copy.deepcopy(whole), parse_strategy(strategy)
    group = comm.get_axis_group(frozenset({"tensor"}))
    blocks = {} if group.size == 1 else plan_tensor_partition(model, text, group.size, x[:1]).apply(model, group).blocks
    # Adam forgets the scale of a gradient, so it would not notice a wrong norm.
    optimizer = (
        torch.optim.Adam(model.parameters(), lr=0.02)
        if clip is None
        else torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9, weight_decay=0.01)
    )
    replica = DataReplica(
        model,
        optimizer,
        nn.functional.mse_loss,
        comm,
        common=built_strategy.parameters == "common",
        clip=clip,
        blocks=blocks,
    )
    worker = built_strategy.start(replica, comm)
    data = comm.get_axis_group(frozenset({"data"}))
    lo, hi = split_evenly(len(x), data.size)[data.rank]
    for step in range(steps):
        comm.step = step
        worker.step(Batch(x[lo:hi], y[lo:hi], hi - lo, len(x)))
    worker.finish()
    return {n: p.detach().clone() for n, p in model.named_parameters()}, blocks


def assert_trains_like_one_worker(text, whole, x, y, *, data=1, tensor=2, **options):
    """Check that training on a mesh matches one worker; return each rank's parameters and blocks."""
    ((expected, _),) = SimulatedWorld(1).run(functools.partial(train_rank, **options), Mesh(data=1), text, whole, x, y)
    mesh = Mesh(data=data, tensor=tensor)
    results = SimulatedWorld(mesh.size).run(functools.partial(train_rank, **options), mesh, text, whole, x, y)
    for parameters, blocks in results:
        assert parameters.keys() == expected.keys()
        for name, value in parameters.items():
            part = blocks[name].take(expected[name]) if name in blocks else expected[name]
            torch.testing.assert_close(value, part, **EXACT)
    return results

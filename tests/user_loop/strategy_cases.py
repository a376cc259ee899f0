"""A script for torchrun that checks a strategy against its formula, which it computes for all ranks."""

import copy
import sys

import torch
import torch.distributed as dist
from torch import nn

EVERY = 3


def make_optimizers(model, case):
    groups = {"two optimizers": list(model)[::2], "by hand": []}.get(case, [model])
    return [torch.optim.SGD(part.parameters(), lr=0.1, momentum=0.5) for part in groups]


def compute_loss(model, step, rank):
    return model(torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * step + rank))).square().mean()


@torch.no_grad()
def update(model, optimizers, *, skips):
    for optimizer in () if skips else optimizers:
        optimizer.step()
    for parameter in () if optimizers else model.parameters():
        parameter -= 0.1 * parameter.grad
    model.zero_grad()


def average_(tensors):
    mean = torch.stack(tensors).mean(0)
    for tensor in tensors:
        tensor.copy_(mean)


def check(case, *, lr=1.0, momentum=0.0, switch=0, averages_state=False):
    torch.manual_seed(0)
    model, rank = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)), dist.get_rank()
    center, *copies = (copy.deepcopy(model) for _ in range(1 + dist.get_world_size()))
    outer = torch.optim.SGD(center.parameters(), lr=lr, momentum=momentum, nesterov=bool(momentum))
    own, *optimizers = (make_optimizers(x, case) for x in (model, *copies))
    parallel = nn.parallel.DistributedDataParallel(model)
    columns = list(zip(*(x.parameters() for x in copies), strict=True))
    for step in range(1, 11 + switch):
        skipping = 1 if case == "skipped" and step in (4, 6) else None
        with parallel.no_sync():
            compute_loss(parallel, 100 + step, rank).backward()
        compute_loss(parallel, step, rank).backward()
        update(model, own, skips=rank == skipping)
        for r, x in enumerate(copies):
            (compute_loss(x, 100 + step, r) + compute_loss(x, step, r)).backward()
        for column in columns if step <= switch else ():
            average_([p.grad for p in column])
        for r, x in enumerate(copies):
            update(x, optimizers[r], skips=r == skipping)
        if step > switch and (step - switch) % EVERY == 0:
            for c, column in zip(center.parameters(), columns, strict=True):
                c.grad = (c - torch.stack(column).mean(0)).detach()
                if averages_state and own:
                    states = {p: state for some in optimizers for x in some for p, state in x.state.items()}
                    average_([states[p]["momentum_buffer"] for p in column])
            outer.step()
            for x in copies:
                x.load_state_dict(center.state_dict())
        if step == 10 + switch or case in ("plain", "two optimizers"):  # others end a round at their next call
            torch.testing.assert_close(model.state_dict(), copies[rank].state_dict(), rtol=0, atol=2e-6)


SETTINGS = {
    "local(every=3)": {},
    "local(every=3, switch=2, state='average')": {"switch": 2, "averages_state": True},
    "diloco(inner=3)": {"lr": 0.7, "momentum": 0.9},
}

if __name__ == "__main__":
    dist.init_process_group("gloo")
    for name in ("plain", "two optimizers", "by hand", "skipped"):
        check(name, **SETTINGS[sys.argv[1]])
    dist.destroy_process_group()

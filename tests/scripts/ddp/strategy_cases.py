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


def train(variant):
    """Two models after 12 updates, without evaluations or accumulation unless the ``variant`` has them."""
    torch.manual_seed(0)
    rank = dist.get_rank()
    models = [nn.parallel.DistributedDataParallel(nn.Linear(4, 4)) for _ in range(2)]
    optimizers = [torch.optim.SGD(x.parameters(), lr=0.1, momentum=0.5) for x in models]
    scaler = torch.GradScaler("cpu", init_scale=1.0, backoff_factor=0.5, enabled="overflow" in variant)

    def backward(step, factor=1.0):
        loss = compute_loss(nn.Sequential(*models), step, rank) * factor
        scaler.scale(loss).backward()

    def finish(skips=False):
        for model, optimizer in zip(models, optimizers, strict=True):
            for p in model.parameters() if "by hand" in variant else ():
                p.data -= 0.1 * p.grad
            if not skips and "by hand" not in variant:
                scaler.step(optimizer)
            model.zero_grad()
        scaler.update()
        dist.barrier() if scaler.is_enabled() else None

    def evaluate(passes):
        for step in range(passes * ("evaluated" in variant)):
            backward(step)
            for model in models:
                model.zero_grad()

    for step in range(12):
        evaluate(step % 3)
        if "overflow on all" in variant and step % 4 == 0:
            backward(step, torch.inf)
            finish()
        for _ in range(2 if "accumulated" in variant else 1):
            overflows = "overflow on one" in variant and rank == 1 and step in (2, 3, 4)
            backward(step, torch.inf if overflows else 0.5 if "accumulated" in variant else 1.0)
        finish(skips="skipped on one" in variant and rank == 1 and step in (2, 3, 4))
    evaluate(7)
    models[0](torch.ones(4)), models[1](torch.ones(4))  # ends a round of updates by hand
    return [p.detach() for model in models for p in model.parameters()]


def check_that_only_updates_count(strategy):
    """Each variant has the updates of its base, bit for bit, since all factors are powers of two."""
    atol = 2e-6 * ("switch" in strategy)  # whose first steps average each accumulated gradient, which rounds
    for base, *variants in (
        ("plain", "evaluated", "accumulated", "overflow on all, evaluated"),
        ("by hand", "by hand, evaluated, accumulated"),
        ("skipped on one", "overflow on one", "skipped on one, evaluated, accumulated"),
    ):
        expected = train(base)
        for variant in variants:
            torch.testing.assert_close(train(variant), expected, rtol=0, atol=atol, msg=variant)


SETTINGS = {
    "local(every=3)": {},
    "local(every=3, switch=2, state='average')": {"switch": 2, "averages_state": True},
    "diloco(inner=3)": {"lr": 0.7, "momentum": 0.9},
}

if __name__ == "__main__":
    dist.init_process_group("gloo")
    check_that_only_updates_count(sys.argv[1])
    for name in ("plain", "two optimizers", "by hand", "skipped") if sys.argv[1] in SETTINGS else ():
        check(name, **SETTINGS[sys.argv[1]])
    dist.destroy_process_group()

"""``ddp_cases.py FOLDER CASE…``: uses of DistributedDataParallel for torchrun. Each rank saves what it ends with."""

import contextlib
import copy
import sys

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.checkpoint import checkpoint

STEPS = 12


class Net(nn.Module):
    def __init__(self, *, has_spare=False, is_checkpointed=False):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(16, 96), nn.BatchNorm1d(96), nn.Tanh(), nn.Linear(96, 96), nn.Tanh())
        self.head, self.is_checkpointed = nn.Linear(96, 16), is_checkpointed
        self.spare = nn.ModuleList(nn.Linear(96, 96) for _ in range(2 * has_spare))

    def forward(self, x, *, uses_spare=False):
        h = checkpoint(self.body, x, use_reentrant=False) if self.is_checkpointed else self.body(x)
        return self.head(self.spare[0](h) if uses_spare else h)


def draw(step, dtype=torch.float32):
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    return torch.randn(256, 16, generator=generator).to(dtype)


def fit(parallel, compute=None, *, steps=STEPS, context=contextlib.nullcontext, set_to_none=True):
    optimizer = torch.optim.SGD(parallel.parameters(), lr=0.05, momentum=0.9, weight_decay=0.01)
    with context():
        for step in range(steps):
            optimizer.zero_grad(set_to_none)
            x = draw(step, next(parallel.parameters()).dtype)
            (compute(x, step) if compute else F.mse_loss(parallel(x), x)).backward()
            optimizer.step()
    return parallel


def plain():
    return fit(DDP(Net()))


def small_buckets():
    return fit(DDP(Net(), bucket_cap_mb=0.001))


def bucket_views():
    return fit(DDP(Net(), gradient_as_bucket_view=True), set_to_none=False)


def static():
    return fit(DDP(Net(has_spare=True), static_graph=True))


def unused():
    """One layer is used on some ranks in some steps, and one never."""
    parallel = DDP(Net(has_spare=True), find_unused_parameters=True)
    return fit(parallel, lambda x, step: parallel(x, uses_spare=(step + dist.get_rank()) % 4 == 0).square().mean())


def accumulated():
    def compute(x, _):
        with parallel.no_sync():
            F.mse_loss(parallel(-x), x).backward()
        return F.mse_loss(parallel(x), x)

    return fit(parallel := DDP(Net()), compute)


def called_twice():
    return fit(parallel := DDP(Net()), lambda x, _: F.mse_loss(parallel(x), parallel(-x)))


def evaluated():
    """The evaluation needs rank 0's running statistics, which the call itself broadcasts."""

    def compute(x, _):
        with torch.no_grad():
            target = parallel.eval()(-x)
        return F.mse_loss(parallel.train()(x), x + target)

    return fit(parallel := DDP(Net()), compute)


def checkpointed():
    return fit(DDP(Net(is_checkpointed=True)))


def two_models():
    """Rank 1 draws its own number of rows, so its engine decides otherwise."""
    both = nn.Sequential(DDP(Net()), DDP(Net()))
    return fit(both, lambda x, step: both(x[: 256 - step * dist.get_rank()]).square().mean())


def joined(*, divides=True, steps=lambda rank: STEPS - 5 * rank):
    parallel = DDP(Net())
    return fit(parallel, steps=steps(dist.get_rank()), context=lambda: parallel.join(divides))


def joined_and_ignored():
    return joined(divides=False)


def without_inputs():
    return joined(steps=lambda rank: STEPS * (rank != 1))


def own_hook():
    (parallel := DDP(Net())).register_comm_hook(None, add_and_double)
    return fit(parallel)


def late_hook():
    with torch.no_grad():
        (parallel := DDP(Net()))(draw(0))
    parallel.register_comm_hook(None, add_and_double)
    return fit(parallel)


def add_and_double(_, bucket):
    return default_hooks.allreduce_hook(None, bucket).then(lambda future: 2 * future.value())


def gradient_hook():
    (parallel := DDP(Net())).module.head.weight.register_hook(lambda gradient: gradient * dist.get_rank())
    return fit(parallel)


def own_collectives():
    def compute(x, _):
        work = dist.all_reduce(total := x.sum(0), async_op=True)
        loss = F.mse_loss(parallel(x), x)
        dist.all_reduce(shown := loss.detach().clone())
        work.wait()
        return loss * (1 + 0.01 * total.mean().tanh() + 0.01 * shown)

    return fit(parallel := DDP(Net()), compute)


def subgroup():
    """The last rank trains alone."""
    size = dist.get_world_size()
    group = [dist.new_group(list(range(size - 1))), dist.new_group([size - 1])][dist.get_rank() == size - 1]
    return fit(DDP(Net(), process_group=group))


def copied():
    return fit(copy.deepcopy(fit(DDP(Net()), steps=2)))


def sparse():
    parallel = DDP(nn.Sequential(nn.Embedding(20, 16, sparse=True), Net()))
    optimizer = torch.optim.SGD(parallel.parameters(), lr=0.05)
    for step in range(STEPS):
        optimizer.zero_grad()
        F.mse_loss(parallel(draw(step).argmax(1)), draw(step)).backward()
        optimizer.step()
    return parallel


def exchanged():
    """The mean of given gradients, for each dtype at sizes around those at which the exchange changes its method."""
    results = {}
    for dtype in (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64):
        for size in (1, 63, 4097, 2**20 + 5):
            parallel = DDP(Weights(size, dtype))
            values = (torch.arange(size) * (dist.get_rank() + 1) % 17 * dist.get_world_size()).to(dtype)
            parallel(values).backward()
            gradient = parallel.module.weight.grad
            results[f"{dtype} {size}"] = torch.view_as_real(gradient) if dtype.is_complex else gradient
    return results


class Weights(nn.Module):
    def __init__(self, size, dtype):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(size, dtype=dtype))

    def forward(self, x):
        total = (self.weight * x).sum()
        return total.real if total.is_complex() else total


def count_replays():
    """Let the engine take steps and regions of any size. Importing it would make this a script for mh.join."""
    module = sys.modules.get("manyhands.engine.acceleration")
    if (handle := module and module.Acceleration._of_process) is None:
        return 0
    decisions = handle._follower.store.decisions
    decisions.mode = type(decisions.mode).ALWAYS
    return (report := handle.report()).native_steps - report.recorded_steps


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for case in sys.argv[2:]:
        torch.manual_seed(dist.get_rank())
        before, result = count_replays(), globals()[case]()
        tensors = {k: x.contiguous() for k, x in (result if isinstance(result, dict) else result.state_dict()).items()}
        tensors["replays"] = torch.tensor(count_replays() - before)
        save_file(tensors, f"{sys.argv[1]}/{case}-{dist.get_rank()}")
    dist.destroy_process_group()

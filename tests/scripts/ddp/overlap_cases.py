"""``overlap_cases.py FOLDER CASE…``: models whose gradients can travel early, as rows and as factors."""

import collections
import contextlib
import functools
import pkgutil
import sys

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from tests.scripts.ddp.ddp_cases import count_replays

STEPS = 22
counts = collections.Counter()


class Net(nn.Module):
    def __init__(self, *, is_tied=False):
        super().__init__()
        self.table = nn.Embedding(1024, 128, padding_idx=0)
        self.first, self.wide, self.last = nn.Linear(128, 512), nn.Linear(512, 512), nn.Linear(512, 128)
        self.convolution = nn.Conv2d(128, 128, 3, padding=1)
        self.spare = nn.Linear(512, 512)
        self.is_tied = is_tied
        self.spare.requires_grad_(False)

    def forward(self, tokens, *, uses_spare=False):
        x = self.convolution(self.table(tokens).mT.unflatten(2, (2, 2))).tanh().mean((2, 3))
        x = self.wide(self.first(x).tanh()).tanh()
        x = self.last(self.spare(x) if uses_spare else x)
        return (x @ self.table.weight.T if self.is_tied else x).sub(1).square().mean()


def draw(step, rows=8):
    return torch.randint(1024, (rows, 4), generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))


def fit(parallel, compute=None, *, steps=STEPS, context=contextlib.nullcontext, set_to_none=True):
    optimizer = torch.optim.SGD(parallel.parameters(), lr=0.02, momentum=0.5)
    with context():
        for step in range(steps):
            optimizer.zero_grad(set_to_none)
            (compute(step) if compute else parallel(draw(step))).backward()
            optimizer.step()
    return parallel


def plain():
    return fit(DDP(Net()))


def tied():
    return fit(DDP(Net(is_tied=True)))


def bucket_views():
    return fit(DDP(Net(), gradient_as_bucket_view=True))


def kept_gradients():
    return fit(DDP(Net(), gradient_as_bucket_view=True), set_to_none=False)


def channels_last():
    return fit(DDP(Net().to(memory_format=torch.channels_last)))


def accumulated():
    """Some steps have two passes, of which the first has a fresh gradient but must send nothing."""

    def compute(step):
        if step in (9, 11):
            with parallel.no_sync():
                parallel(draw(99 + step)).backward()
        return parallel(draw(step))

    return fit(parallel := DDP(Net()), compute)


def uneven():
    """The last rank has fewer samples in one step."""
    is_last = dist.get_rank() == dist.get_world_size() - 1
    return fit(parallel := DDP(Net()), lambda step: parallel(draw(step, 5 if is_last and step == 9 else 8)))


def left_to_torch():
    """A hook makes one rank's step differ from its program."""

    def compute(step):
        loss = parallel(draw(step))
        if (dist.get_rank(), step) == (1, 9):
            loss.register_hook(lambda x: 2 * x)
        return loss

    return fit(parallel := DDP(Net()), compute)


def penalized():
    """A weight's gradient is more than the product of its layer."""
    parallel = DDP(model := Net())
    return fit(parallel, lambda step: parallel(draw(step)) + 0.01 * model.wide.weight.square().sum())


def unused():
    (model := Net()).spare.requires_grad_()
    parallel = DDP(model, find_unused_parameters=True)
    return fit(parallel, lambda step: parallel(draw(step), uses_spare=(step + dist.get_rank()) % 4 == 0))


def frozen_later():
    parallel = DDP(model := Net(), find_unused_parameters=True)
    model.first.requires_grad_(False)
    fit(parallel, steps=4)
    model.first.requires_grad_()
    return fit(parallel, steps=8)


def joined():
    return fit(parallel := DDP(Net()), steps=STEPS - 3 * (dist.get_rank() == 1), context=parallel.join)


def other_threads():
    torch.set_num_threads(1 + dist.get_rank() % 2)
    try:
        return plain()
    finally:
        torch.set_num_threads(1)


def other_bits():
    """One rank's kernels round differently, which no signature shows."""
    module = sys.modules.get("manyhands.engine.tape.replay.factors")
    if module is None or dist.get_rank():
        return plain()
    rebuild = module.GradientFactors.rebuild
    module.GradientFactors.rebuild = lambda self, payload, out: (rebuild(self, payload, out), out.mul_(1.001))
    try:
        return plain()
    finally:
        module.GradientFactors.rebuild = rebuild


def count_calls(name, module, owner, method):
    kind = pkgutil.resolve_name(f"{'many'}hands.{module}.{owner}")  # an import would ask for mh.join
    original = getattr(kind, method)

    @functools.wraps(original)
    def counted(*args):
        counts[name] += 1
        return original(*args)

    setattr(kind, method, counted)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    torch.set_num_threads(1)
    count_calls("factors", "communication.gradients.factors", "FactorExchange", "_average")
    count_calls("rows", "communication.gradients", "exchange", "_average_rows")
    count_calls("stages", "engine.tape.compile.executable", "Executable", "run_stage")
    for case in sys.argv[2:]:
        torch.manual_seed(0)
        count_replays()
        counts.clear()
        tensors = {name: x.contiguous() for name, x in globals()[case]().state_dict().items()}
        tensors |= {name: torch.tensor(counts[name]) for name in ("factors", "rows", "stages")}
        save_file(tensors, f"{sys.argv[1]}/{case}-{dist.get_rank()}")
    dist.destroy_process_group()

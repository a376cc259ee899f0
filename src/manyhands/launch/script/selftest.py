"""Trains with and without the engine, in loops that reach each of its patches of torch. It needs a process of its own.

`engine.tape.support` runs it on an untested release of torch.
By hand: ``python -m manyhands.launch.script.selftest``
"""

import contextlib
import functools
import importlib
import logging.handlers
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from manyhands._internal import shortcuts
from manyhands._internal.comparison import NEGLIGIBLE_VALUE, is_close
from manyhands._internal.torch_compat.compiler import COMPILER_MODULE, SAFE_GLOBALS_ENTRY
from manyhands._internal.torch_compat.distributed import gloo_options
from manyhands._internal.torch_compat.modes import MODE_COUNT_ENTRY
from manyhands._internal.torch_lookup import FASTER_START, explain_missing
from manyhands.engine.adoption import Adopter
from manyhands.engine.patches import checks
from manyhands.engine.tape import support
from manyhands.launch.script.compiler_import import DEFAULT_DDP_MODE, CompilerImport
from manyhands.launch.script.hook.imports import ImportWatcher

#: A loop changes in its last step, when its results are placeholders and its tables are in use.
STEPS = 6

_torch: Any = torch  # for its functions without annotations


class _Tagged(Tensor):
    pass


class _Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return -gradient


class _Noisy(_Reverse):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return x + torch.rand_like(x)


_reverse: Callable[[Tensor], Tensor] = _Reverse.apply  # bound before the patches
_pure: Any = _Reverse
_noisy: Any = _Noisy


def _train(
    use: Callable[[Any], Any] = lambda y: y,
    *,
    first_use: int = STEPS - 1,
    wrap: Callable[[nn.Module], Any] = lambda model: model,
    make_optimizer: Callable[..., Any] = torch.optim.SGD,
) -> list[Tensor]:
    """Train a model whose output goes through ``use`` from a step on; return the tensors to compare."""
    model = nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Dropout(0.25), nn.Linear(9, 4))
    optimizer, call, kept = make_optimizer(model.parameters(), lr=0.1), wrap(model), []
    data = TensorDataset(torch.randn(8 * STEPS, 6), torch.randint(4, (8 * STEPS,)))
    for step, (x, target) in enumerate(DataLoader(data, 8, shuffle=True)):
        optimizer.zero_grad()
        y = call(x)
        loss: Any = F.cross_entropy(use(y) if step >= first_use else y, target) * (step + 1)
        kept += [y.detach(), torch.tensor(loss.item())]
        loss.backward()
        kept.append(nn.utils.clip_grad_norm_(model.parameters(), 1.0))
        optimizer.step()
    return [*kept, *(p.data for p in model.parameters())]


def _normalize() -> list[Tensor]:
    layer = nn.BatchNorm1d(4)
    return [*_train(lambda y: layer(y.tanh()), first_use=0), *layer.buffers()]


def _act() -> list[Tensor]:
    torch.set_default_device("cpu")
    policy = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3), nn.Softmax(1))
    states: Any = list(torch.randn(140, 4).numpy())
    with torch.no_grad():
        choices = [_torch.distributions.Categorical(policy(state)) for state in DataLoader(states)]
        results = [x.log_prob(x.sample()) for x in choices]
    torch.set_default_device(None)
    return results


def _attend(y: Tensor) -> Any:
    layer = nn.TransformerEncoderLayer(4, 2, 8, batch_first=True)
    x, padding = y.view(2, 4, 4), torch.arange(4).expand(2, 4) > 2
    with torch.no_grad():
        fused = nn.TransformerEncoder(layer, 1).eval()(x, src_key_padding_mask=padding)
    return (layer(x) + fused).view_as(y)


def _train_in_half() -> list[Any]:
    """Whole numbers keep the products exact, so that only a wrong dtype or a wrong value makes a difference."""
    layer, results = nn.Linear(64, 64), []
    nn.init.constant_(layer.weight, 1 + 2**-12)
    nn.init.ones_(layer.bias)
    for x in torch.randint(-1, 2, (STEPS, 64, 64)).float():
        with torch.autocast("cpu", torch.bfloat16):
            y = layer(x)
        y.float().sum().backward()
        results += [y.detach().float(), torch.tensor(y.element_size()), (x.half() @ x.half()).float()]
    return [*results, *(p.grad for p in layer.parameters())]


def _swap() -> list[Tensor]:
    layer = nn.Linear(4, 4)
    layer(torch.ones(4))
    _torch.utils.swap_tensors(layer.bias, nn.Parameter(torch.ones(4)))
    return [layer(torch.ones(4)), torch.tensor(getattr(*MODE_COUNT_ENTRY)())]


def _distribute() -> list[Tensor]:
    if not (dist.is_available() and dist.is_gloo_available()) or sys.platform == "win32":
        return _train()
    gloo: Any = dist.ProcessGroupGloo
    if not dist.is_initialized():  # torch's own group would listen on the host's address
        options = gloo_options([gloo.create_device(hostname="127.0.0.1")])
        dist.Backend.register_backend("loopback", lambda store, *_: gloo(store, 0, 1, options), devices=["cpu"])
        dist.init_process_group("loopback", store=_torch.distributed.HashStore(), rank=0, world_size=1)
    return _train(wrap=nn.parallel.DistributedDataParallel)


def _load_compiler() -> list[Tensor]:
    if not explain_missing(FASTER_START):
        allowed = getattr(*SAFE_GLOBALS_ENTRY)()
        importlib.import_module(COMPILER_MODULE)
        if allowed != getattr(*SAFE_GLOBALS_ENTRY)():
            raise RuntimeError("files may hold fewer classes while the compiler is put off")
    if importlib.import_module(f"{COMPILER_MODULE}.utils").get_optimize_ddp_mode() != DEFAULT_DDP_MODE:
        raise RuntimeError("the compiler has another default for DistributedDataParallel")
    return _train(torch.compile(lambda y: y.sin(), backend="eager"))


def _ask_for_cuda(y: Tensor) -> Tensor:
    """Enter the methods that end a region on a GPU. Without their arguments, they fail before CUDA starts."""
    for method in _torch.cuda.Event.record, _torch.cuda.CUDAGraph.replay:
        with contextlib.suppress(TypeError):
            method()
    return y * (1 + hasattr(y, "__cuda_array_interface__"))


#: Each takes a result's memory or history in a way that no function mode sees, or changes the step.
_USES: dict[str, Callable[[Any], Any]] = {
    "a branch": torch.sin,
    "a custom function": lambda y: _noisy.apply(y),
    "a bound custom function": _reverse,
    "a cast": lambda y: y.as_subclass(_Tagged).sin().as_subclass(Tensor),
    "a subclass": lambda y: _Tagged(y).sin().as_subclass(Tensor),
    "a new parameter": lambda y: y * nn.Parameter(y),
    "a variable": lambda y: y * _torch.autograd.Variable(y) * isinstance(y, torch.FloatTensor),
    "a storage": lambda y: y * y.storage()[0],
    "DLPack": lambda y: y * _torch.from_dlpack(y.detach()),
    "NumPy": lambda y: y * float(y.detach().numpy().sum()),
    "old methods": lambda y: y * y.new([2.0]) * y.new_tensor(3.0) * y.detach().clone().apply_(abs),
    "a hook": lambda y: (y.register_hook(torch.neg), y.retain_grad(), y)[-1],
    "a derivative": lambda y: y * torch.autograd.grad(y.sin().sum(), y)[0],
    "TorchScript": lambda y: _torch.jit.trace(nn.Tanh(), y)(_torch.jit.trace(lambda x: x.sin(), y)(y)),
    "attention": _attend,
    "the methods of CUDA": _ask_for_cuda,
}
if not hasattr(torch.jit, "trace"):  # since torch 2.16
    del _USES["TorchScript"]
_OPTIMIZERS = "SGD", "Adam", "AdamW", "RMSprop", "Adagrad", "Adadelta"


def _iter_cases() -> Iterator[tuple[str, Callable[[], list[Tensor]], int]]:
    """Yield the name of each loop, its function, and how many of its steps have to be native."""
    for name in _OPTIMIZERS:
        yield name, functools.partial(_train, make_optimizer=getattr(torch.optim, name)), STEPS
    for name, use in _USES.items():
        yield name, functools.partial(_train, use), STEPS - 1
    yield "running statistics", _normalize, STEPS
    yield "a pure function", lambda: _train(lambda y: _pure.apply(y), first_use=0), STEPS
    yield "regions", lambda: _train(_USES["a hook"], first_use=0), 0
    yield "half precision", _train_in_half, 0
    yield "a policy", _act, 0
    yield "swapped tensors", _swap, 0
    yield "DistributedDataParallel", _distribute, STEPS - 1
    yield "the compiler", _load_compiler, STEPS - 1
    yield "a checkpoint", lambda: _train(lambda y: checkpoint(F.dropout, y, use_reentrant=False), first_use=2), 2


def _run_seeded(run: Callable[[], list[Tensor]]) -> list[Tensor]:
    torch.default_generator.manual_seed(0)
    return [*run(), torch.rand(1)]


def find_problem() -> str:
    """Return what the engine gets wrong, or an empty string. An error that it causes is raised."""
    results = {}
    logging.getLogger(checks.__name__).addHandler(corrections := logging.handlers.BufferingHandler(sys.maxsize))
    for name, run, least in _iter_cases():
        with contextlib.closing(Adopter(takes_all=True)) as adopter:
            results[name] = _run_seeded(run)
        statistics = adopter.follower.statistics
        if corrections.buffer:  # its results are right only since this model is small
            return f"with {name}, {corrections.buffer[0].getMessage().partition('. ')[0]}"
        if statistics.native_steps < least and not shortcuts.read_disabled():
            return f"with {name}, {', '.join(map(str, statistics.torch_steps)) or 'a step went unseen'}"
    for name, run, _ in _iter_cases():  # only now, since loading the compiler has ended the patches that put it off
        if not all(
            is_close(x, y, floor=NEGLIGIBLE_VALUE) for x, y in zip(results[name], _run_seeded(run), strict=True)
        ):
            return f"with {name}, it learns something else than torch"
    return ""


def main() -> None:
    """Print the verdict."""
    sys.meta_path.insert(0, ImportWatcher(CompilerImport()))
    sys.stdout.write(f"{support.VERDICT_MARK} {find_problem()}\n")


if __name__ == "__main__":
    main()

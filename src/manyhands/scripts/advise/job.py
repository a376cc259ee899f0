"""The job of each worker in a timed run of `manyhands advise`. The process is killed afterwards, so its patches are
never undone.
"""

import contextlib
import gc
import itertools
import math
import os
import time
import weakref
from collections.abc import Callable, Collection, Iterator
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from manyhands._internal.torch_compat.modules import PARAMETER_TABLE
from manyhands._internal.torch_patches import intercept_torch
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.communication.transports.torch_distributed.addresses import LOOPBACK
from manyhands.communication.transports.torch_distributed.communicator import TorchCommunicator
from manyhands.communication.transports.torch_distributed.rendezvous import dist
from manyhands.engine.tape import wrappers
from manyhands.launch.script.record import read_field
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.strategies.parameter_server.server import run_servers
from manyhands.scripts.advise.stopwatch import MIN_STEPS, ScriptStopwatch, describe_loader
from manyhands.scripts.dry_run.job import hide_launcher, reject_exit
from manyhands.scripts.run import torchrun
from manyhands.scripts.run.host_groups import confine_gloo
from manyhands.scripts.run.job import defer_compiler
from manyhands.scripts.user_loop import join
from manyhands.scripts.user_loop.coordination import coordinator
from manyhands.scripts.user_loop.loading.batch_tracker import Divider
from manyhands.scripts.user_loop.step.torch_hooks import BackwardFn, intercept_backward

#: What only the launcher of several hosts knows.
_PLACES = "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK"


@contextlib.contextmanager
def work(
    member: WorkerContext,
    seconds: float,
    options: dict[str, Any],
    shares: int,
    loaders: list[str] | None,
    is_ranked: bool = False,
    counts_passes: bool = False,
) -> Iterator[None]:
    """Enclose one worker's script and time its steps. Each worker reports its early step counts, then a `ScriptTiming`
    after ``seconds`` or when the script ends.

    - ``options``: for `mh.join`
    - ``shares``: batches are divided as for this many workers
    - ``loaders``: the loaders to divide, if advise has to join and prepare for the script
    - ``is_ranked``: the script gets torchrun's variables, and connects the workers itself
    - ``counts_passes``: as for `ScriptStopwatch.install`
    """
    comm = member.comm if member.comm.size > 1 else SingleCommunicator()
    report, end = member.report, math.inf

    def after_step() -> None:
        nonlocal end
        if watch.steps <= MIN_STEPS:
            report({"steps": watch.steps})
        if watch.steps == 2:  # the first two may compile
            end = time.monotonic() + seconds
        if watch.has_enough_steps and time.monotonic() > end:
            end = math.inf
            report({"timing": vars(watch.compute_timing()), "stopped": True})

    defer_compiler(options)
    if counts_passes and read_field("folder"):
        wrappers.install()  # first, since a native backward pass does not call what it has wrapped
    watch = ScriptStopwatch(after_step)
    watch.install(counts_passes=counts_passes)
    with _as_rank(comm) if is_ranked else _as_worker(comm, options, shares, loaders):
        try:
            with reject_exit(comm.rank):
                yield
        finally:
            if watch.steps >= MIN_STEPS:
                report({"timing": vars(watch.compute_timing())})


@contextlib.contextmanager
def _as_rank(comm: Communicator) -> Iterator[None]:
    """Let the script's process group meet in the workers' store, so that no port has to be free."""
    store, address = comm.lend_store() if isinstance(comm, TorchCommunicator) else (dist.HashStore(), "")
    places = {name: os.environ[name] for name in _PLACES if address and name in os.environ}
    os.environ.update(torchrun.make_variables(comm.rank, comm.size), **places, MASTER_ADDR=LOOPBACK, MASTER_PORT="1")
    groups = itertools.count()

    def meet(*_: object, **__: object) -> Iterator[tuple[Any, int, int]]:
        yield dist.PrefixStore(str(next(groups)), store), comm.rank, comm.size

    torchrun.attach(may_join=False, notes="")
    with intercept_torch(dist.distributed_c10d, "rendezvous", meet), confine_gloo(address or LOOPBACK):
        yield


@contextlib.contextmanager
def _as_worker(comm: Communicator, options: dict[str, Any], shares: int, loaders: list[str] | None) -> Iterator[None]:
    hide_launcher()
    if shares != comm.size:
        vars(coordinator)["Divider"] = lambda rank, size, **more: Divider(
            rank, shares if size == comm.size else size, **more
        )
    options = {**options, "shares": "equal"}  # a script's own proportions are for one number of workers
    with run_servers(comm, 0) as group:
        assert group is not None
        join.broadcast_random_state(group)
        with (
            join.script_context(group, {**options, "workers": comm.size, "transport": comm.transport}),
            contextlib.nullcontext() if loaders is None else prepare_automatically(loaders),
        ):
            yield


@contextlib.contextmanager
def prepare_automatically(training_loaders: Collection[str]) -> Iterator[None]:
    """Join the workers and prepare the script's objects for it: the named loaders when they are first iterated, and new
    optimizers with their models at the next backward pass.
    """
    worker = join.join()
    new_optimizers: list[weakref.ref[Optimizer]] = []
    divided: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()

    def make_optimizer(initialize: Callable[..., None], optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> None:
        initialize(optimizer, *args, **kwargs)
        new_optimizers.append(weakref.ref(optimizer))

    def begin_pass(begin: Callable[..., Any], loader: DataLoader[Any]) -> Any:
        if isinstance(loader, _BaseLoaderCopy) or describe_loader(loader) not in training_loaders:
            return begin(loader)
        if loader not in divided:
            inner = object.__new__(_BaseLoaderCopy)
            vars(inner).update(vars(loader))
            divided[loader] = worker.prepare(inner)
        return iter(divided[loader])

    def backward(_: object, run: BackwardFn) -> None:
        if new_optimizers:
            gc.collect()  # all workers must find the same objects
            optimizers = [optimizer for reference in new_optimizers if (optimizer := reference()) is not None]
            worker.prepare(*_find_models(optimizers), *optimizers)
            new_optimizers.clear()
        run(1.0)

    intercept_torch(Optimizer, "__init__", make_optimizer)
    intercept_torch(DataLoader, "__iter__", begin_pass)
    with intercept_backward(backward):
        yield


class _BaseLoaderCopy(DataLoader[Any]):
    """A copy of the script's DataLoader that bypasses its subclass's ``__iter__``, which is already running."""


def _find_models(optimizers: list[Optimizer]) -> list[nn.Module]:
    """Find the outermost modules that have parameters of the optimizers, in the order of these parameters."""
    parameters = [p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]]
    places = {p: k for k, p in enumerate(parameters)}
    modules = [x for x in gc.get_objects() if nn.Module in type(x).__mro__ and PARAMETER_TABLE in vars(x)]
    children = {id(child) for module in modules for child in module.children()}
    roots = [([places[p] for p in m.parameters() if p in places], m) for m in modules if id(m) not in children]
    return [module for own, module in sorted(roots, key=lambda root: root[0]) if own]

"""What the strategies for Lightning's Trainer and Fabric have in common: ranks, collectives and loaders."""

import contextlib
import functools
import socket
import sys
import types
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from lightning.fabric.plugins.environments import LightningEnvironment
from lightning.fabric.utilities.data import _auto_add_worker_init_fn
from lightning.fabric.utilities.rank_zero import rank_zero_only
from lightning.fabric.utilities.seed import pl_worker_init_function
from torch import Tensor
from torch.optim import Optimizer
from torchmetrics import Metric

from manyhands._internal.patching import patch_attribute
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Strategy
from manyhands.scripts.user_loop.coordination.messages import Event
from manyhands.scripts.user_loop.join import get_open_worker, join
from manyhands.scripts.user_loop.worker import LoopWorker
from manyhands.training.json_collectives import broadcast_value, gather
from manyhands.training.plan import Plan

#: What each worker has joined with. A script may create a strategy with the same arguments for each of its trainers.
_join_arguments: weakref.WeakKeyDictionary[LoopWorker, object] = weakref.WeakKeyDictionary()

_REDUCTIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "mean": lambda rows: rows.sum(0) / len(rows),
    "avg": lambda rows: rows.sum(0) / len(rows),
    "sum": lambda rows: rows.sum(0),
    "product": lambda rows: rows.prod(0),
    "min": lambda rows: rows.amin(0),
    "max": lambda rows: rows.amax(0),
}


@functools.cache
def rebase_class(kind: type, base: type, standalone_base: type) -> type:
    """Return a subclass of ``kind`` in which ``standalone_base`` overrides ``base``.

    The packages ``pytorch_lightning`` and ``lightning_fabric`` are copies of Lightning, whose classes accept only each
    other.
    """
    if issubclass(kind, standalone_base):
        return kind
    bridge = types.new_class(base.__name__, (standalone_base, base))
    return types.new_class(
        kind.__name__, (kind, bridge), exec_body=lambda body: body.update(__module__=kind.__module__)
    )


def _accept_our_strategies(initialize: Callable[..., None], base: type, standalone_base: type) -> Callable[..., None]:
    """Wrap the ``__init__`` of a standalone package's Trainer or Fabric to rebase the strategy that it is given."""

    @functools.wraps(initialize)
    def rebase_and_initialize(*args: Any, **kwargs: Any) -> None:
        for strategy in (*args, kwargs.get("strategy")):
            if isinstance(strategy, WorkerStrategyMixin) and isinstance(strategy, base):
                kind: type = type(strategy)
                strategy.__class__ = rebase_class(kind, base, standalone_base)
                strategy.cluster_environment.__class__ = rebase_class(  # or Lightning looks for one, which starts MPI
                    _WorkerClusterEnvironment,
                    LightningEnvironment,
                    sys.modules["lightning_fabric.plugins.environments"].LightningEnvironment,
                )
        initialize(*args, **kwargs)

    return rebase_and_initialize


class _WorkerClusterEnvironment(LightningEnvironment):
    """Provides Lightning with this worker's ranks, given the host of each worker."""

    creates_processes_externally = True

    def __init__(self, rank: int, hosts: list[str]) -> None:
        super().__init__()
        self.set_global_rank(rank)
        self.set_world_size(len(hosts))
        self._local = hosts[:rank].count(hosts[rank])
        self._node = list(dict.fromkeys(hosts)).index(hosts[rank])

    def local_rank(self) -> int:
        return self._local

    def node_rank(self) -> int:
        return self._node

    def teardown(self) -> None:
        """Do nothing, so that the launcher's environment variables stay set."""


class WorkerStrategyMixin:
    """A mixin that runs a Lightning strategy on manyhands workers. It precedes ``ParallelStrategy`` among the bases."""

    distributed_sampler_kwargs = None  # each batch is divided instead
    parallel_devices: list[torch.device]

    def __init__(self, plan: Plan | Strategy | str | None = None, **options: Any) -> None:
        super().__init__()
        worker = get_open_worker()
        if worker is None or _join_arguments.get(worker) != (plan, options):
            worker = join(plan, **options)
        if worker not in _join_arguments:
            _join_arguments[worker] = plan, options
            worker.until_close(patch_attribute(rank_zero_only, "rank", worker.rank))
        #: What `mh.join` has returned.
        self.worker = worker
        self.cluster_environment = _WorkerClusterEnvironment(worker.rank, self._all_gather_object(socket.gethostname()))
        self._group_counts: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()

    def _support_standalone(self, package: str, name: str, base: type) -> None:
        """Make the class ``name`` of a standalone package accept this strategy, if the script has imported that."""
        if (module := sys.modules.get(package)) is not None:
            kind = getattr(module, name)
            initialize = _accept_our_strategies(kind.__init__, base, module.strategies.ParallelStrategy)
            self.worker.until_close(patch.object(kind, "__init__", initialize))

    @property
    def root_device(self) -> torch.device:
        return self.worker.device

    def _configure_launcher(self) -> None:
        """Check the devices that Lightning has chosen, and start no processes: the workers are running already."""
        kind = self.parallel_devices[0].type
        count = len(self.parallel_devices)
        own = self.root_device.type
        if kind != own:
            raise BadInput(
                f"Lightning has chosen accelerator={kind!r}, but the workers compute on {own}: both have to be the "
                f"same. Give Lightning accelerator={own!r}, or give the strategy another device=."
            )
        if kind == "cpu" and count not in (1, self.worker.size):  # of GPUs, Lightning takes all without being asked
            raise BadInput(
                f"devices={count} in a script that runs on {self.worker.size}: this strategy starts no processes. "
                f"Leave devices out, and start the script with: manyhands run --workers {count} SCRIPT"
            )
        self.parallel_devices = [self.root_device]

    # -- collectives -----------------------------------------------------------------------------------------------

    def _is_alone(self) -> bool:
        """Return whether there is no other worker to synchronize with."""
        return self.worker.size == 1

    def _all_gather_object(self, value: Any) -> list[Any]:
        """Return every worker's ``value``, in rank order. Collective."""
        if self._is_alone():
            return [value]
        if self.worker.closed:
            raise BadInput("A strategy is used after its worker was closed. Create a new strategy.")
        self.worker.coordinator.announce(Event.GATHER_OBJECTS)
        comm = self.worker.coordinator.comm
        return list(broadcast_value(comm, gather(comm, value)))

    def _all_gather_tensors(self, tensor: Tensor, group: Any = None) -> list[Tensor]:
        if group is not None and group is not torch.distributed.group.WORLD:
            raise BadInput("A collective with a process group: these workers have only one group. Leave it out.")
        return [x.to(tensor.device) for x in self._all_gather_object(tensor.detach())]

    def barrier(self, name: str | None = None) -> None:
        if not self._is_alone():
            self.worker.barrier()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        if self._is_alone():
            return obj
        is_path = isinstance(obj, Path)
        try:
            own = [is_path, str(obj) if is_path else obj] if self.worker.rank == src else None
            is_path, value = self._all_gather_object(own)[src]
        except TypeError as e:
            raise BadInput(
                f"broadcast() of a {type(obj).__name__}: workers send no pickles. Send a path, or numbers, text and "
                "tensors in lists, tuples and dicts."
            ) from e
        return Path(value) if is_path else value

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        if self._is_alone():
            return decision
        return not self.worker.any(not decision) if all else self.worker.any(decision)

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        if sync_grads and tensor.requires_grad:
            if self.worker.size == 1:
                return tensor[None]
            raise BadInput(
                "all_gather(sync_grads=True): here gradients do not flow to other workers' samples. Leave sync_grads "
                "out, or use mh.train with mh.gather."
            )
        tensors = self._all_gather_tensors(tensor, group)
        if len(shapes := {tuple(x.shape) for x in tensors}) > 1:
            raise BadInput(
                f"A collective of tensors with the shapes {sorted(shapes)}: it needs one shape, but batches may divide "
                "unevenly. Use strategy.worker.gather(x), which has each sample once."
            )
        return torch.stack(tensors)

    def all_reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        name = str(getattr(reduce_op, "name", reduce_op or "sum")).lower()
        if name not in _REDUCTIONS:
            raise BadInput(f"reduce_op={reduce_op!r} is not supported. Use one of: {', '.join(_REDUCTIONS)}.")
        return _REDUCTIONS[name](self.all_gather(tensor, group)) if isinstance(tensor, Tensor) else tensor

    def _patch_metric_sync(self, is_partial: Callable[[Metric], bool]) -> contextlib.AbstractContextManager[Any]:
        """Make torchmetrics reduce the workers' states inside the context; by itself it supports only
        torch.distributed.
        """
        plain = Metric.sync

        def sync(
            metric: Metric,
            dist_sync_fn: Any = None,
            process_group: Any = None,
            should_sync: bool = True,
            distributed_available: Any = None,
        ) -> None:
            available = distributed_available or functools.partial(is_partial, metric)
            plain(metric, dist_sync_fn or self._all_gather_tensors, process_group, should_sync, available)

        return patch.object(Metric, "sync", sync)

    # -- loaders and optimizers ------------------------------------------------------------------------------------

    def _prepare_loader(self, loader: Any, alternative: str) -> Any:
        """Return a loader that yields this worker's share of each batch. ``alternative`` is the advice, for error
        messages, on how to leave a loader unprepared.
        """
        if hasattr(loader, "state_dict"):
            if self.worker.size == 1:
                return loader
            raise BadInput(
                f"{type(loader).__name__} has a state_dict(), which would not follow its divided batches. Use a plain "
                f"DataLoader, or divide the data yourself and {alternative}."
            )
        # A stream has to be seeded identically on all workers; other loaders get separate seeds when prepared.
        _auto_add_worker_init_fn(loader, 0)
        init_fn = getattr(loader, "worker_init_fn", None)
        if isinstance(init_fn, functools.partial) and init_fn.func is pl_worker_init_function:
            loader.worker_init_fn = functools.partial(pl_worker_init_function, rank=0)
        return self.worker.prepare(loader)

    def _register_new_param_groups(self) -> None:
        """Register parameter groups that Lightning's optimizer wrappers have added without calling the prepared
        optimizer.
        """
        for learner in self.worker.coordinator.learners:
            groups = learner.optimizer.param_groups
            if self._group_counts.get(learner.optimizer) != len(groups):
                self._group_counts[learner.optimizer] = len(groups)
                trainable = {p for group in groups for p in group["params"] if p.requires_grad}
                if learner.sharded is None and not trainable.issubset(learner.gradients.parameters):
                    self.worker.coordinator.lay_out(learner)

    def _exchange_gradients(self, optimizer: Optimizer) -> None:
        """Run a pending compressed or sharded gradient exchange now, so that clipping by value sees the combined
        gradients, as clipping by norm does.
        """
        gradients = [p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        self.worker.coordinator.prepare_clipping(gradients)

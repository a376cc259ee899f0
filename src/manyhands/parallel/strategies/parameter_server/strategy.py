"""Base classes of the parameter-server strategies and of their workers.

Where a server is memory, the pushing worker does the server's work under a shard's lock. Workers begin with different
shards, so with as many shards as workers two of them rarely wait for the same lock. Where servers are ranks, each takes
a process that could train, so by default there is only one.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Self

from torch import Tensor
from torch.optim import Optimizer

from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import Shape
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Batch, Exchange, Parameters, Partners, PlanContext, Replica, Strategy, Traffic
from manyhands.parallel.strategies.common.clipping import clip_local_, get_full_bounds
from manyhands.parallel.strategies.common.compressed import CompressibleStrategy, get_compressor
from manyhands.parallel.strategies.common.independent import UncoupledWorker, copy_all_
from manyhands.parallel.strategies.common.option_checks import check_integer_option
from manyhands.parallel.strategies.parameter_server import shards
from manyhands.parallel.strategies.parameter_server.remote_store import RemoteStore
from manyhands.parallel.strategies.parameter_server.shared_store import SharedMemoryStore
from manyhands.parallel.strategies.parameter_server.store import ParameterStore
from manyhands.parallel.strategies.parameter_server.window_store import WindowStore


@dataclass(frozen=True)
class ServerStrategy(Strategy):
    """A strategy whose parameters lie on a server, to which workers push and from which they pull."""

    @property
    def shards(self) -> int:
        """The number of shards, one for each server, into which each flat buffer is divided."""
        return 1

    @property
    def traffic_is_upper_bound(self) -> bool:
        """Whether the declared traffic is only an upper bound: always, since a worker without samples
        pushes nothing.
        """
        return True

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return one worker's traffic per step: pushing a gradient and pulling the parameters."""
        one_way = shards.traffic(((numel,),), size, itemsize, self.shards)
        return one_way + one_way

    def exact(self, setting: PlanContext) -> bool:
        return setting.workers == 1

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that the transport can have a server, and that servers know the optimizer if they apply it."""
        problems = []
        if not setting.servers_in_memory and not get_transport(setting.transport).supports_server_ranks:
            problems.append(
                Problem(
                    f"{self.name} on transport={setting.transport}",
                    "its parameter servers need memory that all workers reach, or ranks that any worker can send to.",
                    "Use transport=shared, threads, mpi or gloo.",
                )
            )
        if self.servers_apply_optimizer and not setting.served:
            problems.append(
                Problem(
                    f"{self.name} with this optimizer",
                    "a server applies sgd, adagrad, adam or adamw (without maximize, amsgrad, fused or hooks).",
                    "Use one of these, or a strategy whose workers update for themselves, e.g. ssp or local.",
                )
            )
        return problems

    def count_server_ranks(self, *, in_memory: bool) -> int:
        """Return the number of extra ranks for servers: one per shard, or 0 if workers access the shards in memory."""
        return 0 if in_memory else self.shards

    def open_store(
        self, replica: Replica, comm: Communicator, optimizer: Optimizer | None = None, *, scaled: bool = False
    ) -> ParameterStore:
        """Create the `ParameterStore` for ``comm``: on server ranks, in MPI windows or in shared memory. Collective."""
        kind = RemoteStore if comm.servers is not None else WindowStore if comm.one_sided else SharedMemoryStore
        return kind(replica, comm, self.shards, optimizer=optimizer, scaled=scaled, compressor=get_compressor(self))


@dataclass(frozen=True)
class ShardedServerStrategy(CompressibleStrategy, ServerStrategy):
    """A strategy with any number of servers, to which each worker pushes at its own pace.

    ``servers`` is the number of shards that parameters are divided into, each with its own lock or rank. None means one
    for each worker where servers are memory, and a single one where they are ranks. ``compress`` is what is pushed
    instead of dense vectors; each worker keeps the rest for its next push. Pulls are dense.
    """

    exchange: ClassVar[Exchange] = Exchange(Partners.SERVERS)

    servers: int | None = field(default=None, kw_only=True)
    compress: str = field(default="none", kw_only=True)

    def __post_init__(self) -> None:
        self._normalize_compress()
        if self.servers is not None:
            check_integer_option("servers", self.servers, 1, "the number of shards, or None")

    @property
    def shards(self) -> int:
        """The number of parameter shards: the option ``servers``, or 1 if that is unset."""
        return self.servers or 1

    def push_traffic(self, shapes: Sequence[Shape], size: int, itemsize: int, *, every: int = 1) -> Traffic:
        """Return the traffic of one rank that pushes one flat buffer."""
        return shards.traffic(shapes, size, itemsize, self.shards, every=every, compressor=get_compressor(self))

    def traffic_for_shapes(self, shapes: Sequence[Shape], size: int, itemsize: int = 4) -> Traffic:
        """Return one worker's traffic per step: pushing a (compressed) gradient and pulling the parameters."""
        return shards.traffic(shapes, size, itemsize, self.shards) + self.push_traffic(shapes, size, itemsize)

    def resolve(self, setting: PlanContext) -> Self:
        """Fill in the default number of servers: one per worker if shards are accessed in memory, else one."""
        if self.servers is not None:
            return self
        ranks = self.count_server_ranks(in_memory=setting.servers_in_memory)
        return replace(self, servers=ranks or setting.workers)


class ParameterServerWorker(UncoupledWorker):
    """A worker that computes gradients at parameters pulled from servers; subclasses decide when to pull and push."""

    def __init__(self, replica: Replica, comm: Communicator, store: ParameterStore) -> None:
        super().__init__(replica, comm)
        self.store = store

    def gradients(self, batch: Batch) -> tuple[Tensor, bool]:
        """Compute and clip a gradient; return this worker's loss, and whether there is a gradient to apply.

        If loss or gradient are not finite, all workers stop (`NonFiniteLoss`).
        """
        loss, usable, nonfinite = self.compute_local_gradient(batch)
        if nonfinite:
            self.stop_on_divergence(nonfinite)
        return loss, usable

    def compute_local_gradient(self, batch: Batch) -> tuple[Tensor, bool, str]:
        """Compute and clip a gradient. Return the loss, whether the batch had samples, and the name of the non-finite
        quantity: "loss", "gradient", or "" if there is none.
        """
        self.steps += 1
        replica = self.replica
        # The ranks of a replica must stop together, but one stage's servers may know before another's.
        if replica.any_of_us(self.store.stopped):
            self.synchronize()
        loss, count = replica.gradients(batch)
        usable = bool(count and batch.count)
        if not math.isfinite(loss.item()):
            return loss, usable, "loss"
        if not usable:
            return loss, False, ""
        replica.add_l2(get_full_bounds(replica))
        return loss, True, "" if clip_local_(replica) else "gradient"

    def stop_on_divergence(self, what: str) -> None:
        """Stop all workers with `NonFiniteLoss`, because this one's loss or gradient is not finite."""
        self._diverged = self._current_step, what
        self.store.stop(self._current_step)
        self.synchronize()

    @property
    def staleness(self) -> Mapping[int, int]:
        """A histogram of gradient staleness: the number of server updates between this worker's pull and its push."""
        return self.store.staleness

    def consensus(self) -> Parameters:
        """Return the servers' parameters."""
        return self.store.snapshot()

    def regroup(self, comm: Communicator) -> None:
        """Continue with fewer workers. Shards keep their state; a lock that a lost worker held is taken over."""
        super().regroup(comm)
        self.store.regroup(comm)

    def reset_derived_state(self) -> None:
        """Overwrite the servers' parameters with those of the workers' model."""
        self.store.rebase()

    def state_dict(self) -> dict[str, Any]:
        """Return the parameters that this worker has pulled, and the servers' state."""
        return {"steps": self.steps, "pulled": self.clone_parameters(), "store": self.store.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the `state_dict` of the same rank. Collective."""
        self.steps = state["steps"]
        copy_all_(self.flats, state["pulled"])
        self.store.load_state_dict(state["store"])

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Restore the servers' state after a worker was added, and pull parameters; compression residuals start at
        zero.
        """
        self.steps = state["steps"]
        self.store.load_state_dict({**state["store"], **self.store.residuals()})
        self.store.pull()

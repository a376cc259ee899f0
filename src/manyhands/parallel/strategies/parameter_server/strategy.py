"""Base classes of the parameter-server strategies: which transports they support, and how many shards they use.

Where a server is memory, the pushing worker does the server's work under a shard's lock. Workers begin with different
shards, so with as many shards as workers two of them rarely wait for the same lock. Where servers are ranks, each takes
a process that could train, so by default there is only one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Self

from torch.optim import Optimizer

from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.layout import Shape
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Exchange, Partners, PlanContext, Replica, Strategy, Traffic
from manyhands.parallel.strategies.common.compressed import CompressibleStrategy, get_compressor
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

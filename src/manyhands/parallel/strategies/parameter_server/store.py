"""A worker's interface to parameter servers: pull and push parameters shard by shard.

    pull   read a shard, and its version
    push   the shard's own optimizer takes a gradient: θ ← u(θ, g), version ← version + 1
    add    θ ← θ + δ, version ← version + 1

Li et al., "Scaling distributed machine learning with the parameter server", OSDI 2014; shards with their own optimizer
and version are DistBelief's (Dean et al. 2012). The *staleness* of a push is the number of updates since its worker's
pull.

The shards lie in memory that all workers share (`shared_store`), in the workers' own memory, which the others access
one-sidedly (`window_store`), or on ranks of their own (`server`, seen through `remote_store`).
"""

import functools
import logging
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.factories import get_spec_label
from manyhands._internal.torch_compat.optimizers import list_step_hooks
from manyhands.communication.communicator import Board, Communicator
from manyhands.communication.compression.compressor import Compressor
from manyhands.parallel.interfaces import Parameters, Replica
from manyhands.parallel.strategies.common.compressed import PayloadCodec, get_buffer_layout
from manyhands.parallel.strategies.parameter_server.rounds import RoundClient
from manyhands.parallel.strategies.parameter_server.shards import Shard, ShardSpan, compute_shard_bounds
from manyhands.parallel.strategies.robust.aggregation import Aggregation
from manyhands.tasks.optim.update_rules import UpdateRule, find_server_rule

log = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class ParameterStore(ABC):
    """One worker's interface to the servers, which divide each flat buffer into ``servers`` shards. Created by all
    workers together.

    ``optimizer`` is applied by a push, with its current hyperparameters; without one there is only `add`. ``scaled``:
    the learning rate is divided by 1 + staleness (Zhang et al. 2016, arXiv:1511.05950). With a ``compressor`` one
    payload for each shard is pushed or added, and the residuals are kept here. Rows of tables are not compressed.
    """

    replica: Replica
    comm: Communicator
    servers: int
    _: KW_ONLY
    optimizer: torch.optim.Optimizer | None = None
    scaled: bool = False
    compressor: Compressor | None = None

    def __post_init__(self) -> None:
        replica, comm = self.replica, self.comm
        #: How many pushes had each staleness.
        self.staleness: Counter[int] = Counter()
        self.shards: list[Shard] = []
        self.units: list[ShardSpan] = []
        self.parameters = 0
        self._parameters_of: list[slice] = []  # for each flat buffer, the numbers of its parameters
        for i, piece in enumerate(replica.pieces):
            spans = list(piece.spans) or [(0, piece.flat.numel())]
            for server, (lo, hi) in enumerate(compute_shard_bounds(piece.flat.numel(), self.servers, piece.width)):
                first = len(self.units)
                for p, (start, stop) in enumerate(spans):
                    if max(lo, start) < min(hi, stop):
                        self.units.append(ShardSpan(max(lo, start), min(hi, stop), self.parameters + p))
                self.shards.append(Shard(i, lo, hi, slice(first, len(self.units)), server, piece.width))
            self._parameters_of.append(slice(self.parameters, self.parameters + len(spans)))
            self.parameters += len(spans)
        self.read = [0] * len(self.shards)  # the version of each shard that this worker has pulled
        self._parcels: PayloadCodec | None = None
        if self.compressor is not None and comm.size > 1:
            wholes = [get_buffer_layout(piece) for piece in replica.pieces]
            parts = [wholes[s.piece].part(s.lo, s.hi) for s in self.shards]
            self._parcels = PayloadCodec(replica, comm, self.compressor, parts)
        self.rules = [None if self.optimizer is None else self._rule(i) for i in range(len(replica.pieces))]
        if isinstance(self.optimizer, torch.optim.Optimizer) and comm.rank == 0:  # a server rank has only its options
            _warn_of_step_hooks(self.optimizer)
        self._allocate_shards()
        for i, piece in enumerate(replica.pieces):
            if piece.width:
                replica.before_lookup(i, functools.partial(self._look_up, i))
        self.rebase()

    @abstractmethod
    def _allocate_shards(self) -> None:
        """Allocate the shards, with the optimizer's initial state. Collective."""

    @abstractmethod
    def _look_up(self, i: int, rows: Tensor) -> None:
        """Pull the embedding rows that a forward pass is about to look up in the sparse flat buffer ``i``."""

    def _rule(self, i: int) -> UpdateRule:
        assert self.optimizer is not None
        rule = find_server_rule(self.optimizer, self._get_group_index(i))
        assert rule is not None, "the plan has been checked"
        return rule

    def _get_initial_state_value(self, i: int) -> float:
        """Return the initial optimizer state for flat buffer ``i``; Adagrad's squares may begin above 0."""
        return float(self._settings(i).get("initial_accumulator_value", 0.0))

    def _get_group_index(self, i: int) -> int:
        """Return the optimizer's parameter group of flat buffer ``i``; a server's own optimizer has only one."""
        return self.replica.pieces[i].group if self.optimizer is self.replica.optimizer else 0

    def _settings(self, i: int) -> Mapping[str, Any]:
        """Return the optimizer's current settings for flat buffer ``i``."""
        assert self.optimizer is not None
        return self.optimizer.param_groups[self._get_group_index(i)]

    def _get_local_values(self, shard: Shard) -> Tensor:
        """Return this worker's copy of ``shard``."""
        return self.replica.pieces[shard.piece].flat[shard.lo : shard.hi]

    def _touched_rows(self, shard: Shard, vectors: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Return the indices and gradients of a shard's embedding rows that the last backward pass touched."""
        rows = self.replica.pieces[shard.piece].rows
        assert rows is not None
        here = shard.find_row_range(rows)
        return rows[here], vectors[shard.piece].view(-1, shard.width)[here]

    def sync_used_parameters(self) -> None:
        """Mark the parameters that any worker's backward has reached as in use on all workers."""
        if not self.replica.watching:
            return
        reached = self.replica.reached()
        used = torch.ones(self.parameters, dtype=torch.int64)
        for i, flags in reached.items():
            used[self._parameters_of[i]] = flags
        used = self._merge_used(used)
        self.replica.settle({i: used[self._parameters_of[i]].float() for i in reached})

    @abstractmethod
    def _merge_used(self, used: Tensor) -> Tensor:
        """Report which parameters this worker uses (1 or 0 for each), and return which any worker uses."""

    def _pack(self, vectors: Sequence[Tensor]) -> tuple[list[Tensor], Sequence[Tensor]]:
        """Split one vector per flat buffer into one payload per shard, compressed if there is a compressor. Return the
        payloads, and the vectors that they decode to.
        """
        if self._parcels is None:
            return [s.select_from(vectors) for s in self.shards], vectors
        sent = [x if piece.width else x.clone() for x, piece in zip(vectors, self.replica.pieces, strict=True)]
        payloads = [
            s.select_from(sent) if s.width else self._parcels.pack_(i, s.select_from(sent))
            for i, s in enumerate(self.shards)
        ]
        return payloads, sent

    @abstractmethod
    def pull(self) -> None:
        """Copy all shards into the replica's flat buffers."""

    @abstractmethod
    def push(self, vectors: Sequence[Tensor], *, pull: bool = False) -> None:
        """Have the servers' optimizer apply a gradient for each flat buffer; with ``pull`` also copy the updated
        shards.
        """

    @abstractmethod
    def add(self, vectors: Sequence[Tensor]) -> None:
        """Add ``vectors``, one for each flat buffer, to the servers' parameters."""

    @abstractmethod
    def start_rounds(self, needed: int, rule: Aggregation) -> RoundClient:
        """Switch to aggregation rounds, in which ``rule`` combines ``needed`` gradients into one update. Collective.

        All shards must lie on one server, see `rounds`.
        """

    @abstractmethod
    def snapshot(self) -> Parameters:
        """Return a copy of the servers' parameters once all workers have called. Collective, counted as
        ``consensus``.
        """

    @abstractmethod
    def stop(self, step: int) -> None:
        """Ask the other workers to call `Worker.synchronize`, because of an event in ``step``."""

    @property
    @abstractmethod
    def stopped(self) -> bool:
        """Whether some worker has called `stop`."""

    def regroup(self, comm: Communicator) -> None:
        """Continue with the workers of ``comm``, fewer than before; the servers' memory, locks and ranks stay."""
        self.comm = comm

    @abstractmethod
    def create_board(self) -> Board:
        """Create one progress counter per worker, initially 0, on which other workers can wait. Collective."""

    @abstractmethod
    def rebase(self) -> None:
        """Copy rank 0's parameters to the shards. Collective."""

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's pulled shard versions and compression residuals; on rank 0 also the servers' state."""
        servers_state = self._servers_state() if self.comm.rank == 0 else {}
        return {"read": list(self.read), **self.residuals(), **servers_state}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the `state_dict` of the same rank. Collective."""
        self.read = list(state["read"])
        self.load_residuals(state)
        if self.comm.rank == 0:
            self._load_servers_state(state)
        self.comm.barrier()

    @abstractmethod
    def _servers_state(self) -> dict[str, Any]:
        """Return the servers' checkpoint state: optimizer state (``slots``), shard ``versions``, the count of
        ``updates`` of each parameter within each shard, and flags for the parameters ``used`` so far.
        """

    @abstractmethod
    def _load_servers_state(self, state: Mapping[str, Any]) -> None:
        """Restore the servers' optimizer state and counters from the result of `_servers_state`."""

    def residuals(self) -> dict[str, Any]:
        """Return the residuals of this worker's compressed pushes."""
        return {} if self._parcels is None else {"compression": self._parcels.state_dict()}

    def load_residuals(self, state: Mapping[str, Any]) -> None:
        """Restore this worker's compression residuals from the result of `residuals`."""
        if self._parcels is not None:
            self._parcels.load_state_dict(state["compression"])


def _warn_of_step_hooks(optimizer: torch.optim.Optimizer) -> None:
    """Warn of the user's global step hooks. They are not rejected, since profilers and loggers register some."""
    before, after = list_step_hooks(optimizer)
    hooks = [hook for hook in (*before, *after) if not str(getattr(hook, "__module__", "")).startswith("manyhands.")]
    if hooks:
        log.warning(
            "parameter servers update without optimizer.step(), so they never call the global optimizer hook %s. If "
            "training depends on it, use a strategy whose workers update for themselves, e.g. ssp or local",
            ", ".join(map(get_spec_label, hooks)),
        )

"""Downpour SGD of DistBelief: replicas that fetch and push at their own pace.

    every step                 g = ∇ at θ_p;   a ← a + g;   θ_p ← u(θ_p, g)
    after steps p, 2p, …       push a:  θ ← u_server(θ, a);   a ← 0
    after steps f, 2f, …       θ_p ← the servers' θ

f = ``fetch``, p = ``push``. Between exchanges a worker updates its own parameters with the user's optimizer; it pushes
the sum of its gradients. Each shard of the servers applies ``server``, by default the user's own optimizer. The paper
uses Adagrad, whose learning rates fall where many workers push much.

``compress`` compresses a for the push, and keeps the rest for the next (`parameter_server.strategy`). For its own
updates a worker uses whole gradients.

Payload per rank and step: n/f + n/p elements; with compression n/f and 1/p of a payload for a.
Approximation; results differ from run to run. Guarantee: every accumulated gradient is pushed. One worker with
fetch=push=1 is the servers' optimizer bit for bit. A resume restores accumulated gradients, parameters and server
state.
"""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import Shape
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Batch, PlanContext, Reference, Replica, StateSlice, Traffic, Worker
from manyhands.parallel.strategies.common.clipping import update_all
from manyhands.parallel.strategies.common.independent import copy_all_
from manyhands.parallel.strategies.common.option_checks import check_integer_option
from manyhands.parallel.strategies.parameter_server import shards
from manyhands.parallel.strategies.parameter_server.store import ParameterStore
from manyhands.parallel.strategies.parameter_server.strategy import ParameterServerWorker, ShardedServerStrategy
from manyhands.tasks.optim import optimizers
from manyhands.tasks.optim.update_rules import is_supported_by_server


@dataclass(frozen=True)
class Downpour(ShardedServerStrategy):
    """Workers fetch parameters every ``fetch`` steps and push summed gradients every ``push`` steps; ``server`` is the
    servers' optimizer, e.g. ``"adagrad(lr=0.05)"``, by default the user's.
    """

    name: ClassVar[str] = "downpour"
    supports_adding_workers: ClassVar[bool] = True
    paper: ClassVar[Reference] = Reference(
        "Dean et al.", "Large scale distributed deep networks", 2012, "NeurIPS 25", survey="VI-A"
    )
    divergence_hint: ClassVar[str] = "with downpour, smaller fetch= and push=, or server='adagrad(lr=…)'"

    fetch: int = 1
    push: int = 1
    server: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer_option("fetch", self.fetch, 1, "a period in steps")
        check_integer_option("push", self.push, 1, "a period in steps")
        if self.server and not is_supported_by_server(_build_server_optimizer(self.server)):
            raise ValueError(f"server={self.server!r}: it must be sgd, adagrad, adam or adamw")

    @property
    def single_worker_matches_optimizer(self) -> bool:
        """Whether one worker equals the plain optimizer: if it pushes and fetches in every step, and servers apply the
        user's optimizer.
        """
        return self.fetch == self.push == 1 and not self.server

    @property
    def server_optimizer_spec(self) -> str:
        """The servers' optimizer as text (the option ``server``); empty if they apply the user's."""
        return self.server

    def traffic_for_shapes(self, shapes: Sequence[Shape], size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of a pull every ``fetch`` steps and a (compressed) push every ``push`` steps."""
        pulls = shards.traffic(shapes, size, itemsize, self.shards, every=self.fetch)
        return pulls + self.push_traffic(shapes, size, itemsize, every=self.push)

    def exact(self, setting: PlanContext) -> bool:
        return setting.workers == 1 and self.single_worker_matches_optimizer

    def period(self, workers: int, steps: int) -> int:
        return max((every for every in (self.fetch, self.push) if every <= steps), default=1)

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        optimizer = _build_server_optimizer(self.server) if self.server else replica.optimizer
        store = self.open_store(replica, comm, optimizer)
        return DownpourWorker(replica, comm, store, self)


@functools.lru_cache
def _build_server_optimizer(server: str) -> torch.optim.Optimizer:
    """Return an instance of the servers' optimizer, from which its kind and hyperparameters are read."""
    try:
        return optimizers.build_probe(server)
    except BadInput as e:
        raise ValueError(f"server={server!r}: {e}") from e


class DownpourWorker(ParameterServerWorker):
    """A worker that accumulates gradients for its next push, and updates its local parameters between fetches."""

    def __init__(self, replica: Replica, comm: Communicator, store: ParameterStore, strategy: Downpour) -> None:
        super().__init__(replica, comm, store)
        self._fetch, self._push = strategy.fetch, strategy.push
        self._sums = strategy.push > 1
        self.accrued = [torch.zeros_like(p.flat) if self._sums else p.grad for p in replica.pieces]
        self.pending = False  # whether there are gradients that have not been pushed

    def step(self, batch: Batch) -> Tensor:
        loss, usable = self.gradients(batch)
        fetches = self.steps % self._fetch == 0
        if usable and self._sums:
            for accrued, piece in zip(self.accrued, self.replica.pieces, strict=True):
                accrued.add_(piece.grad)
        self.pending |= usable
        if self.pending and self.steps % self._push == 0:
            self.store.push(self.accrued, pull=fetches)
            if self._sums:
                for accrued in self.accrued:
                    accrued.zero_()
            self.pending = False
        elif fetches:
            self.store.pull()
        if usable and not fetches:
            if self.replica.watching:
                self.replica.settle(self.replica.reached())
            update_all(self.replica)
        return loss

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the gradients summed up so far, and this worker's own optimizer."""
        optimizer_state = [[s.parameter, s.key, s.lo, s.hi, s.values] for s in self.replica.optimizer_state()]
        accrued = [x.clone() for x in self.accrued]
        return super().state_dict() | {"accrued": accrued, "pending": self.pending, "optimizer": optimizer_state}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._load_own(state)

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Restore the state; gradients that have not been pushed stay with the worker that computed them."""
        super().restore_after_join(state, is_new=is_new)
        if not is_new:
            self._load_own(state)

    def _load_own(self, state: Mapping[str, Any]) -> None:
        copy_all_(self.accrued, state["accrued"])
        self.pending = state["pending"]
        self.replica.load_optimizer_state([StateSlice(*entry) for entry in state["optimizer"]])

"""Strategies and replicas that were written against the first released member names keep working.

The user code is text, so that renaming tools leave it alone.
"""

import pytest
import torch
from manyhands.interfaces import Batch, Piece, Replica, Strategy, Worker
from manyhands.strategies.local import Local
from manyhands.strategies.synchronous import Synchronous

from manyhands.communication.transports.single import SingleCommunicator

USER_CODE = """
@dataclass(frozen=True)
class Mine(Local):
    bears_cuts = False
    steadier = "with mine, patience"

    @property
    def bears_stages(self):
        return not super().bears_stages

    def with_state_shared(self, shared):
        return ("mine", super().with_state_shared(shared))


class MyWorker(Worker):
    meetings = 0

    def step(self, batch):
        self.meet()

    def meet(self):
        super().meet()
        self.meetings += 1
"""
STRATEGY_MEMBERS = """after_warm_up alike averages_gradients bears_cuts bears_stages by_itself compressed_by cut
deterministic exact exchange identical joinable joins_gradients lockstep moves needs_cpu needs_the_loop parameters
period plain_alone problems recipient resolve scheduled sends_at_most server_ranks servers_add servers_optimizer
servers_update sparse start steadier survives traffic traffic_of uncompressed updates_within weighs_shares whole_batch
with_state_shared"""
WORKER_MEMBERS = """consensus finish leave_out_the_lost load_state_dict meet rebase regroup staleness stands_still
state_dict step take_over"""
REPLICA_MEMBERS = """add_l2 any_of_us apply before_lookup buffers coded format_state gradients load_format_state
load_optimizer_state norm optimizer_state own_norm reached regroup rest runs settle share watch_every_step"""


@pytest.fixture
def user_classes():
    namespace = {"__name__": __name__, "Local": Local, "Worker": Worker}
    exec(f"from dataclasses import dataclass\n{USER_CODE}", namespace)
    return namespace


@pytest.mark.parametrize(
    ("base", "members"), [(Strategy, STRATEGY_MEMBERS), (Worker, WORKER_MEMBERS), (Replica, REPLICA_MEMBERS)]
)
def test_every_old_member_exists(base, members):
    assert set(members.split()) <= {name for parent in base.__mro__ for name in vars(parent)}


def test_library_sees_strategy_overrides_by_old_names(user_classes):
    strategy: Strategy = user_classes["Mine"]()
    assert not strategy.supports_model_parallel
    assert strategy.supports_pipeline
    assert strategy.divergence_hint == "with mine, patience"
    assert strategy.with_sharded_state(True) == ("mine", None)


def test_library_calls_worker_overrides_by_old_names(user_classes):
    worker: Worker = user_classes["MyWorker"](None, SingleCommunicator())
    worker.step(None)
    worker.synchronize()
    assert vars(worker)["meetings"] == 2


class QuadraticReplica:
    """Minimizes x² / 2 without inheriting from anything."""

    clip = None
    runs = 1

    def __init__(self):
        self.pieces = [Piece(torch.tensor([8.0]), torch.zeros(1), frozenset({"data"}))]
        self.watching = True

    def gradients(self, batch, ready=None):
        (piece,) = self.pieces
        piece.grad.copy_(piece.flat)
        return piece.flat.square().sum() / 2, 1.0

    def apply(self, piece, lo, hi):
        piece.flat[lo:hi] -= 0.5 * piece.grad[lo:hi]

    def watch_every_step(self):
        pass

    def reached(self):
        return {0: torch.ones(1)}

    def settle(self, reached):
        self.watching = False


@pytest.mark.parametrize("strategy", [Synchronous(), Local()], ids=str)
def test_replica_can_be_implemented_structurally(strategy):
    replica = QuadraticReplica()
    worker = strategy.start(replica, SingleCommunicator())
    assert [worker.step(Batch(None, None, 1)).item() for _ in range(3)] == [32.0, 8.0, 2.0]
    assert not replica.watching

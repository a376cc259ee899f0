"""The optional members of `Strategy` and `Worker`, grouped by topic into base classes.

Every member has a default. A strategy overrides only those that are wrong for it, by a class attribute
(``identical = True``) or, if the value depends on its options, by a property. Start with `CommunicationPattern`: most
other defaults follow from it.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, ClassVar, Literal, Self

from manyhands.communication.communicator import Communicator
from manyhands.errors import Problem


class Partners(Enum):
    """With whom a worker communicates."""

    ALL = "all workers, together"
    NEIGHBOURS = "its neighbours in a graph"
    SERVERS = "parameter servers, by itself"
    ROUND = "a server that combines the workers' contributions to a round"
    MEMORY = "nobody: all write into one memory"
    STAGES = "other stages of the model, within forward and backward"
    NODES = "other nodes of the model, by messages that are processed as they arrive"


@dataclass(frozen=True)
class Exchange:
    """With whom workers communicate, and every how many steps; ``every=None`` means once, when training ends."""

    partners: Partners = Partners.ALL
    every: int | None = 1
    #: Parts of the parameters are exchanged at different steps or arrive later, so replicas are never all equal.
    is_streamed: bool = False
    #: The steps with which an exchange overlaps.
    delay: int = 0


class CommunicationPattern:
    """With whom and how often a strategy's workers communicate. A strategy declares `exchange` (by default all workers,
    in every step), and the other members are derived from it.
    """

    @property
    def exchange(self) -> Exchange:
        """With whom workers communicate, and how often."""
        return Exchange()

    @property
    def lockstep(self) -> bool:
        """Whether all workers communicate in every step, so that an error stops all of them in the same step."""
        return self._communicates_with(Partners.ALL, Partners.STAGES, Partners.NODES) and self.exchange.every == 1

    def period(self, workers: int, steps: int) -> int:
        """Return the number of steps between the least frequent exchanges in a run of this length; 1 if
        there is none.
        """
        every = self.exchange.every or 1
        return every if every <= steps else 1

    @property
    def profilable_alone(self) -> bool:
        """Whether a worker's step depends on the others only through waiting, so that it can be profiled alone."""
        return self._communicates_with(Partners.SERVERS)

    @property
    def symmetric_traffic(self) -> bool:
        """Whether all ranks send and receive the same amount, so that profiling one of them is enough."""
        return self._communicates_with(Partners.NEIGHBOURS)

    @property
    def updates_during_passes(self) -> bool:
        """Whether the partitioned model updates its parameters during forward and backward.

        Nothing is then left to exchange or to update afterwards. See `partitions.cut_strategies`.
        """
        return self._communicates_with(Partners.STAGES, Partners.NODES)

    @property
    def follows_schedule(self) -> bool:
        """Whether the passes of a partitioned model run in an order that is fixed in advance, as in a pipeline
        schedule.

        Otherwise messages are handled as they arrive: there are no micro-batches, and the order of a step's exchanges,
        and so its time, is known only afterwards.
        """
        return not self._communicates_with(Partners.NODES)

    def _communicates_with(self, *among: Partners) -> bool:
        return self.exchange.partners in among


class Capabilities(CommunicationPattern):
    """The features that a strategy supports. By default it runs on any device and in a user's own training loop, with a
    dense model that is not partitioned.
    """

    #: Whether every worker computes on the whole global batch rather than on a share of it.
    uses_whole_batch: ClassVar[bool] = False
    #: The `Cut` that applies this strategy's updates, as ``module:Name``; empty if the plan chooses the partition.
    cut: ClassVar[str] = ""
    #: Why it cannot train on GPUs; completes "ampnet on cuda: …". Empty if it can.
    gpu_unsupported_reason: ClassVar[str] = ""

    @property
    def user_loop_unsupported_reason(self) -> str:
        """Why the strategy cannot run in a user's own training loop (`manyhands.join`); empty if it can."""
        return "it updates parameters within forward and backward." if self.updates_during_passes else ""

    @property
    def supports_model_parallel(self) -> bool:
        """Whether the strategy supports a model that is partitioned among workers.

        A worker then holds some flat buffers alone and others together with other workers.
        """
        return False

    @property
    def supports_pipeline(self) -> bool:
        """Whether the strategy supports a model that is split into pipeline stages.

        Workers then communicate only with those of the same stage, whose group `Strategy.start` receives.
        """
        return self._communicates_with(Partners.SERVERS)

    @property
    def supports_sparse_gradients(self) -> bool:
        """Whether the strategy supports row-sparse gradients (see `Piece`); otherwise all gradients are dense."""
        return False

    @property
    def supports_ddp(self) -> bool:
        """Whether it needs only the parameters after each update, and so can run on a script's own DDP module."""
        return False

    @property
    def supports_adding_workers(self) -> bool:
        """Whether a worker can be added to a run in progress; see `Worker.restore_after_join`."""
        return False

    @property
    def survives_worker_loss(self) -> bool:
        """Whether the other workers continue when one on the same host is killed.

        This holds on the shared and gloo transports, except for worker 0. Workers that wait for the killed one are
        notified, and the group shrinks at the next `Worker.synchronize`. If a worker dies during that call, the run
        ends.
        """
        return self._communicates_with(Partners.SERVERS, Partners.MEMORY)


# -- guarantees --------------------------------------------------------------------------------------------------------
# What a strategy guarantees about its updates. Plans rely on these, and `testing.check_strategy` checks some.


class Guarantees(CommunicationPattern):
    """The properties that a strategy guarantees. By default one worker equals plain PyTorch, runs are reproducible, and
    the declared traffic is exact.
    """

    #: Whether all workers hold bit-identical parameters after every step.
    identical: ClassVar[bool] = False

    @property
    def parameters(self) -> Literal["common", "own"]:
        """Whether workers can share one copy of the parameters.

        - ``common``: workers hold equal parameters whenever they compute, and each element has one writer, so one copy
          in shared memory serves all.
        - ``own``: every worker has its own copy.
        """
        return "own"

    @property
    def single_worker_matches_optimizer(self) -> bool:
        """Whether a single worker does exactly what the user's optimizer does; false if the strategy adds its own
        update.
        """
        return True

    @property
    def deterministic(self) -> bool:
        """Whether task and plan determine the result: there are no races, and a resume is exact bit for bit."""
        return self._communicates_with(Partners.ALL, Partners.NEIGHBOURS, Partners.STAGES)

    @property
    def averages_gradients(self) -> bool:
        """Whether all workers average their gradients in every step and update with the mean.

        The model may then have layers that workers compute together (dense layers partitioned along the data axis).
        """
        return False

    @property
    def aggregates_gradients(self) -> bool:
        """Whether all workers update with the same gradient in every step, be it their mean or another aggregate."""
        return self.averages_gradients

    @property
    def supports_uneven_shares(self) -> bool:
        """Whether workers are weighted by their samples, so that they may take unequal shares of a batch."""
        return self.averages_gradients

    @property
    def traffic_is_upper_bound(self) -> bool:
        """Whether `Strategy.traffic` is only an upper bound, since it depends on who is late or has data to send."""
        return False


# -- hints -------------------------------------------------------------------------------------------------------------


class MessageHints(CommunicationPattern):
    """Phrases that describe a strategy in error messages and reports; the defaults suit one that sends gradients."""

    #: What its workers send if not gradients, with a verb: "changes of parameters are".
    payload_description: ClassVar[str] = ""
    #: Why there is no option ``compress``; completes "compress=top_k with hogwild: …".
    no_compression_reason: ClassVar[str] = "what its workers send cannot be compressed."
    #: What to change if it diverges where synchronous training would not: "with ssp, a smaller staleness=".
    divergence_hint: ClassVar[str] = ""

    @property
    def recipient(self) -> str:
        """Who receives a worker's payload: "a server" or "a neighbor"; empty if all payloads are averaged."""
        if self._communicates_with(Partners.SERVERS, Partners.ROUND):
            return "a server"
        return "a neighbour" if self._communicates_with(Partners.NEIGHBOURS) else ""

    @property
    def compressor_spec(self) -> str:
        """The value of the option ``compress``; "none" if the strategy has no such option."""
        return str(vars(self).get("compress", "none"))


# -- servers -----------------------------------------------------------------------------------------------------------


class ServerRequirements(CommunicationPattern):
    """What a strategy needs from parameter servers; by default it needs no server ranks."""

    #: Whether servers only add what is pushed to them, which takes almost no time.
    servers_only_add: ClassVar[bool] = False

    def count_server_ranks(self, *, in_memory: bool) -> int:
        """Return the number of ranks needed as servers, besides the workers; ``comm.servers`` reaches them.

        ``in_memory`` is `PlanContext.servers_in_memory`.
        """
        return 0

    @property
    def server_optimizer_spec(self) -> str:
        """The optimizer that servers apply instead of the user's; empty if they apply the user's."""
        return ""

    @property
    def servers_apply_optimizer(self) -> bool:
        """Whether servers apply the user's optimizer, so that they must support it and each push costs an update."""
        has_servers = self._communicates_with(Partners.SERVERS, Partners.ROUND)
        return has_servers and not self.servers_only_add and not self.server_optimizer_spec


# -- planning ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PlanContext:
    """The facts about a plan that a strategy may check before any worker starts."""

    workers: int  # replicas of the model, each with batches of its own
    transport: str
    shares_memory: bool
    elementwise: bool  # the optimizer updates element by element, so that an update may be split anywhere
    stateless: bool  # the optimizer keeps no state between steps (plain SGD)
    clip: bool = False  # gradients are clipped by their global norm
    served: bool = True  # a parameter server can apply the optimizer
    one_sided: bool = False  # workers can access each other's memory

    @property
    def servers_in_memory(self) -> bool:
        """Whether workers access server shards directly, in shared memory or MPI windows, so no server ranks are
        needed.
        """
        return self.shares_memory or self.one_sided


class PlanHooks:
    """A strategy's hooks to validate and complete a plan. By default it accepts every plan, has no options to resolve
    and does not claim to equal single-worker training.
    """

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Return the reasons why the strategy cannot run in this setting; the plan is rejected with these messages."""
        return []

    def exact(self, setting: PlanContext) -> bool:
        """Return whether N workers equal one worker on the combined batch, up to the order of summation."""
        return False

    def resolve(self, setting: PlanContext) -> Self:
        """Return this strategy with every ``auto`` option resolved."""
        return self

    def with_sharded_state(self, shared: bool) -> Self | None:
        """Return this strategy with its optimizer state sharded or replicated; None if it offers no such choice."""
        return None

    def split_warmup(self) -> tuple[int, Self]:
        """Return the number of warm-up steps, which all end with an exchange, and the strategy of the later steps."""
        return 0, self


# -- recovery ----------------------------------------------------------------------------------------------------------


class RecoveryHooks:
    """A worker's hooks for errors and for lost or added workers. The defaults suit workers that communicate in every
    step and derive no state from the parameters.
    """

    comm: Communicator
    #: The original ranks of the workers that are still alive.
    ranks: list[int]

    @property
    def halted_on_nonfinite(self) -> bool:
        """Whether this worker has halted after a non-finite loss, and waits for the others to learn of it."""
        return False

    def synchronize(self) -> None:
        """Wait for the other workers; if an error has stopped one, raise it on all of them. Collective.

        The loop calls this before every evaluation and checkpoint, and at the end. A worker that has to stop calls it
        too, and waits there for the others.
        """

    def drop_failed_ranks(self) -> None:
        """Remove killed workers from the group, at the start of `synchronize`. Collective; for strategies that set
        `Strategy.survives_worker_loss`.
        """
        lost = self.comm.sync_failed_ranks()
        if lost:
            self.ranks = [rank for p, rank in enumerate(self.ranks) if p not in lost]
            self.regroup(self.comm.exclude_ranks(lost))

    def regroup(self, comm: Communicator) -> None:
        """Continue with the surviving workers in ``comm``, whose common state is unchanged.

        Called by `drop_failed_ranks` if `Strategy.survives_worker_loss`.
        """
        self.comm = comm

    def reset_derived_state(self) -> None:
        """Recompute state that derives from the parameters, after these were replaced on all workers. Collective.

        Examples are a center variable or a server's copy. If the worker group is unchanged, `Worker.load_state_dict`
        follows.
        """

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Restore the parts of a state dict that stay valid after a worker was added to the run. Collective; called
        after `reset_derived_state`.

        The parameters are the consensus. ``state`` is this rank's, or worker 0's if this worker ``is_new``.
        """

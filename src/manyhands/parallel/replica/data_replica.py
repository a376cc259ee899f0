"""The replica that computes a worker's gradients on its share of each batch, with torch or with an engine.

The model is whole (data or pattern parallelism) or has partitioned layers.

Code that replaces a parameter's ``.grad`` is rejected, because only the original view is exchanged. The first steps
check all parameters; each later step checks one, in rotation.

Unused parameters are tracked only until all have had a gradient, so a model that uses all pays only in its first step.
After a recorded step, the next needs no hooks for that: it starts without gradients, and unused ones stay None.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from manyhands._internal.renamed import keep_old_names
from manyhands._internal.torch_compat.modules import own_buffers
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.layout import VectorLayout
from manyhands.communication.compression.compressor import Compressor
from manyhands.communication.gradients.exchange import GradientExchange, choose_bucket_B
from manyhands.communication.gradients.factors import Factors
from manyhands.communication.gradients.rows import find_tables
from manyhands.engine import engines
from manyhands.engine.engine import ForwardWithLoss
from manyhands.engine.operators.common.user_code import find_user_method
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import BUCKET_B, Batch, Block, GradientReadyHook, Piece, StateSlice, find_buffer_refs
from manyhands.parallel.interfaces.guard import LossScale
from manyhands.parallel.replica import views
from manyhands.parallel.replica.buckets import BucketNotifier, count_buckets, split_into_buckets
from manyhands.parallel.replica.flex16 import Flex16
from manyhands.parallel.replica.parameter_usage import ParameterUsage
from manyhands.parallel.replica.passes import ModelWithLoss
from manyhands.parallel.replica.sparse_tables import take_gradient
from manyhands.parallel.replica.verified_step import VerifiedStep
from manyhands.tasks.models.loss_counts import is_user_loss
from manyhands.tasks.models.loss_terms import UserLoss

if TYPE_CHECKING:
    from manyhands.engine.blocks import NativeBlocks
    from manyhands.engine.tape import Follower

log = logging.getLogger(__name__)

#: Beyond this size, the calls for single parameters cost little, and one float32 sum loses accuracy.
MAX_FLAT_NORM_ELEMENTS = 2**20

_NOTHING = contextlib.nullcontext()


@keep_old_names(parameters_stay="has_fixed_storage", announcing="begin_buckets")
class DataReplica(ModelWithLoss):
    """The standard implementation of `interfaces.Replica`, which documents its methods.

    - ``shares``: number of shares of a batch, by which a loss that is a sum is scaled (default: the mesh's data axis)
    - ``bucket_B``: size of a bucket of gradients; with the default, a small model on the CPU gets smaller ones
    - ``engine``: name of the engine that computes the gradients (`manyhands.engine`); float32 only
    - ``in_step``: workers run the model at the same time and average gradients, so that a forward pass may exchange
      rows with the others (see `whole_batch`); layers that communicate by themselves do not need it
    """

    #: The runtime that a pipelined subclass runs its stages with; its type belongs to a higher layer.
    pipeline: Any = None
    #: False if this replica moves parameters itself.
    has_fixed_storage = True
    #: Whether a lone eager worker on a GPU may copy its gradients into the flat buffers after backward (see
    #: `views.collect_gradients`). It is not inherited, since a subclass may read the flat gradients during its passes.
    supports_collected_gradients = True
    _native_blocks: NativeBlocks | None = None

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls.supports_collected_gradients = vars(cls).get("supports_collected_gradients", False)

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        loss: Callable[..., Any] | None,
        comm: Communicator,
        *,
        common: bool,
        micro_batches: int = 1,
        clip: float | None = None,
        precision: str = "float32",
        shares: int | None = None,
        sparse: bool = False,
        blocks: Mapping[str, Block] | None = None,
        divided: frozenset[str] = frozenset(),
        bucket_B: int = BUCKET_B,
        engine: str = "eager",
        in_step: bool = False,
    ) -> None:
        self._format = Flex16(model) if precision == "flexpoint" else None
        super().__init__(
            model,
            optimizer,
            loss,
            comm,
            micro_batches=micro_batches,
            precision=precision,
            shares=shares,
            in_step=in_step,
            # Rounding weights in shared memory would hide overflows from the other workers.
            common=common and self._format is None,
            sparse=sparse,
            blocks=blocks,
            divided=divided,
        )
        self.clip = clip
        #: Computes the whole model's outputs, if all ranks of a replica call it with the same inputs.
        self.inference_model: nn.Module = model
        self.compute_s = self.count = 0.0
        self._usage = ParameterUsage(self.spans)
        self._has_warned_of_unused = False
        is_chosen = bucket_B == BUCKET_B and self.pieces[0].flat.is_cpu
        self._bucket_B = choose_bucket_B(model.parameters()) if is_chosen else bucket_B
        self._exchange: GradientExchange | None = None  # that which takes factors
        self._announcer: BucketNotifier | None = None
        self.loss_scale = LossScale(self.pieces[0].flat.device) if precision == "float16" else None
        self._views = [(s.parameter, s.parameter.grad) for group in self.spans for s in group]
        self._view_cycle = itertools.cycle(self._views)
        self._storage_tracker = views.StorageTracker(p for p, _ in self._views if self.has_fixed_storage)
        # A gradient that is sent during backward, or accumulated over passes, must be in its flat buffer at once.
        one_pass = self.supports_collected_gradients and comm.size == micro_batches == 1 and engine == "eager"
        collects = one_pass and not self._tables and self._format is None and self.pieces[0].flat.is_cuda
        self._dense_views = [(p, grad) for p, grad in self._views if grad is not None]
        self._always_collects = collects
        self._wrapped_forward: ForwardWithLoss | None = None
        self._engine: VerifiedStep | None = None
        self._follower: Follower | None = None
        is_small = sum(piece.flat.numel() for piece in self.pieces) <= MAX_FLAT_NORM_ELEMENTS
        self._is_small_native = engine == "native" and is_small and not self._tables
        # Torch's calls cost more while a follower watches. A user's count may depend on the forward pass.
        self._counts_first = engine == "native" and not (
            loss is None or isinstance(loss, UserLoss) or is_user_loss(loss)
        )
        self._buffer_tables: list[Mapping[str, Any]] = []
        self._searched_at = (0, 0)  # checked passes and buffers at the last search for buffers
        self._was_recorded = False  # whether all passes of the last step were recorded
        if engine != "eager":
            self._start_engine(engine)

    def _start_engine(self, name: str) -> None:
        """Start the named execution engine on the model and loss, and route gradient computation through it."""
        program = engines.load(name)().start(self.model, self.loss)
        self._callable_model = program.model
        self.inference_model = program.answers or self.model
        self._follower = program.follower
        self._native_blocks = program.blocks
        if program.wrap is not None:
            self._wrapped_forward = program.wrap(self._forward_unwrapped)
        if program.step is not None:
            parameters = [s.parameter for group in self.spans for s in group]
            self._engine = VerifiedStep(
                program.step, name, parameters, sums=self._is_loss_summed(), warns=self._comm.rank == 0
            )

    def share_statistics(self) -> None:
        """Make every BatchNorm see the global batch, as `nn.SyncBatchNorm` does."""
        self._whole_batch.share_statistics(self.model)
        self.places = find_buffer_refs(self.model, self._whole_batch.norms)
        self._engine = None  # it computes a step without calling the modules

    # -- gradients -------------------------------------------------------------------------------------------------

    @property
    def runs(self) -> int:
        return count_buckets(self.pieces, self.spans, self._bucket_B)

    @functools.cached_property
    def buckets(self) -> dict[tuple[int, int, int], list[Tensor]]:
        return {
            (i, lo, hi): [s.parameter for s in self.spans[i] if lo <= s.start and s.stop <= hi]
            for i, lo, hi in split_into_buckets(self.pieces, self.spans, self._bucket_B)
        }

    def open_exchange(self, comm: Communicator) -> GradientExchange:
        if comm.size < self._comm.size or comm.mesh["data"] < comm.size or not self.has_fixed_storage:
            return GradientExchange(comm, (), (), has_factors=False)
        # More ranks would add factors up in another order than gradients, and a resumed run begins with those.
        parameters = [s.parameter for group in self.spans for s in group]
        self._exchange = GradientExchange(comm, parameters, find_tables(self.model), has_factors=comm.size == 2)
        if self.pieces[0].flat.is_cpu:  # a step is divided into stages if it is watched when it is recorded
            self._watch_buckets()
        return self._exchange

    def _offer_factors(self, factors: Mapping[int, Factors]) -> Sequence[Factors]:
        return () if self._exchange is None else self._exchange.offer(factors)

    def gradients(self, batch: Batch, ready: GradientReadyHook | None = None) -> tuple[Tensor, float]:
        t0 = time.perf_counter()
        self._has_added_l2 = False
        if self._uses_eval_weights:
            self._use_train_weights()
        parameter, grad = next(self._view_cycle)
        if parameter.grad is not grad:
            self._raise_grad_replaced(parameter)
        self._whole_batch.begin(batch)
        # A recorded step hands its gradients over early, and a chain does not.
        engine = self._engine if batch.count and (ready is None or self._follower is None) else None
        result = None if engine is None else self._compute_with_engine(engine, batch)
        is_overlapped = result is None and not self._whole_batch.is_used
        if result is None:
            with contextlib.nullcontext() if self._native_blocks is None else self._native_blocks.train():
                result = self._compute_with_torch(batch, ready if is_overlapped else None)
        loss, count = result
        if not is_overlapped:
            self._whole_batch.join_remaining_exchanges()
            if ready is not None:
                self.begin_buckets(ready).finish(loss, count)
        self.compute_s += time.perf_counter() - t0
        if self.observe is not None and self.pipeline is None:  # a pipeline reports each of its actions
            self.observe("compute", t0)
        self.count = count
        return loss, count

    def _compute_with_engine(self, engine: VerifiedStep, batch: Batch) -> tuple[Tensor, float] | None:
        if engine.is_disabled or self.loss_scale is not None:  # its own backward pass would not be scaled
            return None
        for piece in self.pieces:
            piece.entries = None
        if engine.is_verified:
            return engine(batch, self._count_passes(batch), self._shares)
        return engine.check(
            batch, self._count_passes(batch), self._shares, lambda: self._compute_with_torch(batch, None)
        )

    def begin_buckets(self, ready: GradientReadyHook) -> BucketNotifier:
        """Start a step that calls ``ready`` for each bucket of final gradients."""
        (announcer := self._watch_buckets()).begin(ready)
        return announcer

    def _watch_buckets(self) -> BucketNotifier:
        listener = self._offer_factors if self._exchange is not None and self._comm.size == 2 else None
        self._announcer = self._announcer or BucketNotifier(self.buckets, listener)
        return self._announcer

    def _compute_with_torch(self, batch: Batch, ready: GradientReadyHook | None) -> tuple[Tensor, float]:
        follower = self._follower
        replays = self._was_recorded and ready is None and not self._tables
        collects = self._is_collecting = replays or (self._always_collects and ready is None and not self.watching)
        for piece in self.pieces:
            if collects:
                piece.entries = None
            elif not piece.width:
                _clear(piece)
        for parameter in self._unoptimized:
            parameter.grad = None
        announcer = None if ready is None else self.begin_buckets(ready)
        watching = self._collect_gradients() if collects else self._track_usage() if self.watching else _NOTHING
        native_before = 0 if follower is None else follower.statistics.native_steps
        with watching, self._whole_batch, _NOTHING if self._format is None else self._format.round_during_step():
            if follower is not None:
                follower.homes.are_zero = not self._tables
            try:
                loss, count = self._run_passes(batch, _ignore if announcer is None else announcer.last_pass)
            finally:
                if follower is not None:
                    follower.settle()
                    self._was_recorded = follower.statistics.native_steps - native_before == self._count_passes(batch)
            self._storage_tracker.restore_storage()
            if announcer is not None:
                announcer.finish(loss, count)
        for i in self._tables:
            take_gradient(self.pieces[i], self.spans[i][0].parameter)
        return loss, count

    @property
    def checked_passes(self) -> int:
        """How often eager PyTorch has recomputed a pass recorded by the native engine, to verify it. Such a pass takes
        several times longer.
        """
        if self._native_blocks is not None:
            return self._native_blocks.checks
        return 0 if self._follower is None else self._follower.statistics.checks

    @property
    def recordings(self) -> int:
        """How often the native engine has recorded a pass or a part of one, which takes longer than a check."""
        if self._native_blocks is not None:
            return self._native_blocks.recordings
        return 0 if self._follower is None else self._follower.statistics.recordings

    def norm(self, bounds: Sequence[tuple[int, int]]) -> Tensor:
        """Return the gradient norm; for a small model on the native engine, in one call instead of one
        per parameter.
        """
        # The choice must be the same on all ranks and after a resume, since it changes the rounding.
        if not (self._is_small_native and self._usage_may_vary) or any(s.unused for group in self.spans for s in group):
            return super().norm(bounds)
        parts = [piece.grad[lo:hi] for piece, (lo, hi) in zip(self.pieces, bounds, strict=True)]
        norm: Tensor = torch.linalg.vector_norm(parts[0] if len(parts) == 1 else torch.cat(parts))
        return norm

    def _forward(self, inputs: Any, target: Any) -> Any:
        if self._wrapped_forward is None or self._whole_batch.is_used:
            return self._forward_unwrapped(inputs, target)
        return self._wrapped_forward(inputs, target)

    def _forward_unwrapped(self, inputs: Any, target: Any) -> Any:
        if self._follower is not None and not (
            self._whole_batch.is_used or (self._engine and self._engine.is_comparing)
        ):
            self._follower.begin()
        return super()._forward(inputs, target)

    def coded(self, compressor: Compressor, layout: VectorLayout, encoded: float, decoded: float) -> None:
        """Do nothing: only a simulation has to account for the time of compression."""

    # -- which parameters the loss depends on ------------------------------------------------------------------------

    @contextlib.contextmanager
    def _collect_gradients(self) -> Iterator[None]:
        """Let backward allocate new gradients, which saves zeroing them, and copy them to the flat buffers on exit.
        Tracks unused parameters in place of `_track_usage`.
        """
        with views.collect_gradients(self._dense_views) as unused:
            yield
        if not self.watching:
            return
        self._usage.record_all_except(unused)
        # Searching all modules would take a twentieth of a small step. New modules make the follower record and check.
        state = self.checked_passes, sum(map(len, self._buffer_tables))
        if state != self._searched_at or not self._was_recorded:
            self._buffer_tables = list(map(own_buffers, self.model.modules()))
            self._searched_at = self.checked_passes, sum(map(len, self._buffer_tables))
            self.places = find_buffer_refs(self.model, self._whole_batch.norms)

    @contextlib.contextmanager
    def _track_usage(self) -> Iterator[None]:
        """Detect parameters that have had no gradient so far, and gradients that were replaced.

        Runs in every step as long as there are unused parameters, or after `watch_every_step`.
        """
        with self._usage.record_by_hooks():
            yield
        for parameter, view in self._views:
            if parameter.grad is not view and view is not None:
                self._raise_grad_replaced(parameter)
        self.places = find_buffer_refs(self.model, self._whole_batch.norms)  # the first forward pass may create some

    def watch_every_step(self) -> None:
        """Track unused parameters in every step, unless the model consists only of torch and manyhands modules."""
        self._usage.resets_every_step = self._usage_may_vary

    @functools.cached_property
    def _usage_may_vary(self) -> bool:
        """Whether the parameters that backward reaches may change from step to step."""
        # `WholeBatch` gives them a forward of ours.
        shared = {norm for norm in self._whole_batch.norms if type(norm).__module__.startswith("torch.")}
        return any(find_user_method(m) for m in self.model.modules() if m not in shared)

    def _raise_grad_replaced(self, parameter: Tensor) -> None:
        name = next(s.name for group in self.spans for s in group if s.parameter is parameter)
        raise BadInput(
            f"Something replaced the .grad of parameter {name}, such as zero_grad() in a forward or a hook that sets "
            "it to None. Gradients are added into one vector, of which .grad is a view and which every step sets to "
            "zero by itself. Leave .grad in place."
        )

    def reached(self) -> dict[int, Tensor]:
        return self._usage.get_masks()

    def settle(self, reached: Mapping[int, Tensor]) -> None:
        usage = self._usage
        if usage.are_all_used and all(all(counts.tolist()) for counts in reached.values()):
            return
        unused = []
        for i, counts in reached.items():
            self.set_used(i, counts.tolist())
            unused += usage.merge_flags(i)
        self.watching = bool(usage.tracked_pieces)
        usage.are_all_used = self._was_recorded and usage.resets_every_step and not unused
        if unused and not self._has_warned_of_unused and self._comm.rank == 0:
            log.warning("parameters are not updated while no worker's loss depends on them: %s", ", ".join(unused))
        self._has_warned_of_unused = True

    # -- state -----------------------------------------------------------------------------------------------------

    def load_optimizer_state(self, state: Sequence[StateSlice]) -> None:
        super().load_optimizer_state(state)
        if state:
            self.watching = True
            self._usage.restart(used={s.parameter for s in state})

    def format_state(self) -> dict[str, Any]:
        return {} if self._format is None else self._format.state_dict()

    def load_format_state(self, state: Mapping[str, Any]) -> None:
        if self._format is not None:
            self._format.load_state_dict(state)


def _clear(piece: Piece) -> None:
    """Zero a flat buffer's gradient; only its nonzero entries, if these are known."""
    if piece.entries is None:
        piece.grad.zero_()
    else:
        piece.grad[piece.entries] = 0
        piece.entries = None


def _ignore(loss: Tensor, count: float) -> None:
    return

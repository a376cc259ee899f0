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

from manyhands._internal.torch_compat.modules import own_buffers
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.communication.compression.compressor import Compressor
from manyhands.communication.gradients.exchange import GradientExchange, choose_bucket_B, find_tables
from manyhands.communication.gradients.factors import Factors
from manyhands.engine import engines
from manyhands.engine.engine import ForwardWithLoss
from manyhands.engine.operators.common.user_code import find_user_method
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import (
    BUCKET_B,
    Batch,
    Block,
    GradientReadyHook,
    Piece,
    StateSlice,
    find_buffer_refs,
    slice_samples,
)
from manyhands.parallel.interfaces.guard import LossScale
from manyhands.parallel.replica import flat_model
from manyhands.parallel.replica.buckets import BucketNotifier, split_into_buckets
from manyhands.parallel.replica.flat_model import FlatModel
from manyhands.parallel.replica.flex16 import Flex16
from manyhands.parallel.replica.parameter_usage import ParameterUsage
from manyhands.parallel.replica.passes import AUTOCAST, LastPassHook, check_loss_is_summed, get_model_arguments
from manyhands.parallel.replica.sparse_tables import take_gradient
from manyhands.parallel.replica.verified_step import VerifiedStep
from manyhands.parallel.replica.whole_batch import WholeBatch
from manyhands.tasks.models.labeled_logits import LabeledLogits
from manyhands.tasks.models.loss_counts import compute_loss_weight, is_user_loss, make_loss_weight_fn
from manyhands.tasks.models.losses import LossTerms, UserLoss, get_model_loss

if TYPE_CHECKING:
    from manyhands.engine.blocks import NativeBlocks
    from manyhands.engine.tape import Follower, StockSteps

log = logging.getLogger(__name__)

#: Beyond this size, the calls for single parameters cost little, and one float32 sum loses accuracy.
MAX_FLAT_NORM_ELEMENTS = 2**20

_NOTHING = contextlib.nullcontext()


class DataReplica(FlatModel):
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
    #: `collect_gradients`). It is not inherited, since a subclass may read the flat gradients during its passes.
    supports_collected_gradients = True
    #: The minimum size of a micro-batch: 2 if the model cannot normalize a single sample.
    min_micro_batch_size = 1
    #: Calls a language model so that it skips the positions without a label.
    labeled_logits: LabeledLogits | None = None
    _native_blocks: NativeBlocks | None = None
    _stock_steps: StockSteps | None = None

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
            comm,
            # Rounding weights in shared memory would hide overflows from the other workers.
            common=common and self._format is None,
            l2=float(getattr(loss, "l2", 0.0)),
            sparse=sparse,
            blocks=blocks,
            divided=divided,
        )
        self.loss = loss
        self._micro_batches = micro_batches
        self._shares = comm.mesh["data"] if shares is None else shares
        self._counter = make_loss_weight_fn(loss, model)
        #: The terms of a loss that names them.
        self.terms = loss.terms if isinstance(loss, UserLoss) else LossTerms(self._counter)
        self._whole_batch = WholeBatch(model, comm, micro_batches=micro_batches, in_step=in_step)
        self._autocast: Callable[[], Any] = contextlib.nullcontext
        if precision in AUTOCAST:
            device = next((p.device.type for p in model.parameters()), "cpu")
            self._autocast = functools.partial(torch.autocast, device, dtype=AUTOCAST[precision])
        self._callable_model: Callable[..., Any] = model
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
        self._storage_tracker = flat_model.StorageTracker(p for p, _ in self._views if self.has_fixed_storage)
        # A gradient that is sent during backward, or accumulated over passes, must be in its flat buffer at once.
        one_pass = self.supports_collected_gradients and comm.size == micro_batches == 1 and engine == "eager"
        collects = one_pass and not self._tables and self._format is None and self.pieces[0].flat.is_cuda
        self._dense_views = [(p, grad) for p, grad in self._views if grad is not None]
        self._always_collects = collects
        self._is_collecting = False  # whether this step's gradients are outside the flat buffers during backward
        self._wrapped_forward: ForwardWithLoss | None = None
        self._engine: VerifiedStep | None = None
        self._follower: Follower | None = None
        is_small = sum(piece.flat.numel() for piece in self.pieces) <= MAX_FLAT_NORM_ELEMENTS
        self._is_small_native = engine == "native" and is_small and not self._tables
        # Whether the loss's weight is computed before the forward pass, since torch's calls cost more while a follower
        # watches. A user's count may depend on the forward pass.
        self._counts_first = engine in ("native", "graph") and not (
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
        self._stock_steps = program.stock_steps if self._autocast is contextlib.nullcontext else None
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
        if sum(piece.grad.nbytes for piece in self.pieces) <= self._bucket_B:
            return 1
        return len(split_into_buckets(self.pieces, self.spans, self._bucket_B))

    @functools.cached_property
    def buckets(self) -> dict[tuple[int, int, int], list[Tensor]]:
        return {
            (i, lo, hi): [s.parameter for s in self.spans[i] if lo <= s.start and s.stop <= hi]
            for i, lo, hi in split_into_buckets(self.pieces, self.spans, self._bucket_B)
        }

    def open_exchange(self, comm: Communicator, *, factors: bool) -> GradientExchange:
        if comm.size < self._comm.size or comm.mesh["data"] < comm.size or not self.has_fixed_storage:
            return GradientExchange(comm, (), (), has_factors=False)
        # More ranks would add factors up in another order than gradients, and a resumed run begins with those.
        parameters = [s.parameter for group in self.spans for s in group]
        has_factors = factors and comm.size == 2
        exchange = GradientExchange(comm, parameters, find_tables(self.model), has_factors=has_factors)
        self._exchange = exchange if has_factors else None
        # A step is divided into stages if it is watched when it is recorded.
        if self.pieces[0].flat.is_cpu or self._follower is not None:
            self._watch_buckets()
        return exchange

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
        # A recorded step hands its gradients over early, and a `WholeStep` does not.
        engine = self._engine if batch.count and (ready is None or self._follower is None) else None
        result = None if engine is None else self._compute_with_engine(engine, batch)
        stock = self._stock_steps if self._stock_steps and ready is None and self._may_repeat(batch) else None
        if stock is not None:
            result = self._repeat_step(stock, batch)
        is_overlapped = result is None and not self._whole_batch.is_used
        if result is None:
            with contextlib.nullcontext() if self._native_blocks is None else self._native_blocks.train():
                result = self._compute_with_torch(batch, ready if is_overlapped else None)
            if stock is not None and self._was_recorded:
                stock.note_replay()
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

    def _may_repeat(self, batch: Batch) -> bool:
        """Return whether a step would do no more than to replay one pass, which writes all gradients."""
        has_more = self.watching or self._tables or self._unoptimized or self._format or self._whole_batch.is_used
        return self._was_recorded and self._micro_batches == 1 and batch.count > 0 and not has_more

    def _repeat_step(self, stock: StockSteps, batch: Batch) -> tuple[Tensor, float] | None:
        if (loss := stock.repeat(batch.inputs, batch.target)) is None:
            return None
        for piece in self.pieces:
            piece.entries = None
        count = self._compute_loss_weight(batch.inputs, batch.target, batch.count)
        return (loss, count) if count else None  # a followed step turns the mean of nothing into zero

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
        listener = None if self._exchange is None else self._offer_factors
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
                follower.grad_buffers.are_zero = not self._tables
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

    def coded(self, compressor: Compressor, layout: VectorLayout, encoded: float, decoded: float) -> None:
        """Do nothing: only a simulation has to account for the time of compression."""

    # -- forward and backward passes in eager PyTorch, whole or in micro-batches ---------------------------------------

    def _run_passes(self, batch: Batch, last_pass: LastPassHook) -> tuple[Tensor, float]:
        if batch.count == 0:
            return torch.zeros(()), 1.0 if self._is_loss_summed() else 0.0
        if self._micro_batches > 1:
            return self._run_micro_batches(batch, last_pass)
        early_count = self._compute_loss_weight(batch.inputs, batch.target, batch.count) if self._counts_first else None
        result = self._forward(batch.inputs, batch.target)
        if isinstance(result, Tensor):
            count = (
                self._compute_loss_weight(batch.inputs, batch.target, batch.count)
                if early_count is None
                else early_count
            )
            objective = _zero_if_weightless(result, count)
            # A recorded step ends sooner if the loss is its only result.
            loss = objective if last_pass is _ignore else objective.detach()
        else:
            total, counted = result
            count = 1.0 if counted is None else self._whole_batch.count(float(counted))
            objective = self._scale_summed_loss(total) if counted is None else total / (count or 1.0)
            loss = total.detach() / (count or 1.0)
        self._whole_batch.weight = count
        if not self._whole_batch.is_used:  # otherwise gradients would be sent between the exchanges within backward
            last_pass(loss, count)
        self._backward(objective)
        return loss.detach() if loss is objective else loss, count

    def _compute_loss_weight(self, inputs: Any, target: Any, samples: int) -> float:
        """Return the weight of these samples' mean loss when it is averaged with other workers or micro-batches."""
        return compute_loss_weight(self._counter, inputs, target, samples)

    def _compute_total_loss(self, result: Any, inputs: Any, target: Any, samples: int) -> tuple[Tensor, float]:
        """Convert what the loss function returned into a sum over the samples; return that sum and its item count."""
        if isinstance(result, Tensor):
            weight = self._compute_loss_weight(inputs, target, samples)
            return _zero_if_weightless(result, weight) * weight, weight
        total, counted = result
        if counted is None:
            check_loss_is_summed(self.loss)
        return total, float(samples if counted is None else counted)

    def _count_passes(self, batch: Batch) -> int:
        """Return the number of micro-batches for a batch. `min_micro_batch_size` is ignored if workers exchange
        activations, since their numbers of exchanges must match.
        """
        return min(
            self._micro_batches,
            max(batch.count // (1 if self._whole_batch.exchanges else self.min_micro_batch_size), 1),
        )

    def _run_micro_batches(self, batch: Batch, last_pass: LastPassHook) -> tuple[Tensor, float]:
        """Run forward and backward on (nearly) equal micro-batches, accumulating gradients in place."""
        n, m = batch.count, self._count_passes(batch)
        loss, count, counts_itself = torch.zeros(()), 0.0, False
        whole = self._compute_loss_weight(batch.inputs, batch.target, n)
        for k in range(m):
            lo, hi = k * n // m, (k + 1) * n // m
            inputs, target = slice_samples(batch.inputs, lo, hi), slice_samples(batch.target, lo, hi)
            result = self._forward(inputs, target)
            if isinstance(result, Tensor):
                weight = self._compute_loss_weight(inputs, target, hi - lo)
                count += weight
                if weight == 0:  # the mean of nothing is NaN
                    del result
                    continue
                self._whole_batch.weight, objective = whole, result * (weight / whole)
                loss = loss + objective.detach()
            else:
                total, counted = result
                counts_itself, self._whole_batch.weight = counted is not None, 1.0  # gradients are divided at the end
                objective = self._scale_summed_loss(total) if counted is None else total
                loss, count = loss + total.detach(), count + float(counted) if counts_itself else 1.0
                del total, counted
            if k == m - 1 and not counts_itself and not self._whole_batch.is_used:
                last_pass(loss, count)
            self._backward(objective)
            del result, objective
        if counts_itself:
            count = self._whole_batch.count(count)
            for i, piece in enumerate(self.pieces):
                is_scattered = piece.width or self._is_collecting
                for grad in [s.parameter.grad for s in self.spans[i]] if is_scattered else [piece.grad]:
                    if grad is not None:  # None: the batch has not used this parameter
                        grad.div_(count or 1.0)
            loss = loss / (count or 1.0)
        return loss, count

    def _forward(self, inputs: Any, target: Any) -> Any:
        """Run model and loss, and return the loss's result."""
        if self._wrapped_forward is None or self._whole_batch.is_used:
            return self._forward_unwrapped(inputs, target)
        return self._wrapped_forward(inputs, target)

    def _forward_unwrapped(self, inputs: Any, target: Any) -> Any:
        if self._follower is not None and not (
            self._whole_batch.is_used or (self._engine and self._engine.is_comparing)
        ):
            if self._stock_steps is not None and self.loss is not None and type(inputs) is Tensor:
                return self.loss(self._stock_steps.begin_and_call(inputs), target)
            self._follower.begin()
        with self._autocast():
            if self.loss is not None and self.labeled_logits is not None:
                return self.labeled_logits.compute_loss(self._callable_model, inputs, target, self.loss)
            if self.loss is not None:
                return self.loss(self._callable_model(inputs), target)
            outputs = self._callable_model(*get_model_arguments(inputs, target, self.loss))
            return get_model_loss(outputs, target, self.terms)

    def _is_loss_summed(self) -> bool:
        return getattr(self.loss, "reduction", "mean") == "sum"

    def regroup(self, comm: Communicator) -> None:
        self._comm, self._shares = comm, comm.size

    def share(self, batch: Batch) -> float:
        if self._is_loss_summed() or batch.total is None:
            return 1 / self._shares
        return batch.count / batch.total

    def _scale_summed_loss(self, total: Tensor) -> Tensor:
        """Multiply a summed loss by the number of workers, so that their mean equals the sum over the whole batch."""
        check_loss_is_summed(self.loss)
        return total * self._shares if self._shares > 1 else total

    # -- which parameters the loss depends on ------------------------------------------------------------------------

    @contextlib.contextmanager
    def _collect_gradients(self) -> Iterator[None]:
        """Let backward allocate new gradients, which saves zeroing them, and copy them to the flat buffers on exit.
        Tracks unused parameters in place of `_track_usage`.
        """
        with flat_model.collect_gradients(self._dense_views) as unused:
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


def _zero_if_weightless(result: Tensor, weight: float) -> Tensor:
    """Return the mean loss ``result``, or 0 where ``weight`` is 0, for which torch's mean is NaN."""
    return result if weight else result.nan_to_num(0.0)


def _ignore(loss: Tensor, count: float) -> None:
    return

"""Computes a worker's gradients on its share of each batch, for a whole model (survey §V-A, data or pattern
parallelism) or one with cut layers (§V-B).

Code that replaces a parameter's ``.grad`` is refused, because only the original view is exchanged. The first steps
check all parameters; each later step checks one, in turn.

Unused parameters are watched for only until all have been reached, so a model that uses all pays in its first step.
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

from manyhands._internal.torch_compat import own_buffers
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.layout import Layout
from manyhands.communication.compression.compressor import Compressor
from manyhands.engines import engines
from manyhands.errors import BadInput
from manyhands.interfaces import BUCKET_B, Batch, Block, Piece, Ready, StateSlice, buffers_of, rows_of
from manyhands.interfaces.guard import LossScale
from manyhands.models.loss_counts import counter, is_users, weight_of
from manyhands.models.loss_terms import Terms, UsersLoss, own_loss
from manyhands.operators.common.user_code import find_user_method
from manyhands.replica import views
from manyhands.replica.buckets import Announcer, runs
from manyhands.replica.flat_model import FlatModel
from manyhands.replica.flex16 import Flex16
from manyhands.replica.precision import AUTOCAST
from manyhands.replica.sparse_tables import take_gradient
from manyhands.replica.updates.slice_update import Span
from manyhands.replica.verified_step import CheckedStep
from manyhands.replica.whole_batch import WholeBatch

if TYPE_CHECKING:
    from manyhands.engines.tape.follower import Follower
    from manyhands.parallelism.pipeline.runtime import Pipeline

log = logging.getLogger(__name__)

#: Called with the loss and its count right before the backward pass that makes gradients final.
LastPass = Callable[[Tensor, float], None]

#: Beyond this size, the calls for single parameters cost little, and one float32 sum loses accuracy.
MAX_FLAT_NORM_ELEMENTS = 2**20

_NOTHING = contextlib.nullcontext()


class DataReplica(FlatModel):
    """A `FlatModel` that computes gradients from batches; `contract.Replica` describes its methods.

    - ``shares``: number of shares of a batch, by which a loss that is a sum is scaled (default: the mesh's data axis)
    - ``engine``: name of the engine that computes the gradients (`manyhands.engines`); float32 only
    - ``in_step``: workers run the model at the same time and average gradients, so that a forward pass may exchange
      rows with the others (see `whole_batch`); layers that communicate by themselves do not need it
    """

    #: Runs micro-batches through this worker's stages, if the model is cut into stages.
    pipeline: Pipeline | None = None
    #: False if this replica moves parameters itself.
    parameters_stay = True
    #: The fewest samples of a micro-batch: 2 if the model cannot normalise a single one.
    fewest = 1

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
        self._micro_batches = micro_batches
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
        self.loss, self.clip = loss, clip
        #: Computes the whole model's outputs, if all ranks of a replica call it with the same inputs.
        self.answering: nn.Module = model
        self.compute_s = self.count = 0.0
        self._shares = comm.mesh["data"] if shares is None else shares
        self._counter = counter(loss, model)
        #: The terms of a loss that names them.
        self.terms = loss.terms if isinstance(loss, UsersLoss) else Terms(self._counter)
        self._in_use: set[str] = set()  # parameters that a backward pass has reached: here or, once settled, anywhere
        self._unsettled = set(range(len(self.pieces)))  # pieces that may have parameters not in use
        self._warned = self._watches_every_step = False
        self._bucket_B = bucket_B
        self._announcer: Announcer | None = None
        self._whole = WholeBatch(model, comm, micro_batches=micro_batches, in_step=in_step)
        self._autocast: Callable[[], Any] = lambda: _NOTHING
        if precision in AUTOCAST:
            device = next((p.device.type for p in model.parameters()), "cpu")
            self._autocast = lambda: torch.autocast(device, dtype=AUTOCAST[precision])
        self.loss_scale = LossScale(self.pieces[0].flat.device) if precision == "float16" else None
        self._views = [(s.parameter, s.parameter.grad) for group in self.spans for s in group]
        self._view_cycle = itertools.cycle(self._views)
        self._homes = views.Homes(p for p, _ in self._views if self.parameters_stay)
        # A gradient that is sent during backward, or added to by further passes, must be in its vector at once.
        one_pass = type(self) is DataReplica and comm.size == micro_batches == 1 and engine == "eager"
        collects = one_pass and not self._tables and self._format is None and self.pieces[0].flat.is_cuda
        self._dense_views = [(p, grad) for p, grad in self._views if grad is not None]
        self._always_collects = collects
        self._callable_model: Callable[..., Any] = model
        self._engine: CheckedStep | None = None
        self._follower: Follower | None = None
        is_small = sum(piece.flat.numel() for piece in self.pieces) <= MAX_FLAT_NORM_ELEMENTS
        self._is_small_native = engine == "native" and is_small and not self._tables
        # Torch's calls cost more while a follower watches. A user's count may depend on the forward pass.
        self._counts_first = engine == "native" and not (loss is None or isinstance(loss, UsersLoss) or is_users(loss))
        self._is_collecting = False
        self._buffer_tables: list[Mapping[str, Any]] = []
        self._searched_at = (0, 0)  # checked passes and buffers at the last search for buffers
        self._was_recorded = False  # whether all passes of the last step were
        self._are_all_used = False  # whether the spans and `_in_use` say so
        if engine != "eager":
            self._start(engine)

    def _start(self, name: str) -> None:
        """Let the engine ``name`` compute the gradients."""
        program = engines.load(name)().start(self.model, self.loss)
        self._callable_model = program.model
        self.answering = program.answers or self.model
        self._follower = program.follower
        if program.wrap is not None:
            plain, wrapped = self._forward, program.wrap(self._forward)
            self._forward = lambda inputs, target: (plain if self._whole.is_used else wrapped)(inputs, target)  # type: ignore[method-assign]
        if program.step is not None:
            parameters = [s.parameter for group in self.spans for s in group]
            self._engine = CheckedStep(program.step, name, parameters, sums=self._sums(), warns=self._comm.rank == 0)

    # -- gradients -------------------------------------------------------------------------------------------------

    @property
    def runs(self) -> int:
        return runs(self.pieces, self.spans, self._bucket_B)

    def gradients(self, batch: Batch, ready: Ready | None = None) -> tuple[Tensor, float]:
        t0 = time.perf_counter()
        self._decayed = False
        if self._rests:
            self._wake()
        parameter, grad = next(self._view_cycle)
        if parameter.grad is not grad:
            self._refuse_replaced(parameter)
        self._whole.begin(batch)
        result = None if self._engine is None or not batch.count else self._by_engine(self._engine, batch)
        if result is None and not self._whole.is_used:
            loss, count = self._by_torch(batch, ready)
        else:
            loss, count = result or self._by_torch(batch, None)
            self._whole.follow()
            if ready is not None:
                self.announcing(ready).finish(loss, count)
        self.compute_s += time.perf_counter() - t0
        if self.observe is not None and self.pipeline is None:  # a pipeline reports each of its actions
            self.observe("compute", t0)
        self.count = count
        return loss, count

    def _by_engine(self, engine: CheckedStep, batch: Batch) -> tuple[Tensor, float] | None:
        if engine.given_up or self.loss_scale is not None:  # its own backward pass would not be scaled
            return None
        for piece in self.pieces:
            piece.entries = None
        if engine.agreed:
            return engine(batch, self._passes_for(batch), self._shares)
        return engine.check(batch, self._passes_for(batch), self._shares, lambda: self._by_torch(batch, None))

    def announcing(self, ready: Ready) -> Announcer:
        """Begin a step in which ``ready`` hears of final gradients."""
        self._announcer = self._announcer or Announcer(self.pieces, self.spans, self._bucket_B)
        self._announcer.begin(ready)
        return self._announcer

    def _by_torch(self, batch: Batch, ready: Ready | None) -> tuple[Tensor, float]:
        follower = self._follower
        replays = self._was_recorded and ready is None and not self._tables
        collects = self._is_collecting = replays or (self._always_collects and ready is None and not self.watching)
        for piece in self.pieces:
            if collects:
                piece.entries = None
            elif not piece.width:
                _clear(piece)
        for parameter in self._left_out:
            parameter.grad = None
        announcer = None if ready is None else self.announcing(ready)
        watching = self._collect() if collects else self._watch() if self.watching else _NOTHING
        native_before = 0 if follower is None else follower.statistics.native_steps
        with watching, self._whole, _NOTHING if self._format is None else self._format.training():
            if follower is not None:
                follower.homes.are_zero = not self._tables
            try:
                loss, count = self._passes(batch, _ignore if announcer is None else announcer.last_pass)
            finally:
                if follower is not None:
                    follower.settle()
                    self._was_recorded = follower.statistics.native_steps - native_before == self._passes_for(batch)
            self._homes.bring_back()
            if announcer is not None:
                announcer.finish(loss, count)
        for i in self._tables:
            take_gradient(self.pieces[i], self.spans[i][0].parameter)
        return loss, count

    @property
    def checked_passes(self) -> int:
        """The number of recorded passes so far that torch has repeated as a check, which takes several times longer."""
        return 0 if self._follower is None else self._follower.statistics.checks

    def norm(self, bounds: Sequence[tuple[int, int]]) -> Tensor:
        """See `contract.Replica.norm`. For a small recorded model it is one call a piece, not one a parameter."""
        # The choice must be the same on all ranks and after a resume, since it changes the rounding.
        if not (self._is_small_native and self._may_vary) or any(s.unused for group in self.spans for s in group):
            return super().norm(bounds)
        parts = [piece.grad[lo:hi] for piece, (lo, hi) in zip(self.pieces, bounds, strict=True)]
        norm: Tensor = torch.linalg.vector_norm(parts[0] if len(parts) == 1 else torch.cat(parts))
        return norm

    def _passes(self, batch: Batch, last_pass: LastPass) -> tuple[Tensor, float]:
        if batch.count == 0:
            return torch.zeros(()), 1.0 if self._sums() else 0.0
        if self._micro_batches > 1:
            return self._many_passes(batch, last_pass)
        early_count = self._weight(batch.inputs, batch.target, batch.count) if self._counts_first else None
        result = self._forward(batch.inputs, batch.target)
        if isinstance(result, Tensor):
            count = self._weight(batch.inputs, batch.target, batch.count) if early_count is None else early_count
            objective = _mean(result, count)
            loss = objective.detach()
        else:
            total, counted = result
            count = 1.0 if counted is None else self._whole.count(float(counted))
            objective = self._summed(total) if counted is None else total / (count or 1.0)
            loss = total.detach() / (count or 1.0)
        self._whole.weight = count
        if not self._whole.is_used:  # otherwise gradients would be sent between the exchanges within backward
            last_pass(loss, count)
        self._backward(objective)
        return loss, count

    def _weight(self, inputs: Any, target: Any, samples: int) -> float:
        """The weight of a mean loss over ``samples`` samples in a mean over shares."""
        return weight_of(self._counter, inputs, target, samples)

    def _total(self, result: Any, inputs: Any, target: Any, samples: int) -> tuple[Tensor, float]:
        """The loss summed over ``samples`` samples, and its count; ``result`` is what the loss returned for them."""
        if isinstance(result, Tensor):
            weight = self._weight(inputs, target, samples)
            return _mean(result, weight) * weight, weight
        total, counted = result
        if counted is None:
            self._summed(total)  # raises if the loss does not declare that it is a sum
        return total, float(samples if counted is None else counted)

    def _passes_for(self, batch: Batch) -> int:
        """The number of micro-batches; where passes exchange rows, it must not depend on what the model needs."""
        return min(self._micro_batches, max(batch.count // (1 if self._whole.exchanges else self.fewest), 1))

    def _many_passes(self, batch: Batch, last_pass: LastPass) -> tuple[Tensor, float]:
        """Forward and backward of (nearly) equal micro-batches in turn; gradients add up in place."""
        n, m = batch.count, self._passes_for(batch)
        loss, count, counts_itself = torch.zeros(()), 0.0, False
        whole = self._weight(batch.inputs, batch.target, n)
        for k in range(m):
            lo, hi = k * n // m, (k + 1) * n // m
            inputs, target = rows_of(batch.inputs, lo, hi), rows_of(batch.target, lo, hi)
            result = self._forward(inputs, target)
            if isinstance(result, Tensor):
                weight = self._weight(inputs, target, hi - lo)
                count += weight
                if weight == 0:  # the mean of nothing is NaN
                    del result
                    continue
                self._whole.weight, objective = whole, result * (weight / whole)
                loss = loss + objective.detach()
            else:
                total, counted = result
                counts_itself, self._whole.weight = counted is not None, 1.0  # gradients are divided at the end
                objective = self._summed(total) if counted is None else total
                loss, count = loss + total.detach(), count + float(counted) if counts_itself else 1.0
                del total, counted
            if k == m - 1 and not counts_itself and not self._whole.is_used:
                last_pass(loss, count)
            self._backward(objective)
            del result, objective  # a CUDA graph cannot be captured while an earlier pass's nodes are alive
        if counts_itself:
            count = self._whole.count(count)
            for i, piece in enumerate(self.pieces):
                is_scattered = piece.width or self._is_collecting
                for grad in [s.parameter.grad for s in self.spans[i]] if is_scattered else [piece.grad]:
                    if grad is not None:  # None: the batch has not used this parameter
                        grad.div_(count or 1.0)
            loss = loss / (count or 1.0)
        return loss, count

    def _forward(self, inputs: Any, target: Any) -> Any:
        if self._follower is not None and not (self._whole.is_used or (self._engine and self._engine.is_comparing)):
            self._follower.begin()
        with self._autocast():
            if self.loss is not None:
                return self.loss(self._callable_model(inputs), target)
            outputs = self._callable_model(*arguments(inputs, target, self.loss))
            return own_loss(outputs, target, self.terms)

    def _sums(self) -> bool:
        return getattr(self.loss, "reduction", "mean") == "sum"

    def regroup(self, comm: Communicator) -> None:
        self._comm, self._shares = comm, comm.size

    def share(self, batch: Batch) -> float:
        if self._sums() or batch.total is None:
            return 1 / self._shares
        return batch.count / batch.total

    def _summed(self, total: Tensor) -> Tensor:
        """A sum over a share, scaled so that the mean over shares is the sum over the batch.

        The loss has to declare ``reduction='sum'``: a worker with an empty share never calls it, but must know this.
        """
        if not self._sums():
            raise BadInput(
                "the loss returned (total, None), a sum over samples, but it has no reduction='sum'. Give it that "
                "attribute (my_loss.reduction = 'sum'), or return a mean or (total, count)."
            )
        return total * self._shares if self._shares > 1 else total

    def coded(self, compressor: Compressor, layout: Layout, encoded: float, decoded: float) -> None:
        """See `contract.Replica.coded`; does nothing, as real time needs no accounting."""

    # -- which parameters the loss depends on ------------------------------------------------------------------------

    @contextlib.contextmanager
    def _collect(self) -> Iterator[None]:
        """Start the passes without gradients, so that none is set to zero first; replaces `_watch`."""
        with views.collecting(self._dense_views) as unused:
            yield
        if not self.watching:
            return
        if unused or not self._are_all_used:
            if self._watches_every_step:
                self._in_use.clear()
            missing = set(map(id, unused))
            for s in itertools.chain.from_iterable(self.spans):
                if id(s.parameter) not in missing:
                    self._in_use.add(s.name)
                s.unused = s.name not in self._in_use
            self._are_all_used = False
        # Searching all modules would take a twentieth of a small step. New modules make the follower record and check.
        state = self.checked_passes, sum(map(len, self._buffer_tables))
        if state != self._searched_at or not self._was_recorded:
            self._buffer_tables = list(map(own_buffers, self.model.modules()))
            self._searched_at = self.checked_passes, sum(map(len, self._buffer_tables))
            self.places = buffers_of(self.model)

    @contextlib.contextmanager
    def _watch(self) -> Iterator[None]:
        """Find parameters that no backward pass has reached so far, and gradients that were replaced.

        Runs in every step as long as there are unused parameters, or after `watch_every_step`.
        """
        self._are_all_used = False
        if self._watches_every_step:
            self._in_use.clear()
        watch: Callable[[Span], Any] = lambda s: s.parameter.register_post_accumulate_grad_hook(  # type: ignore[no-untyped-call]  # noqa: E731
            lambda _: self._in_use.add(s.name)
        )
        spans = [s for group in self.spans for s in group]
        hooks = [watch(s) for s in spans]
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()
        for s, (parameter, view) in zip(spans, self._views, strict=True):
            if parameter.grad is not view and view is not None:
                self._refuse_replaced(parameter)
            s.unused = s.name not in self._in_use
        self.places = buffers_of(self.model)  # the first forward pass may have created some

    def watch_every_step(self) -> None:
        """See `contract.Replica.watch_every_step`; no effect on a model whose code is all torch's or ours."""
        self._watches_every_step = self._may_vary

    @functools.cached_property
    def _may_vary(self) -> bool:
        """Whether the parameters that backward reaches may change from step to step."""
        # `WholeBatch` gives SyncBatchNorm a forward of ours.
        return any(find_user_method(m) for m in self.model.modules() if type(m) is not nn.SyncBatchNorm)

    def _refuse_replaced(self, parameter: Tensor) -> None:
        name = next(s.name for group in self.spans for s in group if s.parameter is parameter)
        raise BadInput(
            f"Something replaced the .grad of parameter {name}, such as zero_grad() in a forward or a hook that sets "
            "it to None. Gradients are added into one vector, of which .grad is a view and which every step sets to "
            "zero by itself. Leave .grad in place."
        )

    def reached(self) -> dict[int, Tensor]:
        if self._are_all_used:
            return {i: torch.ones(len(self.spans[i])) for i in sorted(self._unsettled)}
        return {
            i: torch.tensor([float(s.name in self._in_use) for s in self.spans[i]]) for i in sorted(self._unsettled)
        }

    def settle(self, reached: Mapping[int, Tensor]) -> None:
        if self._are_all_used and all(all(counts.tolist()) for counts in reached.values()):
            return
        unused = []
        for i, counts in reached.items():
            self.set_used(i, counts.tolist())
            self._in_use.update(s.name for s in self.spans[i] if not s.unused)
            names = [s.name for s in self.spans[i] if s.unused]
            if not names and not self._watches_every_step:
                self._unsettled.discard(i)
            unused += names
        self.watching = bool(self._unsettled)
        self._are_all_used = self._was_recorded and self._watches_every_step and not unused
        if unused and not self._warned and self._comm.rank == 0:
            log.warning("parameters are not updated while no worker's loss depends on them: %s", ", ".join(unused))
        self._warned = True

    # -- state -----------------------------------------------------------------------------------------------------

    def load_optimizer_state(self, state: Sequence[StateSlice]) -> None:
        super().load_optimizer_state(state)
        if state:
            self._are_all_used = False
            self.watching, self._unsettled = True, set(range(len(self.pieces)))
            self._in_use = {s.parameter for s in state}

    def format_state(self) -> dict[str, Any]:
        return {} if self._format is None else self._format.state_dict()

    def load_format_state(self, state: Mapping[str, Any]) -> None:
        if self._format is not None:
            self._format.load_state_dict(state)


def _clear(piece: Piece) -> None:
    """Set the gradient to zero; only its nonzero entries, if these are known."""
    if piece.entries is None:
        piece.grad.zero_()
    else:
        piece.grad[piece.entries] = 0
        piece.entries = None


def _mean(result: Tensor, weight: float) -> Tensor:
    """The mean loss ``result``, or 0 where ``weight`` is 0, for which torch's mean is NaN."""
    return result if weight else result.nan_to_num(0.0)


def _ignore(loss: Tensor, count: float) -> None:
    return


def arguments(inputs: Any, target: Any, loss: object) -> tuple[Any, ...]:
    """The arguments for calling the model, which also gets the target if it computes its own loss."""
    return (inputs,) if loss is not None or target is None else (inputs, target)

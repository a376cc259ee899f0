"""Lets a forward pass use tensors of the whole global batch, although each worker computes only its share.

    z = [x_0; …; x_P−1]        ∂x_q = Σ_p w_p ∂_p z[rows of q] / w_q

∂_p is the gradient of worker p's own loss, which enters the mean over workers with weight w_p: its number of samples,
or the workers' mean count if losses count by themselves. The strategy multiplies worker q's gradient by w_q, so the
mean is the gradient of the whole batch's loss. Guarantee: equal to one worker on the combined batch, up to the order of
summation.

Payload per rank: 2(P−1)/P · n forward and again backward, for n elements in the whole batch's rows; counted as ``cut``.
Gradients of parameters are not sent before backward has ended. All workers must exchange equally often. Workers without
samples, or with fewer micro-batches than others, take part with zeros; in such a short batch exchanges are announced.
Under the plan's ``batch_norm`` they always are, since that model was not written to call the same layers everywhere.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar, Token
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.patching import patch_attribute
from manyhands._internal.torch_compat.modules import BatchNormBase
from manyhands.communication.communicator import SUMMABLE_DTYPES, Communicator
from manyhands.engine.tape import interception
from manyhands.errors import BadInput, OutOfStep
from manyhands.parallel.interfaces import Batch, from_wire, to_wire
from manyhands.parallel.replica.sync_batch_norm import EXCHANGE_REASON, GlobalStatistics, get_forward


class WholeBatch:
    """The per-step context through which `gather` and `nn.SyncBatchNorm` reach the samples of all workers."""

    def __init__(self, model: nn.Module, comm: Communicator, *, micro_batches: int, in_step: bool) -> None:
        self.group = comm.get_axis_group(frozenset({"data"}))
        #: The weight of this worker's loss in the mean; known when its backward pass begins.
        self.weight = 1.0
        #: The layers that see the global batch.
        self.norms: list[BatchNormBase] = [m for m in model.modules() if isinstance(m, nn.SyncBatchNorm)]
        self._used = bool(self.norms)
        self._always_announces = False
        self._patches = contextlib.ExitStack()
        self._tried = False  # whether all workers have run a forward pass, and so know whether this is used
        self._micro_batches, self._in_step = micro_batches, in_step
        self._has_all_samples = True
        self._announces = False
        self._token: Token[WholeBatch | str | None] | None = None

    def share_statistics(self, model: nn.Module) -> None:
        """Treat every BatchNorm of the model as an `nn.SyncBatchNorm`."""
        self.norms = [m for m in model.modules() if isinstance(m, BatchNormBase)]
        self._used = self._always_announces = True

    def begin(self, batch: Batch) -> None:
        """Start a step on this share of the batch."""
        size = self.group.size
        self._has_all_samples = size == 1 or batch.count == batch.total
        self._announces = self._in_step and size > 1 and batch.total is not None
        self._announces = self._announces and (batch.total or 0) < size * self._micro_batches
        if self._announces:
            self._announces = self._used or not self._tried
        else:
            self._tried = True
        self._announces |= self._always_announces

    @property
    def is_used(self) -> bool:
        """Whether workers exchange activations during this step's forward and backward passes, or may do so."""
        return self._announces or self.exchanges

    @property
    def exchanges(self) -> bool:
        """Whether workers are known to exchange activations during this step's forward and backward passes."""
        return self._used and not self._has_all_samples

    def __enter__(self) -> None:
        if self._has_all_samples:
            return
        self._token = _current_step.set(self)
        for key, norm in enumerate(self.norms, 1):
            forward = functools.partial(self._normalize, key, norm, get_forward(norm))
            self._patches.enter_context(patch_attribute(norm, "forward", forward))

    def __exit__(self, *_: object) -> None:
        if self._token is None:
            return
        _current_step.reset(self._token)
        self._token = None
        self._patches.close()

    def join_remaining_exchanges(self) -> None:
        """Contribute zeros to the all-reduces of workers that still have micro-batches, after this
        worker's last one.
        """
        while self._announces:
            active, numel, kind = self._announce(0, 0, 0, key=0)
            if not active:
                return
            with self.group.count_as("cut"):
                self.group.all_reduce(torch.zeros(numel // active, dtype=SUMMABLE_DTYPES[kind // active])).wait()

    def sum_(self, x: Tensor, key: int = 0) -> Tensor:
        """Replace the contiguous ``x`` by its sum over the workers, who all have to give the same ``key``."""
        if self._announces:
            self._announce(1, x.numel(), SUMMABLE_DTYPES.index(x.dtype), key=key)
        with self.group.count_as("cut"):
            self.group.all_reduce(x).wait()
        return x

    def _announce(self, *mine: int, key: int) -> list[int]:
        sums = torch.tensor([*mine, key, key * key])
        with self.group.count_as("control"):
            self.group.all_reduce(sums).wait()
        active, numel, kind, keys, squares = sums.tolist()
        if active * squares != keys * keys:  # the keys have a variance
            raise OutOfStep(
                f"At step {self.group.step}, the workers call different BatchNorm layers, so they cannot share their "
                "statistics. Use one worker, or --batch-norm worker with plain BatchNorm."
            )
        return [active, numel, kind]

    def count(self, counted: float) -> float:
        """Return the divisor of this worker's summed loss, which is also its averaging weight; normally the number of
        items, such as tokens, that its loss has ``counted``.

        If workers exchange rows it is the mean of all workers' counts: a worker whose own loss counts nothing may have
        rows that matter to the others.
        """
        if self._has_all_samples or not self._used:
            return counted
        total, workers = self.sum_(torch.tensor([counted, 1.0], dtype=torch.float64)).tolist()
        return float(total / workers)

    def gather(self, x: Tensor) -> Tensor:
        """Gather the rows of ``x`` from all workers, differentiably; see `manyhands.gather`."""
        self._check("mh.gather")
        if not x.dim():
            raise BadInput("mh.gather of a single number: it joins rows, one or more for each sample.")
        sizes = torch.zeros(2, self.group.size, dtype=torch.int64)
        sizes[:, self.group.rank] = torch.tensor([len(x), math.prod(x.shape[1:])])
        lengths, widths = self.sum_(sizes).tolist()
        if len(set(widths) - {0}) > 1:  # 0: that worker has no samples
            raise BadInput(
                f"mh.gather of rows of shape {tuple(x.shape[1:])}: the workers' rows have {widths} elements, and only "
                "rows of equal shape can be joined. Pad them to one length before."
            )
        return GatherRowsFunction.apply(x, self, lengths)  # type: ignore[no-any-return]

    def _normalize(self, key: int, norm: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not norm.training:
            return forward(*args, **kwargs)
        self._check("nn.SyncBatchNorm")
        with interception.suspend(EXCHANGE_REASON), GlobalStatistics(self, key, type(norm)):
            return forward(*args, **kwargs)

    def _check(self, what: str) -> None:
        if not self._in_step:
            raise BadInput(
                f"{what} needs the whole batch, so all workers must run whole models together. Use "
                "strategy=synchronous, without a pipeline and with shard=1 at most, or one worker. It does not work "
                "in a simulation."
            )
        self._used = True


class GatherRowsFunction(torch.autograd.Function):
    """Gathers the rows of all workers, differentiably."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, step: WholeBatch, lengths: Sequence[int]) -> Tensor:
        start = sum(lengths[: step.group.rank])
        ctx.step, ctx.start, ctx.stop = step, start, start + len(x)
        own = to_wire(x, "the tensor given to mh.gather")
        whole = own.new_zeros(sum(lengths), *own.shape[1:])
        whole[ctx.start : ctx.stop] = own
        return from_wire(step.sum_(whole), torch.empty(len(whole), *x.shape[1:], dtype=x.dtype, device="meta"))

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        step = ctx.step
        parts = to_wire(grad)
        wide = parts.float() if parts.dtype in (torch.float16, torch.bfloat16) else parts
        own = step.sum_(wide * step.weight)[ctx.start : ctx.stop] / (step.weight or 1.0)
        return from_wire(own.to(parts.dtype), grad[ctx.start : ctx.stop]), None, None


_current_step: ContextVar[WholeBatch | str | None] = ContextVar("manyhands_step", default=None)


@contextlib.contextmanager
def use_gather_source(source: WholeBatch | str) -> Iterator[None]:
    """Make `gather` use ``source`` in the block; if it is a string, `gather` raises in training with that reason."""
    before = _current_step.get()
    _current_step.set(source)
    try:
        yield
    finally:
        _current_step.set(before)


def gather(x: Tensor) -> Tensor:
    """Gather the rows of the whole batch, in order, from every worker's ``x``; call it in a model's forward or a loss.

        similarity = z @ mh.gather(z).T   # this worker's samples compared with the whole batch

    Gradients flow back to the workers that own the rows, so the workers together learn what one worker would learn on
    the whole batch. Returns ``x`` itself on a single worker, in evaluations, and outside of a run.
    """
    step = _current_step.get()
    if isinstance(step, str) and torch.is_grad_enabled():
        raise BadInput(f"mh.gather needs the whole batch, but {step}")
    return step.gather(x) if isinstance(step, WholeBatch) else x

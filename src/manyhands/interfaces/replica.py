"""What a strategy sees of a worker's model and optimizer: a sequence of pieces, and operations on them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.layout import Layout
from manyhands.communication.compression.compressor import Compressor
from manyhands.interfaces.block import Block
from manyhands.interfaces.buffer import Buffer

#: ``ready(i, lo, hi, loss, count)``; see `Replica.gradients`.
Ready = Callable[[int, int, int, Tensor, float], None]
#: Least number of bytes that a call of ``ready`` covers. Li et al. (2020, §5.2) found 10 to 25 MB best for NCCL and 5
#: MB for gloo.
BUCKET_B = 4 * 2**20


@dataclass(slots=True)
class Batch:
    """A worker's share of one step: inputs and target, as pytrees of tensors whose first dim is the sample.

    ``count`` is the number of samples. It is 0 where there are more workers than samples; the tensors then have no
    rows, or are None. ``total`` is the sum of all workers' counts, None if unknown.
    """

    inputs: Any
    target: Any
    count: int
    total: int | None = None


@dataclass(eq=False)
class Piece:
    """Some of the parameters, concatenated into one flat vector. Every parameter lies in exactly one piece.

    There is one piece for each (parameter group, axes, dtype), or several where parts of the model are gathered and
    released.

    - ``flat``, ``grad``: parameters and gradient, with one dim and equal length.
    - ``replicated_over``: the mesh axes over which a strategy aggregates ``grad``, and no others.
    - ``group``: the optimizer's parameter group.
    - ``spans``, ``shapes``: the bounds of the single parameters in the piece, and their shapes.

    A *sparse* piece is a table whose rows have ``width`` elements. ``rows`` are the numbers of the rows that the last
    backward touched, each once and in ascending order, and ``grad`` holds only their gradients. Only strategies that
    ask for sparse pieces get any.
    """

    flat: Tensor
    grad: Tensor
    replicated_over: frozenset[str]
    rows: Tensor | None = None
    name: str = ""
    group: int = 0
    spans: Sequence[tuple[int, int]] = ()
    width: int = 0  # 0: dense
    #: The only indices at which ``grad`` may not be zero, ascending, if a strategy knows them; None: anywhere.
    entries: Tensor | None = None
    shapes: Sequence[tuple[int, ...]] = ()


@dataclass(frozen=True)
class StateSlice:
    """Part of an optimizer's state: ``values`` belongs to elements ``[lo, hi)`` of parameter ``parameter``.

    ``lo == hi == -1`` marks state that belongs to the parameter as a whole (Adam's step count).
    """

    parameter: str
    key: str
    lo: int
    hi: int
    values: Tensor


class Replica(Protocol):
    """A worker's model and optimizer, whole or cut. ``partition`` creates it, and all computing goes through it."""

    pieces: list[Piece]
    #: The model's buffers, by place.
    places: list[Buffer]
    #: For each tensor that is split among workers, by name: the part that is here.
    blocks: dict[str, Block]
    #: The user's optimizer, with the hyper-parameters that the schedule has reached.
    optimizer: torch.optim.Optimizer
    #: Whether there may be parameters that no worker's backward has reached so far; see `reached`.
    watching: bool
    #: Global-norm limit of the task, or None.
    clip: float | None
    #: Time spent so far in `gradients` and in `apply`.
    compute_s: float
    count: float  # of the last `gradients`: samples, or what the loss counted
    update_s: float

    @property
    def buffers(self) -> list[Tensor]:
        """The model's buffers (BatchNorm statistics and the like) as they are now, in ``named_buffers``' order."""
        ...

    @property
    def runs(self) -> int:
        """How many portions `gradients` announces, so that some gradients are sent while others are computed.

        1 where there are too few gradients for that: the last portion is sent when nothing is left to compute.
        """
        ...

    def gradients(self, batch: Batch, ready: Ready | None = None) -> tuple[Tensor, float]:
        """Compute forward and backward over one share; the gradients overwrite those in the pieces. Local.

        Returns ``(loss, count)``: the local mean loss (0-dim, detached) and the weight with which loss and gradient
        enter the mean over workers (samples, or what the loss counted). A loss that is a *sum* over samples has count 1
        on every worker and a gradient already multiplied by the number of workers, so that the mean is the sum. A share
        of 0 samples gives loss 0, count 0 and zero gradients.

        ``ready(i, lo, hi, loss, count)`` is called during backward, in the same order on every worker, as soon as
        ``pieces[i].grad[lo:hi]`` is final. Its loss and count are those that `gradients` will return; by then all
        pieces have been covered.
        """
        ...

    def reached(self) -> dict[int, Tensor]:
        """For each piece that is not settled, a number for each parameter: 1 if a backward has reached it.

        torch does not update a parameter that never had a gradient, so `apply` and `norm` leave out what this worker's
        own backward did not reach. Workers that must update alike add these vectors over the ranks that hold the piece
        and `settle` the sums, after `gradients` and while `watching`.
        """
        ...

    def settle(self, reached: Mapping[int, Tensor]) -> None:
        """Stop updating the parameters that are 0 in ``reached`` (or in a sum of such vectors).

        A piece without a 0 is settled for good.
        """
        ...

    def regroup(self, comm: Communicator) -> None:
        """Divide batches among the workers of ``comm`` from now on."""
        ...

    def before_lookup(self, piece: int, tell: Callable[[Tensor], None]) -> None:
        """Call ``tell`` with the rows of a sparse piece that a training forward will look up, once each, in order."""
        ...

    def share(self, batch: Batch) -> float:
        """This worker's weight in the mean over all workers, as far as it is known without communication.

        That is its part of the samples, or an equal part for a loss that is a sum. An approximation where the loss
        counts something else.
        """
        ...

    def apply(self, piece: Piece, lo: int, hi: int) -> None:
        """Update ``piece.flat[lo:hi]`` by the optimizer from ``piece.grad[lo:hi]``, with the L2 term (once).

        Bounds may change from call to call; the optimizer's state is split and joined accordingly where that is
        possible.
        """
        ...

    def add_l2(self, bounds: Sequence[tuple[int, int]]) -> None:
        """Add the loss's L2 term to ``pieces[i].grad[lo:hi]`` now, so that `norm` sees it; `apply` then does not."""
        ...

    def norm(self, bounds: Sequence[tuple[int, int]]) -> Tensor:
        """Two-norm over ``pieces[i].grad[lo:hi]`` for all i, 0-dim; over whole pieces it is torch's, bit for bit."""
        ...

    def own_norm(self) -> Tensor:
        """Two-norm of all gradients of this replica. Collective among the ranks that hold parts of it."""
        ...

    def coded(self, compressor: Compressor, layout: Layout, encoded: float, decoded: float) -> None:
        """In a simulation, account for the time to compress ``encoded`` vectors and decompress ``decoded`` ones."""
        ...

    def any_of_us(self, flag: bool) -> bool:
        """Whether ``flag`` is true on some rank of this replica. Collective among them."""
        ...

    def optimizer_state(self) -> list[StateSlice]:
        """The optimizer state that this worker holds."""
        ...

    def format_state(self) -> dict[str, Any]:
        """The state that a simulated number format keeps on this worker."""
        ...

    def load_format_state(self, state: Mapping[str, Any]) -> None:
        """Restore a `format_state` of the same rank."""
        ...

    def watch_every_step(self) -> None:
        """Have the workers agree after every `gradients` on which parameters are in use, as long as `watching` is true.

        `watching` stays true for a model that may reach other parameters in each step. Parameters without a gradient
        are then not updated, as in torch.
        """
        ...

    def rest(self) -> None:
        """Switch to the parameters for evaluation until the next `gradients`.

        Schedule-free optimizers train with other parameters.
        """
        ...

    def load_optimizer_state(self, state: Sequence[StateSlice]) -> None:
        """Restore optimizer state; `apply` uses the slices that it needs."""
        ...

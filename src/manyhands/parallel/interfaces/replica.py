"""A strategy's view of a worker's model and optimizer: flat buffers of parameters, and operations on them.

Users may implement the protocol structurally, so its members are never renamed. Updates take bounds
(``apply(piece, lo, hi)``), which covers sharded and replicated optimizers alike.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.communication.compression.compressor import Compressor
from manyhands.parallel.interfaces.block import Block
from manyhands.parallel.interfaces.buffer import BufferRef

#: ``ready(i, lo, hi, loss, count)``; see `Replica.gradients`.
GradientReadyHook = Callable[[int, int, int, Tensor, float], None]
#: Minimum number of bytes that a call of ``ready`` covers. Li et al. (2020, §5.2) found 10 to 25 MB best for NCCL and 5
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
    """A flat buffer: some of the parameters, concatenated into one vector. Every parameter is in exactly one.

    There is one for each (parameter group, axes, dtype), or several where parts of the model are gathered and released.

    - ``flat``, ``grad``: parameters and gradient, with one dim and equal length.
    - ``replicated_over``: the mesh axes over which a strategy aggregates ``grad``, and no others.
    - ``group``: the optimizer's parameter group.
    - ``spans``, ``shapes``: the bounds of each parameter in the buffer, and its shape.

    A *sparse* buffer is an embedding table whose rows have ``width`` elements. ``rows`` has the unique, ascending
    indices of the rows that the last backward pass touched, and ``grad`` holds only their gradients. Only strategies
    that support sparse gradients get such buffers.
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
    """A worker's model and optimizer, whole or partitioned. A strategy does all its computing through it.

    Any object with these members will do; it need not inherit from this class.
    """

    pieces: list[Piece]
    #: A reference to each of the model's buffers.
    places: list[BufferRef]
    #: For each tensor that is split among workers, by name: the part that is here.
    blocks: dict[str, Block]
    #: The user's optimizer, with the hyperparameters that the schedule has reached.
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
        """The number of gradient buckets that `gradients` reports, so that communication can overlap with backward.

        1 where there are too few gradients for that: the last bucket is sent when nothing is left to compute.
        """
        ...

    def gradients(self, batch: Batch, ready: GradientReadyHook | None = None) -> tuple[Tensor, float]:
        """Run forward and backward on this worker's share of a batch, overwriting the flat gradients. Local.

        Returns ``(loss, count)``: the local mean loss (0-dim, detached) and the weight with which loss and gradient
        enter the mean over workers (samples, or what the loss counted). A loss that is a *sum* over samples has count 1
        on every worker and a gradient already multiplied by the number of workers, so that the mean is the sum. A share
        of 0 samples gives loss 0, count 0 and zero gradients.

        ``ready(i, lo, hi, loss, count)`` is called during backward, in the same order on every worker, as soon as
        ``pieces[i].grad[lo:hi]`` is final. Its loss and count are those that `gradients` will return; by then all
        flat buffers have been covered.
        """
        ...

    def reached(self) -> dict[int, Tensor]:
        """Return a mask of the parameters that have received a gradient, for each flat buffer that may have unused
        ones.

        Torch does not update a parameter that never had a gradient, so `apply` and `norm` skip those that this worker's
        backward passes did not reach. Workers that must apply identical updates sum these masks over the ranks that
        hold the buffer and pass the sums to `settle`, after `gradients` and while `watching`.
        """
        ...

    def settle(self, reached: Mapping[int, Tensor]) -> None:
        """Exclude from updates the parameters that are 0 in the usage masks from `reached` (or in their sum over
        ranks).

        A flat buffer whose mask has no 0 is no longer tracked.
        """
        ...

    def regroup(self, comm: Communicator) -> None:
        """Divide batches among the workers of ``comm`` from now on."""
        ...

    def before_lookup(self, piece: int, tell: Callable[[Tensor], None]) -> None:
        """Register a callback that receives the sorted, unique row indices that a training forward pass is about to
        look up in a sparse embedding table.
        """
        ...

    def share(self, batch: Batch) -> float:
        """Return this worker's weight in the mean over all workers, as far as it is known without communication.

        That is its fraction of the samples, or an equal fraction for a loss that is a sum. It is an approximation if
        the loss counts something other than samples.
        """
        ...

    def apply(self, piece: Piece, lo: int, hi: int) -> None:
        """Apply the optimizer to elements ``[lo, hi)`` of a flat buffer, adding the L2 term unless it is already added.

        Bounds may change from call to call; the optimizer's state is split and joined accordingly where that is
        possible.
        """
        ...

    def add_l2(self, bounds: Sequence[tuple[int, int]]) -> None:
        """Add the L2 penalty's gradient to the given range of each flat buffer now, so that `norm` includes it; `apply`
        then does not add it again.
        """
        ...

    def norm(self, bounds: Sequence[tuple[int, int]]) -> Tensor:
        """Return the 2-norm (0-dim) of the gradients in the given range of each flat buffer; for whole buffers it
        equals torch's bit for bit.
        """
        ...

    def own_norm(self) -> Tensor:
        """Return the 2-norm of all gradients of this replica. Collective among the ranks that hold parts of it."""
        ...

    def coded(self, compressor: Compressor, layout: VectorLayout, encoded: float, decoded: float) -> None:
        """Account for the simulated time to compress ``encoded`` vectors and decompress ``decoded`` ones."""
        ...

    def any_of_us(self, flag: bool) -> bool:
        """Return whether ``flag`` is true on some rank of this replica. Collective among them."""
        ...

    def optimizer_state(self) -> list[StateSlice]:
        """Return the optimizer state that this worker holds."""
        ...

    def format_state(self) -> dict[str, Any]:
        """Return this worker's state of a simulated number format, such as Flexpoint's exponents; empty without one."""
        ...

    def load_format_state(self, state: Mapping[str, Any]) -> None:
        """Restore the simulated number format's state from this rank's `format_state`."""
        ...

    def watch_every_step(self) -> None:
        """Make the workers synchronize which parameters are in use after every `gradients`, while `watching` is true.

        `watching` stays true for a model that may reach other parameters in each step. Parameters without a gradient
        are then not updated, as in torch.
        """
        ...

    def rest(self) -> None:
        """Switch to the optimizer's evaluation weights, if it has any, until the next call of `gradients`.

        Schedule-free optimizers train with other parameters.
        """
        ...

    def load_optimizer_state(self, state: Sequence[StateSlice]) -> None:
        """Restore optimizer state; `apply` uses the slices that it needs."""
        ...

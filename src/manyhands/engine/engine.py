"""The interface of an engine: it describes a way to compute gradients, and is started on a live model."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

from torch import Tensor, nn

if TYPE_CHECKING:
    from manyhands.engine.blocks import NativeBlocks
    from manyhands.engine.tape.follow.follower import Follower
    from manyhands.engine.tape.follow.stock_steps import StockSteps

#: Model and loss in one call: from inputs and target to what the loss returns.
ForwardWithLoss = Callable[[Any, Any], Any]


class WholeStep(Protocol):
    """The protocol of a callable that computes a batch's forward pass, loss and backward pass as one program."""

    #: The `id` of each parameter whose gradient it writes; known after `prepare`.
    written: frozenset[int]
    #: Whether it draws random numbers from torch's generator; known after `prepare`.
    draws: bool
    #: Buffers of the model that it changes; known after `prepare`.
    changes: Sequence[Tensor]

    def prepare(self, inputs: Any) -> str:
        """Prepare for batches like this one; returns why that is impossible, or an empty string."""

    def __call__(self, inputs: Any, target: Any, *, part: float, add: bool) -> Tensor | None:
        """Compute a batch's gradients; return the loss, 0-dim and detached, or None if the batch is unsupported.

        The gradient of ``part`` times the loss is written to the parameters' ``grad``, or added to it (``add``).
        """


@dataclass(frozen=True)
class Program:
    """The callables with which a replica computes, as returned by `Engine.start`."""

    #: Called with the inputs: the model itself, or a replacement.
    model: Callable[..., Any]
    #: Computes forward, loss and backward at once, if the engine can.
    step: WholeStep | None = None
    #: Replaces the model in evaluations, if set.
    answers: nn.Module | None = None
    #: Makes a replacement for the replica's forward pass, for steps in which that pass does not communicate.
    wrap: Callable[[ForwardWithLoss], ForwardWithLoss] | None = None
    #: Records and replays the passes that `step` does not take.
    follower: Follower | None = None
    #: Runs the model's blocks instead, if a whole step is too large to record.
    blocks: NativeBlocks | None = None
    #: Skips the Python of the `follower`'s steps.
    stock_steps: StockSteps | None = None


class Engine(ABC):
    """A way to compute one worker's gradients. `find_obstacle` can be called before any worker starts."""

    name: ClassVar[str]

    @abstractmethod
    def find_obstacle(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Return why this engine cannot compute this model with this loss, or an empty string.

        ``inputs`` are some samples; without them an engine may miss a reason.
        """

    def find_obstacle_on_device(self, device: str, model: nn.Module, loss: Any, inputs: Any, target: Any) -> str:
        """Extend `find_obstacle` with checks that need the plan's device or the target. ``model`` may be elsewhere."""
        return self.find_obstacle(model, loss, inputs)

    @abstractmethod
    def start(self, model: nn.Module, loss: Any) -> Program:
        """Prepare to compute ``model``, whose parameters and their ``grad`` keep their memory from here on."""

"""Runs a strategy's step for one optimizer and its model from within the user's loop, in three phases.

begin       the step runs until it needs gradients: it may pull parameters, or wait for slower workers
exchange    it gets the loop's gradients and runs until it would update
finish      the loop's optimizer has updated, and the step runs to its end: it may average parameters
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import cast

import torch
from torch import Tensor, nn

from manyhands._internal.greenlets import make_greenlet
from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands.communication.communicator import Communicator
from manyhands.engine.tape import note_private
from manyhands.parallel.interfaces import Batch, Partners, Replica, Strategy
from manyhands.parallel.partitions.cut import ReplicaFactory
from manyhands.parallel.partitions.sharded.replica import ShardedReplica
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.replica.flat_model import StorageTracker
from manyhands.scripts.user_loop.step.gradients import FlatGradients
from manyhands.scripts.user_loop.step.replica import NO_LOSS, LoopReplica, PausePoint, pause


class OptimizerDriver:
    """Connects one of the user's optimizers and its model to a strategy. Creating it is collective."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        make_replica: ReplicaFactory,
        strategy: Strategy,
        comm: Communicator,
    ) -> None:
        self.model = model
        self.optimizer = optimizer
        self.strategy = strategy
        self.comm = comm
        #: The user's ``optimizer.step``, before it was wrapped.
        self.plain_step: Callable[..., object] = optimizer.step
        self.steps = 0
        #: Whether the optimizer is only a placeholder, because the loop has prepared none.
        self.is_adopted = False
        self._make_replica = make_replica
        self._batch = Batch(None, None, 0)
        self.lay_out()

    def lay_out(self) -> None:
        """Put the optimizer's parameters into flat buffers and start the strategy on them. Collective."""
        strategy, comm = self.strategy, self.comm
        parameters = [p for group in self.optimizer.param_groups for p in group["params"]]
        self._frozen = [p for p in parameters if not p.requires_grad]
        earlier = [(p, p.grad) for p in parameters if p.grad is not None]
        # Workers keep their own copy where they can: the loop may read and write parameters at any time.
        common = strategy.exchange.partners is Partners.MEMORY
        with _freeze_other_parameters(self.model, parameters), comm.count_as("control"):
            inner = self._make_replica(self.model, self.optimizer, nn.Identity(), comm, common=common, sparse=False)
        self.inner: DataReplica = inner
        #: The same, if it gathers parameters and divides gradients within the loop's forward and backward passes.
        self.sharded = inner if isinstance(inner, ShardedReplica) else None
        self.gradients = FlatGradients(inner.pieces, inner.spans)
        for parameter, grad in earlier:
            parameter.grad = grad if grad.shape == parameter.shape else None
        if self.sharded is None:
            _separate_storages(self.gradients.parameters, is_private=not common)
        self._homes = StorageTracker(self.gradients.parameters)
        self._addresses = list(map(Tensor.data_ptr, self.gradients.parameters))
        held_by_several = any(comm.get_axis_group(piece.replicated_over).size > 1 for piece in inner.pieces)
        sliced = strategy.parameters == "common" and not common and held_by_several
        self.replica = LoopReplica(inner, self.gradients, sliced=sliced, agreed=strategy.aggregates_gradients)
        with comm.count_as("control"):
            self.worker = strategy.start(cast(Replica, self.replica), comm)
        self.paused = PausePoint.BETWEEN_STEPS
        self._steps = make_greenlet(self._run_steps)

    @property
    def is_outdated(self) -> bool:
        """Whether a parameter has become trainable since `lay_out`, or has another dtype, device or shape."""
        if self._frozen and any(p.requires_grad for p in self._frozen):
            return True
        if self.sharded is not None or list(map(Tensor.data_ptr, self.gradients.parameters)) == self._addresses:
            return False
        return self._homes.has_changed_layout()

    def begin(self) -> None:
        """Run the strategy's step until it needs gradients, unless a step is already in progress."""
        if self.paused is PausePoint.BETWEEN_STEPS:
            self._resume()

    def exchange(
        self, weight: float, samples: int, total: int | None, backward: Callable[[], None] | None = None
    ) -> None:
        """Give the collected gradients to the strategy; ``backward`` adds to them first, while they are being sent."""
        self.begin()
        replica, batch = self.replica, self._batch
        replica.count, batch.count, batch.total = weight, samples, total
        announcer = None if replica.ready is None else self.inner.begin_buckets(replica.ready)
        if backward is not None:
            if announcer is not None:
                announcer.last_pass(NO_LOSS, weight)
            try:
                with self.gradients.track_reached():
                    backward()
            finally:
                self.gradients.is_zero = False
        if announcer is not None:
            announcer.finish(NO_LOSS, weight)
        self._resume()

    def finish(self, *, updates: bool) -> None:
        """Complete a strategy step that is paused at its update; ``updates`` is False if the loop skipped that."""
        if self.paused is PausePoint.UPDATE:
            self.replica.updates = updates
            self._resume()

    def end_passes(self) -> None:
        """Make sharded parameters accessible again after a forward pass that no backward pass has followed."""
        if self.sharded is not None:
            self.sharded.end_passes()

    def keep_only(self, used: Sequence[bool]) -> None:
        """Restrict this step's update to the parameters whose flag in ``used`` is true."""
        self.gradients.keep_only(used)
        if self.replica.sliced:
            flags = iter(used)
            for i, spans in enumerate(self.inner.spans):
                self.inner.set_used(i, [next(flags) for _ in spans])

    def collect_parameters(self) -> None:
        """Move values that the loop has assigned to a parameter's ``.data`` back into the flat buffers."""
        self._homes.restore_storage()

    def stamp(self) -> list[object]:
        """Return a value that changes when parameters or gradients are changed in place, or gradients replaced."""
        return [*map(tensor_version, self.gradients.parameters), *self.gradients.stamp()]

    def close(self) -> None:
        """End the strategy's step, and give parameters and gradients memory of their own again."""
        if self._steps:
            self._steps.throw()
        for parameter in self.gradients.parameters:
            parameter.data = parameter.data.clone()
            parameter.grad = None if parameter.grad is None else parameter.grad.clone()

    def _resume(self) -> None:
        if self._steps.dead:  # the last step has raised, and the loop has caught that
            self._steps = make_greenlet(self._run_steps)
        self.paused = PausePoint.BETWEEN_STEPS
        self.paused = self._steps.switch()

    def _run_steps(self) -> None:
        while True:
            self.worker.step(self._batch)
            pause(PausePoint.BETWEEN_STEPS)


def _separate_storages(parameters: Sequence[Tensor], *, is_private: bool) -> None:
    """Give each CPU parameter a storage of its own over the same memory; safetensors rejects parts of a storage."""
    for parameter in parameters:
        if parameter.is_cpu and parameter.numel():
            start, size = int(parameter.storage_offset()), parameter.element_size()
            storage = parameter.untyped_storage()[start * size : (start + parameter.numel()) * size]
            parameter.data = parameter.new_empty(0).set_(storage, 0, parameter.shape, parameter.stride())
            if is_private:
                note_private(parameter)


@contextlib.contextmanager
def _freeze_other_parameters(model: nn.Module, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
    """Temporarily freeze the model's other parameters: another optimizer may train them, so no warning is due."""
    own = set(parameters)
    others = [p for p in model.parameters() if p.requires_grad and p not in own]
    for parameter in others:
        parameter.requires_grad_(False)
    try:
        yield
    finally:
        for parameter in others:
            parameter.requires_grad_(True)

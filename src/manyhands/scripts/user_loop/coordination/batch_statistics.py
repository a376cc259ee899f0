"""BatchNorm over the global batch in a user's loop. `parallel.replica.sync_batch_norm` has the mathematics.

The loop was not written for layers that communicate: worker 0 may draw samples from a generator in training mode, and a
worker may skip a backward pass. So every exchange is announced, with the lines that have led to it. A call that not all
workers make uses the worker's own samples, and a warning says so if a gradient depends on it.
"""

import contextlib
import functools
import itertools
import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor

from manyhands._internal.patching import patch_attribute, wrap_module_call
from manyhands._internal.torch_compat.modules import BatchNormBase
from manyhands.engine.tape import interception
from manyhands.errors import PeerLost
from manyhands.parallel.replica import sync_batch_norm
from manyhands.scripts.user_loop.call_sites import list_calling_lines
from manyhands.scripts.user_loop.coordination.collective_check import CallArbiter
from manyhands.scripts.user_loop.coordination.messages import Event, StatisticsMessage
from manyhands.scripts.user_loop.loading.batch_tracker import BatchTracker

UNSHARED_WARNING = (
    "BatchNorm did not see the whole batch at step {step}, since the workers made different forward or backward "
    "passes. Such steps differ from those of one process. Decide together with `if worker.any(…):`"
)


class SharedStatistics:
    """Exchanges the statistics of a loop's BatchNorm layers; a `BatchNormGroup`."""

    #: Once statistics are shared, a backward pass carries its worker's whole weight itself.
    weight = 1.0

    def __init__(self, arbiter: CallArbiter, loaders: BatchTracker) -> None:
        self.group = arbiter.comm.get_axis_group(frozenset({"data"}))
        #: The layer calls that all workers have made together.
        self.calls = 0
        #: Whether the newest call since the last backward pass was one of those.
        self.awaits_backward = False
        self._arbiter = arbiter
        self._loaders = loaders
        self._layers: weakref.WeakKeyDictionary[BatchNormBase, int] = weakref.WeakKeyDictionary()
        self._layer_numbers = itertools.count()
        arbiter.idle_handlers[Event.STATISTICS] = lambda *_: None

    def share(self, norm: BatchNormBase) -> contextlib.ExitStack:
        """Return a context in which ``norm`` uses the statistics of all workers' samples while it trains."""
        if norm in self._layers:  # it is a part of several models
            return contextlib.ExitStack()
        layer = self._layers[norm] = next(self._layer_numbers)

        def call_module(call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if not norm.training:
                return call(*args, **kwargs)
            forward = functools.partial(self._normalize, layer, type(norm), sync_batch_norm.get_forward(norm))
            with patch_attribute(norm, "forward", forward):  # only for now, so that copies of the model stay plain
                return call(*args, **kwargs)

        return wrap_module_call(norm, call_module)

    def sum_(self, x: Tensor, key: int) -> Tensor:
        """Replace ``x`` by its sum over the workers, if all of them make this exchange."""
        if key < 0 and not self._meet(key):  # the forward pass has been announced before it began
            self._warn()
            return x.mul_(self.group.size)
        with self.group.count_as("cut"):
            self.group.all_reduce(x).wait()
        return x

    def end_backward(self) -> None:
        """Wait until no worker can announce another exchange of this backward pass. Collective."""
        self.awaits_backward = False
        if self.calls:
            self._arbiter.announce_within(Event.BACKWARD_END)

    def _normalize(self, layer: int, kind: type, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with interception.suspend(sync_batch_norm.EXCHANGE_REASON):
            self.awaits_backward = self._meet(hash((layer, *list_calling_lines())) % 2**53)
            if not self.awaits_backward:
                result = forward(*args, **kwargs)
                if isinstance(result, Tensor) and result.requires_grad:
                    result.register_hook(lambda _: self._warn())  # type: ignore[no-untyped-call]
                return result
            self.calls += 1
            share = self._loaders.current
            with sync_batch_norm.GlobalStatistics(
                self, self.calls, kind, is_filler=share is not None and not share.own
            ):
                return forward(*args, **kwargs)

    def _meet(self, key: int) -> bool:
        """Return whether all workers are at the exchange with this key. If not, the lowest rank goes on first."""
        comm, own = self._arbiter.comm, StatisticsMessage(key)
        while not self._arbiter.alone:
            calls = self._arbiter.announce(Event.STATISTICS, message=own)
            if comm.lost_ranks:  # whose rows would repeat worker 0's
                raise PeerLost(comm.rank, comm.lost_ranks[0], comm.step, "BatchNorm")
            if next(filter(None, calls)) == own:
                return all(call == own for call in calls)
        return False

    def _warn(self) -> None:
        self._arbiter.warn_once("statistics", UNSHARED_WARNING.format(step=self._arbiter.comm.step))

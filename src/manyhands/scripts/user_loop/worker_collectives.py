"""The calls by which a script waits for the other workers, or combines values with them."""

from __future__ import annotations

import builtins
import contextlib
from collections.abc import Iterator
from typing import Any, TypeVar, cast

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.launch.hosts.files.barrier import has_other_hosts, share_files
from manyhands.launch.transfer.messages import decode, encode
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.coordination.messages import AnyMessage, Event, GatherMessage, MessageT, ReduceMessage
from manyhands.scripts.user_loop.loading.batch_rows import join_rows
from manyhands.scripts.user_loop.loading.batch_tracker import FillerUsage
from manyhands.scripts.user_loop.partial_results import PartialResults
from manyhands.scripts.user_loop.survival import restart_for
from manyhands.training.json_collectives import all_gather_values
from manyhands.training.plan import ResolvedPlan

T = TypeVar("T")


class WorkerCollectives:
    """The methods of `LoopWorker` that only communicate."""

    plan: ResolvedPlan
    coordinator: Coordinator
    is_main: bool
    closed: bool
    _comm: Communicator
    _results: PartialResults

    def barrier(self) -> None:
        """Wait for all workers. With ``--hosts``, each then sees the files that the others have written. Collective."""
        self._wait_and_share_files(Event.BARRIER)

    def _wait_and_share_files(self, event: Event) -> None:
        self._announce(event)
        comm = self._comm

        def gather(value: Any) -> list[Any]:
            with comm.count_as("control"):
                return [x for rank, x in enumerate(all_gather_json(value, comm)) if rank not in comm.lost_ranks]

        for warning in share_files(gather) if has_other_hosts() else ():
            self.coordinator.warn_main(warning, warning)

    @contextlib.contextmanager
    def main_first(self) -> Iterator[None]:
        """Run the block on worker 0 first, for instance to download data, and then on the others. Collective."""
        if self.coordinator.alone:
            yield
            return
        if not self.is_main:
            self._wait_and_share_files(Event.MAIN_FIRST)
        self.coordinator.alone = True
        try:
            yield
        finally:
            self.coordinator.alone = False
        if self.is_main:
            self._wait_and_share_files(Event.MAIN_FIRST)

    def any(self, flag: object) -> bool:
        """Return whether ``flag`` is true on any worker: ``if worker.any(loss < 0.1): break``. Collective."""
        return builtins.any(call.flag for call in self._gather_messages(Event.ANY, AnyMessage(bool(flag))))

    def mean(self, x: T) -> T:
        """Average a number or tensor over the workers, without a gradient. Collective.

        Within a pass over a prepared loader, each worker counts by its samples of the current batch. After a pass
        with unequal shares, it counts by its part of that pass.
        """
        return self._reduce(Event.MEAN, x, self.coordinator.loaders.weight_for_mean)

    def sum(self, x: T) -> T:
        """Sum a number or tensor over the workers: ``worker.sum(correct) / len(loader.dataset)``. Collective.

        If a batch has fewer samples than there are workers, some get a copy. A value about such copies alone is left
        out. A count that has added them to other samples cannot be corrected; then this warns, and `gather` is exact.
        """
        total = self._reduce(Event.SUM, x, None)
        self.coordinator.losses.note_total(total)
        return total

    def _reduce(self, event: Event, x: T, weight: float | None) -> T:
        loaders, group = self.coordinator.loaders, self.coordinator.replicas
        fillers = loaders.find_fillers() if weight is None else FillerUsage(only=False, mixed=False)
        value = torch.as_tensor(x, dtype=torch.float64).detach().to("cpu", copy=True).contiguous()
        message = ReduceMessage(
            numel=value.numel(),
            evaluation=loaders.identify_evaluation(),
            has_only_fillers=fillers.only,
            has_mixed_fillers=fillers.mixed,
        )
        calls = self._gather_messages(event, message)
        if len(sizes := {int(call.numel) for call in calls}) > 1:
            raise BadInput(f"The script {event!s} with {sorted(sizes)} numbers: all need as many. Use worker.gather().")
        if self.is_main:
            loaders.check_same_evaluation(call.evaluation for call in calls)
        if self.is_main and builtins.any(call.has_mixed_fillers for call in calls):
            self.coordinator.warn_once(
                "fillers",
                "worker.sum() after a batch with too few samples for all workers: some got a copy of another's "
                "samples, so a count over the pass is not exact. Collect one value for each sample and use "
                "worker.gather(values), which has each sample once, or leave that loader unprepared",
            )
        if self.is_main and loaders.current is None and builtins.any(call.has_only_fillers for call in calls):
            self.coordinator.warn_once(
                "only fillers",
                "every batch of the last pass had fewer samples than there are workers, so worker.sum() leaves out the "
                "workers that had only copies, until the next pass. For other sums use sum(worker.gather(value))",
            )
        repeats = fillers.only or (self.plan.strategy.uses_whole_batch and group.rank > 0)
        with group.count_as("consensus"):
            group.all_reduce(value.zero_() if repeats and weight is None else value, weight=weight).wait()
        restart_for(self._results.note_total(event.name.lower(), loaders), self._comm)
        result: Any = value.numpy() if isinstance(x, np.ndarray) else value.tolist()
        if isinstance(x, Tensor):
            whole = torch.int64 if weight is None else torch.get_default_dtype()
            result = value.to(x.device, x.dtype if x.is_floating_point() else whole)
        return cast(T, int(result) if isinstance(x, int) and weight is None else result)

    def gather(self, x: Any) -> Any:
        """Join the workers' tensors or lists, without gradients; tuples and dicts entry by entry. Collective.

        With one row for each sample of the current batch, or of the whole pass that has just ended, the result has each
        sample once, in the loader's order. Single values give a list or tensor with one entry a worker.
        """
        loaders, group = self.coordinator.loaders, self.coordinator.replicas
        calls = self._gather_messages(Event.GATHER, GatherMessage(loaders.identify_evaluation()))
        if self.is_main:
            loaders.check_same_evaluation(call.evaluation for call in calls)
        ended = loaders.newest is not None and not loaders.newest.running
        filler = not ended and loaders.current is not None and not loaders.current.own
        try:
            own = [decode(encode(tree_map_only(np.ndarray, torch.tensor, x))), loaders.list_row_counts(), filler]
        except TypeError as e:
            raise BadInput(f"worker.gather() of a {type(x).__name__}: {e}") from None
        everybody = [own] if self.plan.strategy.uses_whole_batch else all_gather_values(group, own)
        result = join_rows(*zip(*everybody, strict=True))
        restart_for(self._results.check_gathered(own[0], result, loaders), self._comm)
        device = next((leaf.device for leaf in list_tensors(x)), None)
        return tree_map_only(Tensor, lambda t: t.numpy() if device is None else t.to(device), result)

    def synchronize(self) -> None:
        """Give every worker's model the weights and buffers combined over all workers, to evaluate or save it.
        Collective.

        The end of a pass over a prepared loader does this by itself. Training continues as it would have without it.
        """
        self._check_open("synchronize")
        self.coordinator.synchronize()

    def _announce(self, event: Event) -> None:
        self._check_open(event.name.lower())
        self.coordinator.announce(event)

    def _gather_messages(self, event: Event, message: MessageT) -> list[MessageT]:
        self._check_open(event.name.lower())
        return [call for call in self.coordinator.announce(event, message=message) if call is not None]

    def _check_open(self, method: str) -> None:
        if self.closed:
            raise BadInput(f"worker.{method}() after the worker was closed. Call mh.join() again.")

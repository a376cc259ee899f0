"""Compute the metrics of one evaluation from sums that each worker accumulates over its samples."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.tasks.models.accuracy import DecodedBatch, TargetFormat
from manyhands.tasks.models.metrics import (
    Metric,
    compute_metric_value,
    flatten_metric_result,
    is_stateful_metric,
    to_metric_sums,
)
from manyhands.training.json_collectives import broadcast_value, gather

#: Key for the sums of a metric that reads outputs and targets itself.
_OWN_SUMS = "itself"


class MetricAccumulator:
    """Accumulates the metrics of an evaluation; each sample counts once for any number of workers.

    Sums are sent once, by `finish`. A stateful metric object (`models.metrics.is_stateful_metric`) is instead updated
    with every sample on worker 0, to which the others send their outputs and targets. That is exact for any state, at
    the cost of this traffic.
    """

    def __init__(self, metrics: Mapping[str, Metric]) -> None:
        self.results: dict[str, float | None] = {}
        self._metrics = metrics
        self._counting = {
            name: _make_empty_copy(metric) for name, metric in metrics.items() if is_stateful_metric(metric)
        }
        self._sums: dict[str, dict[str, list[Tensor]]] = {name: {} for name in metrics if name not in self._counting}

    def add(self, outputs: Any, target: Any, samples: int, ways: Mapping[TargetFormat, DecodedBatch]) -> None:
        """Add the outputs and targets of one local forward pass to the running sums of the stateless metrics."""
        for name, sums in self._sums.items():
            metric = self._metrics[name]
            if getattr(metric, "of_answers", False):
                results = {str(int(way)): metric(read) for way, read in ways.items()}
            else:
                results = {_OWN_SUMS: metric(outputs, target)}
            for key, result in results.items():
                if result is not None or key == _OWN_SUMS:
                    new_sums = to_metric_sums(name, metric, result, samples)
                    sums[key] = [a + b for a, b in zip(sums[key], new_sums, strict=True)] if key in sums else new_sums

    def update_stateful(self, outputs: Any, target: Any, samples: int, comm: Communicator) -> None:
        """Update the stateful metrics on worker 0 with all workers' chunks. Collective; ``samples`` may be 0."""
        if not self._counting:
            return
        own = tree_map_only(Tensor, lambda x: x.detach().cpu(), [outputs, target]) if samples else None
        for chunk in gather(comm, own) or []:
            for metric in self._counting.values() if chunk else ():
                metric.update(*chunk)

    def finish(self, way: TargetFormat | None, comm: Communicator) -> None:
        """Compute the metrics over all workers' samples; ``way`` maps outputs to classes. Collective."""
        all_ranks = gather(comm, self._sums)
        if all_ranks is not None:
            for name, metric in self._metrics.items():
                if name in self._counting:
                    self.results |= flatten_metric_result(name, self._counting[name].compute())
                    continue
                key = str(int(way)) if getattr(metric, "of_answers", False) and way is not None else _OWN_SUMS
                by_worker = [sums[name][key] for sums in all_ranks if key in sums[name]]
                total = [torch.stack(column).sum(0) for column in zip(*by_worker, strict=True)]
                self.results[name] = compute_metric_value(metric, total) if by_worker else None
        self.results = broadcast_value(comm, self.results)


def _make_empty_copy(metric: Metric) -> Metric:
    """Return a reset copy of a metric, leaving the user's object unchanged."""
    empty = copy.deepcopy(metric)
    if callable(getattr(empty, "reset", None)):
        empty.reset()
    return empty

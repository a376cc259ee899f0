"""Divides the evaluation of Hugging Face's Trainer among workers, by whole batches.

Every worker reads all batches, computes one in P of them, and gets the others' results. So the stock loop sees exactly
the losses, predictions and labels of a single process. A split model needs all workers for each batch.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

from torch import Tensor

from manyhands._internal.patching import patch_attribute
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.errors import OutOfStep
from manyhands.scripts.user_loop.loading.batch_order import SharedScope
from manyhands.scripts.user_loop.worker import LoopWorker
from manyhands.tasks.data.loaders import random_state
from manyhands.training.json_collectives import broadcast_value, gather


def gather_from_workers(worker: LoopWorker, value: Any, activity: str) -> list[Any]:
    """Return every worker's ``value``; raise `OutOfStep` unless all report the same ``activity``. Collective."""
    comm = worker.coordinator.comm
    worker.barrier()
    activities, values = zip(*broadcast_value(comm, gather(comm, [activity, value])), strict=True)
    for rank, other in enumerate(activities):
        if other != activities[0]:
            raise OutOfStep(
                f"At step {worker.step}, the Trainer of worker 0 {activities[0]}, but that of worker {rank} {other}. "
                "All workers have to log, evaluate, save and stop together. "
                "Let a callback decide with mh.join().any(…)."
            )
    return list(values)


@contextlib.contextmanager
def distribute_evaluation(trainer: Any, loader: Any, worker: LoopWorker) -> Iterator[Any]:
    """Synchronize the weights, and yield a loader whose batches the workers evaluate in parallel. Collective."""
    states = gather_from_workers(worker, random_state.capture("cpu", own_process=True), "begins an evaluation")
    worker.synchronize()
    if worker.size == 1:
        yield loader
        return
    rounds = _EvaluationRounds(trainer, loader, worker, SharedScope(states[0]))
    with (
        patch_attribute(trainer, "prediction_step", rounds.predict),
        patch_attribute(trainer, "preprocess_logits_for_metrics", None),
    ):
        yield rounds


class _EvaluationRounds:
    """Wraps an evaluation loader, and prefetches one batch for each worker."""

    def __init__(self, trainer: Any, loader: Any, worker: LoopWorker, draws: SharedScope) -> None:
        self._loader = loader
        self._worker = worker
        self._draws = draws
        self._step = trainer.prediction_step
        self._preprocess = trainer.preprocess_logits_for_metrics
        self._batches: list[Any] = []  # of this round
        self._results: list[Any] = []  # that the loop has not had yet

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __iter__(self) -> Iterator[Any]:
        size = 1 if self._worker.coordinator.split else self._worker.size
        for batch in self._draws.iterate(self._loader, 1):
            self._batches.append(batch)
            if getattr(self._loader, "end_of_dataloader", False):
                # While this flag of its loader is set, accelerate truncates results to the length of the last batch.
                with patch_attribute(self._loader, "end_of_dataloader", False):
                    yield from self._batches[:-1]
                yield batch
                self._batches = []
            elif len(self._batches) == size:
                yield from self._batches
                self._batches = []
        yield from self._batches

    def predict(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Stand in for ``prediction_step``: evaluate one prefetched batch per worker in parallel, then return the
        results one per call. Collective.
        """
        worker = self._worker

        def compute(batch: Any) -> Any:
            loss, logits, labels = self._step(model, batch, *args, **kwargs)
            if logits is not None and self._preprocess is not None:  # before they are sent: it makes them small
                logits = self._preprocess(logits, labels)
            return loss, logits, labels

        if worker.coordinator.split:
            return compute(inputs)
        if not self._results:
            own = compute(self._batches[worker.rank]) if worker.rank < len(self._batches) else None
            self._results = gather_from_workers(worker, own, "evaluates")[: len(self._batches)]
        return tree_map_only(Tensor, lambda x: x.to(worker.device), self._results.pop(0))

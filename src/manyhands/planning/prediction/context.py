"""Defines `PredictionContext`: the task, cluster, model and data for which a plan's time and memory are predicted."""

from dataclasses import dataclass

import torch

from manyhands.planning.cluster import Cluster
from manyhands.tasks.data import Splits
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.training.plan import ResolvedPlan
from manyhands.training.sampling.sampler import steps_per_epoch
from manyhands.training.task import Task


@dataclass(frozen=True, eq=False)
class PredictionContext:
    """A task on a cluster, with the model and data built from it.

    ``model`` stays as its factory built it.
    """

    task: Task
    cluster: Cluster
    model: torch.nn.Module
    splits: Splits
    #: Whether the cluster is this machine, so that measurements made here are valid for it.
    here: bool
    #: The data folder for workers that are started to measure.
    data_dir: str | None = None

    @property
    def computes_on_cpu(self) -> bool:
        """Whether workers compute on CPU cores, so that their steps can be measured on this machine."""
        return self.here or self.cluster.device.kind == "cpu"

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps in one epoch."""
        data = self.splits.train
        of_loader = data.epoch_steps if isinstance(data, LoaderDataset) else None
        return of_loader or steps_per_epoch(len(data), self.task.batch_size)

    @property
    def epoch_samples(self) -> int:
        """The number of samples in one epoch; a data loader may drop some."""
        data = self.splits.train
        return data.epoch_samples if isinstance(data, LoaderDataset) else len(data)

    @property
    def step_samples(self) -> float:
        """The mean number of samples in a step, given that an epoch's last batch may be short."""
        return self.epoch_samples / self.steps_per_epoch

    @property
    def steps(self) -> int:
        """The number of steps in the whole run."""
        length = self.task.length
        return length["steps"] or (length["epochs"] or 1) * self.steps_per_epoch

    def samples_per_worker(self, plan: ResolvedPlan) -> float:
        """Return the samples per worker and step, assuming that the work is divided evenly among all workers."""
        batch_size = min(self.task.batch_size, len(self.splits.train))
        return batch_size if plan.strategy.uses_whole_batch else batch_size / plan.workers

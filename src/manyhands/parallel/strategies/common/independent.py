"""Common parts of the strategies whose workers train parameters of their own and synchronize every few steps (survey
§VI-A).

    θ_p ← u(θ_p, g_p)      between synchronizations: the user's optimizer, on this worker's share alone

Parameters and optimizer state differ from worker to worker, so each worker saves its own. A worker whose loss is not
finite stops updating. At the next synchronization it enters with infinite weight, and then all workers stop
(`NonFiniteLoss` names the step in which it happened).
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.autograd_collectives import all_gather_values
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.compressor import Compressor
from manyhands.errors import NonFiniteLoss, Vetoed
from manyhands.parallel.interfaces import Batch, Parameters, Replica, StateSlice, Worker, is_finite
from manyhands.parallel.strategies.common.clipping import clip_local_, update_all
from manyhands.parallel.strategies.common.compressed import CompressedMean
from manyhands.parallel.strategies.common.step_sync import all_gather_weights, sync_used_parameters

#: The weight of a worker that has seen no sample. Next to any other weight it is lost in rounding. If no worker has
#: seen a sample, the mean is that of all workers, which keeps what they have in common (with all weights 0 it would be
#: 0). A power of two scales exactly.
MIN_WEIGHT = 2.0**-60
#: What may be found not to be finite; workers exchange the index.
_QUANTITIES = ("loss", "gradient", "change of the parameters")


class UncoupledWorker(Worker):
    """A worker that steps at its own pace; the others learn of its non-finite loss only when all synchronize."""

    def __init__(self, replica: Replica, comm: Communicator) -> None:
        super().__init__(replica, comm)
        self.steps = 0  # completed since the beginning of the run, from which periods are counted
        self._diverged: tuple[int, str] | None = None  # the step, and what was not finite

    @property
    def flats(self) -> list[Tensor]:
        """This worker's parameters, one vector for each flat buffer."""
        return [piece.flat for piece in self.replica.pieces]

    def clone_parameters(self) -> list[Tensor]:
        """Return a copy of this worker's flat parameters."""
        return [flat.detach().clone() for flat in self.flats]

    @property
    def _current_step(self) -> int:
        return self.comm.step if self.comm.step is not None else self.steps - 1

    def synchronize(self) -> None:
        self.drop_failed_ranks()
        self.raise_if_diverged()

    def raise_if_diverged(self) -> None:
        """Raise `NonFiniteLoss` on all workers, for the earliest step, if any has had a non-finite value. Collective,
        counted as ``control``.
        """
        step, what = self._diverged or (math.inf, _QUANTITIES[0])
        reports = all_gather_values([step, _QUANTITIES.index(what)], self.comm)
        step, rank, index = min((step, p, index) for p, (step, index) in enumerate(reports.tolist()))
        if math.isfinite(step):
            raise NonFiniteLoss(int(step), what=_QUANTITIES[int(index)], rank=rank)


class IndependentWorker(UncoupledWorker):
    """A worker that updates its own parameters; subclasses decide when and how to synchronize them. ``compressor``
    compresses what is averaged across workers.
    """

    def __init__(self, replica: Replica, comm: Communicator, compressor: Compressor | None = None) -> None:
        super().__init__(replica, comm)
        self.groups = get_data_parallel_groups(comm, replica)
        self.samples = 0.0  # samples (or what the loss counts) since the last synchronization: its weight there
        self.is_synchronized = False  # all workers still have the parameters of the last synchronization
        self._count = 0.0  # the weight of the current gradient; 0: there is none to apply
        self._mean_compressor = compressor
        self.compressed_mean = self._new_compressed_mean()

    @property
    def derived_vectors(self) -> Mapping[str, str]:
        """The names of the attributes with a vector for each flat buffer, such as a center, by their key in the state.

        The first step sets them, because a resume changes the parameters before it. Until then they are empty lists.
        """
        return {}

    def _new_compressed_mean(self) -> CompressedMean | None:
        if self._mean_compressor is None or self.comm.size == 1:
            return None
        axes = [piece.replicated_over & {"data"} for piece in self.replica.pieces]
        return CompressedMean(self.replica, self.comm, self._mean_compressor, axes)

    def begin_step(self) -> None:
        """Do what precedes the next step's gradient, unless that is done. Collective."""

    def local_step(self, batch: Batch) -> Tensor:
        """Take one optimizer step on this worker's share of the batch, without communication; return the local loss."""
        loss = self.compute_local_gradient(batch)
        self.apply_local_update()
        return loss

    def step_in_lockstep(self, batch: Batch) -> Tensor:
        """Take a local step in lockstep with the other workers. Collective.

        Before any worker updates, all raise if some loss is not finite, and synchronize which parameters are in use.
        """
        loss = self.compute_local_gradient(batch, together=True)
        self.raise_if_diverged()
        self.apply_local_update()
        return loss

    def compute_local_gradient(self, batch: Batch, *, together: bool = False) -> Tensor:
        """Compute and clip the local gradient, and return the local loss; the first half of `local_step`."""
        replica = self.replica
        self.steps += 1
        self.is_synchronized, self._count = False, 0.0
        if self._diverged is not None:
            return torch.tensor(math.nan)
        loss, count = replica.gradients(batch)
        if replica.watching and together:
            sync_used_parameters(replica, self.comm)
        elif replica.watching:
            if self.comm.size == 1:  # as in a plain loop; the states of several workers must stay alike to be averaged
                replica.watch_every_step()
            replica.settle(replica.reached())
        if not math.isfinite(loss.item()):
            self._stop_updating("loss")
        elif count:
            if clip_local_(replica):
                self._count = count
            else:
                self._stop_updating("gradient")
        return loss

    def apply_local_update(self) -> None:
        """Apply the local gradient, if there is one; the second half of `local_step`."""
        if self._count:
            update_all(self.replica)
            self.samples += self._count

    def _stop_updating(self, quantity: str) -> None:
        self._diverged = self._current_step, quantity
        if self.comm.size == 1:
            self.raise_if_diverged()

    @property
    def halted_on_nonfinite(self) -> bool:
        return self._diverged is not None

    @property
    def sample_weight(self) -> float:
        """The number of samples this worker has trained on since the last synchronization; a tiny
        weight instead of 0.
        """
        return self.samples or MIN_WEIGHT

    @property
    def weight(self) -> float:
        """This worker's weight when parameters are averaged; infinite after a non-finite step, which
        stops all workers.
        """
        return self.sample_weight if self._diverged is None else math.inf

    def average_(self, vectors: list[Tensor], weight: float) -> None:
        """Replace each of ``vectors`` (one for each flat buffer) by its weighted mean over the workers that hold the
        flat buffer.

        Collective. After a veto all workers raise `NonFiniteLoss`.
        """
        try:
            works = [group.all_reduce(x, weight=weight) for x, group in zip(vectors, self.groups, strict=True)]
            for work in works:
                work.wait()
        except Vetoed:
            self.raise_if_diverged()
            raise

    def average_parameters(self, since: Sequence[Tensor]) -> None:
        """Set parameters to the workers' weighted mean. Collective. After a veto all workers raise `NonFiniteLoss`.

        With compression that is ``since``, the last synchronized parameters, plus the mean of the changes.
        """
        if self.compressed_mean is None:
            self.average_(self.flats, self.weight)
            return
        changes = [flat - start for flat, start in zip(self.flats, since, strict=True)]
        self.compressed_mean.average_(changes, self.exchange_weights(changes, self.weight))
        for flat, start, change in zip(self.flats, since, changes, strict=True):
            flat.copy_(start).add_(change)

    def exchange_weights(self, changes: Sequence[Tensor], weight: float) -> list[float]:
        """Gather all workers' averaging weights, before a non-finite change can enter a compression residual.
        Collective.

        After a veto, or if some worker's ``changes`` are not finite, all workers raise `NonFiniteLoss`.
        """
        if math.isfinite(weight) and not all(map(is_finite, changes)):
            self._stop_updating(_QUANTITIES[2])
            weight = math.inf
        weights = all_gather_weights(self.comm, weight)
        if math.inf in weights:
            self.raise_if_diverged()
        return weights

    def consensus(self) -> Parameters:
        """Return the mean of all workers' parameters, with equal weights."""
        return self.compute_mean(1.0)

    def compute_mean(self, weight: float) -> Parameters:
        """Return the weighted mean of all workers' parameters without modifying them. Collective, counted as
        ``consensus``.
        """
        if self.comm.size == 1 or self.is_synchronized:
            return super().consensus()
        mean = self.clone_parameters()
        with self.comm.count_as("consensus"):
            self.average_(mean, weight)
        return tuple(mean)

    def regroup(self, comm: Communicator) -> None:
        super().regroup(comm)
        self.groups = get_data_parallel_groups(comm, self.replica)
        self.compressed_mean = self._new_compressed_mean()  # a compressor's state is laid out for a number of workers

    def reset_derived_state(self) -> None:
        """Discard the `derived_vectors`; the next step starts them from the parameters."""
        for name in self.derived_vectors.values():
            setattr(self, name, [])

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Restore optimizer state and step count after a worker was added; compression residuals start at zero."""
        self.steps, self.is_synchronized = state["steps"], state["alike"]
        self.replica.load_optimizer_state([StateSlice(*entry) for entry in state["optimizer"]])

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's parameters, optimizer state, compression residuals, counts and `derived_vectors`."""
        optimizer_state = [[s.parameter, s.key, s.lo, s.hi, s.values] for s in self.replica.optimizer_state()]
        period = {"steps": self.steps, "samples": self.samples, "alike": self.is_synchronized}
        residuals = {} if self.compressed_mean is None else {"compression": self.compressed_mean.state_dict()}
        derived = {key: getattr(self, name) for key, name in self.derived_vectors.items()}
        return {**period, "parameters": self.clone_parameters(), "optimizer": optimizer_state, **residuals, **derived}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.steps, self.samples, self.is_synchronized = state["steps"], state["samples"], state["alike"]
        copy_all_(self.flats, state["parameters"])
        self.replica.load_optimizer_state([StateSlice(*entry) for entry in state["optimizer"]])
        if self.compressed_mean is not None:
            self.compressed_mean.load_state_dict(state["compression"])
        self._load_derived_vectors(state)

    def _load_derived_vectors(self, state: Mapping[str, Any]) -> None:
        for key, name in self.derived_vectors.items():
            setattr(self, name, [x.to(flat.device, copy=True) for x, flat in zip(state[key], self.flats, strict=False)])


def copy_all_(destinations: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    """Copy each of ``values`` into the corresponding tensor of ``destinations``."""
    for place, value in zip(destinations, values, strict=True):
        place.copy_(value)


def get_data_parallel_groups(comm: Communicator, replica: Replica) -> list[Communicator]:
    """Return, for each flat buffer, the group of ranks that hold it in the replicas of the model.

    Ranks of one replica apply equal updates to the elements that they share, so they need no averaging along other
    axes.
    """
    return [comm.get_axis_group(piece.replicated_over & {"data"}) for piece in replica.pieces]

"""A script's side of restarts by ``--hosts``: warn of what a restart changes.

Nothing shows how long a script means to train, so a loop that counts from 0 again cannot be told from a right one.
Every restarted script is therefore told where it stands, and at its end how long the model has trained in all.
"""

from __future__ import annotations

from manyhands.launch.hosts.restart import AttemptContext
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.loading.batch_shares import is_divided


class ScriptRestarts:
    """Follows one worker's steps and loads in one training of a script that a supervisor may restart."""

    def __init__(self, attempt: AttemptContext, coordinator: Coordinator) -> None:
        self._attempt = attempt
        self._coordinator = coordinator
        self._has_stepped = False
        self._loaded_step: int | None = None  # from which the restarted script continues
        self._trained_step = 0  # the highest; the script may load an earlier checkpoint at its end

    def end_step(self) -> None:
        """Count a step. After the first, warn if fewer workers mean a smaller batch."""
        self._trained_step = max(self._trained_step, self._coordinator.step)
        if self._has_stepped:
            return
        self._has_stepped = True
        coordinator = self._coordinator
        has_global_batch = any(passes.trained and not is_divided(passes.loader) for passes in coordinator.loaders)
        size, full_size = len(self._attempt.ranks), self._attempt.full_size
        if size < full_size and not (has_global_batch or coordinator.plan.strategy.uses_whole_batch):
            coordinator.warn_main(
                "smaller batch",
                f"the script divides its data itself, and {size} of its {full_size} ranks are left: a step has fewer "
                "samples now, unless the script makes up for that. A plain loader in worker.prepare() keeps its batch",
            )

    def report_position(self, epoch: int) -> None:
        """Log where a restarted script stands after loading a checkpoint, and what its loop has to do."""
        if not self._attempt.number or self._has_stepped:
            return
        self._loaded_step = step = self._coordinator.step
        how = (
            f"with worker.epoch at {epoch}. Its loop has to go on from there, as in "
            "`for epoch in range(worker.epoch, epochs):`"
            if self._coordinator.loaders
            else "but worker.epoch stays 0 without a prepared loader. Its loop has to go on from worker.step, or from "
            "a value given to worker.save()"
        )
        self._coordinator.warn_main(
            f"position {step}",
            f"the restarted script has loaded step {step}, {how}; one that counts from 0 again trains for too long",
        )

    def report_length(self, epoch: int) -> None:
        """Log how long the model has trained in all, if a restart has continued it."""
        if self._loaded_step is not None:
            step = max(self._trained_step, self._coordinator.step)
            epochs = f" ({epoch} full epoch{'s' * (epoch > 1)})" if epoch and step == self._coordinator.step else ""
            self._coordinator.warn_main(
                "length",
                f"in all, the model has trained to step {step}{epochs}; the last restart was from "
                f"step {self._loaded_step}. If that is more than the script asks for, its loop began at 0 again",
            )

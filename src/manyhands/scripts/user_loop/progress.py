"""Records how far a user's loop is: metrics, events and status in its folder, and what a restart needs to know."""

import contextlib
import glob
import os
import time
from pathlib import Path
from typing import Any

from manyhands._internal.own_files import is_foreign, reject_foreign
from manyhands.communication.communicator import Communicator
from manyhands.launch.hosts.events import AttemptContext, list_restart_events, notify_supervisor, read_attempt
from manyhands.scripts.user_loop.checkpoints import keep_earlier
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.loading.batch_shares import is_divided
from manyhands.scripts.user_loop.survival import LoopSurvival, PartialResults, is_restartable
from manyhands.training.logging.run_log import EVENTS, METRICS, MetricsLog, append_event
from manyhands.training.logging.status import start_status_reports
from manyhands.training.logging.status_files import get_status_path, list_foreign_status
from manyhands.training.logging.step_timer import start_payoff_meter
from manyhands.training.plan import ResolvedPlan


def check_loop_folder(out: Path) -> None:
    """Raise `BadInput` if a loop's status or events would change files of the user's."""
    with contextlib.suppress(OSError):  # writing reports that
        has_events = not get_status_path(out).exists() and is_foreign(out / EVENTS, "time_s", "event")
        reject_foreign(list_foreign_status(out) + [out / EVENTS] * has_events, "run")


def _has_foreign_metrics(out: Path) -> bool:
    """Return whether a folder's metrics are no run's, so that a script that loads a checkpoint must not trim them."""
    has_run = (
        os.path.exists(get_status_path(out))
        or os.path.exists(out / EVENTS)
        or glob.glob("checkpoints/step-*", root_dir=out)
    )
    return is_foreign(out / METRICS, "step", may_be_damaged=True) if has_run else os.path.exists(out / METRICS)


class LoopProgress:
    """Follows one worker's steps, saves and loads, until ``closing`` is closed. Creating it is collective."""

    def __init__(
        self, plan: ResolvedPlan, comm: Communicator, closing: contextlib.ExitStack, *, device: str, out: Path | None
    ) -> None:
        #: The folder of the run. If there is none, the first metrics create one.
        self.out = out
        self._is_main = comm.rank == 0
        self._closing = closing
        self._log: MetricsLog | None = None
        self._has_trained = False
        self._saved_into: set[str] = set()  # since the last step
        if out is not None:
            check_loop_folder(out)
        self._has_foreign_metrics = out is not None and _has_foreign_metrics(out)
        self._status = status = start_status_reports(comm, out, plan, device=device, is_user_loop=True)
        if status is not None:
            closing.push(lambda _, error, __: status.close(error))

    def begin_training(self, coordinator: Coordinator, results: PartialResults) -> None:
        """Follow a new training: the first, or one after `LoopWorker.reset`. Collective."""
        #: The step of the checkpoint that was loaded last.
        self.resumed_step: int | None = None
        self._coordinator = coordinator
        self._newest: tuple[int, str] | None = None  # the step and folder of a checkpoint
        self._restarts = None if (attempt := read_attempt()) is None else ScriptRestarts(attempt, coordinator)
        self._survival = LoopSurvival(coordinator, results, self._note_loss) if is_restartable() else None
        coordinator.times.payoff = start_payoff_meter(coordinator.plan, coordinator.comm)
        coordinator.on_first_pass = self._report_first_pass
        if self._status is not None or self._restarts is not None:
            coordinator.times.on_step = self._end_step

    def _report_first_pass(self) -> None:
        if self._has_trained:
            return
        self._has_trained = True
        notify_supervisor("training", step=self._coordinator.step)
        for restart in list_restart_events():
            self._record_event("restarted", **restart)
        if self._survival is not None:
            self._survival.report()

    def _note_loss(self, ranks: list[int], hosts: list[str]) -> None:
        self._record_event("regrouped", lost=ranks, hosts=hosts)
        if self._status is not None:
            self._status.lost = [*self._status.lost, *ranks]

    def _end_step(self, data_s: float) -> None:
        if self._status is not None:
            self._status.count_step(self._coordinator.step, data_s)
        if self._survival is not None:
            self._survival.end_step()
        if self._restarts is not None:
            self._restarts.end_step()
            while self._saved_into:
                notify_supervisor("continuing", folder=self._saved_into.pop())

    def end_training(self, epoch: int) -> None:
        """Note that the training has ended after ``epoch`` epochs."""
        if self._restarts is not None:
            self._restarts.report_length(epoch)

    def finish_steps(self) -> None:
        """Report that no step follows; call it before the worker's last collective."""
        if self._survival is not None:
            self._survival.has_ended = True
        if self._status is not None:
            self._status.finish_steps()

    def save_before_restart(self) -> None:
        """Keep the weights, if the script will start again because it cannot go on without some workers."""
        if self._survival is not None and self.out is not None:
            self._survival.save_models(self.out)

    @property
    def saved_step(self) -> int:
        """The step of the newest checkpoint that this training has saved or loaded; 0 without one."""
        return 0 if self._newest is None else self._newest[0]

    def warn_of_unsaved_steps(self) -> None:
        """Name the newest checkpoint, if an interrupted script has one and has trained on since."""
        if self._newest is not None and self._newest[0] < (step := self._coordinator.step):
            saved_step, folder = self._newest
            self._coordinator.warn_main(
                "unsaved",
                f"the script stops at step {step}, and its newest checkpoint is step {saved_step} in {folder}. To keep "
                "the steps in between next time, start the script with manyhands run --out DIR",
            )

    def pause_for_save(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which to write a checkpoint, whose time counts for no step."""
        if self._log is not None:
            self._log.flush()  # it is copied with the checkpoint
        return contextlib.nullcontext() if self._status is None else self._status.count_pause("checkpoint")

    def note_save(self, folder: str, path: Path) -> None:
        """Record that the script has saved the checkpoint ``path`` into ``folder``."""
        self._newest = self._coordinator.step, folder
        if self._survival is not None:
            self._survival.note_save(folder)
        if self._is_main:
            self._saved_into.add(folder)
        self._record_event("checkpoint", path=os.fspath(path))

    def note_load(self, folder: str, epoch: int, *, has_changed_step: bool, missing_ok: bool) -> None:
        """Record that the script has called ``worker.load(folder)``, and stands at ``epoch`` now."""
        step = self._coordinator.step
        self.resumed_step = step or None
        if self._survival is not None:
            self._survival.note_load(folder, missing_ok=missing_ok)
        if self._status is not None:
            self._status.step = step
        if step:
            self._record_event("resumed", path=folder)
        if step and has_changed_step:
            self._newest = max(self._newest or (step, folder), (step, folder))
            if self._restarts is not None:
                self._restarts.report_position(epoch)

    def log_metrics(self, values: dict[str, Any]) -> None:
        """Log metrics for the current step; for worker 0."""
        if self._log is None:
            if self.out is None:
                self.out = Path("runs", time.strftime("%Y-%m-%d-%H%M%S"))
                self._coordinator.warn_once("out", f"metrics go to {self.out}; choose a folder with out= (--out)")
            if self.resumed_step is None or self._has_foreign_metrics:
                keep_earlier(self.out / METRICS)
            self._log = self._closing.enter_context(MetricsLog(self.out, resumed_step=self.resumed_step))
        self._log.metrics(self._coordinator.step, values)

    def _record_event(self, kind: str, **values: Any) -> None:
        if self._is_main and self.out is not None:
            append_event(self.out, kind, step=self._coordinator.step, **values)


# -- restarts ----------------------------------------------------------------------------------------------------------
# A script's side of restarts by ``--hosts``: warn of what a restart changes.
#
# Nothing shows how long a script means to train, so a loop that counts from 0 again cannot be told from a right one.
# Every restarted script is therefore told where it stands, and at its end how long the model has trained in all.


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

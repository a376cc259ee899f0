"""Lets the other workers of a script go on in their running processes when ``--hosts`` loses some.

To the coordinator, a lost worker makes worker 0's calls with no samples. Prepared loaders divide the later batches
among those that are left. Where that would train something else, or give the script partial results, the workers
fail, and the supervisor restarts them.
"""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_model
from torch import Tensor

from manyhands._internal import files
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.hosts import gather_hosts
from manyhands.communication.transports.gloo.communicator import GlooCommunicator
from manyhands.communication.transports.gloo.surviving import SurvivingCommunicator
from manyhands.errors import PeerLost
from manyhands.launch.hosts.events import notify_supervisor, read_attempt
from manyhands.launch.hosts.files.barrier import has_other_hosts
from manyhands.parallel.interfaces import Partners
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.scripts.user_loop.checkpoints import combine_models
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.loading.batch_shares import is_divided
from manyhands.scripts.user_loop.loading.batch_tracker import BatchTracker
from manyhands.scripts.user_loop.loading.epochs import LoaderPass
from manyhands.training.checkpoints.host_folders import join_distinct
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut

#: An error within this many steps after a loss is put down to the larger shares, as when a loop keeps a state for each
#: row of its batches, and the script is restarted.
SETTLING_STEPS = 3
#: A loop that reads ahead trains on the last batches of a pass after that has ended.
MAX_STEPS_WITHOUT_LOADER = 4

#: In ``--out``: the weights that a script had reached when it had to start again.
RESTART_FOLDER = "before-restart"

_RESTART = "the script starts again on the others, with the files that it has written by then"


def is_restartable() -> bool:
    """Return whether this is a worker on one of several hosts, which a supervisor would restart."""
    return has_other_hosts() and read_attempt() is not None


def find_plan_obstacle(plan: ResolvedPlan) -> str:
    """Return why workers with this plan cannot go on without one of them; empty if they can."""
    strategy = plan.strategy
    if build_cut(plan).is_partitioned or (strategy.aggregates_gradients and strategy.parameters != "own"):
        return "each holds a part of the model or its optimizer"
    averages = strategy.survives_worker_loss and strategy.exchange.partners is Partners.ALL
    if not (averages or (isinstance(strategy, Synchronous) and strategy.averages_gradients)):
        return f"{strategy} needs all of them"
    return "" if get_transport(plan.transport).regroups else f"{plan.transport} cannot form a new group here"


def outlast_losses(comm: Communicator, plan: ResolvedPlan, closing: contextlib.ExitStack) -> Communicator:
    """Return a communicator that goes on without lost workers if the plan allows it, or else ``comm``. Collective."""
    if not (is_restartable() and isinstance(comm, GlooCommunicator)) or find_plan_obstacle(plan):
        return comm
    surviving = closing.enter_context(contextlib.closing(SurvivingCommunicator(comm)))
    surviving.may_continue = lambda: False
    return surviving


def leave_group(comm: Communicator, error: BaseException) -> None:
    """Tell the other workers that this one ends. They may go on if its host is being shut down."""
    if isinstance(comm, SurvivingCommunicator) and isinstance(error, SystemExit) and error.code == 128 + signal.SIGTERM:
        comm.leave()
    else:
        comm.fail()


class LoopSurvival:
    """Knows whether one training can go on without some workers, and tells the supervisor and the user.

    Creating it is collective. ``on_loss`` gets the lost ranks and their hosts.
    """

    def __init__(
        self, coordinator: Coordinator, results: PartialResults, on_loss: Callable[[list[int], list[str]], None]
    ) -> None:
        #: Whether the script is over, and the workers only meet for the last time.
        self.has_ended = False
        self._results = results
        self._coordinator = coordinator
        self._comm = comm = coordinator.comm
        self._on_loss = on_loss
        self._plan_obstacle = find_plan_obstacle(coordinator.plan)
        self._saved: set[str] = set()
        self._loaded: set[str] = set()
        self._is_resumable = False
        self._samples = self._steps_without_loader = self._steps_to_settle = 0
        self._reported: str | None = None  # the obstacle
        self._hosts = gather_hosts(comm)
        if isinstance(comm, SurvivingCommunicator):
            comm.may_continue = lambda: not self._find_obstacle()
            comm.on_loss = self._note_loss

    def note_save(self, folder: str) -> None:
        """Record that the script has called ``worker.save(folder)``."""
        self._saved.add(os.path.abspath(folder))
        self._is_resumable |= bool(self._saved & self._loaded)

    def note_load(self, folder: str, *, missing_ok: bool) -> None:
        """Record that the script has called ``worker.load(folder)``. A restart repeats only a load before training."""
        if not self._coordinator.passes:
            self._loaded.add(os.path.abspath(folder))
            self._is_resumable |= missing_ok

    def end_step(self) -> None:
        """Count a step, and report if a loss would now have other consequences."""
        samples = self._coordinator.loaders.samples
        self._steps_without_loader = 0 if samples > self._samples else self._steps_without_loader + 1
        self._samples = samples
        self._steps_to_settle -= 1
        if self._comm.rank == 0:
            if self._steps_to_settle == 0:
                notify_supervisor("settled")
            self.report()

    def report(self) -> None:
        """Say what the loss of a host would cost, unless that has been said."""
        if self._comm.rank:
            return
        obstacle = (technical := self._find_obstacle()) or self._results.certain_doubt
        if obstacle == self._reported:
            return
        self._reported = obstacle
        notify_supervisor("outlasts", is_true=not technical)  # with a doubt, they still meet and save
        if self._is_resumable:
            cost = "if a host fails, the others restart from the last worker.save()"
        elif obstacle:
            cost = f"if a host fails, {_RESTART}. The workers cannot just go on, since {obstacle}"
        else:
            cost = f"if {self._hosts[0]} fails, {_RESTART}. The workers go on without any other host that fails"
        if not ((attempt := read_attempt()) and attempt.number):
            self._coordinator.warn_main(cost, cost)

    def _find_obstacle(self) -> str:
        coordinator, loaders = self._coordinator, self._coordinator.loaders
        if self._is_resumable or self._plan_obstacle:
            return "a restart is exact" if self._is_resumable else self._plan_obstacle
        if loaders.has_trainer:
            return "a trainer runs the loop"
        if coordinator.losses.gathers:
            return "they share their batches through mh.gather"
        if coordinator.statistics.calls:
            return "they share the statistics of BatchNorm"
        if torch.distributed.is_initialized():
            return "the script has a process group of its own"
        if any(passes.reader.divides_in_processes for passes in loaders):
            return "the processes of a stream's loader have fixed shares"
        is_known = (loaders.samples or loaders.training) and self._steps_without_loader <= MAX_STEPS_WITHOUT_LOADER
        if not is_known or any(is_divided(passes.loader) for passes in loaders):
            return "the batches are not divided by a prepared loader"
        return ""

    def _note_loss(self, lost: list[int]) -> None:
        comm, coordinator = self._comm, self._coordinator
        self._steps_to_settle = SETTLING_STEPS
        hosts = [self._hosts[rank] for rank in lost]
        self._on_loss(lost, hosts)
        if not comm.rank:
            notify_supervisor("regrouped", ranks=lost)
        renumbers = min(lost) < comm.rank
        restart_for(self._results.note_loss(coordinator.loaders, renumbers=renumbers, has_ended=self.has_ended), comm)
        if comm.rank:
            return
        who = f"worker{'s' * (len(lost) > 1)} {', '.join(map(str, lost))} on {join_distinct(hosts)}"
        is_lockstep = coordinator.plan.strategy.aggregates_gradients
        coordinator.warn_main(
            who,
            f"lost {who} at step {coordinator.step + 1}; the others go on, and worker.size is now "
            f"{comm.size - len(comm.lost_ranks)}. "
            f"{'That step counts' if is_lockstep else 'The steps since the last averaging count'} only the samples "
            "that were computed",
        )

    def save_models(self, out: Path) -> None:
        """On worker 0, keep the weights of a script that is about to start again without a checkpoint."""
        coordinator = self._coordinator
        if self._comm.rank or not self._comm.lost_ranks or self._is_resumable or not coordinator.step:
            return
        path = out / RESTART_FOLDER / f"step-{coordinator.step}.safetensors"
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with files.atomic_path(path) as unfinished:
                save_model(combine_models(coordinator), str(unfinished))
        except Exception as e:
            notify_supervisor("remark", text=f"the weights of step {coordinator.step} could not be saved: {e}")
        else:
            notify_supervisor("remark", text=f"the weights of step {coordinator.step} are kept in {path}")


def restart_for(doubt: str, comm: Communicator) -> None:
    """Unless the ``doubt`` is empty, end all workers in such a way that the supervisor starts them again."""
    if doubt:
        assert isinstance(comm, SurvivingCommunicator)
        advice = "With worker.save() and worker.load(), it would continue from a checkpoint"
        notify_supervisor(
            "remark", text=f"a worker is lost, and the script has to start again, since {doubt}. {advice}"
        )
        comm.give_up(PeerLost(comm.rank, comm.lost_ranks[-1], comm.step, "the script"))


# -- partial results ---------------------------------------------------------------------------------------------------
# Finds what a script would get wrong if its workers went on without some.
#
# Nothing shows which rows a value is about: a count may have grown since the first epoch. So no sum is trusted once a
# worker is lost. A gather is trusted if it has a row for each sample, and a mean if it is about a batch of those left.


class PartialResults:
    """What one worker's script has used. Methods return why it has to start again, or an empty string."""

    def __init__(self) -> None:
        self._has_rank = self._has_size = self._has_loss = False
        self._total = ""  # the first call that has combined earlier batches
        #: The pass in which workers were last lost, and its position then.
        self._struck: tuple[LoaderPass | None, int] = None, 0

    @property
    def certain_doubt(self) -> str:
        """What is known to apply to any loss during the training."""
        return "it has read worker.size" if self._has_size else self._total and f"it calls worker.{self._total}()"

    def note_loss(self, loaders: BatchTracker, *, renumbers: bool, has_ended: bool) -> str:
        """Note that workers are lost; ``renumbers`` if this one's rank changes, and ``has_ended`` after the script."""
        run = loaders.newest
        self._has_loss, self._struck = True, (run, 0 if run is None else run.position)
        if self._has_rank and (renumbers or self._is_in_struck_evaluation(loaders)):
            return "it has read worker.rank"
        return self.certain_doubt if self._has_size or not has_ended else ""

    def note_identity(self, name: str, loaders: BatchTracker) -> str:
        """Note a read of ``rank`` or ``size``. By those, a script may write its part of an evaluation to a file."""
        self._has_rank |= name == "rank"
        self._has_size |= name == "size"
        return f"it reads worker.{name} after an evaluation that lacks rows" * self._is_in_struck_evaluation(loaders)

    def note_total(self, method: str, loaders: BatchTracker) -> str:
        """Note a call of ``sum`` or ``mean``."""
        run = loaders.newest
        if (
            method == "mean"
            and run is not None
            and run.running
            and (run.trained or (run, run.position) != self._struck)
        ):
            return ""
        self._total = self._total or method
        return f"worker.{method}() may lack the lost rows" * self._has_loss

    def check_gathered(self, own: Any, result: Any, loaders: BatchTracker) -> str:
        """Check the ``result`` that ``gather`` is about to return for this worker's ``own`` values."""
        if not self._has_loss:
            return ""
        rows = set(zip(_iter_lengths(own), _iter_lengths(result), strict=True))
        runs = loaders.find_gathered_shares().values()
        is_whole = rows <= {(sum(x.hi - x.lo for x in run), sum(x.total for x in run)) for run in runs}
        return "" if is_whole else "worker.gather() lacks the lost rows, or has no row for each sample"

    def _is_in_struck_evaluation(self, loaders: BatchTracker) -> bool:
        return (run := loaders.newest) is not None and run is self._struck[0] and not run.trained


def _iter_lengths(gathered: Any) -> Iterator[int]:
    if isinstance(gathered, Mapping | tuple):
        parts: Sequence[Any] = list(gathered.values()) if isinstance(gathered, Mapping) else gathered
        for part in parts:
            yield from _iter_lengths(part)
    else:
        yield len(gathered) if isinstance(gathered, list) or (isinstance(gathered, Tensor) and gathered.dim()) else -1

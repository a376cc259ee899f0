"""Hand a run over from one worker group to the next, when a worker joins (`api.train.add_worker`).

What is learned passes through a checkpoint. This file passes the rest through the launcher: what the steps have cost so
far, so that the summary covers the whole run, and the user's callbacks with their state. If any of it cannot be passed
on, the old group continues training.
"""

import dataclasses
from collections import Counter
from typing import Any

import torch

from manyhands._internal.host import process_memory
from manyhands.communication.compression.common.meter import CompressionMeter
from manyhands.launch.interruption import UNREACHABLE_STEP
from manyhands.launch.transfer import object_transfer
from manyhands.launch.worker_process import WorkerContext
from manyhands.training.json_collectives import broadcast_value, gather
from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.logging.step_timer import MAX_STEP_TIMES, StepTimer
from manyhands.training.results import TAKEN_OVER, JoinRejected, RunHandover, WorkerTotals
from manyhands.training.run import RunState


def hand_over(
    run: RunState, cost: StepTimer, member: WorkerContext, metrics: MetricsLog
) -> RunHandover | JoinRejected | None:
    """Collect the timing totals and callbacks that the next worker group needs, after a checkpoint. Collective.

    Return `JoinRejected` on all ranks if the workers have to continue; otherwise the `RunHandover` on rank 0.
    """
    obstacle, callbacks = "", None
    if run.comm.rank == 0:
        obstacle = run.checkpoints.write_error or ("the run is about to end." if run.finished else "")
        try:
            callbacks = object_transfer.pack(run.callbacks, _get_shared_objects(run))
            object_transfer.unpack(callbacks, _get_shared_objects(run))
        except Exception as e:  # whatever the user's objects raise
            obstacle = (
                f"the run's callbacks cannot be sent to a new process ({type(e).__name__}: {e}). Leave open files, "
                "locks and the like out of their state, with __getstate__."
            )
    member.halt.settle(UNREACHABLE_STEP)  # on all workers, before the launcher receives a rejection and may ask again
    totals = gather(run.comm, _measure_totals(run, merge_earlier_timing(run, cost)))
    if obstacle := broadcast_value(run.comm, obstacle):
        metrics.event("join_refused", step=run.progress.cursor.step, reason=obstacle)
        if run.comm.rank == 0:
            member.report(JoinRejected(obstacle))
        return JoinRejected(obstacle)
    return None if totals is None else RunHandover(step=run.progress.cursor.step, workers=totals, callbacks=callbacks)


def take_over(run: RunState, member: WorkerContext, metrics: MetricsLog) -> None:
    """Restore the callbacks of the previous worker group, if there was one, and report the handover as done."""
    handover = run.options.handover
    if handover is None or run.comm.rank != 0:
        return
    run.callbacks = object_transfer.unpack(handover.callbacks, _get_shared_objects(run))
    grown = run.comm.size > len(handover.workers)
    metrics.event("worker_joined" if grown else "join_failed", step=run.progress.cursor.step, workers=run.comm.size)
    member.report(TAKEN_OVER)


def merge_earlier_timing(run: RunState, cost: StepTimer) -> StepTimer:
    """Return the step timer ``cost`` merged with the measurements of this rank in earlier worker groups of the run."""
    earlier = _get_earlier_totals(run)
    if earlier is None:
        return cost
    warm_up, later = cost.times[: cost.parts_from], cost.times[cost.parts_from :]
    return dataclasses.replace(
        cost,
        first_step=earlier.first_step,
        began=earlier.began,  # the processes of a host share this clock
        trained_before_s=cost.trained_before_s - earlier.trained_s,
        sent_before_B=cost.sent_before_B - earlier.sent_B,
        parts_before=tuple(x - spent for x, spent in zip(cost.parts_before, earlier.parts_s, strict=True)),
        parts_from=cost.parts_from + earlier.warm_up,
        times=[*warm_up, *earlier.times.tolist(), *later][:MAX_STEP_TIMES],
        seen=cost.seen + earlier.seen,
        moved_B=cost.moved_B + earlier.moved_B,
        compressed_before=cost.compressed_before - CompressionMeter(**earlier.compression),
    )


def compute_total_staleness(run: RunState) -> Counter[int]:
    """Return this rank's count of updates by staleness, including those from before a handover to this worker group."""
    earlier = _get_earlier_totals(run)
    return Counter(run.worker.staleness) + Counter({} if earlier is None else earlier.staleness)


def compute_total_peak_B(run: RunState) -> int:
    """Return this rank's peak resident memory in bytes, including its processes in earlier worker groups of the run."""
    earlier = _get_earlier_totals(run)
    return max(process_memory.get_peak_B(), 0 if earlier is None else earlier.peak_B)


def _get_earlier_totals(run: RunState) -> WorkerTotals | None:
    """Return the timing and traffic totals of this rank in the previous worker group; None if it has none."""
    workers = [] if run.options.handover is None else run.options.handover.workers
    rank = run.membership.ranks[run.comm.rank]
    return workers[rank] if rank < len(workers) else None


def _measure_totals(run: RunState, cost: StepTimer) -> WorkerTotals:
    now = StepTimer.start(run)
    return WorkerTotals(
        first_step=cost.first_step,
        began=cost.began,
        trained_s=now.trained_before_s - cost.trained_before_s,
        sent_B=now.sent_before_B - cost.sent_before_B,
        parts_s=[x - before for x, before in zip(now.parts_before, cost.parts_before, strict=True)],
        warm_up=cost.parts_from,
        times=torch.tensor(cost.times if run.comm.rank == 0 else [], dtype=torch.float64),
        seen=cost.seen,
        moved_B=cost.moved_B,
        compression=dataclasses.asdict(now.compressed_before - cost.compressed_before),
        staleness={int(by): times for by, times in compute_total_staleness(run).items()},
        peak_B=compute_total_peak_B(run),
    )


def _get_shared_objects(run: RunState) -> dict[str, Any]:
    """Return the objects that a callback may share with the run, by name."""
    tensors_and_modules = [
        *run.setup.model.named_modules(),
        *run.setup.model.named_parameters(),
        *run.setup.model.named_buffers(),
    ]
    return vars(run.task) | {f"model.{name}": part for name, part in tensors_and_modules}

"""Save a run's plan and checkpoints to disk, and resume the run from them."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.files import open_atomic
from manyhands.data.user_files.reader import write_description
from manyhands.errors import BadInput, DamagedFile
from manyhands.strategies.common import buffers as buffer_policy
from manyhands.training.checkpoints import checkpoint, run_state
from manyhands.training.checkpoints.compatibility import TensorSignature, check_same_model, check_same_run, describe_run
from manyhands.training.checkpoints.parts import PartWriter
from manyhands.training.checkpoints.schema import TrainEntries, TrainState, is_from_user_loop
from manyhands.training.checkpoints.whole_model import (
    copy_local_ema_state,
    gather_ema_state_dict,
    gather_state_dict,
    take_local_shard,
)
from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.run import ResumePoint, RunState, get_device, get_replica_group
from manyhands.training.sampling.sampler import Cursor

log = logging.getLogger(__name__)


def save_plan(run: RunState) -> None:
    """Write ``plan.toml`` on rank 0. Call it after validation, so that a rejected resume changes no file."""
    if run.comm.rank != 0 or run.options.out is None or not run.options.described:
        return
    out = Path(run.options.out)
    try:
        with open_atomic(out / "plan.toml") as file:
            file.write(run.options.described)
        write_description(out, run.splits)
    except OSError as e:
        raise BadInput(f"{out} cannot be written ({e.strerror or e}). Choose another folder with out= (--out).") from e


def resume(run: RunState) -> None:
    """Resume from the newest good checkpoint in the run's folder. Collective: rank 0 chooses it, all ranks read it."""
    assert run.options.out is not None
    comm, folder = run.comm, Path(run.options.out) / "checkpoints"
    lazy = run.setup.stored_names is not None
    loaded = run_state.load_on_all_ranks(
        comm, lambda: checkpoint.load_newest(folder, lazy=lazy), own_folder=folder, lazy=lazy
    )
    assert loaded is not None
    if is_from_user_loop(loaded.state):
        raise BadInput(
            f"The checkpoint {loaded.path} belongs to a user's loop, whose optimizer and position in the data "
            "mh.train cannot continue. Continue it with worker.load(), or start a new run from its weights: call "
            f"safetensors.torch.load_model(model, {str(loaded.path / checkpoint.MODEL_FILE)!r}), and train "
            "Task(model=model) in another folder."
        )
    if "origin" not in loaded.state:
        raise BadInput(f"The checkpoint {loaded.path} was written by an older manyhands; this one cannot resume it.")
    own_state, blocks = run.setup.model.state_dict(), run.replica.blocks
    buffers = {b.name: b for b in run.replica.places}
    check_same_model(_get_expected_shapes(loaded.model, run), loaded.model, source=loaded.path)
    saved: TrainState = loaded.state
    cursor = Cursor(*saved["cursor"])
    check_same_run(saved["origin"], _describe_origin(run), cursor, source=loaded.path)
    # Memory that several workers share needs one writer. If the model is split, all ranks write, and the same values.
    writes = comm.rank == 0 or blocks or not any(comm.is_common(p.flat) for p in run.replica.pieces)
    averaged = None if run.setup.average is None else loaded.ema or loaded.model
    for values in (averaged, loaded.model):
        if writes and values is not None:
            with torch.no_grad():
                for key, value in own_state.items():
                    if key not in buffers:
                        value.copy_(take_local_shard(values[key], key, blocks))
        if run.setup.average is not None and values is averaged:
            comm.barrier()
            run.setup.average.take(comm, begun=loaded.ema is not None)
            comm.barrier()
            averaged = None
    for path, module in run.setup.model.named_modules():
        extra = loaded.model.get(f"{path}._extra_state".removeprefix("."))
        if extra is not None:  # `state_dict` gives a copy of it
            module.set_extra_state(extra)
    comm.barrier()
    device = get_device(run.plan, comm)
    for key, buffer in buffers.items():
        if key in loaded.model:
            buffer.put(take_local_shard(loaded.model[key], key, blocks).to(device))
    run.worker.reset_derived_state()
    since = run_state.restore(saved, run.worker, run.plan.strategy, comm, run.schedule, device=device)
    if run.options.handover is not None and saved["workers"] < comm.size:
        run_state.restore_after_join(saved, run.worker, comm, seed=run.task.seed, step=cursor.step)
    run.progress.cursor = cursor
    run.progress.history = list(saved["history"])
    run.timing.trained_s = saved["trained_s"]
    run.sampler.restore_position(saved.get("place"))
    run.progress.cut_short = saved["cut_short"]
    run.progress.skipped = saved.get("skipped", 0)
    if run.replica.loss_scale is not None and "loss_scale" in saved:
        run.replica.loss_scale.load(saved["loss_scale"])
    if run.progress.cut_short and not run.finished:
        run.progress.history.pop()  # the epoch goes on, and so do its sums
        run.progress.cut_short = False
    run.progress.running_loss.begin(*since)
    run.checkpoints.resumed = ResumePoint(cursor.step, str(loaded.path), [reason for _, reason in loaded.skipped])
    comm.barrier()


def save(run: RunState, cursor: Cursor, metrics: MetricsLog) -> str | None:
    """Write a checkpoint with the parameters combined over all workers (`Worker.consensus`). Collective.

    Return the checkpoint's folder on rank 0, which writes it; None on other ranks, or if it was not written.
    """
    if run.options.out is None:
        return None
    strategy, best = run.plan.strategy, run.best_due if run.options.keep_best is not None else None
    run.replica.rest()
    parameters = run.worker.consensus()
    synced_buffers = buffer_policy.synchronize_buffers(
        run.replica.places,
        get_replica_group(run.comm),
        run.plan.buffers,  # type: ignore[arg-type]
    )
    entries = TrainEntries(
        origin=_describe_origin(run),
        cursor=list(cursor),
        place=run.sampler.get_position(cursor),
        history=list(run.progress.history),
        trained_s=run.timing.trained_s,
        cut_short=run.progress.cut_short,
        skipped=run.progress.skipped,
    )
    if run.replica.loss_scale is not None:
        entries["loss_scale"] = run.replica.loss_scale.state()
    device = get_device(run.plan, run.comm)
    names, blocks, since = run.setup.stored_names or {}, run.replica.blocks, run.progress.running_loss.state()
    parts = PartWriter(run.comm) if names else None
    collected = run_state.collect(run.worker, strategy, run.comm, run.schedule, device=device, since=since, parts=parts)
    if parts is None:
        averaged = gather_ema_state_dict(run, synced_buffers)
    else:
        local = copy_local_ema_state(run, synced_buffers)
        averaged = None if local is None else parts.add_state_dict(local, blocks, names)

    def wait_for_all() -> None:
        if parts is not None:
            parts.finish()
        run.comm.barrier()

    with run.replica.use_parameters(parameters, synced_buffers) as model:
        if parts is None:
            values = gather_state_dict(model.state_dict(), blocks, run.setup.shapes, run.comm)
        else:
            values = parts.add_state_dict(model.state_dict(), blocks, names)
        if collected is None or values is None:
            wait_for_all()
            return None
        try:
            if lost := describe_missing_folder(run):  # writing would create it again, with half a run in it
                raise checkpoint.CheckpointNotWritten(lost)
            path = checkpoint.save(
                Path(run.options.out) / "checkpoints",
                cursor.step,
                model=values,
                state={**entries, **collected},
                ema=averaged,
                keep=run.options.keep,
                best=None if best is None else best.step,
                fill=None if parts is None else parts.fill,
            )
            _link_best_checkpoint(run)
        except checkpoint.CheckpointNotWritten as e:
            run.checkpoints.write_error = str(e)
            log.warning("%s", e)
            metrics.event("checkpoint_not_written", step=cursor.step, reason=str(e))
            wait_for_all()
            return None
    run.checkpoints.write_error = ""
    metrics.event("checkpoint", step=cursor.step, path=str(path))
    if run.callbacks:
        run.callbacks.notify("on_checkpoint", step=cursor.step, lr=run.lr, checkpoint=path)
    run.comm.barrier()
    return str(path)


def _link_best_checkpoint(run: RunState) -> None:
    """Make ``best`` in the run's folder a link to the checkpoint of the best evaluation."""
    if run.options.keep_best is None or run.options.out is None or run.best is None:
        return
    out = Path(run.options.out)
    best_folder, new_link = checkpoint.get_checkpoint_path(out / "checkpoints", run.best.step), out / ".best-new"
    if not best_folder.is_dir():  # the run began without keep_best
        return
    try:
        new_link.unlink(missing_ok=True)
        new_link.symlink_to(best_folder.relative_to(out), target_is_directory=True)
        new_link.replace(out / "best")
    except OSError as e:
        log.warning("the link %s to %s cannot be created: %s", out / "best", best_folder, e.strerror or e)


def describe_missing_folder(run: RunState) -> str:
    """Return an error message if the run's folder no longer exists, else an empty string."""
    out = run.options.out
    return "" if out is None or os.path.isdir(out) else f"The run's folder {out} was removed or renamed during the run."


def _get_expected_shapes(stored: Mapping[str, torch.Tensor], run: RunState) -> dict[str, TensorSignature]:
    """Return the shapes of the user's ``state_dict``; buffers that training creates or lengthens may have any shape."""
    any_shape = {b.name for b in run.replica.places if b.use == "state" and b.name not in run.replica.blocks}
    return run.setup.shapes | {name: (x.shape, x.dtype) for name, x in stored.items() if name in any_shape}


def _describe_origin(run: RunState) -> dict[str, Any]:
    return describe_run(run.task, run.replica.optimizer, run.schedule, n=run.sampler.n, data=run.splits.name)


def find_newest_checkpoint(run: RunState) -> str | None:
    """Return the folder of the newest checkpoint."""
    if run.options.out is None:
        return None
    folders = sorted((Path(run.options.out) / "checkpoints").glob("step-*"))
    return str(folders[-1]) if folders else None


def find_newest_finite_checkpoint(run: RunState) -> str | None:
    """Return the folder of the newest undamaged checkpoint whose parameters are all finite."""
    if run.options.out is None:
        return None
    for folder in sorted((Path(run.options.out) / "checkpoints").glob("step-*"), reverse=True):
        with contextlib.suppress(DamagedFile):
            if all(bool(v.isfinite().all()) for v in checkpoint.load(folder, lazy=True).model.values()):
                return str(folder)
    return None

"""Save a run's plan and checkpoints to disk, and resume the run from them."""

import contextlib
import logging
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.files import open_atomic
from manyhands.errors import BadInput, DamagedFile
from manyhands.launch.hosts.events import notify_supervisor
from manyhands.tasks.data.user_files.reader import DESCRIPTION_FILE, write_description
from manyhands.training.checkpoints import checkpoint, copies, run_state
from manyhands.training.checkpoints.compatibility import TensorSignature, check_same_model, check_same_run, describe_run
from manyhands.training.checkpoints.lineage import continue_lineage
from manyhands.training.checkpoints.model_record import check_same_base, copy_model_files
from manyhands.training.checkpoints.parts import PartWriter
from manyhands.training.checkpoints.schema import TrainEntries, TrainState, is_from_user_loop
from manyhands.training.checkpoints.whole_model import (
    copy_local_ema_state,
    gather_ema_state_dict,
    gather_state_dict,
    take_local_shard,
)
from manyhands.training.logging.run_log import EVENTS, METRICS, SUMMARY, MetricsLog
from manyhands.training.run import ResumePoint, RunState, get_device
from manyhands.training.sampling.sampler import Cursor

log = logging.getLogger(__name__)

#: The files that describe a run, and those that a resume continues.
PLAN_FILES, LOG_FILES = ("plan.toml", DESCRIPTION_FILE), (METRICS, EVENTS, SUMMARY)


def save_plan(run: RunState) -> None:
    """Write ``plan.toml`` into each folder. Call it after validation, so that a rejected resume changes no file."""
    folders = run.checkpoints.folders
    run.checkpoints.needs_plan = run.comm.rank in ([0] if folders is None else folders.writers)
    if (reason := _write_missing_plan(run)) and folders is None:
        raise BadInput(f"{run.options.out} cannot be written ({reason}). Choose another folder with out= (--out).")


def _write_missing_plan(run: RunState) -> str:
    """Write ``plan.toml`` if this rank still has to; return the reason if that fails."""
    if not run.checkpoints.needs_plan or run.options.out is None or not run.options.described:
        return ""
    out = Path(run.options.out)
    try:
        with open_atomic(out / "plan.toml") as file:
            file.write(run.options.described)
        write_description(out, run.splits)
        copy_model_files(out, run.setup.record["spec"], run.splits)
    except OSError as e:
        return e.strerror or str(e)
    run.checkpoints.needs_plan = False
    return ""


def resume(run: RunState) -> None:
    """Resume from the newest good checkpoint in the run's folder. Collective: one is chosen, and all ranks read it."""
    assert run.options.out is not None
    comm, folder, fetched = run.comm, Path(run.options.out) / "checkpoints", run.options.fetched
    lazy = run.setup.stored_names is not None
    loaded = (
        run_state.load_on_all_ranks(
            comm, lambda: checkpoint.load_newest(folder, lazy=lazy), own_folder=folder, lazy=lazy
        )
        if fetched is None
        else run_state.load_fetched(Path(fetched.path), lazy=lazy)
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
    own_state, blocks = run.setup.omit_base(run.setup.model.state_dict()), run.replica.blocks
    buffers = {b.name: b for b in run.replica.places}
    absent = [b for key, b in buffers.items() if b.tensor is None and key in run.setup.shapes]
    check_same_model(_get_expected_shapes(loaded.model, run), loaded.model, source=loaded.path)
    saved: TrainState = loaded.state
    check_same_base(saved.get("model"), run.setup.record["base_digest"])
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
    if run.setup.attributes is not None:
        run_state.restore_attributes(saved, run.setup.attributes, comm, device=device)
    for key, buffer in buffers.items():
        if key in loaded.model:
            buffer.put(take_local_shard(loaded.model[key], key, blocks).to(device))
    run.worker.reset_derived_state()
    since = run_state.restore(saved, run.worker, run.plan.strategy, comm, run.schedule, device=device)
    if run.options.handover is not None and saved["workers"] < comm.size:
        run_state.restore_after_join(saved, run.worker, comm, seed=run.task.seed, step=cursor.step)
    # A pipeline has removed the buffers of other stages. A copy here would go stale, and hide theirs in the result.
    for buffer in absent:
        buffer.holder[buffer.key] = None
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
    skipped = [reason for _, reason in loaded.skipped]
    run.checkpoints.resumed = fetched or ResumePoint(cursor.step, str(loaded.path), skipped)
    if comm.rank == 0 and run.options.handover is None:
        log.warning("resuming after step %d", cursor.step)
    run.checkpoints.lineage = continue_lineage(loaded)
    comm.barrier()


def save(run: RunState, metrics: MetricsLog) -> None:
    """Write a checkpoint with the parameters combined over all workers (`Worker.consensus`). Collective."""
    if run.options.out is None:
        return
    cursor = run.progress.cursor
    gather = run.checkpoints.gather
    run.replica.rest()
    parameters = run.worker.consensus()
    synced_buffers = run.synchronize_buffers()
    entries = TrainEntries(
        origin=_describe_origin(run),
        cursor=list(cursor),
        place=run.sampler.get_position(cursor),
        history=list(run.progress.history),
        trained_s=run.timing.trained_s,
        cut_short=run.progress.cut_short,
        skipped=run.progress.skipped,
        lineage=run.checkpoints.lineage,
        model=run.setup.record,
    )
    if run.replica.loss_scale is not None:
        entries["loss_scale"] = run.replica.loss_scale.state()
    omit_base = run.setup.omit_base
    names = omit_base(run.setup.stored_names or {})
    blocks = run.replica.blocks
    parts = PartWriter(run.comm) if names else None
    collected = run_state.collect(
        run.worker,
        run.plan.strategy,
        run.comm,
        run.schedule,
        device=get_device(run.plan, run.comm),
        since=run.progress.running_loss.state(),
        parts=parts,
        gather=gather,
        attributes=run.setup.attributes,
    )
    if parts is None:
        averaged = gather_ema_state_dict(run, synced_buffers)
    else:
        local = copy_local_ema_state(run, synced_buffers)
        averaged = None if local is None else parts.add_state_dict(local, blocks, names)
    with run.replica.use_parameters(parameters, synced_buffers) as model:
        if parts is None:
            values = gather_state_dict(
                omit_base(model.state_dict()), blocks, omit_base(run.setup.shapes), run.comm, gather
            )
        else:
            values = parts.add_state_dict(model.state_dict(), blocks, names)
        contents = None
        if collected is not None and values is not None:
            state = {**entries, **collected}
            contents = checkpoint.encode_contents(
                cursor.step, model=values, state=state, ema=averaged, holes=parts is not None
            )
        try:
            write = _write_on_rank_zero if run.checkpoints.folders is None else _write_on_all_hosts
            path = write(run, contents, parts, metrics)
            run.checkpoints.write_error = ""
        except checkpoint.CheckpointNotWritten as e:
            path, run.checkpoints.write_error = None, str(e)
            log.warning("%s", e)
            metrics.event("checkpoint_not_written", step=cursor.step, reason=str(e))
        if parts is not None:
            parts.finish()
        if contents is None:  # rank 0 may still be reading parameters that the workers share
            run.comm.barrier()
            return
    if path is not None and run.callbacks:
        run.callbacks.notify("on_checkpoint", step=cursor.step, lr=run.lr, checkpoint=path)
    run.comm.barrier()


def _write_on_rank_zero(
    run: RunState, contents: checkpoint.CheckpointContents | None, parts: PartWriter | None, metrics: MetricsLog
) -> Path | None:
    """Write rank 0's ``contents`` into the run's only folder, and return their path there; None on other ranks."""
    if contents is None or run.options.out is None:
        return None
    if lost := describe_missing_folder(run):  # writing would create it again, with half a run in it
        raise checkpoint.CheckpointNotWritten(lost)
    folder = Path(run.options.out) / "checkpoints"
    path = checkpoint.write(folder, contents, fill=None if parts is None else parts.fill)
    checkpoint.prune(folder, contents.step, run.options.keep, _get_best_step(run))
    _link_best_checkpoint(run)
    metrics.event("checkpoint", step=contents.step, path=str(path))
    notify_supervisor("saved", step=contents.step, folder=run.options.out)
    return path


def _write_on_all_hosts(
    run: RunState, contents: checkpoint.CheckpointContents | None, parts: PartWriter | None, metrics: MetricsLog
) -> Path | None:
    """Write rank 0's ``contents`` into each host's folder; return their path if rank 0 has them there. Collective."""
    folders, rank = run.checkpoints.folders, run.comm.rank
    assert folders is not None
    is_lost = rank in folders.writers and not folders.own.is_dir()
    problem = "the folder was removed or renamed during the run" if is_lost else _write_missing_plan(run)
    written = copies.write_on_one_host(folders, contents, parts, problem=problem)
    run.checkpoints.writer = written.writer
    if written.writer is None:
        if rank == 0:
            raise written.make_error(folders)
        return None
    path = checkpoint.get_checkpoint_path(Path(str(folders.paths[written.writer]), "checkpoints"), written.step)
    metrics.event("checkpoint", step=written.step, path=str(path))
    # The logs come first, so that a host with this checkpoint has them up to its step.
    errors = copy_logs(run, skip=written.errors)
    not_copied = copies.copy_to_other_hosts(folders, written, keep=run.options.keep, best=_get_best_step(run))
    errors |= not_copied
    if rank in folders.writers and rank not in errors:
        _link_best_checkpoint(run)
    folders.warn(errors)
    for host, reason in {folders.hosts[failed]: reason for failed, reason in errors.items()}.items():
        metrics.event("checkpoint_not_copied", step=written.step, host=host, reason=reason)
    notify_supervisor("saved", step=written.step, folder=run.options.out, lacking=folders.list_lacking(not_copied))
    return path if rank == written.writer == 0 else None


def copy_logs(run: RunState, *, skip: Collection[int] = ()) -> dict[int, str]:
    """Copy rank 0's `LOG_FILES` to the other hosts, unless its disk is failing; return errors by rank. Collective."""
    if run.checkpoints.folders is None or run.checkpoints.writer != 0:
        return {}
    return copies.copy_files(run.checkpoints.folders, LOG_FILES, source=0, skip=skip)


def _get_best_step(run: RunState) -> int | None:
    """Return the step whose checkpoint is kept because of ``keep_best``, if any."""
    best = None if run.options.keep_best is None else run.best_due
    return None if best is None else best.step


def _link_best_checkpoint(run: RunState) -> None:
    """Make ``best`` in the run's folder a link to the checkpoint of the best evaluation."""
    if run.options.keep_best is not None and run.options.out is not None and run.best is not None:
        checkpoint.link_best(Path(run.options.out), run.best.step)


def describe_missing_folder(run: RunState) -> str:
    """Return an error message if the run's only folder no longer exists, else an empty string."""
    out = run.options.out
    if out is None or run.checkpoints.folders is not None or os.path.isdir(out):
        return ""
    return f"The run's folder {out} was removed or renamed during the run."


def _get_expected_shapes(stored: Mapping[str, torch.Tensor], run: RunState) -> dict[str, TensorSignature]:
    """Return the shapes of the user's ``state_dict``; buffers that training creates or lengthens may have any shape."""
    any_shape = {b.name for b in run.replica.places if b.use == "state" and b.name not in run.replica.blocks}
    return run.setup.omit_base(run.setup.shapes) | {
        name: (x.shape, x.dtype) for name, x in stored.items() if name in any_shape
    }


def _describe_origin(run: RunState) -> dict[str, Any]:
    return describe_run(run.task, run.replica.optimizer, run.schedule, n=run.sampler.n, data=run.splits.name)


def find_newest_checkpoint(run: RunState, *, must_be_finite: bool) -> str | None:
    """Return the folder of the newest checkpoint, or of the newest undamaged one whose parameters are all finite."""
    if run.options.out is None:
        return None
    for folder in sorted((Path(run.options.out) / "checkpoints").glob("step-*"), reverse=True):
        with contextlib.suppress(DamagedFile):
            if not must_be_finite or all(v.isfinite().all() for v in checkpoint.load(folder, lazy=True).model.values()):
                return str(folder)
    return None

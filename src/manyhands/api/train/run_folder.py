"""Check and lock the folder of a run, on one host or on all hosts of a launcher."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from manyhands._internal.host.folder_lock import FolderLock, check_free
from manyhands._internal.own_files import find_files, is_foreign, reject_foreign
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.training.checkpoints.host_folders import HostFolders, join_distinct, observe_folders, reject_together
from manyhands.training.checkpoints.model_record import MODEL_FILES
from manyhands.training.checkpoints.save_and_resume import LOG_FILES
from manyhands.training.json_collectives import decide_on_rank_zero
from manyhands.training.logging.run_log import EVENTS, METRICS, SUMMARY
from manyhands.training.logging.status_files import list_foreign_status
from manyhands.training.logging.trace import check_writable
from manyhands.training.logging.trackers import IDS_FILE

#: The owner of the folder, for messages.
FOLDER_OWNER = "the run's"


def check_folder(out: Path | None, resume: bool) -> None:
    """Reject a folder that is in use or unwritable, or where a run or a user's file would be lost. Changes nothing."""
    if out is not None:
        check_free(out, FOLDER_OWNER)
        _check_content(out, resume)


def _check_content(out: Path, resume: bool) -> None:
    try:
        with contextlib.suppress(FileNotFoundError):
            out.stat()  # raises if the path leads through a file
        exists = out.is_dir()
        saved = sorted(out.glob("checkpoints/step-*")) if exists and os.listdir(out) else []
        foreign = _list_foreign_files(out, resume) if exists else []
    except OSError as e:
        raise _make_unwritable_error(out, e.strerror or e) from e
    if resume and not exists:
        raise BadInput(
            f"There is no folder {out} to resume from. Name the folder of the run to continue, or leave out resume "
            "(--resume) to start a new run."
        )
    if saved and not resume:
        raise BadInput(
            f"{out} already holds a run ({saved[-1].name}). Continue it with resume=True (--resume), or choose another "
            "folder with out= (--out)."
        )
    reject_foreign(foreign, "run")


def _list_foreign_files(out: Path, resume: bool) -> list[Path]:
    """Return the user's files under names that a run writes. It writes its plan first, so without that all are."""
    plan, best = out / "plan.toml", out / "best"
    found = list_foreign_status(out)
    if not resume and (not plan.is_file() or is_foreign(plan, "task", "plan", "machine")):
        found += find_files(out, plan.name, *LOG_FILES, IDS_FILE, f"{MODEL_FILES}/*")
    keys = {METRICS: ["step"], EVENTS: ["time_s", "event"], SUMMARY: ["strategy", "workers"]}
    found += [out / name for name in keys if is_foreign(out / name, *keys[name], may_be_damaged=resume)]
    if not resume and (best.is_file() or (best.is_symlink() and not best.readlink().match("checkpoints/step-*"))):
        found.append(best)
    return found


@contextlib.contextmanager
def lock_run_folder(out: Path | None, resume: bool, trace: str | os.PathLike[str] | None) -> Iterator[None]:
    """Create and lock the run's folder for this context; reject a folder or trace file that cannot be written."""
    check_folder(out, resume)
    if trace is not None:
        check_writable(Path(trace))
    if out is None:
        yield
        return
    try:
        out.mkdir(parents=True, exist_ok=True)
        lock = FolderLock(out, FOLDER_OWNER)
    except OSError as e:
        raise _make_unwritable_error(out, e.strerror or e) from e
    try:
        _check_content(out, resume)  # another run may have come and gone since the first check
        yield
    finally:
        lock.release()


def lock_host_folders(
    comm: Communicator, out: Path | None, resume: bool, locks: contextlib.ExitStack
) -> HostFolders | None:
    """Lock each distinct folder that the ranks were given, until ``locks`` is closed; None if it is only rank 0's.

    Collective. A folder that is in use, or holds a run that is not resumed, is rejected on all ranks. One that cannot
    be written is left out with a warning, if another can.
    """
    folders = locks.enter_context(observe_folders(comm, out))
    if folders.is_shared or not folders.writers:
        decide_on_rank_zero(comm, lambda: locks.enter_context(lock_run_folder(folders.own, resume, None)))
        return None
    rejection = reason = ""
    try:
        if comm.rank in folders.writers:
            locks.enter_context(lock_run_folder(folders.own, resume, None))
    except BadInput as e:
        if isinstance(e.__cause__, OSError):
            reason = e.__cause__.strerror or str(e.__cause__)
        else:
            rejection = str(e)
    rejections = folders.gather_errors(rejection)
    folders.errors.update(folders.gather_errors(reason))
    if not folders.writers:
        rejections |= {
            rank: str(_make_unwritable_error(folders.paths[rank], why)) for rank, why in folders.errors.items()
        }
    if rejections:
        first = min(rejections)
        hosts = join_distinct(folders.hosts[rank] for rank, text in rejections.items() if text == rejections[first])
        with reject_together(comm):
            raise BadInput(f"On {hosts}: {rejections[first]}")
    folders.warn(folders.errors)
    return folders


def _make_unwritable_error(out: object, reason: object) -> BadInput:
    return BadInput(f"{out} cannot be written ({reason}). Choose another folder with out= (--out).")

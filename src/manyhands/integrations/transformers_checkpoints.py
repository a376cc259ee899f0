"""Keep a Trainer's ``checkpoint-N`` folders on every host, where the hosts have no shared disk.

Worker 0 writes the stock Trainer's files, which are copied to the other hosts here. `LoopWorker.save` and
`LoopWorker.load` do the same for the folder `STATE_FOLDER`. All functions are collective.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from manyhands.errors import BadInput
from manyhands.integrations.transformers_evaluation import gather_from_workers
from manyhands.scripts.user_loop.checkpoints import observe_if_launched
from manyhands.scripts.user_loop.worker import LoopWorker
from manyhands.training.checkpoints.copies import copy_files
from manyhands.training.checkpoints.host_folders import HostFolders, join_distinct
from manyhands.training.checkpoints.lineage import check_one_run
from manyhands.training.checkpoints.newest import survey_folders
from manyhands.training.json_collectives import broadcast_value

#: The folder within a checkpoint that `LoopWorker.save` writes.
STATE_FOLDER = "manyhands"
#: The file that a Trainer writes last, and that is copied last: it marks a checkpoint as complete.
_LAST_FILE = "trainer_state.json"


@contextlib.contextmanager
def save_on_hosts(worker: LoopWorker, folder: Path, warned: set[str]) -> Iterator[None]:
    """Prepare a checkpoint's ``folder`` for the block that writes it; then copy it, and rotate as worker 0 did."""
    comm = worker.coordinator.comm
    gather_from_workers(worker, None, "begins a checkpoint")
    with observe_if_launched(comm, folder, warned) as folders:
        if worker.is_main or (folders is not None and comm.rank in folders.writers):
            shutil.rmtree(folder / STATE_FOLDER, ignore_errors=True)  # of an earlier run
            folder.mkdir(parents=True, exist_ok=True)  # every worker looks for it, if it is the best so far
            (folder / _LAST_FILE).unlink(missing_ok=True)
        comm.barrier()
        before = set(folder.parent.glob("checkpoint-*"))
        yield
        gather_from_workers(worker, None, "ends a checkpoint")
        if folders is None or folders.is_shared:
            return
        errors = folders.errors | _copy_stock_files(folders, source=0)
        folders.warn(errors)
        rotated = broadcast_value(comm, [path.name for path in before if not path.exists()])
        has_state = folders.all_gather(any(folder.glob(f"{STATE_FOLDER}/checkpoints/step-*")))
        if comm.rank in folders.writers and comm.rank not in errors and has_state[comm.rank] == any(has_state):
            for name in rotated:
                shutil.rmtree(folder.parent / name, ignore_errors=True)


def fetch_from_hosts(worker: LoopWorker, resumed: bool | str | Path, output_dir: Path) -> bool | str | Path:
    """Give every host the checkpoint that ``resume_from_checkpoint`` names, and the best one; return the former."""
    comm = worker.coordinator.comm
    gather_from_workers(worker, None, "resumes")
    parent = output_dir if isinstance(resumed, bool) else Path(resumed).parent
    numbered = (path for path in parent.glob("checkpoint-*") if re.fullmatch(r"checkpoint-\d+", path.name))
    found = numbered if isinstance(resumed, bool) else [Path(resumed)]
    names = [path.name for path in found if (path / _LAST_FILE).is_file()]
    with observe_if_launched(comm, parent, set()) as folders:
        if folders is None or folders.is_shared:  # a kill may have left the newest one incomplete
            return str(parent / _find_newest(names)) if names and resumed is True else resumed
        names = [name for own in folders.all_gather(names) for name in own]
        if not names:
            raise BadInput(
                f"There is no checkpoint to resume from in {parent if resumed is True else resumed}, on any host "
                f"({join_distinct(folders.hosts)}). Leave out resume_from_checkpoint to start a new run."
            )
        newest = parent / _find_newest(names)
        _fetch_folder(worker, newest)
        best = json.loads((newest / _LAST_FILE).read_bytes()).get("best_global_step")
        if best is not None:
            _fetch_folder(worker, parent / f"checkpoint-{best}")
    return str(newest)


def _find_newest(names: Iterable[str]) -> str:
    return max(names, key=lambda name: (len(name), name))


def _fetch_folder(worker: LoopWorker, folder: Path) -> None:
    """Copy the stock files of a checkpoint from the first host that has them all, if any has."""
    with observe_if_launched(worker.coordinator.comm, folder, set()) as folders:
        assert folders is not None
        surveys = survey_folders(folders.comm, folder / STATE_FOLDER)
        check_one_run([survey.entries for survey in surveys], folders.hosts, folders.paths)
        is_complete = folders.all_gather((folder / _LAST_FILE).is_file())
        if not any(is_complete):
            return
        errors = folders.errors | _copy_stock_files(folders, source=is_complete.index(True))
        for rank in [rank for rank in errors if not is_complete[rank] or rank in folders.writers]:
            raise BadInput(f"{folders.paths[rank]} cannot be written on host {folders.hosts[rank]}: {errors[rank]}.")
        if any(survey.entries or survey.damaged for survey in surveys):
            (folder / STATE_FOLDER).mkdir(exist_ok=True)  # which tells the Trainer to call `LoopWorker.load`


def _copy_stock_files(folders: HostFolders, *, source: int) -> dict[int, str]:
    own = [path.name for path in folders.own.iterdir() if path.is_file()] if folders.comm.rank == source else []
    names = sorted((name for name in own if not name.startswith(".")), key=lambda name: name == _LAST_FILE)
    return copy_files(folders, broadcast_value(folders.comm, names, first=source), source=source)

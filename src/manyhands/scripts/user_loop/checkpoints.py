"""Save and load the state of a user's loop, in the same files as the checkpoints of `mh.train`.

``model.safetensors`` has the model's own names; with several models they begin with ``0.``, ``1.`` … The state is a
`UserLoopState`. Of a checkpoint of `mh.train`, only the weights are loaded.

On as many workers under the same strategy, training continues bit for bit. Otherwise parameters, optimizers, schedulers
and the loaders' positions are kept, and each worker's local state is reset.

Under a launcher, hosts without a shared disk each get a copy of the checkpoint and of the log, and one host that has
them is enough to load.
"""

import contextlib
import dataclasses
import functools
import logging
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch import nn

from manyhands._internal.host import file_system
from manyhands._internal.torch_compat.optimizers import mark_stepped
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, OutOfStep
from manyhands.launch import environment
from manyhands.launch.hosts.events import notify_supervisor
from manyhands.launch.hosts.files.names import iter_alternatives
from manyhands.scripts.user_loop import signals
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.coordination.messages import Event
from manyhands.tasks.data.loaders import random_state
from manyhands.training.checkpoints import checkpoint, copies, migrations, run_state
from manyhands.training.checkpoints.byte_stream import gather_in_chunks
from manyhands.training.checkpoints.checkpoint import MODEL_FILE
from manyhands.training.checkpoints.compatibility import check_same_model, format_optimizer_name
from manyhands.training.checkpoints.host_folders import HostFolders, join_distinct, observe_folders, reject_together
from manyhands.training.checkpoints.lineage import begin_lineage, branch_lineage, continue_lineage, list_entries
from manyhands.training.checkpoints.migrations import update_paths
from manyhands.training.checkpoints.newest import fetch_newest, locate_checkpoints, survey_folders
from manyhands.training.checkpoints.schema import (
    Lineage,
    OptimizerEntries,
    UserLoopEntries,
    UserLoopState,
    UserOptimizerState,
    is_from_user_loop,
)
from manyhands.training.json_collectives import broadcast_value, decide_on_rank_zero, gather
from manyhands.training.logging.run_log import EVENTS, METRICS

log = logging.getLogger(__name__)

#: In ``--out``: what Ctrl-C saves.
INTERRUPTED_FOLDER = "interrupted"
#: With a partitioned model, a worker that has entered another call first has to fail in it.
MAX_MEETINGS = 3


@dataclass
class SaveContext:
    """The objects of one training, and what a worker remembers between its calls of `save` and `load`."""

    coordinator: Coordinator
    others: Sequence[Any]  # schedulers and the like
    device: str
    out: Path | None  # the folder of its log, which is copied with each checkpoint
    lineage: Lineage = field(default_factory=begin_lineage)  # of the training
    by_folder: dict[str, Lineage] = field(default_factory=dict)  # each folder holds a run; rank 0's are stored
    warned: set[str] = field(default_factory=set)  # as in `HostFolders`
    is_from_interruption: bool = False  # the state that was loaded last


def save(
    saves: SaveContext, folder: Path, values: Mapping[str, Any], keep: int | None, *, resumed: bool, is_requested: bool
) -> Path:
    """Write a checkpoint into ``folder``. Collective.

    A restart counts only on a checkpoint that ``is_requested`` by the script.
    """
    coordinator = saves.coordinator
    comm, learners = coordinator.comm, coordinator.learners
    _check_prepared(coordinator, "save")
    coordinator.announce(Event.SAVE)
    gather_state = gather_in_chunks if _is_launched(comm) else gather
    states: list[UserOptimizerState] = []  # on rank 0 only
    with coordinator.local_state():
        for learner in learners:
            learner.end_passes()
            groups = [run_state.get_hyperparameters(group) for group in learner.optimizer.param_groups]
            entries = OptimizerEntries(
                kind=format_optimizer_name(learner.optimizer), options=groups, steps=learner.steps
            )
            collect = functools.partial(run_state.collect, learner.worker, learner.strategy, schedule=None)
            collect = functools.partial(collect, device=saves.device, since=[0, 0], gather=gather_state)
            common = comm.run_on_survivors(collect)
            if common is not None:
                states.append({**entries, **common})
            if "initial_lr" in groups[0] and not any(hasattr(other, "optimizer") for other in saves.others):
                message = "the scheduler is not saved, because worker.prepare() has not got it"
                coordinator.warn_main("scheduler", message)
    model = combine_models(coordinator).state_dict()
    step, contents = learners[0].steps, None
    is_cut_short = signals.interrupted.is_set() and step > 0 and not coordinator.loaders.has_trainer
    is_new = not resumed and os.path.abspath(folder) not in saves.by_folder

    def prepare() -> None:
        nonlocal contents
        checkpoint.check_step_and_keep(step, keep)
        _check_folder(folder, step, resumed=resumed)
        loop = UserLoopEntries(
            optimizers=states[1:],
            loaders=[x.describe_last_update() if is_cut_short else x.state_dict() for x in coordinator.loaders],
            others=[other.state_dict() for other in saves.others],
            values=dict(values),
            draws_alike=coordinator.random.are_identical,
        )
        if (key := os.path.abspath(folder)) not in saves.by_folder:
            saves.by_folder[key] = branch_lineage(saves.lineage, list_entries(folder / "checkpoints")[0][:1])
        lineage = saves.by_folder[key]
        whole: UserLoopState = {**states[0], "loop": loop, "lineage": lineage}
        contents = checkpoint.encode_contents(step, model=model, state=whole, ema=None, holes=False)

    def write() -> str:
        prepare()
        assert contents is not None
        if is_new:
            _keep_other_run(folder, saves.by_folder[os.path.abspath(folder)]["run"])
        path = checkpoint.write(folder / "checkpoints", contents)
        checkpoint.prune(folder / "checkpoints", step, keep, None)
        return str(path)

    def write_on_all_hosts(group: Communicator) -> tuple[Path, list[int]]:
        with observe_if_launched(group, folder, saves.warned) as folders:
            if folders is None or folders.is_shared:
                path = Path(decide_on_rank_zero(group, write))
                _copy_log(group, saves, source=0)
                return path, []
            with reject_together(group):
                _check_host_folders(folders, saves)
            decide_on_rank_zero(group, prepare)
            own = saves.by_folder.get(os.path.abspath(folder))
            run = folders.all_gather(own and own["run"])[0]
            if folders.is_keeper and is_new:
                _keep_other_run(folder, run)
            written = copies.write_on_one_host(folders, contents)
            if written.writer is None:
                raise written.make_error(folders)
            if written.writer == 0:  # otherwise the log may be incomplete
                _copy_log(group, saves, source=0)
            errors = copies.copy_to_other_hosts(folders, written, keep=keep)
            folders.warn(errors)
            return checkpoint.get_checkpoint_path(folder / "checkpoints", written.step), folders.list_lacking(errors)

    path, lacking = comm.run_on_survivors(write_on_all_hosts)
    if is_requested:
        ranks = [rank for rank in range(comm.size) if rank not in comm.lost_ranks]
        notify_supervisor("saved", step=step, folder=str(folder), lacking=[ranks[x] for x in lacking] + comm.lost_ranks)
    return path


def _keep_other_run(folder: Path, run: str) -> None:
    """Move the checkpoints of another run aside, which saving would replace or prune."""
    if any(entry.lineage["run"] != run for entry in list_entries(folder / "checkpoints")[0][:1]):
        keep_earlier(folder / "checkpoints")


def keep_earlier(path: Path) -> None:
    """Move a file or folder of an earlier run into a folder ``earlier`` beside it, where it can still be loaded."""
    if not (os.path.isdir(path) or (os.path.isfile(path) and path.stat().st_size)):
        return
    places = (path.parent / name / path.name for name in iter_alternatives("earlier"))
    place = next(place for place in places if not os.path.lexists(place))
    try:
        place.parent.mkdir(exist_ok=True)
        file_system.retry_while_open(path.rename, place)
    except OSError as e:
        raise BadInput(
            f"{path} is of an earlier run, and cannot be moved to {place} ({e.strerror or e}), so nothing was written "
            "there. Close any program that has it open, move it yourself, or choose another folder."
        ) from e
    log.warning("%s was of an earlier run, and is now %s", path, place)


def _is_launched(comm: Communicator) -> bool:
    """Return whether the ranks may be on several hosts."""
    return comm.size > 1 and environment.detect_launcher() is not None


@contextlib.contextmanager
def observe_if_launched(comm: Communicator, folder: Path | None, warned: set[str]) -> Iterator[HostFolders | None]:
    """Do as `observe_folders` under a launcher; otherwise yield None. ``warned``: as in `HostFolders`."""
    with observe_folders(comm, folder) if _is_launched(comm) else contextlib.nullcontext() as folders:
        yield folders and dataclasses.replace(folders, warned=warned)


def _copy_log(comm: Communicator, saves: SaveContext, *, source: int) -> None:
    """Copy the log that rank ``source`` has to the other hosts that were given a folder for it. Collective."""
    with observe_if_launched(comm, saves.out, saves.warned) as folders:
        if folders is not None and (keeper := folders.keepers[source]) is not None:
            folders.warn(copies.copy_files(folders, (METRICS, EVENTS), source=keeper))


def _check_host_folders(folders: HostFolders, saves: SaveContext) -> None:
    """Before the first save into a folder, reject a foreign run on any host, unless rank 0 has it. Collective."""
    key = os.path.abspath(folders.own)
    if folders.all_gather(key in saves.by_folder)[0]:
        return
    surveys = survey_folders(folders.comm, folders.own if folders.is_keeper else None)
    lineage = branch_lineage(saves.lineage, [entry for found in surveys for entry in found.entries[:1]])
    known = {lineage["run"], *(entry.lineage["run"] for entry in surveys[0].entries)}
    for rank, found in enumerate(surveys):
        if found.entries and found.entries[0].lineage["run"] not in known:
            raise BadInput(
                f"worker.save() into {folders.paths[rank]}, which on host {folders.hosts[rank]} holds another run "
                f"({found.entries[0].name}). Continue that with worker.load(), remove it, or choose another folder."
            )
    saves.by_folder[key] = lineage


def _check_folder(folder: Path, step: int, *, resumed: bool) -> None:
    """Reject a checkpoint folder that holds an `mh.train` run, or another run's later checkpoint, which `load` would
    prefer to the one being saved.
    """
    newest = max(folder.glob("checkpoints/step-*[0-9]"), default=None)
    if newest is None:
        return
    keys = checkpoint.read_state_keys(newest)
    if keys is not None and not is_from_user_loop(keys):
        raise BadInput(
            f"worker.save() into {folder}, which holds a run of mh.train ({newest.name}): saving there would replace "
            "its checkpoints. Choose another folder."
        )
    if not resumed and newest > checkpoint.get_checkpoint_path(folder / "checkpoints", step):
        raise BadInput(
            f"worker.save() at step {step}, but {folder} holds a longer run ({newest.name}). Continue that with "
            "worker.load(), remove it, or choose another folder."
        )


def load(saves: SaveContext, folder: Path, *, missing_ok: bool) -> dict[str, Any]:
    """Continue from the newest good checkpoint in ``folder``; return the values that were saved with it. Collective."""
    coordinator = saves.coordinator
    _check_prepared(coordinator, "load")
    coordinator.announce(Event.LOAD)
    loaded = coordinator.comm.run_on_survivors(lambda group: _load_newest(group, folder, saves, missing_ok=missing_ok))
    values = {}
    step = None  # also for the mere weights of another run
    if loaded is not None and _is_behind_interruption(saves, loaded, folder):
        values, step = dict(loaded.state["loop"]["values"]), coordinator.step
        saves.by_folder[os.path.abspath(folder)] = continue_lineage(loaded)
        coordinator.warn_main(
            f"behind {folder}", f"the script goes on from step {step}, since {folder} has only step {loaded.step}"
        )
    elif loaded is not None:
        values = _restore(saves, loaded)
        saves.is_from_interruption = folder.name.startswith(INTERRUPTED_FOLDER)
        if is_from_user_loop(loaded.state):
            saves.lineage = saves.by_folder[os.path.abspath(folder)] = continue_lineage(loaded)
            step = loaded.step
    notify_supervisor("loaded", step=step, folder=str(folder))
    return values


def _is_behind_interruption(saves: SaveContext, loaded: checkpoint.Checkpoint, folder: Path) -> bool:
    """Return whether a script that loads both its own checkpoint and that of Ctrl-C before training has the newer."""
    coordinator = saves.coordinator
    has_both = bool(saves.by_folder) and saves.is_from_interruption != folder.name.startswith(INTERRUPTED_FOLDER)
    return has_both and not coordinator.passes and is_from_user_loop(loaded.state) and loaded.step < coordinator.step


def _load_newest(
    comm: Communicator, folder: Path, saves: SaveContext, *, missing_ok: bool
) -> checkpoint.Checkpoint | None:
    """Load the newest good checkpoint that any host has in ``folder``, on all ranks. Collective."""
    with observe_if_launched(comm, folder, saves.warned) as folders, contextlib.ExitStack() as spares:
        where = str(folder) if folders is None else f"{folder} on any host ({join_distinct(folders.hosts)})"
        if folders is None or folders.is_shared:
            own_folder = None if folders is None else locate_checkpoints(folder)
            loaded = run_state.load_on_all_ranks(comm, lambda: _read_newest(folder), own_folder=own_folder)
        elif (fetched := fetch_newest(folders, (), spares)) is not None:
            loaded = run_state.load_fetched(fetched.path)
            if is_from_user_loop(loaded.state):
                _copy_log(comm, saves, source=fetched.source)
            comm.barrier()  # another rank may still be reading a spare folder
        else:
            loaded = None
    if loaded is None and not missing_ok:
        raise BadInput(
            f"There is no checkpoint in {where}. Name a folder that worker.save() has written, or pass "
            "missing_ok=True to start anew if there is none."
        )
    return loaded


def _restore(saves: SaveContext, loaded: checkpoint.Checkpoint) -> dict[str, Any]:
    """Put a checkpoint's state into the prepared objects; return the values that were saved with it. Collective."""
    coordinator = saves.coordinator
    comm, learners = coordinator.comm, coordinator.learners
    model = combine_models(coordinator)
    check_same_model(model.state_dict(), loaded.model, source=loaded.path)
    if not is_from_user_loop(loaded.state):
        _load_weights_only(coordinator, loaded)
        return {}
    state: UserLoopState = loaded.state
    loop = state["loop"]
    states = [state, *loop["optimizers"]]
    saved = _describe_contents(
        [update_paths(s["kind"]) for s in states], [s["options"] for s in states], loop["loaders"], loop["others"]
    )
    optimizers = [learner.optimizer for learner in learners]
    now = _describe_contents(
        map(format_optimizer_name, optimizers), [o.param_groups for o in optimizers], coordinator.loaders, saves.others
    )
    if saved != now:
        raise BadInput(
            f"The checkpoint {loaded.path} has {saved}, but this script has prepared {now}. Prepare the same in "
            "the same order before worker.load()."
        )
    with coordinator.local_state():
        model.load_state_dict(loaded.model)
        comm.barrier()
        # Also on another number of workers, worker 0 continues with its random numbers, which shuffle later epochs.
        random_state.restore(state["ranks"][0]["generators"], saves.device, own_process=True)
        are_alike = loop.get("draws_alike", False)
        coordinator.random.adopt(are_alike=are_alike)
        if not are_alike:
            coordinator.random.separate(loaded.step)
        for learner, own in zip(learners, states, strict=True):
            if own["workers"] == comm.size and not migrations.is_same_strategy(own, learner.strategy):
                coordinator.warn_main(
                    "strategy",
                    f"the checkpoint was written with strategy={migrations.list_stored_strategies(own)[-1]}, and the "
                    f"script continues with {learner.strategy}. Pass the former to mh.join() to continue exactly",
                )
            learner.worker.reset_derived_state()
            restore = functools.partial(
                run_state.restore, own, learner.worker, learner.strategy, schedule=None, device=saves.device
            )
            comm.run_on_survivors(restore)
            run_state.set_hyperparameters(learner.optimizer, own["options"])
            learner.steps = own["steps"]
            mark_stepped(learner.optimizer)  # its scheduler may be the next to step
        holders = [*coordinator.loaders, *saves.others]
        for holder, stored in zip(holders, [*loop["loaders"], *loop["others"]], strict=True):
            holder.load_state_dict(_restore_counters(holder.state_dict(), stored))
        comm.step = loaded.step
        coordinator.random.adopt(are_alike=are_alike)
    return dict(loop["values"])


def _load_weights_only(coordinator: Coordinator, loaded: checkpoint.Checkpoint) -> None:
    """Load the weights of a checkpoint of `mh.train`, and log what is left out. Collective."""
    with coordinator.local_state():
        combine_models(coordinator).load_state_dict(loaded.model)
        coordinator.comm.barrier()
        for learner in coordinator.learners:
            learner.worker.reset_derived_state()
    coordinator.warn_main(
        f"weights of {loaded.path}",
        f"the checkpoint {loaded.path} was written by mh.train, so only its weights are loaded. Optimizers, "
        "schedulers, loaders and the step count stay as they are, and worker.load() returns no values",
    )


def _read_newest(folder: Path) -> checkpoint.Checkpoint | None:
    """Load the newest good checkpoint in ``folder``, which may also be one checkpoint."""
    if (folder / checkpoint.MANIFEST_FILE).exists():
        return checkpoint.load(folder.resolve())
    if any(folder.glob("checkpoints/step-*")):
        return checkpoint.load_newest(folder / "checkpoints")
    return None


def combine_models(coordinator: Coordinator) -> nn.Module:
    """Return one module whose state has the names of a checkpoint's weights."""
    return coordinator.models[0] if len(coordinator.models) == 1 else nn.ModuleList(coordinator.models)


def _describe_contents(kinds: Iterable[str], groups: Sequence[Sized], loaders: Sized, others: Sized) -> str:
    optimizers = [f"{kind} (parameter groups: {len(of)})" for kind, of in zip(kinds, groups, strict=True)]
    return f"{', '.join(optimizers)}, loaders: {len(loaders)}, schedulers and other objects: {len(others)}"


def _restore_counters(current: Any, saved: Any) -> Any:
    """Convert dicts in a loaded state back to `Counter` wherever the current state has one, as `MultiStepLR` needs."""
    if isinstance(current, Counter):
        return Counter(saved)
    if isinstance(current, Mapping) and isinstance(saved, Mapping):
        return {key: _restore_counters(current.get(key), value) for key, value in saved.items()}
    if isinstance(current, list) and isinstance(saved, list) and len(current) == len(saved):
        return list(map(_restore_counters, current, saved))
    return saved


def _check_prepared(coordinator: Coordinator, method: str) -> None:
    if not coordinator.learners:
        raise BadInput(f"worker.{method}() before worker.prepare(): prepare the model and its optimizer first.")


# -- interruption ------------------------------------------------------------------------------------------------------
# Saves the prepared objects of a script that Ctrl-C ends, and says how to use them.
#
# The checkpoint gets a folder of its own: in the script's, it would hide the values that the script saves with each.


def save_interrupted(saves: SaveContext, saved_step: int, save: Callable[[Path], Path]) -> bool:
    """Save below ``saves.out`` unless the present step is saved; return whether it is saved now. Collective."""
    coordinator = saves.coordinator
    if saves.out is None or not coordinator.learners or coordinator.alone:
        return False
    try:
        _meet(coordinator)
        name = _choose_name(saves.out, saves) if coordinator.step != saved_step else None
        if (name := broadcast_value(coordinator.comm, name)) is None:
            return True
        path = save(folder := saves.out / name)
    except Exception as e:
        coordinator.warn_main("interrupted", f"the interrupted training could not be saved: {e}")
        return False
    coordinator.warn_main(
        "interrupted",
        f"step {coordinator.step} is saved. To continue, add `worker.load({str(folder)!r})` after worker.prepare(), "
        f"and loop from worker.epoch. The weights are in {path / MODEL_FILE}",
    )
    return True


def _meet(coordinator: Coordinator) -> None:
    """Wait for the other workers, whom Ctrl-C may reach a call later."""
    for left in reversed(range(MAX_MEETINGS)):
        try:
            coordinator.announce(Event.INTERRUPTED)
        except OutOfStep:
            if not left:
                raise
        else:
            return


def _choose_name(out: Path, saves: SaveContext) -> str:
    """Return the folder from which this training has continued, or else the first that is free."""
    names = iter_alternatives(INTERRUPTED_FOLDER)
    return next(name for name in names if os.path.abspath(out / name) in saves.by_folder or not (out / name).exists())

"""Saves the prepared objects of a script that Ctrl-C ends, and says how to use them.

The checkpoint gets a folder of its own: in the script's, it would hide the values that the script saves with each.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from manyhands.errors import OutOfStep
from manyhands.launch.hosts.files.names import iter_alternatives
from manyhands.scripts.user_loop.checkpoints import INTERRUPTED_FOLDER, SaveContext
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.coordination.messages import Event
from manyhands.training.checkpoints.checkpoint import MODEL_FILE
from manyhands.training.json_collectives import broadcast_value

#: With a partitioned model, a worker that has entered another call first has to fail in it.
MAX_MEETINGS = 3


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

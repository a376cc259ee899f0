"""Read a file as a resumed run expects it."""

import dataclasses
from pathlib import Path

from manyhands.tasks.data.user_files.options import VERSION
from manyhands.tasks.data.user_files.reader import read_description
from manyhands.tasks.data.user_files.spec import complete_file_spec, parse_file_spec
from manyhands.training.task import Task


def restore_file_version(task: Task, run: Path) -> Task:
    """Return the task with the version of the rules by which a run or study has read its file."""
    description = read_description(run) if parse_file_spec(task.data) is not None else None
    if description is None or (version := description.get("version", 1)) == VERSION:
        return task
    return dataclasses.replace(task, data=complete_file_spec(task.data, version=version))

"""Reports where this system cannot keep a dry run from changing existing files, and sets up a worker's process."""

import contextlib
import os
import re
import sys
import tempfile

from manyhands._internal.host import process_control
from manyhands.errors import BadInput
from manyhands.scripts.workspace import landlock, seccomp
from manyhands.scripts.workspace.discarding import plan_workspace

#: Must stay writable: a DataLoader's processes pass their batches through it.
SHARED_MEMORY = "/dev/shm"
#: A name with an extension. Semaphores and segments of shared memory have none, or end with a number.
_DOCUMENT_NAME = re.compile(r"(?!sem\.|\.).*\.[a-zA-Z][a-zA-Z0-9]*")


def find_protection_gap() -> str | None:
    """Return what a script could still do to existing files on this system, or None."""
    risk = "compiled code and programs that the script starts could"
    is_complete = landlock.get_version() >= landlock.COMPLETE_VERSION
    if not (is_complete and seccomp.is_available()) and not _has_overlay():
        if is_complete:
            return f"this system lacks seccomp filters, so {risk} change the permissions of files"
        return f"this system lacks Landlock {landlock.COMPLETE_VERSION} (Linux 6.2), so {risk} change or delete files"
    if paths := _list_files_in_shared_memory():
        return f"DataLoaders need {SHARED_MEMORY} to be writable, so {risk} change or delete {paths[0]}"
    return None


def _has_overlay() -> bool:
    with tempfile.TemporaryDirectory() as folder:
        return plan_workspace([], os.path.realpath(folder)).level == "overlay"


def require_protection(command: str) -> None:
    """Raise `BadInput` unless existing files are safe from the script."""
    if (gap := find_protection_gap()) is not None:
        raise BadInput(
            f"manyhands {command} runs the script and discards what its Python code writes, but {gap}. If the script "
            "does nothing of that kind, or you have a backup, add --unprotected before the script's name."
        )


def _list_files_in_shared_memory() -> list[str]:
    paths = []
    with contextlib.suppress(OSError), os.scandir(SHARED_MEMORY) as entries:
        for entry in entries:
            with contextlib.suppress(OSError):  # segments come and go
                is_data = os.listdir(entry) if entry.is_dir() else _DOCUMENT_NAME.fullmatch(entry.name)
                if is_data and os.access(entry, os.W_OK):
                    paths.append(entry.path)
    return sorted(paths)


def detach_worker(output: str) -> None:
    """Send a worker's output to a file, and let its children be killed with it."""
    process_control.lead_process_group()
    with open(output, "a") as file, open(os.devnull) as nothing:
        for source, target in ((nothing, 0), (file, 1), (file, 2)):
            os.dup2(source.fileno(), target)
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    os.chdir(os.environ["PWD"])  # that of its workspace, since joining the group has taken it to the launcher's

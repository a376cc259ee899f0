"""Keeps a dry run from changing or deleting any existing file, and reports where this system cannot guarantee that.

`ScratchFiles` lets the script write as usual, but only covers Python. The guarantee comes from the kernel.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import re
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from manyhands.communication.rendezvous_folder import PREFIX
from manyhands.errors import BadInput
from manyhands.user_loop.dry_run import landlock, seccomp
from manyhands.user_loop.dry_run.scratch_files import ScratchFiles

#: Must stay writable for compiled code: a DataLoader's processes pass their batches through it.
SHARED_MEMORY = "/dev/shm"
#: Variables that name the caches of compilers, which run as other programs.
_COMPILER_CACHES = "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR", "NUMBA_CACHE_DIR"
#: A name with an extension. Semaphores and segments of shared memory have none, or end with a number.
_DOCUMENT_NAME = re.compile(r"(?!sem\.|\.).*\.[a-zA-Z][a-zA-Z0-9]*")


def find_protection_gap() -> str | None:
    """Return what a script could still do to existing files on this system, or None."""
    risk = "compiled code and programs that the script starts could"
    if landlock.get_version() < landlock.COMPLETE_VERSION:
        return f"this system lacks Landlock {landlock.COMPLETE_VERSION} (Linux 6.2), so {risk} change or delete files"
    if not seccomp.is_available():
        return f"this system lacks seccomp filters, so {risk} change the permissions of files"
    if paths := _list_files_in_shared_memory():
        return f"DataLoaders need {SHARED_MEMORY} to be writable, so {risk} change or delete {paths[0]}"
    return None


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


def list_rendezvous_folders() -> list[str]:
    """Return the folders in which this process's workers rendezvous; gloo and nccl write a file there."""
    return [str(path) for path in Path(tempfile.gettempdir()).glob(f"{PREFIX}{os.getpid()}-*")]


def protect_files(*, scratch: str, files: str, temporary: str, team_folders: Sequence[str]) -> bool:
    """Confine this process's writes to ``scratch``, permanently; return whether the kernel enforces that.

    The script's versions of files go to ``files`` and its temporary files to ``temporary``, both below ``scratch``.
    """
    tempfile.tempdir = os.environ["TMPDIR"] = temporary
    vars(multiprocessing.current_process())["_config"].pop("tempdir", None)  # the launcher's
    os.environ.update({name: os.path.join(scratch, name.lower()) for name in _COMPILER_CACHES})
    os.environ["WANDB_MODE"] = "disabled"
    os.environ["HF_HUB_DISABLE_XET"] = "1"  # downloads by Python can be redirected, those by compiled code cannot
    sys.dont_write_bytecode = True
    devices = "/dev", "/proc"
    is_enforced = landlock.restrict_writes([scratch, SHARED_MEMORY, *team_folders], devices)
    is_enforced = is_enforced and seccomp.ignore_metadata_changes()
    ScratchFiles(files, exempt=[scratch, *devices], not_exempt=[SHARED_MEMORY]).install()
    return is_enforced

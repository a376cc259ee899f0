"""Keeps a dry run from changing or deleting any existing file, and reports where this system cannot guarantee that.

`ScratchFiles` lets the script write as usual, but only covers Python. The guarantee comes from the kernel.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import tempfile
from pathlib import Path

from manyhands._internal.host import system
from manyhands.autostart.record import update_record
from manyhands.communication.rendezvous_folder import PREFIX
from manyhands.errors import BadInput
from manyhands.user_loop.dry_run import landlock, seccomp
from manyhands.user_loop.dry_run.scratch_files import ScratchFiles

#: Must stay writable for compiled code: a DataLoader's processes pass their batches through it.
SHARED_MEMORY = "/dev/shm"
_DEVICES = "/dev", "/proc"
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


def protect_files(
    rank: int, *, scratch: str, folder: str, first_rank: int, shares_files: bool, launcher: int, unprotected: bool
) -> None:
    """Confine the writes of a worker and its children to ``scratch``. Raises `BadInput` if the kernel will not.

    Its output, its temporary files and its versions of other files go to ``folder``, which lies there.
    """
    system.lead_process_group()  # so that its children are killed with it
    with open(os.path.join(folder, f"output-{first_rank + rank}"), "a") as file, open(os.devnull) as nothing:
        for source, target in ((nothing, 0), (file, 1), (file, 2)):
            os.dup2(source.fileno(), target)
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    rendezvous = map(str, list(Path(tempfile.gettempdir()).glob(f"{PREFIX}{launcher}-*")))  # gloo writes a file there
    tempfile.tempdir = os.environ["TMPDIR"] = folder
    os.environ.update({name: os.path.join(scratch, name.lower()) for name in _COMPILER_CACHES})
    os.environ["WANDB_MODE"] = "disabled"
    os.environ["HF_HUB_DISABLE_XET"] = "1"  # downloads by Python can be redirected, those by compiled code cannot
    is_enforced = landlock.restrict_writes([scratch, SHARED_MEMORY, *rendezvous], _DEVICES)
    if not (is_enforced and seccomp.ignore_metadata_changes()) and not unprotected:
        raise BadInput(
            "The kernel did not accept the rules that protect existing files, so the script was not started. To run "
            "it without them, add --unprotected before its name."
        )
    places = {"scratch": scratch, "files": os.path.join(folder, f"files-{0 if shares_files else rank}")}
    update_record(scratch=json.dumps(places))
    redirect_files(**places)


def redirect_files(*, scratch: str, files: str) -> None:
    """Keep this Python's versions of the files outside ``scratch`` in ``files``. Each new Python has to call this."""
    sys.dont_write_bytecode = True
    ScratchFiles(files, exempt=[scratch, *_DEVICES], not_exempt=[SHARED_MEMORY]).install()

"""Fingerprints of what a trial has read, and whether that has changed since.

An input is a file, ``FOLDER/*.SUFFIX`` for files that are too many to list, or ``$NAME`` for a variable.
"""

import contextlib
import functools
import hashlib
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from manyhands._internal.host_paths import OUTSIDE_FOLDER
from manyhands.scripts.sweep.folder import TrialRecord
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.workspace.paths import iter_entries
from manyhands.scripts.workspace.snapshot import MAX_FILE_B, ProjectSnapshot
from manyhands.scripts.workspace.written import read_stamp

#: The variables that differ between logins, jobs or trials, and secrets, of which no checksum is stored.
_IGNORED = re.compile(
    r"(MANYHANDS|SLURM|SSH|XDG|MASTER|LC)_.*|(PYTHON|TMUX|CUDA_VISIBLE).*|(LD_LIBRARY_)?PATH|(OLD)?PWD|HOME|TMPDIR|_"
    r"|HOSTNAME|TERM|DISPLAY|SHLVL|COLUMNS|LINES|.*_NUM_THREADS|(.*_)?(TOKEN|SECRET|PASSWORD|(API|ACCESS|SECRET)_KEY)"
)
#: As a shell, OmegaConf or Python reads a variable. Code may also pass its name to a function.
_READ_VARIABLE = re.compile(rb"""(?:\$\{?(?:(?:oc\.)?env:)?|(?:environ(?:\.\w+)?|getenv)[\[(]\s*["'])([A-Za-z]\w*)""")
_QUOTED_NAME = re.compile(rb"""["']([A-Z][A-Z0-9_]+)["'{]""")


def hash_bytes(content: bytes) -> str:
    """Return a short checksum."""
    return hashlib.sha256(content).hexdigest()[:12]


def take_fingerprint(path: str, *, by_time: bool | None = None) -> str | None:
    """Return the checksum of a small file, or else ``SIZES@MILLISECONDS`` of the last change; None if it is missing."""
    folder, name = os.path.split(path)
    matches = (x.path for x in iter_entries(folder) if os.path.splitext(x)[1] == name[1:] and x.is_file())
    paths = matches if name[:1] == "*" else [path] * os.path.isfile(path)
    stamps = [(os.path.basename(x), stamp[0], stamp[1] // 10**6) for x in paths if (stamp := read_stamp(x))]
    if not stamps:
        return None
    if (name[:1] == "*" or stamps[0][1] > MAX_FILE_B) if by_time is None else by_time:
        return f"{hash_bytes(ascii(sorted(stamps)).encode())}@{max(time_ms for _, _, time_ms in stamps)}"
    with contextlib.suppress(OSError):
        return hash_bytes(Path(path).read_bytes())
    return None


def hash_environment(variables: Mapping[str, str], salt: str) -> dict[str, str]:
    """Return the checksums of the variables on which a trial's numbers may depend."""
    return {
        name: hash_bytes(os.fsencode(salt + x))[:8] for name, x in variables.items() if not _IGNORED.fullmatch(name)
    }


def hash_variables(sources: Iterable[tuple[str, bytes]], sweep: ScriptSweep) -> dict[str, str]:
    """Return the fingerprints of the variables that some files name, by their paths and contents."""
    found: set[bytes] = set()
    for path, text in sources:
        found.update(_READ_VARIABLE.findall(text), _QUOTED_NAME.findall(text) if path.endswith(".py") else ())
    return {f"${x}": _hash_variable(x, sweep) for x in sorted(map(bytes.decode, found)) if not _IGNORED.fullmatch(x)}


def _hash_variable(name: str, sweep: ScriptSweep) -> str:
    """Return nothing for a variable that is not set. A name that ends with an underscore is a prefix."""
    names = sorted(x for x in sweep.environment if x.startswith(name)) if name.endswith("_") else [name]
    return "-".join(sweep.environment.get(x, "") for x in names)


class CodeVersion:
    """The user's files as they are now, and the variables of the last command that has run the sweep.

    With a ``snapshot``, they are the files that a trial on this machine would get.
    """

    def __init__(self, sweep: ScriptSweep, snapshot: ProjectSnapshot | None = None) -> None:
        self._sweep = sweep
        self._snapshot = snapshot
        self._take_fingerprint = functools.cache(take_fingerprint)

    def find_change(self, record: TrialRecord) -> str | None:
        """Return an input that has changed since a trial ran, which is empty if it is unknown; None if none has."""
        if (path := self.find_changed_input(record.inputs, is_remote=record.is_remote)) is not None:
            return path
        return "" if record.checksum != self._sweep.hash_trial(record.settings) else None

    def find_changed_input(self, inputs: Mapping[str, str], *, is_remote: bool) -> str | None:
        """Return the first of some inputs whose fingerprint differs now."""
        for name, earlier in inputs.items():
            present = _hash_variable(name[1:], self._sweep) if name[0] == "$" else self._hash_file(name, "@" in earlier)
            if present != earlier and (present is not None or not is_remote):  # a host may have its own files
                return name
        return None

    def _hash_file(self, name: str, by_time: bool) -> str | None:
        if self._snapshot is None:
            return self._take_fingerprint(os.path.join(*self._sweep.origins[:1], name), by_time=by_time)
        path = os.path.abspath(OUTSIDE_FOLDER * (self._sweep.is_remote and os.path.isabs(name)) + name)
        frozen = None if by_time else self._snapshot.files.get(path)
        return hash_bytes(frozen.content) if frozen else self._take_fingerprint(path, by_time=by_time)

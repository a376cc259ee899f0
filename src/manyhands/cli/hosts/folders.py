"""List what hosts get of a folder: all that a script can read in it, with a copy in the place of each link."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from manyhands.launch.hosts.files.names import is_private

#: Folders that all link to each other have a factorial number of paths.
MAX_PATHS_PER_FOLDER = 100
_TOOL_ENTRY = re.compile(r"\.(?:git|hg|svn|idea|vscode|[nt]ox|ipynb_checkpoints|(?:mypy|pytest|ruff)_cache|DS_Store)")
_PERSONAL_ENTRY = re.compile(
    r"\.(?:env(?:rc|\..*)?|.*(?:secret|credential|token|_history).*|netrc|npmrc|pgpass|pypirc"
    r"|aws|azure|cache|config|docker|gnupg|kaggle|kube|ssh)"
)


def walk_folder(top: Path, outputs: Sequence[Path], report: Callable[[Path, str], None]) -> Iterator[Path]:
    """Yield the files and the empty folders of ``top``, and ``report`` each entry that is left out with the reason.

    The folders of development tools, virtual environments and the command's ``outputs`` are left out without that.
    """
    written, home = set(map(os.path.realpath, outputs)), os.path.realpath(Path.home())
    visits: Counter[str] = Counter()

    def walk(folder: Path, parents: tuple[str, ...]) -> Iterator[Path]:
        real = os.path.realpath(folder)
        visits[real] += 1
        if any(Path(parent).is_relative_to(real) for parent in parents):
            return report(folder, "a link to a folder that holds it")
        if visits[real] > MAX_PATHS_PER_FOLDER and folder.is_symlink():
            return report(folder, f"more than {MAX_PATHS_PER_FOLDER} paths lead to that folder")
        try:
            with os.scandir(folder) as entries:
                is_plain = {entry.name: entry.is_file(follow_symlinks=False) for entry in entries}
            names = sorted(name for name in is_plain if not (is_private(name) or _TOOL_ENTRY.fullmatch(name)))
        except OSError as e:
            return report(folder, str(e.strerror))
        if real in written or (parents and "pyvenv.cfg" in names):
            return None
        if not names and real != os.getcwd():
            yield folder
        for name in names:
            path = folder / name
            if _PERSONAL_ENTRY.fullmatch(name) or (real == home and name.startswith(".")):
                report(path, "it may hold credentials; to send it, name it with --send")
            elif is_plain[name] or os.path.isfile(path):
                yield path
            elif os.path.isdir(path):
                yield from walk(path, (*parents, real))
            else:
                report(path, "a broken link, or not a regular file")
        return None

    return walk(top, ())

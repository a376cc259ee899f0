"""Lets restarted ranks in the user's own folder run the code that the command began with, though it was edited."""

import contextlib
import json
import os
import tempfile
from collections.abc import Iterator, Mapping
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any

#: As JSON, the path of each edited module's earlier text.
ORIGINALS_VARIABLE = "MANYHANDS_ORIGINALS"


@contextlib.contextmanager
def store_originals(code: Mapping[str, bytes]) -> Iterator[dict[str, str]]:
    """Write the texts of modules to a temporary folder, and yield the variables for `import_originals`."""
    with tempfile.TemporaryDirectory(prefix="mh-code-") as folder:
        copies = {path: Path(folder, str(number)) for number, path in enumerate(code)}
        for path, copy in copies.items():
            copy.write_bytes(code[path])
        yield {ORIGINALS_VARIABLE: json.dumps({os.path.realpath(path): str(copy) for path, copy in copies.items()})}


def find_original(path: str) -> str | None:
    """Return the file with the stored text of a module, if it was edited."""
    copies: dict[str, str] = json.loads(os.environ.get(ORIGINALS_VARIABLE, "{}"))
    return copies.get(os.path.realpath(path))


def import_originals() -> None:
    """Make this process load the stored texts instead of the edited ones."""
    if not (copies := json.loads(os.environ.get(ORIGINALS_VARIABLE, "{}"))):
        return
    loader: Any = SourceFileLoader
    get_data, get_stats = loader.get_data, loader.path_stats

    def get_stats_of_unedited(self: SourceFileLoader, path: str) -> Any:
        if os.path.realpath(path) in copies:
            raise OSError  # Python then neither reads nor writes compiled code
        return get_stats(self, path)

    loader.get_data = lambda self, path: get_data(self, copies.get(os.path.realpath(path), path))
    loader.path_stats = get_stats_of_unedited

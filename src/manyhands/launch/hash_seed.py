"""Give all workers one seed for Python's string hashes, which decide the order of a set.

Each interpreter otherwise draws its own, so a label map such as ``enumerate(set(names))`` would differ between ranks.
The seed is a constant, since the map must also survive a restart or a resume, under any launcher.
"""

import contextlib
import os
import sys
from collections.abc import Iterator, Mapping

from manyhands._internal.host import process_control

HASH_SEED_VARIABLE = "PYTHONHASHSEED"
DEFAULT_HASH_SEED = "0"


def add_hash_seed(variables: Mapping[str, str]) -> dict[str, str]:
    """Return ``variables`` with a numeric hash seed: their own, else this process's, else the default."""
    seed = variables.get(HASH_SEED_VARIABLE, os.environ.get(HASH_SEED_VARIABLE, ""))
    return {**variables, HASH_SEED_VARIABLE: seed if seed.isdecimal() else DEFAULT_HASH_SEED}


@contextlib.contextmanager
def export_hash_seed() -> Iterator[None]:
    """Pass the seed to the interpreters that the block starts."""
    before = os.environ.get(HASH_SEED_VARIABLE)
    os.environ.update(add_hash_seed({}))
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(HASH_SEED_VARIABLE, None)
        else:
            os.environ[HASH_SEED_VARIABLE] = before


def restart_with_hash_seed() -> None:
    """Replace the ``manyhands`` command by one with the seed, which an interpreter reads only when it starts.

    Another program that calls the command line is left alone, because it would repeat what it has done so far.
    """
    program, *arguments = sys.orig_argv[-len(sys.argv) :] or [""]
    is_command = os.path.basename(program).removesuffix(".exe") == "manyhands" and arguments == sys.argv[1:]
    if is_command and (variables := add_hash_seed(os.environ)) != dict(os.environ):
        sys.exit(process_control.replace_process([sys.executable, *sys.orig_argv[1:]], variables))

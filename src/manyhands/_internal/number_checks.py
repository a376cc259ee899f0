"""Validation of numbers from the user, and upper limits on sizes. Booleans and infinity are rejected."""

import contextlib
import math
import sys
from typing import Any, TypeGuard

from manyhands._internal.host import pages
from manyhands.errors import BadInput

#: A file that is parsed: a config, study, cluster or schedule. A full calibration is the largest, at under 1 MB.
MAX_FILE_B = 8 * 10**6
#: A description such as ``perceptron(hidden=50)``; room for a loss with several thousand class weights.
MAX_TEXT_LENGTH = 100_000
#: Levels of brackets, tables or dotted names, in a description or a file; axes of a mesh.
MAX_DEPTH = 64
#: Digits of an integer in a description; NumPy takes seeds of 128 bits and more.
MAX_DIGITS = 100
#: Any other integer: torch and TOML hold them in signed 64-bit words.
MAX_INTEGER = 2**63 - 1
#: Samples of a global batch.
MAX_BATCH_SIZE = 2**40
#: Workers of any plan; a simulation of sizes keeps up to 1 kB for each.
MAX_WORKERS = 2**21
#: Workers that are handled one by one: the rows of an outline or a trace, the ranks of an exact simulation.
MAX_WORKERS_ONE_BY_ONE = 2**16
#: Workers that run in one process with real tensors: threads, or a simulation with values.
MAX_WORKERS_IN_PROCESS = 4096
#: Threads or fetchers of one worker.
MAX_THREADS = 1024
#: Parameter servers, unless there are as many workers.
MAX_SERVERS = 1024
MAX_MICRO_BATCHES = 2**16
#: Forward passes in a pipeline's schedule: stages × micro-batches.
MAX_PIPELINE_PASSES = 100_000
#: Cells of a study, and runs of one cell.
MAX_CELLS = 10_000
MAX_REPEATS = 1000
#: Plans of a search.
MAX_PLANS = 100_000
#: Parameter tensors of a model; a transformer has about a dozen in each layer.
MAX_PARAMETER_TENSORS = 50_000
#: The fraction of memory that a model's parameters, or a generated data set, may take. Gradients take as much again.
MAX_MEMORY_FRACTION = 0.5
#: The label that torch's losses ignore by default; it is not a class.
IGNORED_LABEL = -100


# -- limits ------------------------------------------------------------------------------------------------------------
# Upper limits on the sizes that a user may request. They far exceed real use, and turn a typo into an error, not a
# hang.
#
# The docstring of `BadInput` lists them for users.


def read_process_memory_B() -> int:
    """Return the machine's memory, or this process's lower limit (``ulimit -v``, ``-d``); huge if unknown."""
    sizes_B = [MAX_INTEGER]
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sizes_B.append(pages.read_physical_memory_B())
    with contextlib.suppress(ImportError):
        import resource

        sizes_B += [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    return min(size_B for size_B in sizes_B if size_B > 0)


# -- number checks -----------------------------------------------------------------------------------------------------


def is_int_at_least(value: object, at_least: int) -> bool:
    """Return whether ``value`` is an integer of at least ``at_least``; True and False are not numbers here."""
    return isinstance(value, int) and not isinstance(value, bool) and value >= at_least


def is_positive(value: object) -> TypeGuard[float]:
    """Return whether ``value`` is a finite number above 0."""
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 < value <= sys.float_info.max


def check_integer(what: str, value: Any, *, at_least: int = 1, at_most: int | None = MAX_INTEGER) -> int:
    """Return ``value`` if it is an integer within the bounds; else raise `BadInput` naming the option ``what``."""
    if not is_int_at_least(value, at_least):
        raise BadInput(f"{what}={value!r}: it must be an integer of at least {at_least}.")
    if at_most is not None and value > at_most:
        raise BadInput(f"{what}={format_integer(value)}: the limit is {at_most:,}.")
    return int(value)


def format_integer(value: int) -> str:
    """Format an integer of any size; Python rejects printing more than 4,300 digits."""
    return str(value) if value < 10**30 else f"about 10**{round(math.log10(value))}"


def check_memory(what: str, size_B: int, cure: str, *, memory_B: int | None = None) -> None:
    """Raise `BadInput` if a size exceeds the allowed fraction of this process's memory (or ``memory_B``, if less)."""
    memory_B = min(read_process_memory_B(), memory_B or MAX_INTEGER)
    if size_B > MAX_MEMORY_FRACTION * memory_B:
        raise BadInput(
            f"{what} do not fit into memory: they take {min(size_B, 10**300) / 1e9:.3g} GB or more, and the limit "
            f"is {MAX_MEMORY_FRACTION:.0%} of the {memory_B / 1e9:.3g} GB available here. {cure}"
        )

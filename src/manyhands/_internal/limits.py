"""Upper limits on the sizes that a user may request. They far exceed real use, and turn a typo into an error, not a
hang.

The docstring of `BadInput` lists them for users.
"""

from __future__ import annotations

import contextlib

from manyhands._internal.host import system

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


def read_process_memory_B() -> int:
    """Return the machine's memory, or this process's lower limit (``ulimit -v``, ``-d``); huge if unknown."""
    sizes_B = [MAX_INTEGER]
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sizes_B.append(system.read_physical_memory_B())
    with contextlib.suppress(ImportError):
        import resource

        sizes_B += [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    return min(size_B for size_B in sizes_B if size_B > 0)

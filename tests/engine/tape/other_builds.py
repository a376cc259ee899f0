"""A plugin for pytest that runs the kernels of all programs in another process, by ``driver.cpp``.

    pytest -p tests.engine.tape.other_builds --driver=DRIVER FILES

The tests and their assertions stay as they are. Rules still ask the host's library for sizes that depend on the width
of a vector, so the driver must have the same.
"""

import ctypes
import functools
import itertools
import shlex
import struct
import subprocess

import pytest

from manyhands.engine.kernels.bindings import library
from manyhands.engine.tape.compile.encoding import HEAD_WORDS
from manyhands.engine.tape.compile.executable import Executable
from manyhands.engine.tape.ir.instructions import View

RUN_TIMEOUT_S = 200


def pytest_addoption(parser):
    parser.addoption("--driver", required=True, help="the command that runs the driver")


def pytest_configure(config):
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    if library.load() is None:
        raise pytest.UsageError(library.explain_missing())
    command = shlex.split(config.option.driver)
    encode = Executable._add_kernels

    def add_kernels(executable, code):
        first_word = len(executable._kernels._encoded) // 8
        encode(executable, code)
        return functools.partial(run_in_driver, command, code, first_word)

    patch.setattr(Executable, "_add_kernels", add_kernels)


def pack(*integers):
    return struct.pack(f"{len(integers)}q", *integers)


def locate(executable, buffer):
    """The address and the size of a buffer."""
    storage, start_B = executable._locate(buffer)
    return storage.data_ptr() + start_B, executable.evaluate(buffer.size_B)


def run_in_driver(command, code, first_word, executable):
    state = executable.generator_state
    generator = (state.data_ptr(), state.nbytes)
    numbers = {generator: 0}
    # Buffers of the arena overlap, and the later one has to win.
    written = {generator: None}
    words, pointers, functions = [], [], []
    for kernel in code:
        start = len(words)
        words += executable._kernels.words[first_word + start :][: HEAD_WORDS + len(kernel.arguments)].tolist()
        name = f"mh_op_{kernel.name}".encode()
        functions.append(pack(start, len(name)) + name)
        for word, view in enumerate(kernel.arguments, start + HEAD_WORDS):
            if isinstance(view, View):
                block = locate(executable, view.buffer)
                words[word] -= block[0]
                pointers.append(pack(word, numbers.setdefault(block, len(numbers))))
                if view.buffer in kernel.writes:
                    written[block] = written.pop(block, None)
    words += [0] * HEAD_WORDS
    buffers = [pack(size_B) + ctypes.string_at(address, size_B) for address, size_B in numbers]
    lists = [buffers, list(map(pack, words)), pointers, functions, [pack(numbers[block]) for block in written]]
    request = pack(executable.threads)
    request += b"".join(itertools.chain.from_iterable([pack(len(items)), *items] for items in lists))
    process = subprocess.run(command, input=request, capture_output=True, timeout=RUN_TIMEOUT_S, check=False)
    if process.returncode or process.stderr:
        pytest.fail(f"the driver ended with {process.returncode}:\n{process.stderr.decode()}", pytrace=False)
    start = 1
    for address, size_B in written:
        ctypes.memmove(address, process.stdout[start : start + size_B], size_B)
        start += size_B
    if process.stdout[0]:
        raise IndexError("an index or a target is out of range")

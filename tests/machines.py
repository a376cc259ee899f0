"""Machines that users have, to take the place of the one that runs the tests."""

import contextlib
from unittest import mock

from manyhands._internal.host import cpus
from manyhands._internal.host.cpus import Machine

GB = 10**9
MACHINES = {
    "1 core": Machine((1.0,), None, 16 * GB),
    "4 with hyper-threads": Machine((1.0,) * 4, None, 16 * GB),
    "6+8 hybrid": Machine((1.0,) * 6 + (0.4,) * 8, None, 32 * GB),
    "16 cores": Machine((1.0,) * 16, None, 64 * GB),
    "128 on two sockets": Machine((1.0,) * 128, None, 512 * GB, 64),
    "quota of 2 on 64": Machine((1.0,) * 64, 2.0, 256 * GB),
    "8 GB": Machine((1.0,) * 8, None, 8 * GB),
}
#: The cores for workers and threads on each of them.
CORES = [1, 4, 6, 16, 128, 2, 8]


@contextlib.contextmanager
def use_machine(name):
    """Let this process decide as on that machine. Its workers run on the real cores."""
    machine = MACHINES[name]
    replaced = {"describe_machine": lambda pid=0: machine, "count_tasks": machine.count_tasks}
    with mock.patch.multiple(cpus, **replaced):
        yield


def on_each_machine(function):
    """Return the result of ``function()`` on each machine."""
    return [use_machine(name)(function)() for name in MACHINES]

"""How many trials run at once, on machines that are larger and smaller than this one."""

import mmap
import os
import sys

import pytest

from manyhands._internal.host import cpus
from manyhands.scripts.sweep import capacity

GB = 10**9


@pytest.fixture(autouse=True)
def many_cores_and_little_memory(monkeypatch):
    monkeypatch.setattr(cpus, "describe_machine", lambda *_: cpus.Machine((1.0,) * 64))
    monkeypatch.setattr(capacity, "measure_free_B", lambda used_B: 8 * GB - used_B)


def test_few_trials_start_until_their_memory_is_known():
    machine = capacity.TrialCapacity(1, None)
    machine.note_peak(GB // 10, is_settled=False)
    assert machine.explain().startswith("3 trials at once, with 1 thread each, until their memory is measured")
    machine.note_peak(GB // 10, is_settled=True)
    assert machine.explain() == "64 trials at once, with 1 thread each, since the machine has 64 cores"
    machine.note_peak(GB // 2, is_settled=False)
    machine.note_use(5 * GB)
    assert machine.explain().startswith("13 trials at once, with 1 thread each, since one takes 500 MB and 8 GB")
    assert not machine.is_exhausted


@pytest.mark.parametrize(("at_once", "limit", "is_exhausted"), [(None, 1, True), (5, 5, False)])
def test_full_memory_leaves_one_trial_unless_the_user_has_decided(at_once, limit, is_exhausted):
    machine = capacity.TrialCapacity(4, at_once)
    machine.note_peak(9 * GB, is_settled=True)
    machine.note_use(79 * GB // 10)
    assert (machine.limit, machine.is_exhausted) == (limit, is_exhausted)


@pytest.mark.parametrize(
    ("cores", "trials", "threads"), [([64], 100, 1), ([64], 20, 3), ([64], 2, 8), ([64, 2], 2, 2), ([6, 6], 3, 3)]
)
def test_few_trials_get_more_threads(cores, trials, threads):
    assert capacity.choose_threads(cores, trials) == threads


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("copies", [1, 2], ids=["alone", "with_loaders"])
def test_shared_memory_counts(copies):
    before_B = capacity.measure_memory_B([os.getpid()] * copies)
    with mmap.mmap(-1, GB // 10) as block:
        for offset in range(0, len(block), mmap.PAGESIZE):
            block[offset] = 1
        assert capacity.measure_memory_B([os.getpid()] * copies) - before_B > 0.9 * copies * len(block)

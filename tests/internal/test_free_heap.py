"""The heap keeps the memory of freed gradients, unless somebody has chosen other settings, but not at the peak."""

import os

import pytest

from manyhands._internal.host import process_memory


@pytest.mark.parametrize(("variables", "expected"), [({}, [2**30, 2**31 - 1]), ({"MALLOC_TRIM_THRESHOLD_": "0"}, [])])
def test_the_threshold_only_grows(monkeypatch, variables, expected):
    calls = []
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", variables)
        patch.setattr(process_memory, "_lasting", dict(process_memory._PLAIN_SETTINGS))
        patch.setattr(process_memory, "_temporary", {})
        patch.setattr(process_memory, "_apply_settings", lambda settings: calls.append(dict(settings)))
        for size_B in 2**20, 2**30, 2**29, 2**40, 2**41:
            process_memory.keep_free_heap(size_B)
    assert [settings[process_memory._M_TRIM_THRESHOLD] for settings in calls] == expected


@pytest.mark.parametrize(("below_peak_B", "expected"), [(-(2**26), 2), (0, 0), (2**30, 0)])
def test_a_watch_trims_only_beyond_the_earlier_peak(monkeypatch, below_peak_B, expected):
    trims = []
    monkeypatch.setattr(process_memory, "trim_heap", lambda: trims.append(1))
    monkeypatch.setattr(process_memory, "get_peak_B", lambda: 2**31)
    monkeypatch.setattr(process_memory, "get_resident_B", lambda: 2**31 - below_peak_B)
    watch = process_memory.HeapWatch()
    for _ in range(11):
        watch.note(process_memory.WATCH_INTERVAL_B // 4)
    assert len(trims) == expected

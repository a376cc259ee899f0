"""Variables are changed for a while, and no others."""

import os

from manyhands._internal.host.variables import set_variables


def test_only_the_named_variables_are_touched_and_restored(monkeypatch):
    for name in ("CHANGED", "REMOVED", "OTHER"):
        monkeypatch.setenv(f"TEST_{name}", "before")
    removed, unset = [], os.unsetenv
    monkeypatch.setattr(os, "unsetenv", lambda name: (removed.append(os.fsdecode(name)), unset(name)))
    with set_variables({"TEST_CHANGED": "inside", "TEST_REMOVED": None, "TEST_NEW": "inside"}):
        assert [os.environ.get(f"TEST_{name}") for name in ("CHANGED", "REMOVED", "NEW")] == ["inside", None, "inside"]
        os.environ["TEST_OTHER"] = "by a thread"
    after = [os.environ.get(f"TEST_{name}") for name in ("CHANGED", "REMOVED", "NEW", "OTHER")]
    assert after == ["before", "before", None, "by a thread"]
    assert removed == ["TEST_REMOVED", "TEST_NEW"]

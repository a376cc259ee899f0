"""Measurements go to a folder of the test, and times can be dictated."""

import pytest

from manyhands.engine.operators.tuning import deadline, selection
from manyhands.engine.operators.tuning.selection import AlgorithmCost


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr("manyhands._internal.cache.get_cache_root", lambda: tmp_path)
    monkeypatch.setattr(selection, "MAX_ROUNDS", 1)
    monkeypatch.setattr(deadline, "MAX_CONFIRMATION_RUNS", 50)
    return tmp_path / "operators"


@pytest.fixture
def costs(cache, monkeypatch):
    """What measuring finds for every linear layer."""
    table = {"torch": AlgorithmCost(4.0, 10), "blocked": AlgorithmCost(2.0, 1000), "int8": AlgorithmCost(1.0, 100)}

    def measure(call):
        return {name: table[name] for name in ("torch", *call.workspaces())}

    monkeypatch.setattr(selection, "measure", measure)
    return table

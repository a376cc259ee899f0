"""Fixtures for the tests of partitions."""

import collections

import pytest
import torch

from manyhands.engine import blocks
from manyhands.engine.tape.policy.store import ProgramStore
from manyhands.engine.tape.replay.regions.replay import RegionReplay


@pytest.fixture
def regions(monkeypatch):
    """Return the programs that have computed a region, once for each time, by gradient mode."""
    found = collections.defaultdict(list)
    count = ProgramStore.count_native

    def note(store, start, replay):
        if isinstance(replay, RegionReplay):
            found[torch.is_grad_enabled()].append(replay)
        count(store, start, replay)

    monkeypatch.setattr(ProgramStore, "count_native", note)
    monkeypatch.setattr(blocks, "TORCH_EVALUATIONS", 0)
    return found

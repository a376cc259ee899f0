"""What every test of studies goes without: a prediction starts workers and measures, which its own tests do."""

import types

import pytest

from manyhands import api
from manyhands.studies.runner import machine_noise
from tests.studies.made import measurement


@pytest.fixture(autouse=True)
def free_cores(monkeypatch):
    """No test depends on what else the machine does."""
    monkeypatch.setattr(machine_noise, "contention", lambda: 1.0)


@pytest.fixture(autouse=True)
def predicted(monkeypatch):
    """Every step is predicted to take 11 ms, ± 5 %; lists for what it was asked."""
    asked = []

    def predict(task, plan, **_):
        asked.append((plan.strategy.name, plan.workers))
        return types.SimpleNamespace(summary=measurement(plan.workers, step_s=0.011), error=0.05)

    monkeypatch.setattr(api, "predict", predict)
    return asked

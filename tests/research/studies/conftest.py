"""Fixtures that replace load measurement and step prediction, which are slow and have their own tests."""

import types

import pytest

from manyhands import api
from manyhands.research.studies.runner import machine_noise
from tests.research.studies.fakes import measurement


@pytest.fixture(autouse=True)
def free_cores(monkeypatch):
    """Report idle cores, so that no test depends on the machine's load."""
    monkeypatch.setattr(machine_noise, "measure_contention", lambda: 1.0)


@pytest.fixture(autouse=True)
def predicted(monkeypatch):
    """Predict 11 ms ± 5 % for every step, and return the list of (strategy, workers) requests."""
    requests = []

    def predict(task, plan, **_):
        requests.append((plan.strategy.name, plan.workers))
        return types.SimpleNamespace(summary=measurement(plan.workers, step_s=0.011), error=0.05)

    monkeypatch.setattr(api, "predict", predict)
    return requests

import pytest


@pytest.fixture(autouse=True)
def no_progress_monitor(monkeypatch):
    """Keep the progress bars of PEFT and datasets from starting a thread that never ends."""
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)

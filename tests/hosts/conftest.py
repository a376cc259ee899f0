import pytest

from tests.hosts.network import two_hosts


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with two_hosts(tmp_path) as both:
        yield both

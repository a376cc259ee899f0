import pytest

from tests.launch.hosts.network import Network


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    """Two hosts without sshd, whose commands run in this test's folder."""
    monkeypatch.chdir(tmp_path)
    with Network(tmp_path, ssh=False) as network:
        for host in network.hosts:
            host.working_folder = tmp_path
        yield network.hosts


@pytest.fixture
def network(tmp_path):
    """Two hosts with an sshd and a disk each, and a laptop."""
    with Network(tmp_path) as network:
        yield network

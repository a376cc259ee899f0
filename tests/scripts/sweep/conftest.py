import contextlib
import sys
from pathlib import Path

import pytest

from tests.launch.hosts.fake_ssh import FakeHosts
from tests.scripts.sweep.project import Project


@pytest.fixture
def fake(tmp_path, monkeypatch):
    if sys.platform != "linux":
        pytest.skip("finds orphans as Linux shows them")
    return FakeHosts(tmp_path, monkeypatch)


@pytest.fixture
def project(fake, tmp_path):
    with contextlib.closing(Project(Path.cwd(), tmp_path / "control")) as project:
        yield project

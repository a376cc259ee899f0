"""A pytest plugin that is copied beside an earlier release's tests. It applies ``releases.toml`` to them."""

import contextlib
import tomllib
from multiprocessing import forkserver
from pathlib import Path

import pytest

SETTINGS = tomllib.loads(Path(__file__).with_name("releases.toml").read_text(encoding="utf-8"))


def pytest_addoption(parser):
    parser.addoption("--release")
    parser.addoption("--quick", action="store_true")


def is_named(nodeid, names):
    """Return whether a test is among some files, tests and single cases."""
    return any(nodeid == name or nodeid.startswith((f"{name}::", f"{name}[")) for name in names)


def find_exception(config, nodeid):
    release = config.getoption("release")
    return next((x for x in SETTINGS["exceptions"] if release in x["releases"] and is_named(nodeid, x["tests"])), None)


def pytest_ignore_collect(collection_path, config):
    return bool(find_exception(config, collection_path.relative_to(config.rootpath).as_posix())) or None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    programs = SETTINGS["quick_programs"] + SETTINGS["other_programs"] * (not config.getoption("quick"))
    items[:] = [x for x in items if not x.get_closest_marker("slow") or is_named(x.nodeid, programs)]
    for item in items:
        if (exception := find_exception(config, item.nodeid)) is not None:
            reason, is_public = f"{exception['kind']}: {exception['reason']}", exception["kind"] != "internal"
            item.add_marker(pytest.mark.xfail(reason=reason, strict=exception.get("strict", True), run=is_public))


@pytest.fixture(scope="session", autouse=True)
def share_the_fork_server():
    """Until 0.2.0, the leak guard and preloading know only multiprocessing's fork server, so it replaces ours."""
    from manyhands.launch.groups import fork_server
    from tests import guards

    if hasattr(guards, "fork_server"):
        return
    fork_server.server = forkserver._forkserver
    fork_server.server.set_forkserver_preload = lambda names: forkserver.set_forkserver_preload(names)


@pytest.fixture(scope="session", autouse=True)
def without_progress_semaphore():
    """On Python 3.14, tqdm's semaphore has a name, and the leak guard would blame the first test that uses it."""
    with contextlib.suppress(ImportError):
        from tqdm.std import TqdmDefaultWriteLock

        TqdmDefaultWriteLock.mp_lock = None

"""Listings of changes tell all that full listings would, without looking at the other files."""

import contextlib
import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.launch.hosts.files.entries import EntryLister
from manyhands.launch.hosts.files.versions import FOLDER, NO_FILE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs inotify")

NAMES = st.lists(st.sampled_from("ab"), min_size=1, max_size=3).map("/".join)
ACTIONS = {
    "append": lambda name, _: Path(name).write_text("x" * (1 + (os.path.isfile(name) and os.path.getsize(name)))),
    "make a folder": lambda name, _: os.makedirs(name),
    "remove": lambda name, _: shutil.rmtree(name) if os.path.isdir(name) else os.unlink(name),
    "move": os.rename,
    "link": lambda name, other: os.symlink(os.path.abspath(other), name),
}
EDITS = st.lists(st.tuples(st.sampled_from(list(ACTIONS)), NAMES, NAMES), max_size=6)


def describe(found):
    return {
        name: NO_FILE._replace(content=FOLDER if os.path.isdir(name) and not os.path.islink(name) else str(x.st_size))
        for name, x in found.present.items()
    }


@given(st.lists(EDITS, max_size=5))
def test_changes_add_up_to_a_full_listing(rounds):
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        os.makedirs("a/a")
        lister = EntryLister([os.curdir], is_watching=True)
        known = describe(lister.list_all((), {}))
        for edits in rounds:
            for action, name, other in edits:
                with contextlib.suppress(OSError):
                    ACTIONS[action](name, other)
            found = lister.list_changed((), known, ())
            known = {name: x for name, x in known.items() if name not in found.missing} | describe(found)
            assert known == describe(EntryLister([os.curdir], is_watching=False).list_all((), {}))


def test_unchanged_files_are_not_looked_at(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkdir("data")
    for number in range(20):
        Path(f"data/{number}").touch()
    lister = EntryLister([os.curdir], is_watching=True)
    known = describe(lister.list_all((), {}))
    Path("data/7").write_text("new")
    assert list(lister.list_changed((), known, ()).present) == ["data/7"]
    assert not lister.list_changed((), known, ()).present

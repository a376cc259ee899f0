"""The cache of measurements: keys, expiry, damaged entries, and a folder that cannot be written."""

import hashlib
from types import SimpleNamespace

import pytest

from manyhands._internal import cache
from manyhands._internal.cache import Cache


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path / ".cache" / "manyhands"


def make_cache(namespace="numbers", **options):
    return Cache(namespace, encode=lambda x: {"value": x}, decode=lambda table: float(table["value"]), **options)


def test_an_entry_is_found_by_namespace_and_key(root):
    make_cache().store("a/b", 1.5)
    assert make_cache().load("a/b") == 1.5
    assert make_cache().load("a") is None
    assert make_cache("others").load("a/b") is None
    assert [path.name for path in (root / "numbers").iterdir()] == [f"{hashlib.sha256(b'a/b').hexdigest()[:32]}.json"]


@pytest.mark.parametrize(
    "content",
    [b"", b'{"value": ', b"{}", b"[1]", b'{"value": "x"}', b"\xff\xff", b"[" * 100_000],
    ids=lambda content: repr(content[:16]),
)
def test_a_damaged_entry_is_a_miss_and_can_be_replaced(root, content):
    numbers = make_cache()
    numbers.store("key", 1.0)
    (path,) = (root / "numbers").iterdir()
    path.write_bytes(content)
    assert numbers.load("key") is None
    numbers.store("key", 2.0)
    assert numbers.load("key") == 2.0


@pytest.mark.parametrize("in_memory", [False, True])
@pytest.mark.parametrize(("now", "expected"), [(1059.0, 1000.0), (1060.0, None)])
def test_an_entry_expires(monkeypatch, in_memory, now, expected):
    numbers = make_cache(expiry=lambda created: created + 60, in_memory=in_memory)
    numbers.store("key", 1000.0)
    monkeypatch.setattr(cache, "time", SimpleNamespace(time=lambda: now))
    assert numbers.load("key") == expected


@pytest.mark.parametrize(("in_memory", "expected"), [(False, None), (True, 1.0)])
def test_an_unwritable_folder_is_no_error(root, in_memory, expected):
    root.parent.write_text("a file where the folder should be")
    numbers = make_cache(in_memory=in_memory)
    numbers.store("key", 1.0)
    assert numbers.load("key") == expected


def test_an_entry_can_stay_in_this_process(root):
    numbers = make_cache(in_memory=True)
    numbers.store("key", 1.0, on_disk=False)
    assert numbers.load("key") == 1.0
    assert not root.exists()
    numbers.clear_memory()
    assert numbers.load("key") is None

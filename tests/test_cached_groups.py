"""`manyhands.testing` keeps groups of workers between calls, but not so many that they fill the memory."""

from unittest import mock

from manyhands import testing


def test_the_least_recently_used_groups_make_room(monkeypatch):
    monkeypatch.setattr(testing, "_cached_groups", {})
    monkeypatch.setattr(testing, "_start_group", lambda *_: mock.Mock())
    monkeypatch.setattr(testing, "MAX_CACHED_PROCESSES", 9)
    two, three, four = (testing.get_cached_group("gloo", n) for n in (2, 3, 4))
    threads = testing.get_cached_group("threads", 50)
    assert testing.get_cached_group("gloo", 2) is two
    testing.get_cached_group("gloo", 1)
    assert [group.close.called for group in (two, three, four, threads)] == [False, True, False, False]
    assert testing.get_cached_group("gloo", 3) is not three

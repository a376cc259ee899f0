"""What a first and a second signal mean to a supervisor."""

import signal
from types import SimpleNamespace

import pytest

from manyhands.launch.supervision import signals
from manyhands.launch.supervision.signals import DEBOUNCE_S, StopRequest

pytestmark = pytest.mark.skipif(not hasattr(signal, "SIGHUP"), reason="needs the signals of POSIX")


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(signals, "time", clock)
    return clock


def test_only_a_later_signal_that_is_no_hangup_ends_at_once(clock):
    begun = []
    stop = StopRequest(lambda number: begun.append(number) or True)
    assert not stop.is_made()
    with stop.listen():
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGINT)
        clock.now += 2 * DEBOUNCE_S
        stop.handle(signal.SIGHUP)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
    assert stop.is_made()
    assert begun == [signal.SIGTERM]


def test_the_first_signal_ends_what_cannot_be_saved():
    with pytest.raises(KeyboardInterrupt):
        StopRequest(lambda _: False).handle(signal.SIGINT)


def test_a_stop_without_a_signal_counts_as_the_first(clock):
    stop = StopRequest(pytest.fail)
    stop.note()
    clock.now += 2 * DEBOUNCE_S
    with pytest.raises(KeyboardInterrupt):
        stop.handle(signal.SIGINT)


def test_an_ignored_signal_stays_ignored_and_the_others_get_their_handlers_back():
    before, hangup = signal.getsignal(signal.SIGTERM), signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with signals.catch_stop() as should_stop:
            signal.raise_signal(signal.SIGHUP)
            assert not should_stop()
    finally:
        signal.signal(signal.SIGHUP, hangup)
    assert signal.getsignal(signal.SIGTERM) is before

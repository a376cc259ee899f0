"""The wrapper of gloo's libuv transport, around a mock. `tests/systems/test_dead_workers.py` uses the real one."""

import threading
import weakref
from datetime import timedelta
from types import SimpleNamespace

import pytest

from manyhands.communication.transports.gloo import libuv
from tests.waiting import UNREACHABLE_TIMEOUT_S

LONG = timedelta(seconds=UNREACHABLE_TIMEOUT_S)


class LateWork:
    def __init__(self, timeouts):
        self.timeouts = timeouts

    def wait(self, _):
        self.timeouts -= 1
        if self.timeouts >= 0:
            raise RuntimeError("Timed out")

    def is_completed(self):
        return False


def connect(*, timeouts, ended):
    starts = dict.fromkeys(("send", "recv", "barrier"), lambda *_: LateWork(timeouts))
    return libuv.LibuvBackend(lambda: SimpleNamespace(**starts), UNREACHABLE_TIMEOUT_S, lambda: ended)


@pytest.mark.parametrize(("peer", "timeouts"), [(1, 50), (2, 1)], ids=["slow peer", "last message of a dead peer"])
def test_a_late_message_arrives_and_is_released(peer, timeouts):
    work = connect(timeouts=timeouts, ended=[2]).recv([], peer, 0)
    work.wait(LONG)
    work = weakref.ref(work)
    assert work() is None


def test_operations_that_need_a_dead_rank_fail_and_are_never_destroyed():
    backend = connect(timeouts=50, ended=[2])
    for work in (weakref.ref(backend.send([], 2, 0)), weakref.ref(backend.barrier())):
        with pytest.raises(RuntimeError, match="closed by peer"):
            work().wait(LONG)
        assert work() is not None


def test_a_timeout_ends_the_other_waits():
    backend = connect(timeouts=50, ended=[])
    with pytest.raises(RuntimeError, match="Timed out"):
        backend.recv([], 1, 0).wait(timedelta())
    with pytest.raises(RuntimeError, match="pair closure"):
        backend.recv([], 2, 0).wait(LONG)


def test_connecting_has_a_deadline():
    end = threading.Event()
    with pytest.raises(RuntimeError, match="Timed out"):
        libuv.LibuvBackend(end.wait, -libuv.CONNECT_GRACE_S, list)
    end.set()

"""Ends a script whose ranks stop training at different steps, as they may once a strategy lets their models differ.

A thread of each rank publishes how far that has come. A rank is stuck if it waits for one that has ended earlier, or in
a collective that another has left out. No time limit is involved, so a rank that computes or saves may take any time.
"""

import contextlib
import dataclasses
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import Any, NoReturn

from manyhands._internal.torch_compat.distributed import count_collectives
from manyhands.errors import OutOfStep
from manyhands.launch.hosts.events import NOTICE_VARIABLE
from manyhands.launch.hosts.remote.failures import report_failure
from manyhands.launch.script.exit_status import flush_files
from manyhands.launch.script.rank_notes import note_failure
from manyhands.launch.script.record import read_torchrun_settings

LOOK_EVERY_S = 0.5
#: What other ranks have published may be out of date, so a finding has to last for this many looks.
CONFIRMING_LOOKS = 4
_EXCHANGE = "the strategy's exchange"
_COMMUNICATING_MODULES = (
    "torch.distributed.distributed_c10d",
    "torch.distributed.utils",
    "torch.nn.parallel.distributed",
)


@dataclasses.dataclass(frozen=True)
class RankProgress:
    """What a rank publishes."""

    rank: int
    step: int = 0
    #: Counts the points that all ranks have to pass: backward passes, and broadcasts of buffers.
    position: int = 0
    exchanges: int = 0
    #: The collectives that it had begun at the last of those, and that it has begun by now.
    collectives_before: int = 0
    collectives: int = 0
    waits_in: str = ""
    has_ended: bool = False
    uses_store: bool = True

    def is_ahead_of(self, other: RankProgress) -> bool:
        """Return whether this rank has passed a point, or waits in an exchange, that the other has not reached."""
        return self.position > other.position or (self.waits_in == _EXCHANGE and self.exchanges > other.exchanges)


def find_stop(own: RankProgress, others: Sequence[RankProgress]) -> str:
    """Return why a rank's wait can never end, or nothing."""
    for other in others:
        if other.has_ended and own.is_ahead_of(other):
            return f"rank {other.rank} has ended after step {other.step}, while rank {own.rank} is at step {own.step}"
    # DDP's reducer waits where Python cannot see it, but has then begun a collective.
    do_all_wait = all(x.waits_in or (x.is_ahead_of(own) and x.collectives >= own.collectives) for x in others)
    if own.waits_in in ("", _EXCHANGE) or not do_all_wait:
        return ""
    waiting = f"rank {own.rank} waits in {own.waits_in} after step {own.step}"
    for other in others:
        if other.is_ahead_of(own) and other.collectives_before < own.collectives:
            return f"{waiting}, while rank {other.rank} has gone on to step {other.step}"
        calls = {own.waits_in, other.waits_in}
        may_match = len(calls) == 1 or not calls.isdisjoint(("", _EXCHANGE, "send", "recv", "wait"))
        if (other.position, other.collectives) == (own.position, own.collectives) and not may_match:
            return f"{waiting}, but rank {other.rank} in {other.waits_in}"
    return ""


def make_wait_visible(wait: Callable[..., Any]) -> Callable[..., Any]:
    """Patch the wait for an asynchronous collective with a frame that `StopWatcher` can see."""
    return lambda *args, **kwargs: wait(*args, **kwargs)


class StopWatcher:
    """Watches the ``ranks`` of one process group, on behalf of the thread that creates it."""

    def __init__(self, store: Any, rank: int, ranks: Sequence[int]) -> None:
        self._store = store
        self._ranks = ranks
        self._own = RankProgress(rank)
        #: How many modules have trained in the group.
        self.modules = 0
        self._others: list[RankProgress] = []
        self._trainer = threading.get_ident()
        self._is_exchanging = self._has_reported = False
        self._lock = threading.Lock()
        self._closed = threading.Event()
        for member in ranks:  # so that reading never waits
            store.compare_set(str(member), "", json.dumps(vars(RankProgress(member))))
        self._thread = threading.Thread(target=self._watch, name="manyhands-stops", daemon=True)
        self._thread.start()

    def advance(self, step: int) -> None:
        """Note a point that all ranks have to pass."""
        count = count_collectives(self._ranks)
        self._own = dataclasses.replace(self._own, step=step, position=self._own.position + 1, collectives_before=count)

    @contextlib.contextmanager
    def exchange(self) -> Iterator[None]:
        """Enclose a wait for the other ranks. If it fails since one has ended, raise `OutOfStep`."""
        self._own = dataclasses.replace(self._own, exchanges=self._own.exchanges + 1)
        self._is_exchanging = True
        try:
            yield
        except RuntimeError:
            if cause := self._look(dataclasses.replace(self._own, waits_in=_EXCHANGE)):
                raise self._make_error(cause) from None
            raise
        finally:
            self._is_exchanging = False

    def close(self) -> None:
        """Tell the others that this rank has ended, unless by an error, which is then the cause of theirs."""
        self._closed.set()
        self._thread.join(CONFIRMING_LOOKS * LOOK_EVERY_S)
        has_failed = isinstance(sys.exception() or getattr(sys, "last_value", None), Exception | KeyboardInterrupt)
        last = dataclasses.replace(self._own, has_ended=not has_failed, uses_store=False)
        if (cause := self._look(last)) and not self._has_reported:
            sys.stderr.write(f"manyhands: {self._make_error(cause)}\n")
        serves_store = last.rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
        deadline = time.monotonic() + CONFIRMING_LOOKS * LOOK_EVERY_S * (serves_store and not has_failed)
        while time.monotonic() < deadline and any(other.uses_store for other in self._others):
            time.sleep(0.01)
            self._look(last)
        self._store = None

    def _watch(self) -> None:
        looks, earlier = 0, self._own
        while not self._closed.wait(LOOK_EVERY_S):
            own = dataclasses.replace(self._own, collectives=count_collectives(self._ranks), waits_in=self._find_wait())
            cause = self._look(own)
            looks = looks + 1 if cause and own.waits_in and own == earlier else 0
            earlier = own
            if looks == CONFIRMING_LOOKS:
                _end_process(own.rank, self._make_error(cause))

    def _find_wait(self) -> str:
        if self._is_exchanging:
            return _EXCHANGE
        frame = sys._current_frames().get(self._trainer)
        if frame is not None and frame.f_globals is globals():  # a blocking collective waits for an asynchronous one
            return _name_collective(frame.f_back) or "wait"
        return _name_collective(frame)

    def _look(self, own: RankProgress) -> str:
        """Publish this rank's state and read the others'. Once one has ended, the store may end too."""
        with self._lock, contextlib.suppress(RuntimeError):
            store, self._store = self._store, None
            if store is not None:
                store.set(str(own.rank), json.dumps(vars(own)))
                texts = store.multi_get([str(rank) for rank in self._ranks if rank != own.rank])
                self._others = [RankProgress(**json.loads(text)) for text in texts]
                if own.uses_store and any(other.has_ended for other in self._others):
                    store.set(str(own.rank), json.dumps(vars(own) | {"uses_store": False}))
                else:
                    self._store = store
        return find_stop(own, self._others)

    def _make_error(self, cause: str) -> OutOfStep:
        self._has_reported = True
        return OutOfStep(
            f"The ranks have stopped training at different steps: {cause}. With --strategy, each rank has its "
            "own model between two rounds, so a decision such as early stopping differs among them. Reduce the value "
            "that decides with dist.all_reduce first."
        )


def _name_collective(frame: FrameType | None) -> str:
    return frame.f_code.co_name if frame and frame.f_globals.get("__name__") in _COMMUNICATING_MODULES else ""


def _end_process(rank: int, error: OutOfStep) -> NoReturn:
    """Report an error to the launcher, and exit. No exception could reach a thread that waits in gloo."""
    notes = read_torchrun_settings().get("notes")
    try:
        flush_files()
        if NOTICE_VARIABLE in os.environ:
            report_failure(error)
        elif not (notes and note_failure(notes, rank, error)):
            os.write(2, f"manyhands: {error}\n".encode())
    finally:
        os._exit(error.exit_code)

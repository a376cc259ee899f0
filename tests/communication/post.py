"""An example of a custom transport: workers write messages as files into each other's folders.

It is one file, reached as ``tests.communication.post:Post``. It has only messages: in a collective every rank sends to
every rank, and applies the pure functions of `exchange` to what it has received.
"""

import itertools
import time
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor

from manyhands._internal.host.file_system import retry_while_open
from manyhands.communication.communicator import DONE, Communicator, Received, Work, make_length_error
from manyhands.communication.rendezvous_folder import RendezvousFolder
from manyhands.communication.transport import Rendezvous, StartMethod, Transport, WorkerSlot
from manyhands.communication.transports.common import in_process
from manyhands.errors import DeadlineExceeded


class Post(Transport):
    """Processes of one host and a folder."""

    name = f"{__name__}:Post"
    start = StartMethod.FORKED

    @classmethod
    def rendezvous(cls, size: int) -> Rendezvous:
        return RendezvousFolder()

    @classmethod
    def join(cls, seat: WorkerSlot) -> Communicator:
        return PostCommunicator(Path(seat.folder), "all", range(seat.size), seat.rank, timeout_s=seat.timeout_s)


class PostCommunicator(Communicator):
    """One worker's end; ``names`` are the members' ranks in the world."""

    transport = Post.name

    def __init__(self, folder: Path, group: str, names: Sequence[int], rank: int, *, timeout_s: float) -> None:
        super().__init__(rank, len(names), timeout_s=timeout_s)
        self._folder, self._group, self._names = folder, group, names
        self._letters, self._rounds = itertools.count(), itertools.count()  # rounds agree on all members

    # -- messages ------------------------------------------------------------------------------------------------------

    def _box(self, rank: int) -> Path:
        box = self._folder / f"{self._group}-{rank}"
        box.mkdir(exist_ok=True)
        return box

    def _post(self, x: Tensor, to: int, about: object) -> None:
        name = f"{about}-{self.rank}-{next(self._letters):09}"
        draft = self._box(to) / f".{name}"
        draft.write_bytes(x.view(torch.uint8).numpy().tobytes())
        draft.rename(draft.with_name(name))  # atomic

    def _fetch(self, like: Tensor, frm: int | None, about: object) -> int:
        """Receive the oldest message into ``like``, and return its sender."""
        end = time.monotonic() + self.timeout_s
        while not (letters := sorted(self._box(self.rank).glob(f"{about}-{'*' if frm is None else frm}-*"))):
            if time.monotonic() > end:
                whom = "anyone" if frm is None else f"rank {self._names[frm]}"
                raise DeadlineExceeded(self._names[self.rank], whom, self.step, self.timeout_s, f"recv of {about}")
            time.sleep(0.0002)
        content, sender = bytearray(), int(letters[0].name.split("-")[1])
        retry_while_open(lambda path: content.extend(path.read_bytes()), letters[0])  # the sender may still be renaming
        retry_while_open(Path.unlink, letters[0])
        if len(content) != like.nbytes:
            raise make_length_error(self._names[self.rank], self._names[sender], 0, len(content), like)
        if content:
            like.copy_(torch.frombuffer(content, dtype=like.dtype))
        return sender

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        self._post(x, to, tag)
        return DONE

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        return Received(self._fetch(like, frm, tag), like)

    # -- collectives ---------------------------------------------------------------------------------------------------

    def _of_all(self, x: Tensor) -> list[Tensor]:
        about = f"round{next(self._rounds)}"
        for rank in range(self.size):
            self._post(x, rank, about)
        parts = [torch.empty_like(x) for _ in range(self.size)]
        for rank, part in enumerate(parts):
            self._fetch(part, rank, about)
        return parts

    def _weights(self, weight: float | None) -> list[float | None]:
        return (
            [None] * self.size if weight is None else [float(w) for w in self._of_all(torch.tensor([weight]).double())]
        )

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        parts = self._of_all(x)
        in_process.all_reduce(parts, self._weights(weight))
        x.copy_(parts[self.rank])
        return DONE

    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None:
        parts = self._of_all(x)
        in_process.reduce_scatter(parts, self._weights(weight))
        x.copy_(parts[self.rank])

    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work:
        parts = self._of_all(x)
        in_process.all_gather(parts, bounds)
        x.copy_(parts[self.rank])
        return DONE

    def _all_to_all(self, x: Tensor) -> Tensor:
        return in_process.all_to_all(self._of_all(x))[self.rank]

    def _broadcast(self, x: Tensor, root: int) -> Work:
        x.copy_(self._of_all(x)[root])
        return DONE

    def _barrier(self) -> None:
        self._of_all(torch.empty(0))

    # -- groups --------------------------------------------------------------------------------------------------------

    def _split(self, color: int) -> Communicator:
        colors = [int(c) for c in self._of_all(torch.tensor([color]))]
        return self._among([r for r in range(self.size) if colors[r] == color], f"split{next(self._rounds)}")

    def _alone(self) -> Communicator:
        return self._among([self.rank], f"alone{next(self._letters)}")

    def _among(self, members: list[int], name: str) -> Communicator:
        group = f"{self._group}.{name}.{members[0]}"
        names = [self._names[r] for r in members]
        return PostCommunicator(self._folder, group, names, members.index(self.rank), timeout_s=self.timeout_s)

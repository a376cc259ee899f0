"""Observe which ranks see the same folder, and choose one rank to write each distinct one.

Host names do not tell: hosts may share a network file system, and containers on one host may share nothing. So every
rank leaves an empty token file in its folder for a moment, and looks for the tokens of the lower ranks.
"""

import contextlib
import logging
import os
import uuid
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from manyhands.communication.communicator import Communicator
from manyhands.communication.hosts import gather_hosts
from manyhands.errors import BadInput, CommunicationError
from manyhands.parallel.strategies.common.step_sync import all_gather_json

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class HostFolders:
    """The folders in which the ranks keep one run. The lowest rank that sees a folder is its *keeper*.

    All fields but ``comm`` are the same on all ranks, and the lists have an entry for each. ``comm`` may be replaced by
    the group of the first ranks, which are the workers.
    """

    comm: Communicator
    hosts: list[str]
    paths: list[str | None]  # None: the rank was given no folder
    keepers: list[int | None]
    errors: dict[int, str]  # by keeper: why its folder cannot be used at all
    warned: set[str] = field(default_factory=set)  # the hosts that a warning has named

    @property
    def own(self) -> Path:
        """This rank's folder; it must have been given one."""
        path = self.paths[self.comm.rank]
        assert path is not None
        return Path(path)

    @property
    def is_keeper(self) -> bool:
        """Whether this rank is the lowest that sees its folder."""
        return self.keepers[self.comm.rank] == self.comm.rank

    @property
    def writers(self) -> list[int]:
        """The keepers of the folders that can be written, in ascending order."""
        return [rank for rank in range(self.comm.size) if self.keepers[rank] == rank and rank not in self.errors]

    @property
    def is_shared(self) -> bool:
        """Whether there is only one folder, so that nothing has to be copied."""
        return len(set(self.keepers) - {None}) <= 1

    def all_gather(self, value: Any) -> list[Any]:
        """Return each rank's JSON ``value``. Collective."""
        with self.comm.count_as("control"):
            return all_gather_json(value, self.comm)

    def gather_errors(self, error: str) -> dict[int, str]:
        """Return the ranks' nonempty ``error`` texts, by rank. Collective."""
        return {rank: text for rank, text in enumerate(self.all_gather(error)) if text}

    def list_lacking(self, errors: Mapping[int, str]) -> list[int]:
        """Return the ranks whose folder has not got a checkpoint, given the ``errors`` of writing and copying it."""
        holders = set(self.writers) - errors.keys()
        return [rank for rank, keeper in enumerate(self.keepers) if keeper not in holders]

    def warn(self, errors: Mapping[int, str]) -> None:
        """Log on rank 0 that the hosts of these ranks lack a checkpoint, once for each host."""
        for rank, reason in errors.items():
            if self.comm.rank == 0 and self.hosts[rank] not in self.warned:
                log.warning(
                    "host %s cannot keep its copy of the run in %s: %s. The other hosts keep theirs",
                    self.hosts[rank],
                    self.paths[rank],
                    reason,
                )
            self.warned.add(self.hosts[rank])


@contextlib.contextmanager
def reject_together(comm: Communicator) -> Iterator[None]:
    """Delay a `BadInput` that all ranks raise in the block until all have it, since raising closes connections."""
    try:
        yield
    except BadInput:
        with contextlib.suppress(CommunicationError), comm.count_as("control"):
            comm.barrier()
        raise


def join_distinct(texts: Iterable[str]) -> str:
    """Join the distinct ``texts``, such as the hosts of some ranks, in order.

    >>> join_distinct(["a", "a", "b"])
    'a, b'
    """
    return ", ".join(dict.fromkeys(texts))


@contextlib.contextmanager
def observe_folders(comm: Communicator, folder: Path | None) -> Iterator[HostFolders]:
    """Create each rank's ``folder``, and yield which of them are the same. Entering is collective.

    A folder that was created here is removed at the end if it is still empty.
    """
    hosts = gather_hosts(comm)
    token, error, missing = f".token-{uuid.uuid4().hex}", "", []
    if folder is not None:
        missing = [path for path in (folder, *folder.parents) if not os.path.lexists(path)]
        try:
            folder.mkdir(parents=True, exist_ok=True)
            (folder / token).touch()
        except OSError as e:
            error = e.strerror or str(e)
    try:
        with comm.count_as("control"):
            own = [token, None if folder is None else str(folder), error, len(missing)]
            tokens, paths, errors, created = zip(*all_gather_json(own, comm), strict=True)
            keepers = all_gather_json(None if folder is None else _find_keeper(folder, tokens[: comm.rank]), comm)
    finally:
        if folder is not None:
            with contextlib.suppress(OSError):
                (folder / token).unlink()
    unusable = {rank: error for rank, error in enumerate(errors) if error and keepers[rank] == rank}
    try:
        yield HostFolders(comm=comm, hosts=hosts, paths=list(paths), keepers=keepers, errors=unusable)
    finally:
        if folder is not None and keepers[comm.rank] == comm.rank:
            depth = max(count for count, keeper in zip(created, keepers, strict=True) if keeper == comm.rank)
            with contextlib.suppress(OSError):
                for path in (folder, *folder.parents)[:depth]:
                    path.rmdir()


def _find_keeper(folder: Path, lower_tokens: tuple[str, ...]) -> int:
    """Return the first lower rank whose token is in ``folder``, else this rank."""
    # Each is looked up by name, because a network file system may answer a listing from its cache.
    return next((rank for rank, token in enumerate(lower_tokens) if os.path.lexists(folder / token)), len(lower_tokens))

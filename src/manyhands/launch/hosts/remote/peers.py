"""Copies a script's files between hosts, without the supervisor, whose machine may sleep.

A host's files change at a barrier, before a restart, or when one of its ranks is about to read them. In between, each
host keeps a second copy of what the one before it has written, out of the script's sight.
"""

import contextlib
import functools
import hmac
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from manyhands.launch.hosts.channel import (
    CHUNK_B,
    HEARTBEAT_INTERVAL_S,
    MAX_SILENT_INTERVALS,
    Channel,
    answer_request,
    run_in_background,
)
from manyhands.launch.hosts.files import names
from manyhands.launch.hosts.files.barrier import MAX_TRIES, SECRET_B, AgentLink
from manyhands.launch.hosts.files.tree import is_extension
from manyhands.launch.hosts.files.versions import (
    NO_FILE,
    PERIODS_PER_ATTEMPT,
    FileVersion,
    Listing,
    group_offers,
    parse_listing,
    sort_current,
)
from manyhands.launch.hosts.remote.working_folder import WorkingFolder
from manyhands.launch.supervision import processes

#: The shortest pause between two rounds of second copies. They share the link with the training, so after a long round
#: the pause is this many times as long as that.
BACKUP_INTERVAL_S, BACKUP_PAUSE_RATIO = 0.5, 4


class PeerFiles:
    """One agent's dealings with the others. It never holds the folder's lock while it waits for one of them."""

    def __init__(self, folder: WorkingFolder) -> None:
        self._folder = folder
        self._secret = ""
        self._ports: dict[str, int] = {}  # by address
        self._peers: Mapping[str, tuple[str, int]] = {}
        self._barriers: Counter[int] = Counter()  # by rank, in this attempt
        self._asides: dict[str, str] = {}
        #: By host: its versions that this one may yet have to take, and the count of its tree up to which it has heard.
        self._news: dict[str, Listing] = {}
        self._heard: dict[str, int] = {}
        self._silent: set[str] = set()  # no read waits for them again
        self._open_files: dict[str, list[str]] = {}  # by host, those without a second copy
        self._exchanging = threading.Lock()
        self._backups_ended = threading.Event()
        self._backing_up: dict[str, threading.Lock] = {}

    def list_requests(self) -> list[Callable[..., Any]]:
        """Return the functions that the supervisor may call."""
        return [self.serve_peers, self.set_peers, self.set_backups, self.exchange]

    def serve_peers(self, address: str, secret: str) -> int:
        """Return the port at which ranks and other agents reach this one."""
        if address not in self._ports:
            self._secret = secret
            requests: list[Callable[..., Any]] = [self.pass_barrier, self.exchange, self.offer, self.read_chunk]
            requests += [self.offer_news, self.list_stale, self.fetch_stale, self.add_single]
            self._ports[address] = start_server(address, secret, requests)
        return self._ports[address]

    def set_peers(self, peers: Mapping[str, tuple[str, int]]) -> None:
        """Begin an attempt, in which each host has this address and port."""
        self._backups_ended.set()
        self._peers = peers
        self._barriers.clear()
        self._news, self._heard, self._silent = {}, {}, set()

    def _connect(self, host: str) -> contextlib.closing[AgentLink]:
        if host not in self._peers:
            raise ConnectionError(f"{host} cannot be reached")
        return contextlib.closing(AgentLink(*self._peers[host], self._secret))

    # -- for ranks and other agents ------------------------------------------------------------------------------------

    def pass_barrier(self, rank: int) -> bool:
        """End the period for a rank's next barrier; return whether the other hosts have to hear of changes."""
        with (folder := self._folder).lock:
            self._barriers[rank] += 1
            folder.end_period(folder.tree.period // PERIODS_PER_ATTEMPT * PERIODS_PER_ATTEMPT + self._barriers[rank])
            has_news = any(_is_shared(name) and ".tfevents." not in name for name in folder.unshared)
            folder.unshared.clear()
            return has_news

    def offer(self, hosts: Sequence[str]) -> list[Listing]:
        """Return what has been written, and the second copies for all but ``hosts``."""
        with (folder := self._folder).lock:
            listings = [folder.list_written(), *(x for host, x in folder.backups.items() if host not in hosts)]
        return [{name: version for name, version in listing.items() if _is_shared(name)} for listing in listings]

    def offer_news(self, since: int | None, looks: bool) -> tuple[Listing, int, list[str]]:
        """Return what has been written since a count of the tree, or ever; its count now; and the files still open."""
        with (folder := self._folder).lock:
            if looks:
                folder.scan(with_checkpoints=False, find_unfinished=processes.find_unfinished_files)
            versions = folder.tree.versions if since is None else folder.tree.list_since(since)
            news = {name: version for name, version in versions.items() if version.author and _is_shared(name)}
            return news, folder.tree.count, sorted(folder.tree.unfinished)

    def _hear(self, host: str, link: AgentLink, *, looks: bool) -> Listing:
        """Return the versions of a host that this one has neither taken nor superseded."""
        news, heard = self._news, self._heard  # of this attempt
        listing, count, open_files = link.call("offer_news", since=heard.get(host), looks=looks)
        with (folder := self._folder).lock:
            if count >= heard.get(host, 0):  # otherwise another thread has had a later answer
                heard[host], self._open_files[host] = count, open_files
                news[host] = news.get(host, {}) | parse_listing(listing)
            own = folder.tree.versions
            news[host] = {x: at for x, at in news[host].items() if not own.get(x, NO_FILE).descends_from(at)}
            return news[host]

    def add_single(self, name: str) -> None:
        """Share a file that a rank writes in a folder of the user's."""
        with self._folder.lock:
            self._folder.add_single(name)

    def list_stale(self) -> dict[str, str]:
        """Return the names of which another host has a later version, each with its author."""
        for host in self._peers.keys() - self._silent - {self._folder.settings.host}:
            try:
                with self._connect(host) as link:
                    self._hear(host, link, looks=True)
            except OSError:
                self._silent.add(host)
        return {name: version.author for name, (_, version) in self._find_successors().items()}

    def _find_successors(self) -> dict[str, tuple[str, FileVersion]]:
        """Return the holder and the version that would replace each file without a conflict."""
        with (folder := self._folder).lock:
            offers = group_offers((host, x) for host, x in self._news.items() if host not in self._silent)
            if offers:
                folder.scan(with_checkpoints=False, find_unfinished=processes.find_unfinished_files)
            found = {}
            for name, offered in offers.items():
                own = folder.tree.versions.get(name, NO_FILE)
                newest = sort_current([version for _, version in offered], list(self._peers))[0]
                if newest.descends_from(own) and newest.content != own.content and name not in folder.tree.unfinished:
                    found[name] = next(pair for pair in offered if pair[1] is newest)
            return found

    def fetch_stale(self, wanted: Sequence[str]) -> list[str]:
        """Take the later versions of some files; return the names at which that has failed."""
        folder = self._folder
        for _ in range(MAX_TRIES):
            with self._exchanging, contextlib.ExitStack() as stack:
                stack.callback(folder.staged.clear)
                found = self._find_successors()
                new = {x: found[x][1] for x in wanted if x in found and folder.tree.accepts(x, found[x][1])}
                with folder.lock:
                    self._stage_known(new)
                for host in {found[name][0] for name in new}:
                    with contextlib.suppress(OSError), self._connect(host) as link:
                        own = {name: version for name, version in new.items() if found[name][0] == host}
                        folder.staged.fetch(own, link.start_read, {})
                with folder.lock:
                    left = self._apply(new, [])
            if not left:
                break
            self.list_stale()
        return [name for name in wanted if name in found and (name in left or name not in new)]

    def read_chunk(self, name: str, content: str, offset: int, size_B: int) -> bytes:
        """Return a part of a file that ranks have written. The user's own files travel only through ssh."""
        with (folder := self._folder).lock:
            is_written = any(x.get(name, NO_FILE).author for x in (folder.tree.versions, *folder.backups.values()))
            return folder.read_chunk(name, content, offset, min(size_B, CHUNK_B)) if is_written else b""

    def exchange(self, hosts: Sequence[str], is_restart: bool) -> dict[str, list[str]]:
        """Take the newest version of each file from the ``hosts``; return ``notes`` and ``problems`` for the user."""
        folder, own = self._folder, self._folder.settings.host
        notes: list[str] = []
        with self._exchanging, contextlib.ExitStack() as stack:
            stack.callback(folder.staged.clear)
            try:
                links = {host: stack.enter_context(self._connect(host)) for host in hosts if host != own}
                is_complete = is_restart or len(hosts) < len(self._peers)  # with the second copies for lost hosts
                if is_complete:
                    remote = [(x, parse_listing(y)) for x in links.values() for y in x.call("offer", hosts=hosts)]
                    notes += self._describe_open_files(hosts)
                else:
                    remote = [(link, self._hear(host, link, looks=False)) for host, link in links.items()]
                self._silent -= links.keys()
                with folder.lock:
                    listings = [*(self.offer(hosts) if is_complete else ()), *(x for _, x in remote)]
                    wanted = self._choose(listings, hosts, is_restart, notes)
                    present = {name: folder.tree.versions.get(name, NO_FILE) for name in wanted}
                    new = {x: at for x, at in wanted.items() if at.content != present.get(x, NO_FILE).content}
                    self._stage_known(new)
                for link, listing in remote:
                    offered = {x: at for x, at in new.items() if listing.get(x, NO_FILE).content == at.content}
                    folder.staged.fetch(offered, link.start_read, present)
                with folder.lock:
                    left = self._apply(wanted, notes)
                problem = left and f"{names.format_names(left)} changed while it was copied"
            except OSError as e:
                problem = e.strerror or str(e)
        if problem:
            with folder.lock:
                folder.unshared.add(own)  # any name makes the next barrier try again
        return {"notes": notes, "problems": [f"host {own} lacks files of other hosts: {problem}"] if problem else []}

    def _describe_open_files(self, hosts: Sequence[str]) -> list[str]:
        lost = {host: self._open_files.pop(host) for host in self._open_files.keys() - set(hosts)}
        text = "host {} was lost while {} was open there, so the script finds an earlier version or none"
        return [text.format(host, names.format_names(files)) for host, files in lost.items() if files]

    def _choose(self, listings: Sequence[Listing], hosts: Sequence[str], is_restart: bool, notes: list[str]) -> Listing:
        """Return the versions that this host has to take. A file that its ranks are still writing stays."""
        tree, wanted = self._folder.tree, {}
        for name, offers in group_offers(enumerate(listings)).items():
            own = tree.versions.get(name, NO_FILE)
            offered = [version for _, version in offers if tree.accepts(name, version)]
            newest = sort_current([own, *offered], hosts, by_size=is_restart and names.is_run_log(name, tree.versions))[
                0
            ]
            if newest is not own:
                wanted[name] = newest
        rivals = [] if is_restart else self._list_rivals(wanted)
        logs = [x for x in rivals if names.is_log(x) and tree.versions[x].period == wanted[x].period]
        for name in sorted({*logs, *processes.find_open_files(rivals, if_unknown_s=0)}):
            notes.append(f"workers on several hosts write {name}, and each host keeps its own until the end")
            del wanted[name]
        return wanted

    def _list_rivals(self, wanted: Listing) -> list[str]:
        """Return the names under which this host's ranks have written something that a wanted version would destroy."""
        tree = self._folder.tree
        return [
            name
            for name, new in wanted.items()
            if (own := tree.versions.get(name, NO_FILE)).is_file and own.author == tree.author
            if own.content != new.content and not (new.descends_from(own) or names.is_run_log(name, tree.versions))
        ]

    def _stage_known(self, wanted: Listing) -> None:
        folder = self._folder
        folder.staged.copy_known(wanted.values(), folder.tree.locate_contents(wanted.values()))
        for host, listing in folder.backups.items():
            path = folder.get_backup_folder(host).path
            folder.staged.copy_known(wanted.values(), {at.content: path / at.content for at in listing.values()})

    def _apply(self, wanted: Listing, notes: list[str]) -> list[str]:
        tree, staged, asides = self._folder.tree, self._folder.staged, {}
        for name in self._list_rivals(wanted):
            if not is_extension(name, tree.versions[name], wanted[name], staged):
                # A file that this host writes again and again replaces its own earlier version, as it would have.
                if name not in self._asides or names.is_log(name):
                    self._asides[name] = tree.find_free_name(f"{name}.from-{tree.author}", tree.versions[name])
                asides[name] = self._asides[name]
        left = tree.apply(wanted, staged, asides)
        if kept := [aside for name, aside in asides.items() if name not in left]:
            notes.append(f"some files have several versions; the others are kept as {names.format_names(kept)}")
        self._folder.save_changes()
        return left

    # -- second copies -------------------------------------------------------------------------------------------------

    def set_backups(self, hosts: Sequence[str]) -> None:
        """Keep copying the files of the host before this one among ``hosts``; the first follows the last."""
        self._backups_ended.set()
        ended = self._backups_ended = threading.Event()
        self._silent |= self._peers.keys() - set(hosts)
        if (own := self._folder.settings.host) not in hosts or len(hosts) == 1 or not self._peers:
            return
        host = hosts[hosts.index(own) - 1]

        def back_up_periodically() -> None:
            pause_s = BACKUP_INTERVAL_S
            with self._backing_up.setdefault(host, threading.Lock()):
                while not ended.wait(pause_s):
                    began = time.monotonic()
                    with contextlib.suppress(OSError), self._connect(host) as link:
                        self._back_up(host, link, ended)
                    with self._folder.lock:
                        listing = self._folder.backups.get(host, {})
                        self._folder.get_backup_folder(host).clear(keep={at.content for at in listing.values()})
                    pause_s = max(BACKUP_INTERVAL_S, BACKUP_PAUSE_RATIO * (time.monotonic() - began))

        run_in_background(back_up_periodically)

    def _back_up(self, host: str, link: AgentLink, ended: threading.Event) -> None:
        """Replace the second copies of a host's files all at once, so that those of one save stay together."""
        folder, contents = self._folder, self._folder.get_backup_folder(host)
        for _ in range(MAX_TRIES):
            offered = self._hear(host, link, looks=True)
            with folder.lock:
                earlier, own = folder.backups.get(host, {}), folder.tree.versions
                listing = {x: at for x, at in offered.items() if at.content != own.get(x, NO_FILE).content}
            contents.fetch(listing, link.start_read, earlier)
            if not any(map(contents.lacks, listing.values())):
                break
        if changing := [name for name, version in listing.items() if contents.lacks(version)]:
            listing = {name: version for name, version in listing.items() if version.content and name not in changing}
            listing = earlier | listing
        with folder.lock:
            if listing != earlier and not ended.is_set():
                folder.backups[host] = listing
                folder.save_changes()


def _is_shared(name: str) -> bool:
    return not (names.is_checkpoint(name) or names.is_status(name))


def start_server(address: str, secret: str, requests: Sequence[Callable[..., Any]]) -> int:
    """Call these functions for whoever knows the ``secret``, until this process ends; return the port."""
    listener = socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
    functions = {function.__name__: function for function in requests}

    def serve(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError, EOFError, ValueError, LookupError):
            connection.settimeout(MAX_SILENT_INTERVALS * HEARTBEAT_INTERVAL_S)
            if not hmac.compare_digest(connection.recv(SECRET_B), secret.encode()):
                return
            connection.settimeout(None)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            channel, ended = Channel(connection.fileno(), connection.fileno()), threading.Event()

            def send_heartbeats() -> None:  # they also end the connection to a dead host, once TCP gives up
                while not ended.wait(HEARTBEAT_INTERVAL_S):
                    channel.send({"kind": "heartbeat"})

            heartbeats = run_in_background(send_heartbeats)
            try:
                while True:
                    request = channel.receive(None)
                    channel.send(answer_request(functions[request["kind"]], request))
            finally:
                ended.set()
                heartbeats.exception()

    def accept() -> None:
        while True:
            with contextlib.suppress(ConnectionError):
                run_in_background(functools.partial(serve, listener.accept()[0]))

    run_in_background(accept)
    return int(listener.getsockname()[1])

"""Parse the value of ``--hosts``: a list such as ``a,b:4,user@c,[fd00::3]:2``, or a host file.

A host file has one host in each line, with optional settings; ``#`` begins a comment::

    a
    b:4
    user@c slots=2 python=~/env/bin/python folder="/scratch/my project"

A name is whatever ``ssh NAME`` reaches, so ports, keys and jump hosts belong into ``~/.ssh/config``.
"""

import ipaddress
import os
import re
import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from manyhands._internal import files
from manyhands.errors import BadInput, shorten

#: More workers than one machine has cores; a larger number is probably a port.
MAX_WORKERS = 1024

#: Neither part begins with a dash or has a character that a shell interprets: ssh gives both to a ``ProxyCommand``.
_USER = re.compile(r"\w[\w.@+-]*", re.ASCII)
_NAME = re.compile(r"\w[\w.+-]*", re.ASCII)
#: The settings of a host file's line. Open MPI's upper limit ``max_slots`` is accepted and ignored.
_SETTINGS = ("slots", "workers", "python", "folder", "max_slots", "max-slots")


@dataclass(frozen=True)
class HostSpec:
    """One entry of a host list.

    name      the destination for ssh, as the user typed it: ``[user@]name``, an alias or an address
    workers   the number of ranks; None leaves it to the host's cores or GPUs
    python    the host's interpreter; None searches for one that has manyhands
    folder    the working folder on the host, absolute or from its home folder; None derives it from the one here
    """

    name: str
    workers: int | None = None
    python: str | None = None
    folder: str | None = None


def parse_hosts(text: str) -> tuple[HostSpec, ...]:
    """Return the hosts of a comma-separated list, or of the file that ``text`` names. Raises `BadInput`.

    >>> [(host.name, host.workers) for host in parse_hosts("a, b:4,me@[fd00::3]:2")]
    [('a', None), ('b', 4), ('me@fd00::3', 2)]
    """
    if "/" in text or (os.path.exists(text) and not os.path.isdir(text)):
        hosts = _read_host_file(Path(text))
    else:
        hosts = [_parse_host(entry.strip(), [], f"--hosts {shorten(text)!r}") for entry in text.split(",")]
    for name, count in Counter(host.name for host in hosts).items():
        if count > 1:
            raise BadInput(f"--hosts names {name} {count} times. For {count} workers there, write {name}:{count}.")
    return tuple(hosts)


def _read_host_file(file: Path) -> list[HostSpec]:
    try:
        lines = files.read(file).splitlines()
    except (OSError, ValueError) as e:
        raise BadInput(f"The host file {file} cannot be read: {getattr(e, 'strerror', None) or e}.") from None
    entries = []
    for number, line in enumerate(lines, 1):
        where = f"{file}, line {number}"
        try:
            words = shlex.split(line, comments=True)
        except ValueError as e:
            raise BadInput(f"{where}: {str(e).lower()}.") from None
        if words:
            entries.append(_parse_host(words[0], words[1:], where))
    if not entries:
        raise BadInput(f"The host file {file} names no host. Write one in each line, such as: node1 slots=4")
    # MPI and PBS repeat a bare name once for each slot.
    return [HostSpec(host.name, n) if n > 1 else host for host, n in _count_bare_names(entries)]


def _count_bare_names(hosts: Sequence[HostSpec]) -> list[tuple[HostSpec, int]]:
    """Return each host with 1, except that equal hosts without settings come once, with their number."""
    counts = Counter(host for host in hosts if host == HostSpec(host.name))
    first = {host: index for index, host in reversed(list(enumerate(hosts)))}
    return [(host, counts[host] or 1) for index, host in enumerate(hosts) if not counts[host] or first[host] == index]


def _parse_host(entry: str, words: Sequence[str], where: str) -> HostSpec:
    """Parse ``[user@]name[:workers]`` and the ``key=value`` words that follow it in a file."""
    user, at, name = entry.rpartition("@")
    counts = []
    if bracketed := re.fullmatch(r"\[([^\]]*)\](?::(.*))?", name):
        name = bracketed[1]
        counts += [] if bracketed[2] is None else [bracketed[2]]
    elif name.count(":") == 1:
        name, count = name.split(":")
        counts.append(count)
    if not (_NAME.fullmatch(name) or _is_ipv6_address(name)) or (at and not _USER.fullmatch(user)):
        raise BadInput(
            f"{where}: {shorten(entry)!r} is not a host. Write a name, an ssh alias or an address, optionally with a "
            "user and a number of workers: a,b:4,me@c,[fd00::3]:2"
        )
    settings = {}
    for word in words:
        key, _, value = word.partition("=")
        if key not in _SETTINGS or not value or key in settings or not value.isprintable():
            raise BadInput(
                f"{where}: {shorten(word)!r} is not a setting. A line has one host, and at most once each slots=N, "
                "python=PATH and folder=PATH."
            )
        settings[key] = value
    counts += [settings[key] for key in ("slots", "workers") if key in settings]
    if len(counts) > 1:
        raise BadInput(f"{where}: the number of workers of {name} is given twice. Keep one.")
    if counts and not (re.fullmatch(r"[0-9]{1,4}", counts[0]) and 1 <= int(counts[0]) <= MAX_WORKERS):
        raise BadInput(
            f"{where}: {shorten(counts[0])!r} is not a number of workers from 1 to {MAX_WORKERS}. "
            "A port belongs into ~/.ssh/config."
        )
    return HostSpec(
        user + at + name, int(counts[0]) if counts else None, settings.get("python"), settings.get("folder")
    )


def _is_ipv6_address(text: str) -> bool:
    address, _, zone = text.partition("%")
    try:
        ipaddress.IPv6Address(address)
    except ValueError:
        return False
    return text == address or _NAME.fullmatch(zone) is not None

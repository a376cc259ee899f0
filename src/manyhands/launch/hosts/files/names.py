"""What the name of a file says about how it is copied. A name is the file's path on a host."""

import itertools
import os
import re
from collections.abc import Container, Iterable, Iterator

#: In the run's folder on every machine: a random name of the run, which tells it from earlier ones at the same path.
RUN_ID_FILE = ".run-id"
#: In the run's folder here: what a script has written in its working folder.
ELSEWHERE_FOLDER = "elsewhere"
#: How many files a message names.
MAX_NAMED = 3

#: Locks, records, probes, caches and unfinished files.
_PRIVATE = re.compile(
    r"__pycache__|\.(?:lock|run-id|host-copies\.json|nfs[0-9a-f]{8,}|(?:manyhands|probe|token)-.+)"
    r"|\.(?:.*step-\d{8,}|.+\.jsonl?)-[0-9a-f]{8}"
)
_CHECKPOINT = re.compile(r"((?:.*/)?checkpoints)/(?:abandoned-)?step-(\d{8,})(?:/|$)")
_STATUS = re.compile(r"(?:^|/)status/(?:run|worker-\d+)\.json$")
_LOG = re.compile(r"(?:\.(?:log|jsonl|csv|tsv|out)|log[^/]*\.txt|\.tfevents\.[^/]*)$")


def is_private(part: str) -> bool:
    """Return whether an entry of a folder belongs to its machine alone."""
    return _PRIVATE.fullmatch(part) is not None


def is_below(name: str, folder: str | None) -> bool:
    """Return whether a name leads from ``folder`` downward only, and to nothing private.

    >>> is_below("out/a/.metadata", "out"), is_below("out/../a", "out"), is_below("/a", ".")
    (True, False, False)
    """
    prefix = "" if folder == os.curdir else f"{folder}/"
    if folder is None or not name.startswith(prefix) or "\0" in name:
        return False
    return not any(part in ("", os.curdir, os.pardir) or is_private(part) for part in name[len(prefix) :].split("/"))


def is_log(name: str) -> bool:
    """Return whether a file is of a kind that grows at its end, so that a beginning of it is of use."""
    return _LOG.search(name) is not None


def is_status(name: str) -> bool:
    """Return whether a file is a report for ``manyhands watch``."""
    return _STATUS.search(name) is not None


def is_run_log(name: str, present: Container[str]) -> bool:
    """Return whether a file is one of the two logs that rank 0 writes, and copies to other hosts with a checkpoint."""
    folder, part = os.path.split(name)
    return part in ("metrics.jsonl", "events.jsonl") and os.path.join(folder, "events.jsonl") in present


def is_checkpoint(name: str) -> bool:
    """Return whether a file is part of a checkpoint of manyhands. The ranks copy those to each other themselves."""
    return _CHECKPOINT.match(name) is not None


def list_older_checkpoints(names: Iterable[str], present: Iterable[str]) -> set[str]:
    """Return the ``names`` of checkpoints that are no further than a complete ``present`` one in the same folder."""
    complete = filter(None, (_CHECKPOINT.match(name) for name in present if name.endswith("/manifest.json")))
    newest = dict(sorted((match[1], int(match[2])) for match in complete))
    return {name for name in names if (match := _CHECKPOINT.match(name)) and int(match[2]) <= newest.get(match[1], -1)}


def iter_parents(name: str) -> Iterator[str]:
    """Yield the folders that a name passes through, the innermost first."""
    while name := name.rpartition("/")[0]:
        yield name


def iter_alternatives(name: str) -> Iterator[str]:
    """Yield ``name``, ``name-2``, ``name-3`` and so on."""
    return (f"{name}-{number}" if number > 1 else name for number in itertools.count(1))


def format_names(names: Iterable[str]) -> str:
    """List a few names for a message, those nearest to the top first.

    >>> format_names("edcba")
    'a, b, c and 2 more'
    """
    ordered = sorted(set(names), key=lambda name: (name.count("/"), name))
    more = f" and {len(ordered) - MAX_NAMED:,} more" if len(ordered) > MAX_NAMED else ""
    return ", ".join(ordered[:MAX_NAMED]) + more

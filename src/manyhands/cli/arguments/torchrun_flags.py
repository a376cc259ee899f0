"""The flags that `manyhands run` passes on to torch's launcher. They are listed here, since importing that is slow."""

import argparse
import os
from collections.abc import Sequence
from typing import Any

from manyhands.cli.arguments.parser import Parser

#: Each flag's value and help text. A switch has no value, and the rarer ones are left to ``torchrun --help``.
FLAGS: dict[str, tuple[str, str]] = {
    "nproc-per-node": ("N", "workers on each machine, or auto, cpu or gpu"),
    "nnodes": ("N|MIN:MAX", "machines on each of which you start this command"),
    "node-rank": ("N", "the number of this one"),
    "master-addr": ("HOST", "the address of the first"),
    "master-port": ("PORT", "and its port"),
    "standalone": ("", "use only this machine"),
    "max-restarts": ("N", "how often all workers start again after a failure"),
    **dict.fromkeys(("no-python", "run-path", "virtual-local-rank"), ("", "")),
    **dict.fromkeys(
        (
            *("rdzv-backend", "rdzv-endpoint", "rdzv-id", "rdzv-conf", "local-addr", "role", "monitor-interval"),
            *("start-method", "numa-binding", "signals-to-handle", "shutdown-timeout", "event-log-handler"),
            *("log-dir", "redirects", "tee", "local-ranks-filter", "logs-specs", "log-line-prefix-template"),
            *("duplicate-stdout-filters", "duplicate-stderr-filters", "exit-barrier-timeout"),
        ),
        ("VALUE", ""),
    ),
}
_SHORT_NAMES = {"redirects": ["-r"], "tee": ["-t"]}


class _CollectFlag(argparse.Action):
    def __call__(self, parser: Any, namespace: argparse.Namespace, value: Any, option: Any = None) -> None:
        vars(namespace).setdefault(self.dest, {})[self.const] = "" if self.nargs == 0 else value


def add_flags(parser: Parser) -> None:
    """Add the flags, which are collected by name in ``torchrun``."""
    group = parser.add_argument_group("as for torchrun, like its other flags for launching and their spellings")
    for name, (value, text) in FLAGS.items():
        kind: dict[str, Any] = {"metavar": value} if value else {"nargs": 0}
        names = *_SHORT_NAMES.get(name, ()), f"--{name}"
        group.add_argument(
            *names, action=_CollectFlag, dest="torchrun", const=name, help=text or argparse.SUPPRESS, **kind
        )


def spell_out(words: Sequence[str], parser: Parser) -> list[str]:
    """Return the words after ``run`` with full names for torchrun's flags, which may be shortened or have ``_``."""
    result, known, at = list(words), parser._option_string_actions, 0
    while at < len(result) and result[at].startswith("-") and result[at] != "--":
        name, equals, value = result[at].partition("=")
        matches = [f"--{flag}" for flag in FLAGS if f"--{flag}".startswith(name.replace("_", "-"))]
        if name not in known and len(matches) == 1:
            name = matches[0]
            result[at] = name + equals + value
        at += 1 + (name in known and not equals and known[name].nargs != 0)
    return result


def list_flags(args: argparse.Namespace) -> list[str]:
    """Return the given flags as words for torchrun, with those that it would read from ``PET_`` variables."""
    variables = {name: os.environ.get(f"PET_{name.replace('-', '_').upper()}") for name in FLAGS}
    if "workers" in args:
        variables.pop("nproc-per-node", None)
    given = {name: x for name, x in variables.items() if x and (FLAGS[name][0] or x != "0")}
    given |= vars(args).get("torchrun", {})
    return [f"--{name}={value}" if FLAGS[name][0] else f"--{name}" for name, value in given.items()]

"""The environment variables that hosts get, and those that the user's code would miss there."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from manyhands._internal.host.link_timeout import LINK_TIMEOUT_VARIABLE, read_link_timeout_s
from manyhands.errors import BadInput

#: A read of a variable by its literal name; not an assignment to it.
_READ = re.compile(
    rb"""(?:getenv\(|environ(?:\[|\.(?:get|pop|setdefault)\())\s*["'](\w+)["'](?!]\s*=[^=])"""
    rb"""|["'](\w+)["'] (?:not )?in (?:os\.)?environ"""
)
#: These describe a machine or a login, so each host has its own; or manyhands sets them.
_OWN_TO_HOSTS = re.compile(
    r"HOME|USER|LOGNAME|SHELL|PWD|HOSTNAME|TMPDIR|TERM|DISPLAY|LANG|(?:PYTHON|LD_LIBRARY_)?PATH|VIRTUAL_ENV"
    r"|PYTHONHASHSEED|(?:LC|SSH|XDG|CONDA|MANYHANDS)_\w+"
)


def read_variables(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables for all hosts: those of ``--env``, and the options for messages to repeat."""
    variables = {}
    for entry in options.get("env", ()):
        name, has_value, value = entry.partition("=")
        if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII) or not (has_value or name in os.environ):
            raise BadInput(f"--env {name}: give NAME=VALUE, or the NAME of a variable that is set here.")
        variables[name] = value if has_value else os.environ[name]
    # For messages that suggest a command; the values of variables may be secret.
    repeated = [f"--send={path}" for path in options.get("send", ())] + [f"--env={name}" for name in variables]
    repeated += [f"--hosts={options['hosts']}"] if os.path.isfile(options["hosts"]) else []
    repeated += ["--any-network"] * ("any_network" in options)
    if timeout_s := read_link_timeout_s(dict(os.environ) | variables):
        variables[LINK_TIMEOUT_VARIABLE] = str(timeout_s)
    return variables | {"MANYHANDS_HOST_OPTIONS": shlex.join(repeated)}


def list_unsent_variables(code: Iterable[Path], sent: Mapping[str, str]) -> list[str]:
    """Return the variables that are set here and read by the user's code, but are not among the ``sent`` ones."""
    names: set[str] = set()
    for file in (file for file in code if file.suffix == ".py"):
        with contextlib.suppress(OSError):  # sending it reports that
            names.update(b"".join(groups).decode() for groups in _READ.findall(file.read_bytes()))
    return sorted(name for name in names - sent.keys() if name in os.environ and not _OWN_TO_HOSTS.fullmatch(name))

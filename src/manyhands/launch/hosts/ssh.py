"""Call the system's ``ssh``, find a host's Python, and explain why either failed.

The remote command is always ``exec sh``, which every login shell understands. That shell reads `build_bootstrap` from
standard input, so nothing that a user has typed passes through the login shell or appears in a process list.
"""

import contextlib
import getpass
import os
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from manyhands.launch.hosts.remote.addresses import is_own_address
from manyhands.launch.hosts.spec import HostSpec
from manyhands.version import VERSION

CONNECT_TIMEOUT_S = 8
LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")
#: The options that override the user's configuration. None concerns keys or their checking.
_OPTIONS = (
    "BatchMode=yes",  # fail instead of asking
    f"ConnectTimeout={CONNECT_TIMEOUT_S}",
    "ServerAliveInterval=10",  # ends an ssh whose supervisor was killed while the link was down
    "ControlMaster=no",  # use the user's master connection, but never become one: it would end with this command
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
)
#: Those that OpenSSH rejects before version 8.7.
_NEWER_OPTIONS = ("SessionType=default", "StdinNull=no", "ForkAfterAuthentication=no")
AGENT_MODULE = "manyhands.launch.hosts.remote.agent"
_NO_PYTHON = "manyhands-not-found:"
#: What ssh adds when its jump host ends or stays silent. That host's own ssh gets none of our options.
_PROXY_ENDED = re.compile(r"^.*(?:UNKNOWN port 65535|_exchange_identification|during banner exchange).*$", re.MULTILINE)

#: By a pattern in the output of ssh: the cause and the fix. `ssh` gives all of them the same exit status.
_EXPLANATIONS = {
    "IDENTIFICATION HAS CHANGED|has changed and you have requested": "its host key has changed. If you know why, "
    "remove the old one with `ssh-keygen -R {address}`, and accept the new one with `ssh {name}`.",
    "Host key verification failed": "its host key is unknown. Run `ssh {name}` once, and check the fingerprint.",
    r"Permission denied \(|Too many authentication": "it accepts none of your ssh keys, and passwords are not asked "
    "for. Run `ssh-copy-id {name}`, or `ssh-add` if your key has a passphrase; another user is USER@{address}.",
    "Could not resolve hostname": "ssh does not know this name. Check its spelling, give its IP address, or define it "
    "in ~/.ssh/config.",
    "Connection refused": "no ssh server answers there. Start sshd on it, or set its Port in ~/.ssh/config.",
    "No route to host|Network is unreachable": "there is no route to it. Check its address, and that it is on.",
    "timed out": "it does not answer. Check that it is on, and that no firewall blocks ssh.",
}


def read_settings(name: str) -> dict[str, str]:
    """Return the user's configuration of ssh for a host, with keys in lower case; nothing if ssh does not tell."""
    with contextlib.suppress(OSError, UnicodeError, subprocess.SubprocessError):
        shown = subprocess.run(
            ["ssh", "-G", "--", name],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=CONNECT_TIMEOUT_S,
            check=True,
        )
        return dict(line.partition(" ")[::2] for line in shown.stdout.splitlines())
    return {}


def build_ssh_command(name: str, known: Mapping[str, str]) -> list[str]:
    """Return the command line that starts a POSIX shell on a host, given its `read_settings`."""
    options = [*_OPTIONS, *(option for option in _NEWER_OPTIONS if option.partition("=")[0].lower() in known)]
    return ["ssh", "-T", "-x", *(word for option in options for word in ("-o", option)), "--", name, "exec sh"]


def is_this_machine(name: str, settings: Mapping[str, str]) -> bool:
    """Return whether ``ssh name`` would log in to this machine as this user; a tunnel or another port does not."""
    if name in LOOPBACK_NAMES:
        return True
    is_own_name = name == socket.gethostname()
    with contextlib.suppress(OSError, KeyError, UnicodeError):
        if is_own_name and settings["hostname"] == name.lower():
            return True
        is_direct = settings["port"] == "22" and not settings.keys() & {"proxyjump", "proxycommand"}
        if not is_direct or settings["user"] != getpass.getuser():
            return False
        is_own_name = False  # the configuration gives that name to another address
        return is_own_address(str(socket.getaddrinfo(settings["hostname"], 22)[0][4][0]))
    return is_own_name


def build_bootstrap(spec: HostSpec, variables: Mapping[str, str], *arguments: str) -> bytes:
    """Return the shell script that finds the host's Python and becomes the agent.

    It is one compound command, which the shell reads completely before it starts anything.
    """
    pythons = " ".join(_list_pythons() if spec.python is None else [_quote_path(spec.python)])
    exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
    # -P keeps the home folder off the import path, where a checkout named manyhands would hide the package.
    return os.fsencode(
        f"{{\n{exports}for python in {pythons}; do\n"
        f'  "$python" -P -c "import {AGENT_MODULE.rpartition(".")[0]}" </dev/null >/dev/null 2>&1 &&\n'
        f'    exec "$python" -P -m {AGENT_MODULE} {shlex.join(arguments)}\n'
        f"done\necho {_NO_PYTHON} {pythons} >&2\nexit 127\n}}\n"
    )


def _list_pythons() -> list[str]:
    """Return shell words for this Python at the same path, at the same place in the home folder, and the usual ones."""
    paths = [sys.executable]
    with contextlib.suppress(ValueError, RuntimeError):
        paths.append(f"~/{Path(sys.executable).relative_to(Path.home())}")
    return [*map(_quote_path, [*paths, "python3", "python", "~/.venv/bin/python", "~/venv/bin/python"])]


def _quote_path(path: str) -> str:
    return f'"$HOME"/{shlex.quote(path[2:])}' if path.startswith("~/") else shlex.quote(path)


def explain_failure(name: str, output: str) -> str:
    """Return the cause and the fix, given the standard error of an ssh that has not reached the agent."""
    if _NO_PYTHON in output:
        tried = output.rpartition(_NO_PYTHON)[2].strip()
        return (
            f"no Python with manyhands {VERSION} was found there (tried: {tried}). Install it as you did here, or "
            f"name its Python in a host file: {name} python=/path/to/bin/python"
        )
    own_output = _PROXY_ENDED.sub("", output)
    if own_output != output and "forwarding failed" not in output and (jump := read_settings(name).get("proxyjump")):
        if "," in jump or not own_output.strip():
            said = " ".join((own_output.strip() or output).split())
            return f"the way through {jump} fails ({said}). Check that `ssh {name} true` works without a question."
        return f"its jump host {jump} fails: {explain_failure(re.sub(r':[0-9]+$|[][]', '', jump), own_output)}"
    last = output.strip().rpartition("\n")[2].strip()
    for pattern, explanation in _EXPLANATIONS.items():
        if re.search(pattern, output):
            return f"{explanation.format(name=name, address=name.rpartition('@')[2])} ({last})"
    return f"{last.rstrip('.') or 'it has not answered'}. Check that `ssh {name} sh -c true` works without a question."

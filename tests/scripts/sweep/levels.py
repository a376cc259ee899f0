"""Runs a command as a user other than root, at each level at which a workspace protects files."""

import functools
import os
import subprocess
import sys

import pytest

from manyhands.scripts.workspace import landlock

LEVELS = ["overlay", "landlock", "none"]
#: Root's files belong to this user, who has no privileges.
_AS_USER = "unshare", "--map-user=1000", "--map-group=1000"
#: As under Docker.
_FORBID_NAMESPACES = (
    'echo 0 > /proc/sys/user/max_user_namespaces && exec setpriv --ambient-caps=-all --inh-caps=-all "$@"'
)


@functools.cache
def _has_namespaces():
    words = *_AS_USER, "unshare", "--map-root-user", "--mount", "true"
    return sys.platform == "linux" and not subprocess.run(words, capture_output=True).returncode


def confine(level, words):
    """Return a command line of manyhands that finds no better ``level`` than this."""
    if not _has_namespaces() and level == "overlay":
        pytest.skip("needs user namespaces")
    if level == "landlock" and landlock.get_version() < landlock.COMPLETE_VERSION:
        pytest.skip("needs Landlock")
    words = list(map(str, words))
    if level == "none":
        program = "from manyhands.scripts.workspace import landlock; landlock.get_version = lambda: 0"
        words[1:3] = "-c", f"{program}; from manyhands import cli; raise SystemExit(cli.main())"
    if not _has_namespaces():
        return words
    if level == "overlay":
        return [*_AS_USER, *words] if os.geteuid() == 0 else words
    return [*_AS_USER, "--keep-caps", "sh", "-c", _FORBID_NAMESPACES, "sh", *words]

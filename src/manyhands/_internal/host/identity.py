"""Identify the host that this process runs on."""

import os
import socket

DEFAULT_WORKERS_VARIABLE = "MANYHANDS_DEFAULT_WORKERS"


def get_host_name() -> str:
    """Return this host's name as it was typed after ``--hosts``, else as the operating system reports it."""
    return os.environ.get("MANYHANDS_HOST") or socket.gethostname()


def is_launched_by_hosts() -> bool:
    """Return whether ``--hosts`` has started this process or an ancestor of it."""
    return bool(os.environ.get("MANYHANDS_HOST"))


def has_default_workers() -> bool:
    """Return whether a launcher has started several workers whose number the user has not named."""
    return bool(os.environ.get(DEFAULT_WORKERS_VARIABLE))


def get_node_id() -> str:
    """Return the launcher's number for this host, which tells apart hosts with equal names; empty if there is none."""
    return os.environ.get("GROUP_RANK") or os.environ.get("SLURM_NODEID", "")

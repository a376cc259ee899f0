"""Restart a script that is written for torchrun. It finds its own snapshot, as it would there.

It needs all of its hosts: on fewer ranks it would silently train with a smaller batch.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections.abc import Mapping
from typing import Any

from manyhands.errors import BadInput
from manyhands.launch.hosts import recovery
from manyhands.launch.hosts.attempt import AttemptResult
from manyhands.launch.hosts.host_pool import HostPool
from manyhands.launch.hosts.remote.hand_over import NO_SESSION
from manyhands.launch.hosts.supervisor import HostSupervisor

log = logging.getLogger(__name__)


def run_with_restarts(supervisor: HostSupervisor, loop: Mapping[str, Any]) -> AttemptResult:
    """Run attempts until one is done or interrupted, or the ``max_restarts`` of ``loop`` are used up."""
    pool, detached = HostPool(supervisor, time.monotonic), supervisor.detached
    is_asked = loop["max_restarts"] is not None
    count, most = loop.get("restarts", 0), loop["max_restarts"] if is_asked else recovery.MAX_FRUITLESS_RESTARTS
    while True:
        if detached is not None:
            detached.loop["restarts"] = count
        result = supervisor.run_once({"TORCHELASTIC_RESTART_COUNT": str(count), "TORCHELASTIC_MAX_RESTARTS": str(most)})
        if count >= most or not _calls_for_restart(result, is_asked=is_asked) or (detached and detached.wants_stop()):
            return result
        cause = result.cause.rstrip(".")
        if not _wait_for_all(pool, supervisor, cause):
            return dataclasses.replace(result, cause=f"{cause}. A script for torchrun restarts only on all its hosts.")
        count += 1
        log.warning("restart %d of at most %d: %s", count, most, cause)


def _calls_for_restart(result: AttemptResult, *, is_asked: bool) -> bool:
    """Return whether to start again. Unless the user has asked, that takes a lost host or link or a killed worker."""
    if result.outcome in ("done", "interrupted"):
        return False
    if result.outcome == "failed" and not result.lost:
        return is_asked and result.error_class != BadInput.__name__
    # Such a host may have finished before it was switched off, and a new start would overwrite its results.
    return is_asked or NO_SESSION not in result.cause


def _wait_for_all(pool: HostPool, supervisor: HostSupervisor, cause: str) -> bool:
    deadline = None
    while deadline is None or time.monotonic() < deadline:
        pool.poll()
        if assigned := pool.assign_ranks(pool.list_connected(), [pool.full_size]):
            hosts = pool.prepare_connections(assigned)
            if len(hosts) == 1 or not supervisor.find_broken_links(hosts).result():
                return True
        if deadline is None:
            deadline = time.monotonic() + recovery.RETURN_TIMEOUT_S
            log.warning("%s; waiting up to %.0f s for hosts to return", cause, recovery.RETURN_TIMEOUT_S)
        time.sleep(recovery.POLL_INTERVAL_S)
    return False

"""Measure this machine, or the hosts of a launcher, once, for the API functions that make predictions."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.api.plans.host_plans import is_launched
from manyhands.errors import BadInput

if TYPE_CHECKING:
    from manyhands.planning.prediction.calibration import Calibration

#: Where a calibration of several hosts goes by default; the cache is for this machine's own.
HOSTS_FILE = "cluster.toml"


def calibrate(
    *,
    out: str | os.PathLike[str] | None = None,
    quick: bool = False,
    transports: Sequence[str] | None = None,
    progress: bool = True,
    hosts: bool = False,
) -> Calibration:
    """Measure this machine, and write a cluster file with tables. Takes two minutes; ``quick`` measures less in 20 s.

        api.calibrate().path

    This measures the time of each operation of ``transports`` (default: all that work here), the host's memory and
    arithmetic, and torch's operators. The file goes to the user's cache, where `predict` finds it, or to ``out``, and
    is written only after everything is measured. Leave the machine idle meanwhile: noisy measurements are repeated, and
    noise that remains widens the spreads.

    With ``hosts``, a launcher's ranks, which must all call this, measure their hosts and links in a few seconds. Rank 0
    writes them to ``out`` (default: ``cluster.toml``), for `predict`, `search` and `simulate` elsewhere. The
    hosts' speeds are those of a matrix product, and `scale` rejects this file.

    Raises `BadInput` before anything is measured.
    """
    if hosts and is_launched():
        return _calibrate_hosts(out, transports)
    from rich.console import Console

    from manyhands.planning.prediction import calibration

    console = Console(stderr=True) if progress else None
    return calibration.calibrate(out=out, quick=quick, wanted=transports, console=console)


def _calibrate_hosts(out: str | os.PathLike[str] | None, transports: Sequence[str] | None) -> Calibration:
    """Measure the launcher's hosts and links, and write their cluster file on rank 0. Collective."""
    from manyhands.api.trials.host_survey import join_hosts
    from manyhands.communication.hosts import gather_hosts
    from manyhands.planning.prediction.calibration import Calibration, cache
    from manyhands.planning.prediction.hosts.measurement import measure_cluster
    from manyhands.training.json_collectives import decide_on_rank_zero
    from manyhands.training.machine_facts import collect_machine_environment, equalize_threads
    from manyhands.training.plan import Plan, resolve

    path = Path(HOSTS_FILE if out is None else out)
    began = time.monotonic()
    if len(transports or ()) > 1:
        raise BadInput(
            "calibrate with several transports under a launcher: its ranks connect by one. Name one, or none."
        )
    plan = resolve(
        Plan(transport=transports[0] if transports else "auto", device="cpu"), collect_machine_environment()
    ).plan
    with join_hosts("calibrate", plan) as comm:
        decide_on_rank_zero(comm, lambda: cache.check_writable(path))
        cluster = measure_cluster(comm, gather_hosts(comm), equalize_threads(plan, comm).threads)
        decide_on_rank_zero(comm, lambda: cache.store(cluster, path))
    return Calibration(cluster, path, time.monotonic() - began)

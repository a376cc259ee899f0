"""Format a run's ``plan.toml``, and read that of a resumed run, which under a launcher may be on any host.

The stored plan decides what the ranks build, and so on which transport they train. They therefore connect once before
that, only to exchange it. The checkpoint follows when the folders are locked (`training.checkpoints.newest`).
"""

import contextlib
import math
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.host import cpus
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.api.runs.request_check import check_same_resume
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.hosts import gather_hosts
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.training.checkpoints import migrations
from manyhands.training.checkpoints.data_checksums import CHECKSUMS_KEY, describe_samples
from manyhands.training.checkpoints.host_folders import join_distinct, reject_together
from manyhands.training.checkpoints.lineage import check_one_run
from manyhands.training.checkpoints.newest import make_spare_folder, survey_folders
from manyhands.training.checkpoints.save_and_resume import PLAN_FILES
from manyhands.training.json_collectives import broadcast_value
from manyhands.training.plan import Plan
from manyhands.training.plan.defaults import Defaults, format_defaults


@contextlib.contextmanager
def open_stored_run(out: Path, *, transport: str, timeout_s: float, missing_ok: bool = False) -> Iterator[Path | None]:
    """Yield a folder with the `PLAN_FILES` of the run in ``out``. Collective under a launcher; changes no run's folder.

    It is ``out`` itself unless another host's are newer. If there is no checkpoint, ``missing_ok`` yields None;
    otherwise ranks raise `BadInput`, and a single process finds out later.
    """
    started = environment.detect_launcher()
    if started is None or started.size == 1:
        yield None if missing_ok and not any(out.glob("checkpoints/step-*")) else out
        return
    if transport == "auto" or started.launcher not in get_transport(transport).launchers:
        transport = "mpi" if started.launcher == "mpi" else "gloo"
    if not 0 < timeout_s < math.inf:  # the plan is rejected later
        timeout_s = Plan.timeout_s
    # The closed communicator has to outlive the block: it keeps the store alive in which the ranks meet again.
    comm = get_transport(transport).join_launcher(timeout_s=timeout_s)
    try:
        check_same_resume(True, comm)
        with reject_together(comm):
            files = _fetch_plan_files(comm, out, missing_ok=missing_ok)
        comm.barrier()  # closing would lose what is still on its way
    except BaseException:
        comm.fail()
        raise
    finally:
        comm.close()
    if files is None or files == _read_plan_files(out):
        yield None if files is None else out
        return
    with contextlib.closing(make_spare_folder(sum(map(len, files.values())))) as spare:
        for name, text in files.items():
            (spare.path / name).write_bytes(text.encode("latin-1"))
        yield spare.path


def _fetch_plan_files(comm: Communicator, out: Path, *, missing_ok: bool) -> dict[str, str] | None:
    """Return the `PLAN_FILES` of the host with the newest checkpoint; None if no host has one. Collective."""
    hosts, surveys, own = gather_hosts(comm), survey_folders(comm, out), _read_plan_files(out)
    with comm.count_as("control"):
        paths, has_plan = zip(*all_gather_json([str(out), bool(own)], comm), strict=True)
        holders = [rank for rank, found in enumerate(surveys) if found.entries or found.damaged]
        source = max(
            holders,
            key=lambda r: (has_plan[r], [entry.order for entry in surveys[r].entries[:1]], surveys[r].events_B),
            default=0,
        )
        files: dict[str, str] = broadcast_value(comm, own, first=source)
    check_one_run([survey.entries for survey in surveys], hosts, paths)
    if holders:
        return files
    if missing_ok:
        return None
    raise make_no_checkpoint_error(out, hosts)


def make_no_checkpoint_error(out: Path, hosts: Iterable[str]) -> BadInput:
    """Build the error for a resume for which no host has a checkpoint."""
    return BadInput(
        f"There is no checkpoint in {out} to resume from, on any host ({join_distinct(hosts)}). Add a host that has "
        "the run, name its folder, or leave out resume (--resume) to start a new run."
    )


def _read_plan_files(out: Path) -> dict[str, str]:
    """Return the bytes, as Latin-1 text, of those `PLAN_FILES` that can be read."""
    files = {}
    for name in PLAN_FILES:
        with contextlib.suppress(OSError):
            if os.path.isfile(out / name):
                files[name] = (out / name).read_bytes().decode("latin-1")
    return files


def format_plan_file(decision: PlanResolver, run_options: Mapping[str, Any], inherited: Defaults) -> str:
    """Return ``plan.toml``: the decided plan, and the requested options and defaults, which a resume has to keep."""
    import tomli_w

    defaults = Plan().as_table()
    tables = {
        "task": decision.task.as_table(),
        "plan": decision.plan.as_table(),
        "asked": {k: v for k, v in decision.asked.as_table().items() if v != defaults.get(k)},
        "run": dict(run_options),
        "machine": describe_machine() | ({} if decision.data_seed is None else {"data_seed": decision.data_seed}),
    }
    # Without a seed, as in runs of early releases, a factory may draw other samples here than the workers have.
    if decision.data_seed is not None:
        tables["machine"][CHECKSUMS_KEY] = describe_samples(decision.splits)
    left_out = format_defaults(migrations.collect_defaults(tables, inherited))
    return tomli_w.dumps({"format": migrations.FORMAT, **tables, "defaults": left_out})


def describe_machine() -> dict[str, Any]:
    """Return this machine's cores, platform and software versions, for ``[machine]`` in ``plan.toml``."""
    import platform

    return {
        "cores": cpus.count_usable_cores(),
        "processor": platform.machine(),
        "system": platform.platform(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }

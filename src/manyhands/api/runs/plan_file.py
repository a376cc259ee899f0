"""The text of a run's ``plan.toml``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from manyhands._internal.host import cpus
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.api.tasks.resumed_data import CHECKSUM_KEY, compute_checksum
from manyhands.training.checkpoints import migrations
from manyhands.training.plan import Plan
from manyhands.training.plan.defaults import Defaults, format_defaults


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
    if (checksum := compute_checksum(decision.splits)) is not None:
        tables["machine"][CHECKSUM_KEY] = checksum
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

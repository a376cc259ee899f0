"""Format the ``plan.toml`` of a run."""

import platform
from typing import Any

import torch

from manyhands._internal.host import cpus
from manyhands.api.train.resolve import ResolvedRun
from manyhands.training.checkpoints import migrations
from manyhands.training.checkpoints.data_checksums import CHECKSUMS_KEY, describe_samples
from manyhands.training.plan import Plan
from manyhands.training.plan.defaults import format_defaults

#: The table ``[run]`` of ``plan.toml``.
_STORED_OPTIONS = "evaluate", "checkpoint", "keep", "keep_best", "patience", "log"


def format_plan_file(run: ResolvedRun) -> str:
    """Return the decided plan, and the options and defaults that a resume has to keep; nothing without a folder."""
    if run.request.folder is None:
        return ""
    import tomli_w

    decision, defaults = run.decision, Plan().as_table()
    tables = {
        "task": decision.task.as_table(),
        "plan": decision.plan.as_table(),
        "asked": {k: v for k, v in decision.asked.as_table().items() if v != defaults.get(k)},
        "run": {name: value for name in _STORED_OPTIONS if (value := getattr(run.options, name)) is not None},
        "machine": _describe_machine() | ({} if decision.data_seed is None else {"data_seed": decision.data_seed}),
    }
    # Without a seed, as in runs of early releases, a factory may draw other samples here than the workers have.
    if decision.data_seed is not None:
        tables["machine"][CHECKSUMS_KEY] = describe_samples(decision.splits)
    left_out = format_defaults(migrations.collect_defaults(tables, run.request.inherited))
    return tomli_w.dumps({"format": migrations.FORMAT, **tables, "defaults": left_out})


def _describe_machine() -> dict[str, Any]:
    """Return this machine's cores, platform and software versions, for ``[machine]`` in ``plan.toml``."""
    return {
        "cores": cpus.count_usable_cores(),
        "processor": platform.machine(),
        "system": platform.platform(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }

"""Tell a sweep's folder from that of a run or a study."""

import os
from pathlib import Path


def is_sweep(path: Path) -> bool:
    """Return whether a folder holds a sweep. Other folders do not pay for the import of its modules."""
    if not os.path.isfile(path / "sweep.json"):
        return False
    from manyhands.scripts.sweep.folder import SweepFolder

    return SweepFolder(path).has_sweep()

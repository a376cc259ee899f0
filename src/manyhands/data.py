"""Data sets: `load` takes a name from `datasets`, the path of a file, or ``my_pkg.module:factory``."""

from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily
from manyhands.tasks import data

if TYPE_CHECKING:
    from manyhands.tasks.data import *  # noqa: F403
else:
    export_lazily(__name__, [f"{data.__name__}:{name}" for name in data.__all__])

"""Data sets: `load` takes a name from `datasets`, the path of a file, or ``my_pkg.module:factory``."""

from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily
from manyhands.tasks import data

if TYPE_CHECKING:
    from manyhands.tasks.data import datasets as datasets
    from manyhands.tasks.data.dataset import Arrays as Arrays
    from manyhands.tasks.data.dataset import Dataset as Dataset
    from manyhands.tasks.data.dataset import Splits as Splits
    from manyhands.tasks.data.loading import load as load
    from manyhands.tasks.data.user_files.reader import encode_rows as encode_rows
else:
    export_lazily(__name__, [f"{data.__name__}:{name}" for name in data.__all__])

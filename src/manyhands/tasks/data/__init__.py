"""Data sets by name, and the common form in which the rest of the package reads them.

`datasets` maps a name to ``module:attribute``; a new data set is one file and one line here. Your own is
``my_pkg.module:factory``. ``auto`` takes MNIST if its files are available, else the digits that come with the package.
A path names a user's file (`user_files`). Nothing here imports torch until data is loaded.
"""

from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily
from manyhands._internal.registry import Registry

if TYPE_CHECKING:
    from manyhands.tasks.data.dataset import Arrays as Arrays
    from manyhands.tasks.data.dataset import Dataset as Dataset
    from manyhands.tasks.data.dataset import Splits as Splits
    from manyhands.tasks.data.loading import load as load
    from manyhands.tasks.data.user_files.reader import encode_rows as encode_rows

datasets = Registry(
    "data set",
    {
        "digits": "manyhands.tasks.data.built_in.digits:digits",
        "mnist": "manyhands.tasks.data.built_in.mnist:mnist",
        "fashion_mnist": "manyhands.tasks.data.built_in.fashion_mnist:fashion_mnist",
        "synthetic": "manyhands.tasks.data.built_in.synthetic:synthetic",
        "tinyshakespeare": "manyhands.tasks.data.built_in.tinyshakespeare:tinyshakespeare",
        "markov": "manyhands.tasks.data.built_in.markov:markov",
        "list_reduction": "manyhands.tasks.data.built_in.list_reduction:list_reduction",
        "boolean_trees": "manyhands.tasks.data.built_in.boolean_trees:boolean_trees",
        "sparse_logistic": "manyhands.tasks.data.built_in.sparse:sparse_logistic",
        "ratings": "manyhands.tasks.data.built_in.sparse:ratings",
    },
)

export_lazily(
    __name__,
    [
        *(f"{__name__}.dataset:{name}" for name in ("Arrays", "Dataset", "Splits")),
        f"{__name__}.loading:load",
        f"{__name__}.user_files.reader:encode_rows",
    ],
)
__all__ = ["Arrays", "Dataset", "Splits", "datasets", "encode_rows", "load"]

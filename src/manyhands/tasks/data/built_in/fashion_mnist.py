"""Fashion-MNIST: 60,000 + 10,000 pictures of clothes, 28×28 pixels in 10 classes; its files have the same names as
MNIST's.

H. Xiao, K. Rasul, R. Vollgraf; MIT license. It is not part of the package and never downloaded: the four files are
looked up in the folders of `iter_data_folders`, under ``fashion_mnist`` or a similar name. Their format is checked, and
the labels, which distinguish them from MNIST. There are no checksums, except those in gzipped files.
"""

from pathlib import Path

import numpy as np

from manyhands._internal.registry import Reference
from manyhands.errors import BadInput, DamagedFile
from manyhands.tasks.data import pixels
from manyhands.tasks.data.dataset import Splits
from manyhands.tasks.data.files import IdxFile, find_files, find_folder, iter_data_folders

FILES = (
    IdxFile("train-images-idx3-ubyte", (60000, 28, 28), ""),
    IdxFile("train-labels-idx1-ubyte", (60000,), ""),
    IdxFile("t10k-images-idx3-ubyte", (10000, 28, 28), ""),
    IdxFile("t10k-labels-idx1-ubyte", (10000,), ""),
)
#: The first and last training labels. All classes are equally frequent, which is not so in MNIST.
FIRST_LABELS = (9, 0, 0)
LAST_LABELS = (3, 0, 5)
PIXEL_MEAN, PIXEL_STD = 0.2860, 0.3530  # of all training pixels, with the values that are usual in examples


def fashion_mnist(*, folder: Path | None = None, limit: int | None = None, normalize: bool = False) -> Splits:
    """Load 28×28 images of clothes in 10 classes, as float32 from 0 to 1, or (x − 0.2860) / 0.3530 if normalized.

    ``limit`` keeps only that many training samples, the first ones.
    """
    directory = find_folder("fashion_mnist", folder, has_fashion_mnist)
    if directory is None:
        searched = ", ".join(map(str, iter_data_folders("fashion_mnist", folder)))
        raise BadInput(
            f"Fashion-MNIST was not found. Searched: {searched}. Put its four files {', '.join(f.name for f in FILES)} "
            "plain or as .gz, into a folder and name it with --data-dir FOLDER or MANYHANDS_DATA=FOLDER."
        )
    return pixels.read_image_splits(
        "fashion_mnist", directory, FILES, limit, (PIXEL_MEAN, PIXEL_STD) if normalize else None
    )


vars(fashion_mnist)["paper"] = Reference(
    "H. Xiao, K. Rasul, R. Vollgraf",
    "Fashion-MNIST: a novel image dataset for benchmarking machine learning algorithms",
    2017,
    "arXiv:1708.07747",
)


def has_fashion_mnist(directory: Path) -> bool:
    """Return whether a folder has the four files, with the labels of Fashion-MNIST."""
    paths = find_files(directory, FILES)
    if paths is None:
        return False
    try:
        labels = FILES[1].read_elements(paths[1])
    except DamagedFile:
        return False
    balanced = len(set(np.bincount(labels).tolist())) == 1
    return balanced and (*labels[:3].tolist(),) == FIRST_LABELS and (*labels[-3:].tolist(),) == LAST_LABELS

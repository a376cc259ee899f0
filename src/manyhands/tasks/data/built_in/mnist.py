"""MNIST: 60,000 + 10,000 handwritten digits of 28×28 pixels.

Y. LeCun, C. Cortes, C. J. C. Burges; CC BY-SA 3.0. It is not part of the package: the four files are looked up in the
folders of `iter_search_folders` (under ``mnist``), else downloaded into the cache. Wherever they come from, and under
whatever names, their content must have the checksums below.
"""

import logging
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from manyhands._internal.cache import get_cache_root
from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands.errors import BadInput, DamagedFile
from manyhands.tasks.data import pixels
from manyhands.tasks.data.built_in import fashion_mnist
from manyhands.tasks.data.dataset import Splits
from manyhands.tasks.data.files import IdxFile, fetch, find_files, find_folder, iter_data_folders

log = logging.getLogger(__name__)

#: Checksums of the decompressed files; the training images' MD5 is the published 6bbc9ace898e44ae57da46a324031adb.
FILES = (
    IdxFile(
        "train-images-idx3-ubyte",
        (60000, 28, 28),
        "ba891046e6505d7aadcbbe25680a0738ad16aec93bde7f9b65e87a2fc25776db",
    ),
    IdxFile("train-labels-idx1-ubyte", (60000,), "65a50cbbf4e906d70832878ad85ccda5333a97f0f4c3dd2ef09a8a9eef7101c5"),
    IdxFile(
        "t10k-images-idx3-ubyte",
        (10000, 28, 28),
        "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7",
    ),
    IdxFile("t10k-labels-idx1-ubyte", (10000,), "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2"),
)
MIRRORS = (
    "https://ossci-datasets.s3.amazonaws.com/mnist/",
    "https://storage.googleapis.com/cvdf-datasets/mnist/",
)
PIXEL_MEAN, PIXEL_STD = 0.1307, 0.3081  # of all training pixels, with the values that are usual in examples


def mnist(
    *, folder: Path | None = None, limit: int | None = None, normalize: bool = False, test_every: int = 1
) -> Splits:
    """Load 28×28 digits in 10 classes; pixels as float32 from 0 to 1, no further scaling unless ``normalize=True``.

    ``normalize=True`` gives (x − 0.1307) / 0.3081. ``limit`` keeps only that many training samples, the first ones.
    ``test_every=k`` keeps every k-th test image, for quicker evaluations; the two halves of the test set are not
    equally hard, so its first images would not represent it.
    """
    stride = check_integer("data mnist: test_every", test_every)
    directory = find_local_folder(folder) or _download(folder)
    try:
        return pixels.read_image_splits(
            "mnist", directory, FILES, limit, (PIXEL_MEAN, PIXEL_STD) if normalize else None, test_every=stride
        )
    except DamagedFile:
        if fashion_mnist.has_fashion_mnist(directory):
            raise BadInput(
                f"{directory} holds Fashion-MNIST, whose files have the same names as MNIST's. To train on it use "
                "--data fashion_mnist; for MNIST name another folder (--data-dir FOLDER)."
            ) from None
        raise


vars(mnist)["paper"] = Reference(
    "Y. LeCun, L. Bottou, Y. Bengio, P. Haffner",
    "Gradient-based learning applied to document recognition",
    1998,
    "Proceedings of the IEEE 86(11), 2278-2324",
)


def iter_search_folders(folder: Path | None = None) -> Iterator[Path]:
    """Yield the folders that may hold the MNIST files, in search order."""
    return iter_data_folders("mnist", folder)


def find_local_folder(folder: Path | None = None) -> Path | None:
    """Return the first folder that has all four MNIST files, or None. Their content is not checked."""
    return find_folder("mnist", folder, lambda directory: find_files(directory, FILES) is not None)


def _download(folder: Path | None) -> Path:
    directory = get_cache_root() / "mnist"
    reason = ""
    for mirror in MIRRORS:
        try:
            for file in FILES:
                target = directory / f"{file.name}.gz"
                if not target.is_file():
                    url = f"{mirror}{file.name}.gz"
                    log.info("fetching %s", url)
                    fetch(url, target, cap_B=file.max_file_B, check=partial(file.decode, where=url))
            return directory
        except (OSError, BadInput) as e:
            reason = reason or str(e)
    searched = ", ".join(map(str, iter_search_folders(folder)))
    names = ", ".join(f"{f.name}.gz" for f in FILES)
    raise BadInput(
        f"MNIST was not found and could not be downloaded ({reason}). Searched: {searched}. Put the four files {names} "
        "into a folder and name it with --data-dir FOLDER or MANYHANDS_DATA=FOLDER; or use --data digits, "
        "which needs no file."
    )

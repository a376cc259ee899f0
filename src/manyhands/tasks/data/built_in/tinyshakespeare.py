"""Tiny Shakespeare: 1,115,394 characters of his plays, 65 different ones; the usual text for character models.

Public domain; collected by A. Karpathy. It is not part of the package: ``input.txt`` is looked up in the folders of
`iter_data_folders` (under ``tinyshakespeare``), else downloaded into the cache. Wherever it comes from, it must have
the checksum below.
"""

import hashlib
import logging
from functools import partial
from pathlib import Path

import numpy as np
import torch

from manyhands._internal.cache import get_cache_root
from manyhands._internal.registry import Reference
from manyhands.errors import BadInput, DamagedFile
from manyhands.tasks.data.dataset import Splits
from manyhands.tasks.data.files import fetch, find_folder, iter_data_folders
from manyhands.tasks.data.text import split_text

log = logging.getLogger(__name__)

NAME = "tinyshakespeare"
FILE_NAME = "input.txt"
FILE_SIZE_B = 1_115_394
SHA256 = "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"
MIRRORS = (
    "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt",
    "https://storage.googleapis.com/download.tensorflow.org/data/shakespeare.txt",
)


def tinyshakespeare(*, length: int = 64, limit: int | None = None, folder: Path | None = None) -> Splits:
    """Load Shakespeare's plays as next-character windows of ``length``; 90 % for training, the rest for testing.

    A sample is ``(inputs, target)``, int64 ``(length,)`` each: the characters' numbers in the text's sorted vocabulary;
    the target is one character further on. Windows do not overlap. ``limit`` keeps only that many of the training
    windows.
    """
    text, path = read_plays(folder)
    vocabulary, numbers = np.unique(np.frombuffer(text, np.uint8), return_inverse=True)
    train, test = split_text(NAME, torch.from_numpy(numbers.astype(np.int64)), length=length, limit=limit)
    return Splits(
        train,
        test,
        inputs=(length,),
        classes=len(vocabulary),
        name=NAME,
        source=f"{NAME}: {len(train):,} + {len(test):,} windows of {length} characters from {path.parent}",
    )


vars(tinyshakespeare)["paper"] = Reference(
    "A. Karpathy", "The unreasonable effectiveness of recurrent neural networks", 2015, "github.com/karpathy/char-rnn"
)


def read_plays(folder: Path | None = None) -> tuple[bytes, Path]:
    """Return the text and its file, which is downloaded if need be."""
    path = (
        find_folder(NAME, folder, lambda directory: (directory / FILE_NAME).is_file()) or _download(folder)
    ) / FILE_NAME
    with path.open("rb") as f:
        return _verify_checksum(f.read(FILE_SIZE_B + 1), where=str(path)), path


def _verify_checksum(text: bytes, *, where: str) -> bytes:
    digest = hashlib.sha256(text).hexdigest()
    if digest != SHA256:
        length = f"more than {FILE_SIZE_B:,}" if len(text) > FILE_SIZE_B else f"{len(text):,}"
        raise DamagedFile(
            f"{where} is not Tiny Shakespeare, or damaged: it has {length} bytes; {FILE_SIZE_B:,} are expected. "
            f"SHA-256: found {digest}, expected {SHA256}. Delete the file and get {FILE_NAME} of {NAME} again."
        )
    return text


def _download(folder: Path | None) -> Path:
    directory = get_cache_root() / NAME
    reason = ""
    for url in MIRRORS:
        try:
            log.info("fetching %s", url)
            fetch(url, directory / FILE_NAME, cap_B=FILE_SIZE_B, check=partial(_verify_checksum, where=url))
            return directory
        except (OSError, BadInput) as e:
            reason = reason or str(e)
    raise BadInput(
        f"Tiny Shakespeare was not found and could not be downloaded ({reason}). Searched: "
        f"{', '.join(map(str, iter_data_folders(NAME, folder)))}. Put {FILE_NAME} into a folder and name it with "
        "--data-dir FOLDER or MANYHANDS_DATA=FOLDER; or use --data markov, which needs no file."
    )

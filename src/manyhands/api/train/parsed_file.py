"""Parse a user's table or records once for each machine.

Workers that are started here get the samples with their task. The ranks of a launcher are not connected yet when they
need them, so the first on each host leaves them in a private temporary file, which is removed once all have connected.
"""

import contextlib
import dataclasses
import hashlib
import json
import os
import stat
import tempfile
from pathlib import Path
from typing import Any, BinaryIO

import safetensors.torch

from manyhands._internal.host import file_system, system
from manyhands._internal.state_tree import decode, encode
from manyhands.tasks.data import Arrays, Splits, load
from manyhands.tasks.data.dataset import CollatedDataset
from manyhands.tasks.data.loading import PreloadedSpec, log_source
from manyhands.tasks.data.sequences import RaggedRows, TokenSequences
from manyhands.tasks.data.user_files.images import ImageSamples
from manyhands.tasks.data.user_files.pretrained import ImageFormat
from manyhands.tasks.data.user_files.spec import get_spec_kind, parse_file_spec
from manyhands.training.task import Task

_PARSED_KINDS = ("table", "records")
_RECORDS: dict[str, type] = {
    kind.__name__: kind for kind in (Splits, RaggedRows, TokenSequences, ImageSamples, ImageFormat)
}


def attach_samples(task: Task, splits: Splits) -> Task:
    """Return the task with the samples of its table or records, so that workers need not parse the file."""
    if get_spec_kind(task.data) not in _PARSED_KINDS:
        return task
    return dataclasses.replace(task, data=PreloadedSpec.attach(task.data, splits))


def parse_on_one_rank(task: Task, cleanup: contextlib.ExitStack, *, timeout_s: float) -> Task:
    """Return the task with its samples, which only one of this host's ranks parses. ``cleanup`` removes their file.

    If they cannot be shared within ``timeout_s``, the task is returned unchanged, and this rank parses the file itself.
    """
    parsed = parse_file_spec(task.data)
    if system.IS_WINDOWS or parsed is None or get_spec_kind(task.data) not in _PARSED_KINDS:
        return task
    with contextlib.suppress(OSError):
        source = parsed[0].stat()
        key = repr((task.data, source.st_ino, source.st_size, source.st_ctime_ns, os.getppid()))
        path = Path(tempfile.gettempdir(), f"manyhands-samples-{hashlib.sha256(key.encode()).hexdigest()[:32]}")
        with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b") as file:
            status = os.fstat(file.fileno())
            if (status.st_uid, status.st_mode, status.st_nlink) != (os.getuid(), stat.S_IFREG | 0o600, 1):
                return task
            cleanup.callback(path.unlink, missing_ok=True)
            if not file_system.lock_file(file.fileno(), timeout_s=timeout_s):
                return task
            if (splits := _read_samples(file)) is not None:
                log_source(splits)
                return attach_samples(task, splits)
            task = attach_samples(task, splits := load(task.data))
            _write_samples(file, splits)
    return task


def _write_samples(file: BinaryIO, splits: Splits) -> None:
    pairs: dict[str, Any] = {name: (x.inputs, x.target) for name, x in vars(splits).items() if isinstance(x, Arrays)}
    pairs |= {name: x.items for name, x in vars(splits).items() if isinstance(x, CollatedDataset)}
    structure, tensors = encode(dataclasses.replace(splits, **pairs), _RECORDS)
    file.seek(0)
    file.truncate()
    file.write(json.dumps(structure).encode() + b"\n")
    file.write(safetensors.torch.save({name: x.clone() for name, x in tensors.items()}))


def _read_samples(file: BinaryIO) -> Splits | None:
    """Return the samples in a file; None if it is empty, or its writer has failed."""
    try:
        splits: Splits = decode(json.loads(file.readline()), safetensors.torch.load(file.read()), _RECORDS)
    except ValueError, safetensors.SafetensorError:
        return None
    sets: dict[str, Any] = {
        name: Arrays(*x) for name in ("train", "test") if isinstance(x := getattr(splits, name), tuple)
    }
    sets |= {name: CollatedDataset(x) for name, x in vars(splits).items() if isinstance(x, ImageSamples)}
    return dataclasses.replace(splits, **sets)

"""A NumPy archive (``.npz``) with inputs and targets, such as ``x`` and ``y``, or ``x_train`` … ``y_test``.

Numbers are used as they are, except that uint8 images are scaled to [0, 1] and get their channels first. Arrays of
Python objects are rejected, since reading them could run code.
"""

import math
import re
import zipfile
import zlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands.tasks.data.dataset import Dataset, Splits
from manyhands.tasks.data.pixels import ByteImages
from manyhands.tasks.data.user_files import split
from manyhands.tasks.data.user_files.classes import get_known_classes, keep_known_classes
from manyhands.tasks.data.user_files.hashes import Hashes, SampleFields, hash_texts, place_hashes
from manyhands.tasks.data.user_files.images import build_image_sets
from manyhands.tasks.data.user_files.limits import check_content
from manyhands.tasks.data.user_files.options import (
    MAX_INTEGER_CLASSES,
    FileOptions,
    UnreadableFile,
    format_names,
    format_number,
    has_few_integers,
)
from manyhands.tasks.data.user_files.split import build_splits, split_arrays

_INPUT_NAMES = ("x", "inputs", "input", "data", "features", "images", "arr0")
_TARGET_NAMES = ("y", "target", "targets", "label", "labels", "arr1")
_PARTS = ("train", "test", "validation", "valid", "val")
#: The maximum number of a matrix's columns that have fingerprints like those of a table.
_MAX_COLUMNS = 48


def _read_arrays(path: Path, choose: Callable[[list[str]], Sequence[Sequence[str]]]) -> list[dict[str, NDArray[Any]]]:
    """Return the groups of arrays that are chosen from the archive's names."""
    try:
        with zipfile.ZipFile(path) as archive:
            check_content(f"data {path}: its arrays", 2 * sum(i.file_size for i in archive.infolist()), "Use fewer.")
        with np.load(path, allow_pickle=False) as arrays:
            return [{name: arrays[name] for name in pair} for pair in choose(arrays.files)]
    except (ValueError, EOFError, zipfile.BadZipFile, zlib.error) as e:
        if "allow_pickle" in str(e):
            raise UnreadableFile(
                "it holds Python objects, which are never loaded because they can run code. Save arrays of numbers or "
                "strings, e.g. with x.astype('float32')."
            ) from None
        raise UnreadableFile(f"it is not a valid archive from numpy.savez ({e}).") from None


def _find_pairs(names: list[str], target: object) -> list[tuple[str, str]]:
    def split_name(name: str) -> tuple[str, str]:
        word = re.sub(r"[_ -]", "", name.lower())
        part = next((part for part in _PARTS if word.startswith(part) or word.endswith(part)), "")
        return part, word.removeprefix(part).removesuffix(part)

    target_names = _TARGET_NAMES if target is None else (split_name(str(target))[1],)
    pairs = {}
    for part in ("", *_PARTS):
        roles = {split_name(name)[1]: name for name in names if split_name(name)[0] == part}
        targets = [name for role, name in roles.items() if role in target_names]
        others = [name for name in roles.values() if name not in targets]
        inputs = [name for name in others if split_name(name)[1] in _INPUT_NAMES] or others
        if len(inputs) == len(targets) == 1:
            pairs[part] = inputs[0], targets[0]
        elif part == "test" and roles and "train" in pairs:
            raise UnreadableFile(f"{format_names(roles.values())} has no counterpart; tests need inputs and a target.")
    train = pairs.get("train") or pairs.get("")
    if train is None:
        raise UnreadableFile(
            f"its arrays are {format_names(names) or 'none'}. Name them x and y, or x_train, y_train, x_test and "
            "y_test; or name the target with --target-column."
        )
    return [train, *[pairs[part] for part in _PARTS[1:] if part in pairs][:1]]


def _check_arrays(parts: list[dict[str, NDArray[Any]]]) -> None:
    for part in parts:
        shapes = " and ".join(f"{name} {array.shape}" for name, array in part.items())
        if len({array.shape[:1] for array in part.values()}) > 1 or not all(a.ndim and a.size for a in part.values()):
            raise UnreadableFile(f"the shapes are {shapes}; both need one row for each sample.")
        for (name, array), first, kinds in zip(part.items(), parts[0].values(), ("biuf", "biufUS"), strict=True):
            if array.dtype.kind not in kinds:
                raise UnreadableFile(f"{name} has the type {array.dtype}; it must hold real numbers.")
            if array.shape[1:] != first.shape[1:] or array.dtype.kind != first.dtype.kind:
                raise UnreadableFile(f"{name} has another shape or type than its counterpart for training.")
            if array.dtype.kind == "f" and not np.isfinite(array).all():
                row = np.argwhere(~np.isfinite(array))[0, 0]
                raise UnreadableFile(f"{name}[{row}] is NaN or infinite. Fill in or remove missing values.")


def _encode_target(target: NDArray[Any], objective: str | None) -> tuple[NDArray[Any], list[str] | None]:
    """Return class numbers and the classes' names, or the numbers of a regression, ``(n, outputs)``, and None."""
    is_words = target.dtype.kind in "US"
    if target.ndim == 2 and target.shape[1] == 1:
        target = target[:, 0]
    if target.ndim > 2 or (is_words and (target.ndim > 1 or objective == "regression")):
        raise UnreadableFile(f"the target is {target.dtype} {target.shape}; it must be classes, or rows of numbers.")
    is_one_hot = target.ndim == 2 and np.isin(target, (0, 1)).all() and (target.sum(1) == 1).all()
    if is_one_hot and objective != "regression":
        return target.argmax(1), [str(number) for number in range(target.shape[1])]
    if target.ndim == 1 and objective != "regression":
        classes, labels = np.unique(target, return_inverse=True)
        is_labels = target.dtype.kind != "f" and len(classes) <= max(MAX_INTEGER_CLASSES, len(target) // 2)
        if is_words:
            return labels, classes.astype(str).tolist()
        if objective or has_few_integers(target.astype(np.float64)) or (is_labels and classes[-1] <= len(classes)):
            return labels, [format_number(value) for value in classes.astype(np.float64)]
    if objective == "classification":
        raise UnreadableFile(f"the target has the shape {target.shape}; a classification needs one class per sample.")
    return target.astype(np.float32).reshape(len(target), -1), None


def load_archive(path: Path, options: FileOptions, known: Mapping[str, Any]) -> Splits:
    """Load the arrays of an archive. Integer inputs with integer targets of the same shape are tokens."""
    parts = _read_arrays(path, lambda names: _find_pairs(names, options.target_column))
    _check_arrays(parts)
    if len(parts) > 1 and options.test_fraction is not None:
        raise UnreadableFile(f"test_fraction does not apply, as the test set is {format_names(parts[1])}.")
    if _as_images(next(iter(parts[0].values()))) is None:  # those stay bytes
        check_content(
            f"data {path}: its numbers", 8 * sum(x.size for part in parts for x in part.values()), "Use fewer."
        )
    inputs, target = (np.concatenate(arrays) for arrays in zip(*(part.values() for part in parts), strict=True))
    notes = [f"arrays: {', '.join(f'{name} {a.dtype} {a.shape}' for part in parts for name, a in part.items())}"]
    description: dict[str, Any] = {"arrays": [list(part) for part in parts]}
    is_tokens = inputs.ndim == 2 and inputs.shape[1] > 1 and inputs.shape == target.shape and not options.objective
    is_tokens = is_tokens and {inputs.dtype.kind, target.dtype.kind} <= set("iu") and inputs.min() >= 0
    if is_tokens and not ((target < 0) & (target != IGNORED_LABEL)).any():
        names, outputs = None, max(int(max(inputs.max(), target.max())) + 1, known.get("tokens", 0))
        description["tokens"] = outputs
        notes.append(f"target: one of {outputs:,} tokens at each position")
    else:
        is_tokens = False
        earlier = None if "target" not in known else "classification" if get_known_classes(known) else "regression"
        target, names = _encode_target(target, options.objective or earlier)
        if names is not None:
            classes = keep_known_classes(known, names)
            target, names = classes.numbers[target], classes.names
            notes += classes.notes
        outputs = target.shape[-1]
        notes.append(f"target: {len(names):,} classes: {format_names(names)}" if names else "target: regression")
    fields = _list_fields(inputs, is_tokens=is_tokens)
    sides = split.SampleSplit(fields, np.arange(len(target)) >= len(next(iter(parts[0].values()))))
    if len(parts) == 1:
        groups = target if names else np.zeros(len(target), np.int64)
        sides = split.choose_test_samples(
            fields, lambda: _hash_samples(fields, inputs, target, names), groups, options, known
        )
    is_test = sides.is_test
    labels = torch.from_numpy(target if target.dtype.kind == "f" else target.astype(np.int64))
    description["target"] = {"classes": names}
    sets: list[Dataset]
    images = _as_images(inputs)
    if images is None:
        if options.size is not None:
            raise UnreadableFile("size applies to uint8 images only.")
        rows = inputs.astype(np.int64 if is_tokens else np.float32, copy=False)
        sets = list(split_arrays(torch.from_numpy(rows[:, None] if rows.ndim == 1 else rows), labels, is_test))
    elif options.pretrained is None and options.size is None and "mean" not in known.get("images", {}):
        pixels = torch.from_numpy(images).permute(0, 3, 1, 2)
        sets = [ByteImages(part.inputs, part.target) for part in split_arrays(pixels, labels, is_test)]
        description["images"] = {"shape": list(pixels.shape[1:])}
        notes.append("images: channels first, pixels divided by 255")
    else:
        sets, form, entries = build_image_sets(list(images), labels, is_test, options, known)
        description |= entries
        notes.append(form.describe())
    unit = "samples" if len(parts) > 1 else "samples, split at random"
    places = np.flatnonzero(is_test)
    return build_splits(
        *sets,
        sides=sides,
        known=known,
        unit=unit,
        class_names=names,
        outputs=outputs,
        description=description,
        notes=notes,
        test_places=places,
    )


def _hash_rows(array: NDArray[Any]) -> Hashes:
    return hash_texts(row.astype("<f4").tobytes() for row in array)


def _list_fields(inputs: NDArray[Any], *, is_tokens: bool) -> SampleFields:
    if is_tokens or inputs.ndim > 2:
        return SampleFields({"array": _hash_rows(inputs)})
    columns = inputs.reshape(len(inputs), -1).T
    stride = math.ceil(len(columns) / _MAX_COLUMNS)
    values: dict[str, Any] = {f"column {k + 1}": columns[k].astype(np.float32) for k in range(0, len(columns), stride)}
    return SampleFields(values | ({"array": _hash_rows(inputs)} if stride > 1 else {}), are_columns=True)


def _hash_samples(
    fields: SampleFields, inputs: NDArray[Any], target: NDArray[Any], names: Sequence[str] | None
) -> Hashes:
    labels = hash_texts(names)[target] if names else _hash_rows(target)
    return place_hashes(labels, 0) + (fields.values["array"] if "array" in fields.values else _hash_rows(inputs))


def read_new_array(path: Path, description: Mapping[str, Any]) -> NDArray[Any]:
    """Return the inputs in another archive: its only array, or that with the name of the test or training inputs."""

    def choose(names: list[str]) -> list[list[str]]:
        known = [*(pair[0] for pair in reversed(description.get("arrays", ()))), *_INPUT_NAMES]
        found = names if len(names) == 1 else [name for name in known if name in names]
        if not found:
            raise UnreadableFile(f"its arrays are {format_names(names) or 'none'}. Name the inputs x.")
        return [found[:1]]

    ((name, array),) = _read_arrays(path, choose)[0].items()
    if array.dtype.kind not in "biuf" or not array.ndim or not array.size or not np.isfinite(array).all():
        raise UnreadableFile(f"{name} must hold a row of finite numbers for each sample.")
    if "images" not in description:
        return array[:, None] if array.ndim == 1 else array
    if (images := _as_images(array)) is None:
        raise UnreadableFile(f"{name} is {array.dtype} {array.shape}, and the model was trained on uint8 images.")
    return images


def _as_images(inputs: NDArray[Any]) -> NDArray[np.uint8] | None:
    """Return uint8 images as ``(n, height, width, channels)``; None for other inputs."""
    if inputs.dtype != np.uint8 or inputs.ndim not in (3, 4):
        return None
    if inputs.ndim == 3:
        return inputs[..., None]
    return inputs if inputs.shape[-1] in (1, 3, 4) else inputs.transpose(0, 2, 3, 1)

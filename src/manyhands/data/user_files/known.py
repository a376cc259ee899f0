"""What carries over to another file from the encoding that a model was trained with."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from manyhands.data.dataset import Splits
from manyhands.data.user_files.classes import get_known_classes
from manyhands.data.user_files.options import KEY_OPTIONS, FileOptions

#: The options of the training file that hold for other files too, by kind of file.
_KEPT_OPTIONS = {
    "records": KEY_OPTIONS,
    "text": ("length",),
    "arrays": ("target_column",),
}


def inherit_options(options: FileOptions, known: Mapping[str, Any]) -> FileOptions:
    """Return the options with those of the known training file, unless the user has named any of these."""
    names, earlier = _KEPT_OPTIONS.get(known.get("kind", ""), ()), known.get("options", {})
    if any(getattr(options, name) is not None for name in names):
        return options
    return dataclasses.replace(options, **{name: earlier[name] for name in names if name in earlier})


def without_split(known: Mapping[str, Any]) -> dict[str, Any]:
    """Return a known encoding with which no samples are set aside for testing."""
    return {**known, "split": {**known.get("split", {}), "fraction": 0}}


def has_known_target(splits: Splits, known: Mapping[str, Any]) -> bool:
    """Return whether a file's target was read with the classes or the scale that are known."""
    target, earlier = (splits.description or {}).get("target", {}), known.get("target", {})
    classes = get_known_classes(known)
    is_kept = get_known_classes({"target": target})[: len(classes) or None] == classes
    return is_kept and all(target.get(key) == earlier.get(key) for key in ("mean", "std"))


def list_departures(splits: Splits, known: Mapping[str, Any]) -> list[str]:
    """Return warnings on what further training does not take over from an export."""
    notes, now = [], splits.description or {}
    if not has_known_target(splits, known):
        notes.append("the target is not the one that the model was trained on, so its outputs are learned anew")
    elif (fraction := now.get("split", {}).get("fraction", 0)) > known.get("split", {}).get("fraction", 0):
        notes.append(
            f"the exported model's run did not test on the same {fraction:.0%} of the samples. If this file has some "
            "that it was trained on, the test flatters it; name a test set of your own with --test-data"
        )
    return notes

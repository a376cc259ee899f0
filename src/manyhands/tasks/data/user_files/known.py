"""What carries over to another file from the encoding that a model was trained with.

What is *known* is the model's description, with its ``fingerprints``, and ``is_scored`` if it is not to be trained.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

from manyhands.tasks.data.dataset import Splits
from manyhands.tasks.data.user_files.classes import get_known_classes
from manyhands.tasks.data.user_files.fingerprints import Fingerprints
from manyhands.tasks.data.user_files.options import KEY_OPTIONS, FileOptions, format_names
from manyhands.tasks.data.user_files.overlap import TrainingOverlap

#: The start of a warning of `list_refitted`.
OTHER_INPUTS = "the inputs differ"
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


def get_fingerprints(known: Mapping[str, Any]) -> Fingerprints:
    """Return those of the samples that the model has been trained on."""
    return known.get("fingerprints") or Fingerprints()


def without_encoding(known: Mapping[str, Any]) -> dict[str, Any]:
    """Return what still holds if the encoding is fitted anew."""
    return {key: known[key] for key in known.keys() & {"split", "fingerprints", "is_scored"}}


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
    fraction, overlap = now.get("split", {}).get("fraction", 0), TrainingOverlap.from_description(now)
    if not has_known_target(splits, known):
        notes.append("the target is not the one that the model was trained on, so its outputs are learned anew")
    elif fraction > known.get("split", {}).get("fraction", 0) and overlap is not None and overlap.may_flatter:
        notes.append(
            f"the exported model's run did not test on the same {fraction:.0%} of the samples. If this file has some "
            "that it was trained on, the test flatters it; name a test set of your own with --test-data"
        )
    return notes


def list_refitted(splits: Splits, exported: Mapping[str, Any]) -> list[str]:
    """Return warnings on the inputs and outputs that an encoding which was fitted anew gives another meaning."""
    now, notes = splits.description or {}, []
    for subject, list_names in (OTHER_INPUTS, _list_features), ("the classes differ", get_known_classes):
        before, after = list_names(exported), list_names(now)
        if before and before != after:
            changes = {
                "without": sorted(set(before) - set(after)),
                "with the new": sorted(set(after) - set(before)),
                "with": [f"{y} in place of {x}" for x, y in zip(before, after, strict=False) if x != y],
            }
            found = "; ".join(f"{word} {format_names(names, 3)}" for word, names in changes.items() if names)
            notes.append(f"{subject} from those that the exported weights were trained on: {found}")
    return notes


def has_other_width(splits: Splits, exported: Mapping[str, Any]) -> bool:
    """Return whether a table has another number of features than an export takes."""
    return len(_list_features(splits.description or {})) != len(_list_features(exported))


def _list_features(description: Mapping[str, Any]) -> list[str]:
    features = []
    for entry in description.get("inputs", ()):
        values = entry.get("categories", ["missing"] * entry.get("marks_missing", False))
        features += [entry["name"]] * ("mean" in entry) + [f"{entry['name']} ({value})" for value in values]
    return features

"""Choose the test samples of a file by their content, so that a sample keeps its side when others come or go.

Each sample has a hash, which a threshold turns into its side. Samples with the same inputs share their side, and those
that the model has been trained on are not tested. Nothing depends on the task's seed, so runs with different seeds are
tested alike.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.tasks.data.dataset import Arrays, Dataset, Splits
from manyhands.tasks.data.sequences import RaggedRows
from manyhands.tasks.data.user_files.fingerprints import DISTINCTIVE, TESTED, TRAINED
from manyhands.tasks.data.user_files.hashes import Hashes, Mask, SampleFields, draw, estimate_agreement, sort_distinct
from manyhands.tasks.data.user_files.known import get_fingerprints
from manyhands.tasks.data.user_files.options import REGRESSION_LOSS, FileOptions, format_names

DEFAULT_TEST_FRACTION = 0.2
#: Rows that agree in a quantity with more values than this are taken for copies.
_MAX_LEVELS = 100
_DOMINANT_SHARE = 0.02
_TRIED_ROWS = 4096


class SampleSplit(NamedTuple):
    """The side of each sample, and the ``rule`` that a description stores to repeat the choice."""

    fields: SampleFields
    is_test: Mask
    rule: Mapping[str, Any] = {}
    notes: tuple[str, ...] = ()
    changed: int = 0  # samples that are changed copies of earlier training samples
    method: str = "at random"


def get_test_fraction(options: FileOptions, known: Mapping[str, Any], default: float = DEFAULT_TEST_FRACTION) -> float:
    """Return the fraction that the user has named, or else that of the ``known`` encoding."""
    given = options.test_fraction
    return float(known.get("split", {}).get("fraction", default) if given is None else given)


def place_columns(fields: SampleFields, options: FileOptions, *, has_names: bool) -> dict[str, int]:
    """Return each column's place in the hash of a row, which does not depend on the order of the columns.

    All have one place if that tells the rows apart, and then their names do not matter either.
    """
    names = list(fields.values)
    if options.version >= 4 and names:
        some, shared = fields.take(np.arange(min(len(fields), _TRIED_ROWS))), dict.fromkeys(names, 1)
        if len(sort_distinct(some.hash_for_split(shared))) >= 0.9 * len(sort_distinct(some.hash_for_split())):
            return shared
        names = sorted(names, key=lambda name: (name.casefold(), name)) if has_names else names
    return {name: place for place, name in enumerate(names, 1)}


def choose_test_samples(
    fields: SampleFields,
    hash_samples: Callable[[], Hashes],
    classes: NDArray[Any],
    options: FileOptions,
    known: Mapping[str, Any],
    default_fraction: float = DEFAULT_TEST_FRACTION,
) -> SampleSplit:
    """Set aside about a fraction of the samples. Each of the ``classes`` is trained on, and tested if it has enough."""
    rule: dict[str, Any] = {"fraction": (fraction := get_test_fraction(options, known, default_fraction))}
    if not fraction:
        return SampleSplit(fields, np.zeros(len(classes), dtype=bool), rule)
    if options.version == 1:
        return SampleSplit(fields, _choose_by_position(classes, fraction), rule)
    hashes = hash_samples()
    if options.version == 2:
        return SampleSplit(fields, _choose_each_copy(hashes, classes, fraction), rule)
    copies = len(hashes) - len(sort_distinct(fields.digest()))
    is_by_chance = known.get("split", {}).get("repeats_by_chance") or (copies and repeats_by_chance(fields))
    distinct = len(hashes) - copies
    has_too_few = distinct * fraction < 1 and copies >= distinct  # a few samples are repeated, and none can be spared
    if not (is_by_chance or has_too_few):
        leaders = _find_leaders(fields.digest(), hashes) if copies else np.arange(len(hashes))
        is_test, changed = _choose_untrained(fields, hashes, leaders, classes, fraction, known)
        if not is_test.any():  # programs rely on a test set. Its score will say what it is worth
            is_test, _ = _choose_untrained(fields, hashes, leaders, classes, fraction, {})
        if is_test.any() or not copies:
            note = f"{copies:,} samples repeat the inputs of another, and stay on its side of the split"
            if copies == 1:
                note = "1 sample repeats the inputs of another, and stays on its side of the split"
            if copies and (dominant := _find_dominant(leaders).sum()):
                note += f"; the {dominant:,} with the most frequent inputs are all trained on"
            return SampleSplit(fields, is_test, rule, (note,) * bool(copies), changed)
    draws = draw(hashes, _number_copies(hashes))
    is_test = _cover_classes(draws < fraction, draws, np.arange(len(hashes)), classes, fraction)
    note = f"the inputs take only {distinct:,} different values, so copies are on both sides of the split"
    return SampleSplit(fields, is_test, rule | {"repeats_by_chance": bool(is_by_chance)}, (note,) * bool(copies))


def repeats_by_chance(fields: SampleFields) -> bool:
    """Return whether a row would have an equal one even if each column were shuffled.

    New rows then repeat too, and a model from which some combinations were withheld would only be worse.
    """
    expected = len(fields) - 1.0
    for name in fields.values if fields.are_columns else ():
        expected *= estimate_agreement(hashes := fields.hash_field(name))
        if expected < 1 or (fields.is_quantity(name) and len(sort_distinct(hashes)) > _MAX_LEVELS):
            return False
    return fields.are_columns


def _find_leaders(inputs: Hashes, hashes: Hashes) -> NDArray[np.intp]:
    """Return for each sample the one whose side it takes: that with the same inputs and the lowest hash."""
    order = np.argsort(hashes)
    _, first, inverse = np.unique(inputs[order], return_index=True, return_inverse=True)
    leaders = np.empty_like(order)
    leaders[order] = order[first][inverse]
    return leaders


def _find_dominant(leaders: NDArray[np.intp]) -> Mask:
    """Return the samples with far more copies than others, such as rows of zeros. A model has to learn those."""
    sizes = np.bincount(leaders)
    if sizes.max() <= _DOMINANT_SHARE * len(leaders):
        return np.zeros(len(leaders), dtype=bool)
    return np.asarray(sizes[leaders] > max(_DOMINANT_SHARE * len(leaders), 10 * float(np.median(sizes[sizes > 0]))))


def find_trained(fields: SampleFields, known: Mapping[str, Any]) -> tuple[Mask, int]:
    """Return the samples that the model has been trained on, and how many of them have been changed since."""
    fingerprints = get_fingerprints(known)
    is_trained = fingerprints.find(fields, TRAINED)
    others = np.flatnonzero(~is_trained & ~fingerprints.find(fields, TESTED))
    is_trained[changed := fingerprints.find_changed(fields, others, DISTINCTIVE)] = True
    return is_trained, len(changed)


def _choose_untrained(
    fields: SampleFields,
    hashes: Hashes,
    leaders: NDArray[np.intp],
    classes: NDArray[Any],
    fraction: float,
    known: Mapping[str, Any],
) -> tuple[Mask, int]:
    fingerprints, earlier = get_fingerprints(known), known.get("split", {}).get("fraction", 0)
    (is_trained, changed), draws = find_trained(fields, known), draw(hashes)[leaders]
    if known.get("version") == 2 and earlier == fraction:  # its rule shows what it has trained on
        is_trained |= np.isin(leaders, leaders[~_choose_each_copy(hashes, classes, fraction)])
    wanted, was_tested = int((draws < fraction).sum()), fingerprints.find(fields, TESTED)
    if earlier == fraction:
        draws[was_tested] = 0
    draws[is_trained | _find_dominant(leaders)] = np.inf
    is_test = draws < fraction
    # Edits have given the earlier test samples new hashes too, so as many others take their place.
    wanted = min(wanted, int(is_test.sum()) + fingerprints.count_tested() - int(was_tested.sum()))
    if changed and is_test.sum() < wanted:
        is_test = np.isfinite(draws) & (draws <= np.partition(draws, wanted - 1)[wanted - 1])
    return _cover_classes(is_test, draws, leaders, classes, fraction), changed


def _cover_classes(
    is_test: Mask, draws: NDArray[np.float64], leaders: NDArray[np.intp], classes: NDArray[Any], fraction: float
) -> Mask:
    """Move a sample with its copies to each side that lacks its class. An infinite draw is never tested."""
    sizes = np.bincount(classes)

    def pick(is_lacking: Mask, ranks: NDArray[np.float64]) -> Mask:
        rows = np.flatnonzero(is_lacking[classes] & np.isfinite(ranks))
        rows = rows[np.argsort(ranks[rows], kind="stable")]
        return np.isin(leaders, leaders[rows[np.unique(classes[rows], return_index=True)[1]]])

    if (is_untested := (np.bincount(classes, is_test) == 0) & (sizes * fraction >= 0.5)).any():
        is_test = is_test | pick(is_untested, draws)
    if (is_untrained := np.bincount(classes, ~is_test) == 0).any():
        is_test = is_test & ~pick(is_untrained, -draws)
    return is_test


def _choose_each_copy(hashes: Hashes, classes: NDArray[Any], fraction: float) -> Mask:
    """Return the split of version 2, in which copies fall on both sides as other samples do."""
    is_test = draw(hashes, _number_copies(hashes)) < fraction
    for lacking in np.flatnonzero(np.bincount(classes, ~is_test) == 0):
        is_test[np.flatnonzero(classes == lacking)[:1]] = False
    return is_test


def _number_copies(hashes: Hashes) -> Hashes:
    """Return for each hash how often it has occurred up to there."""
    copies = np.ones(len(hashes), np.uint64)
    is_copy = np.append(False, np.diff(np.sort(hashes)) == 0)
    if is_copy.any():  # a stable order takes many times as long
        places = np.arange(len(hashes))
        copies[np.argsort(hashes, kind="stable")] = places - np.maximum.accumulate(places * ~is_copy) + 1
    return copies


def _choose_by_position(groups: NDArray[Any], fraction: float) -> NDArray[np.bool_]:
    """Return the split of version 1: a fraction of each group, which depends on the number of samples."""
    order = np.random.RandomState(0).permutation(len(groups))  # NumPy never changes this generator's stream
    order = order[np.argsort(groups[order], kind="stable")]
    is_test = np.zeros(len(groups), dtype=bool)
    for members in np.split(order, np.cumsum(np.unique(groups, return_counts=True)[1])[:-1]):
        is_test[members[: min(int(len(members) * fraction + 0.5), len(members) - 1)]] = True
    return is_test


def split_arrays(inputs: Any, target: Tensor, is_test: NDArray[np.bool_]) -> tuple[Arrays, Arrays]:
    """Return the training and the test samples, each in their original order."""
    whole = Arrays(inputs, target)
    train, test = (Arrays(*whole.rows(torch.from_numpy(np.flatnonzero(mask)))) for mask in (~is_test, is_test))
    return train, test


def build_splits(
    train: Dataset,
    test: Dataset,
    *,
    sides: SampleSplit,
    known: Mapping[str, Any],
    unit: str,
    description: dict[str, Any],
    notes: Sequence[str],
    class_names: Sequence[str] | None = None,
    outputs: int | None = None,
    test_places: NDArray[np.intp] | None = None,
    differences: Sequence[str] = (),
    counted: str = "",
) -> Splits:
    """Return `Splits` that `reader.read_file` has yet to name. ``outputs`` counts if there are no ``class_names``.

    ``counted``: what the ``sides`` are of, if that is not the ``unit``.
    """
    inputs, target = train.rows(torch.tensor([0]))
    earlier, is_scored = get_fingerprints(known), known.get("is_scored", False)
    fingerprints = earlier if is_scored else earlier.add_training(sides.fields, sides.is_test)
    found: dict[str, Any] = {"split": dict(sides.rule)} if sides.rule else {}
    if len(test) or is_scored:
        overlap = fingerprints.compare(sides.fields, np.flatnonzero(sides.is_test | (not len(test))))._asdict()
        if sides.changed:
            overlap["unknown"] = f"the file has been edited: {sides.changed:,} changed copies were kept out of the test"
        elif overlap["trained"] < overlap["samples"]:
            overlap["unknown"] = earlier.explain_unknown(sides.fields)
        is_by_chance = {**known.get("split", {}), **sides.rule}.get("repeats_by_chance", False)
        is_by_chance = is_by_chance or bool(overlap["trained"] and not is_scored and repeats_by_chance(sides.fields))
        found["overlap"] = overlap | {"unit": counted or unit.partition(",")[0], "is_by_chance": is_by_chance}
    notes = [*notes, *sides.notes]
    for part, verb in ((train, "trained on"), (test, "tested")) if class_names and len(test) and not is_scored else ():
        counts = get_targets(part).bincount(minlength=len(class_names or ())).tolist()
        if absent := [name for name, count in zip(class_names or (), counts, strict=True) if not count]:
            notes.append(f"classes of which no sample is {verb}: {format_names(absent)}")
    return Splits(
        train,
        test if len(test) else None,
        inputs=tuple(inputs.shape[1:]) if isinstance(inputs, Tensor) else None,
        classes=outputs if class_names is None else len(class_names),
        name="",
        source=f"{len(train):,} training + {len(test):,} test {unit}",
        class_names=None if class_names is None else tuple(class_names),
        loss=REGRESSION_LOSS if target.is_floating_point() else None,
        notes=tuple(notes),
        description={"train_samples": len(train), "test_samples": len(test), **description, **found},
        fingerprints=None if is_scored else fingerprints.as_tensors(),
        differences=tuple(differences),
        test_places=None if test_places is None else torch.from_numpy(test_places),
    )


def get_targets(data: Any) -> Tensor:
    """Return the targets of all samples of a file's training or test set; for sequences, end to end."""
    target: Tensor | RaggedRows = getattr(data, "items", data).target
    return target.values if isinstance(target, RaggedRows) else target

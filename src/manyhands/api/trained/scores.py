"""Score a trained model on a file with targets, beside what a constant answer achieves."""

import dataclasses
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands.api.trained.answers import compute_logits
from manyhands.api.trained.inputs import SAMPLE_BATCH_SIZE, TABLE_BATCH_SIZE, check_shape
from manyhands.api.trained.stored import StoredModel
from manyhands.errors import BadInput
from manyhands.tasks.data import Splits
from manyhands.tasks.data.loading import log_source
from manyhands.tasks.data.user_files.known import get_fingerprints
from manyhands.tasks.data.user_files.options import FileOptions
from manyhands.tasks.data.user_files.overlap import TrainingOverlap
from manyhands.tasks.data.user_files.reader import name_file, read_scored_file
from manyhands.tasks.data.user_files.split import get_targets

log = logging.getLogger(__name__)

Scores = dict[str, Any]
ProgressFn = Callable[[int, int], object] | None

#: The maximum tokens in a language model's batch, unless one sample has more.
_BATCH_TOKENS = 1024
_BATCH_LOGITS = 2**23


def load_scored_samples(stored: StoredModel, path: Path, options: FileOptions, *, test_rows: bool) -> Splits:
    """Load a file as training would, with the model's encoding; with ``test_rows``, also with its split."""
    known, spec = stored.known, stored.pretrained_spec
    if not known:
        raise BadInput(f"The model in {stored.folder} was not trained on a file, so it does not know how to read one.")
    earlier, version = known.get("options", {}), known.get("version", 1)
    fields: dict[str, Any] = {"pretrained": None if spec is None else spec.format()}
    if test_rows:
        fields |= {"version": version, "test_fraction": earlier.get("test_fraction")}
    splits = read_scored_file(path, dataclasses.replace(options, **fields), known, keeps_split=test_rows)
    is_training_file = known.get("sha256") == (splits.description or {})["sha256"]
    if test_rows and not (is_training_file or "split" in known):
        raise BadInput(f"data {path}: only the run and its unchanged training file show which samples were tested.")
    overlap = TrainingOverlap.from_description(splits.description)
    assert overlap is not None
    is_whole = not test_rows and (splits.test_places is None or not len(splits.test_places))
    if is_training_file and is_whole and not overlap.trained and get_fingerprints(known).is_incomplete:
        overlap = TrainingOverlap(len(splits.train), min(known["train_samples"], len(splits.train)))
    if test_rows and version >= 3 and not get_fingerprints(known).count_tested():
        overlap = overlap._replace(unknown="it has no fingerprints, so its run may have tested on other samples")
    elif test_rows and not overlap.unknown:
        overlap = overlap._replace(unknown=known.get("overlap", {}).get("unknown", ""))
    has_own_test = known.get("split", {}).get("fraction") != 0 and "test_data" not in earlier
    hint = "; --test-rows takes only its test samples" * (is_whole and has_own_test)
    is_expected = overlap.is_by_chance and not (is_training_file and is_whole)
    differences = (*splits.differences, *[f"{overlap}{hint}"] * bool(overlap.trained and not is_expected))
    description = {**(splits.description or {}), "overlap": overlap._asdict()}
    splits = dataclasses.replace(splits, differences=differences, description=description)
    log_source(dataclasses.replace(splits, source=f"{path}: {len(splits.train):,} samples"))
    if overlap.may_flatter and (is_expected or not overlap.trained):  # which is no fault of this file
        log.warning("%s", overlap)
    return splits


def _iter_outputs(
    model: nn.Module, splits: Splits, stored: StoredModel, on_progress: ProgressFn
) -> Iterator[tuple[Tensor, Tensor]]:
    description, size = stored.description, SAMPLE_BATCH_SIZE
    if "inputs" in description:
        size = min(TABLE_BATCH_SIZE, max(1, _BATCH_LOGITS // (splits.classes or 1)))
    elif "objective" in description:
        size = max(1, _BATCH_TOKENS // description["length"])
    for rows in torch.split(torch.arange(len(splits.train)), size):
        inputs, target = splits.train.rows(rows)
        if description["kind"] == "arrays" and inputs.is_floating_point():
            with name_file(splits.name):
                check_shape(inputs, stored)
        yield compute_logits(model, inputs), target
        if on_progress is not None:
            on_progress(int(rows[-1]) + 1, len(splits.train))


def compute_scores(model: nn.Module, splits: Splits, stored: StoredModel, on_progress: ProgressFn) -> Scores:
    """Return the scores of a regressor, a classifier or a language model."""
    outputs = _iter_outputs(model, splits, stored, on_progress)
    scores: Scores = {"samples": len(splits.train)}
    if get_targets(splits.train).is_floating_point():
        scores |= _score_numbers(outputs, stored)
    elif splits.class_names is not None:
        scores |= _score_classes(outputs, splits.class_names, stored.description.get("usual_class"))
    else:
        scores |= _score_tokens(outputs, has_last_dim=bool(stored.head))
    return scores | {"differences": list(splits.differences), "overlap": (splits.description or {})["overlap"]}


def _score_numbers(outputs: Iterator[tuple[Tensor, Tensor]], stored: StoredModel) -> Scores:
    pairs = [(found.reshape(target.shape), target) for found, target in outputs]
    found, target = (torch.cat(parts).double() for parts in zip(*pairs, strict=True))
    unit = stored.target.get("std", 1.0)

    def measure(errors: Tensor) -> Scores:
        return {"mae": float(errors.abs().mean()) * unit, "rmse": math.sqrt(errors.square().mean()) * unit}

    loss, variance = float((found - target).square().mean()), float(target.var(0, correction=0).mean())
    is_standardized = "mean" in stored.target  # so that 0 is the mean of training
    answer = f"{stored.target['mean']:,.6g}, the mean of training" if is_standardized else "the mean of this file"
    baseline = {"answer": answer, **measure(target if is_standardized else target - target.mean(0))}
    return {
        "loss": loss,
        **measure(found - target),
        "r2": 1 - loss / variance if variance else None,
        "baseline": baseline,
    }


def _score_classes(outputs: Iterator[tuple[Tensor, Tensor]], names: Sequence[str], usual: str | None) -> Scores:
    counts: Counter[tuple[int, int]] = Counter()
    loss, known = 0.0, 0
    for logits, target in outputs:
        if logits.dim() != 2 or logits.shape[1] < 2:
            raise BadInput("the model has not one output for each class. Score it yourself, from mh.load.")
        is_known = target < logits.shape[1]  # any other class counts as a wrong answer
        loss += float(F.cross_entropy(logits[is_known].double(), target[is_known], reduction="sum"))
        known += int(is_known.sum())
        counts.update(zip(target.tolist(), logits.argmax(1).tolist(), strict=True))
    classes = [*names, *map(str, range(len(names), 1 + max(answer for _, answer in counts)))]
    sizes, answered, total = [0] * len(classes), [0] * len(classes), sum(counts.values())
    for (row, column), count in counts.items():
        sizes[row] += count
        answered[column] += count
    right = [counts.get((k, k), 0) for k in range(len(classes))]
    f1 = [2 * hits / (size + given) for hits, size, given in zip(right, sizes, answered, strict=True) if size + given]
    constant = classes.index(usual) if usual in classes else sizes.index(max(sizes))
    return {
        "loss": loss / known,
        "accuracy": sum(right) / total,
        "macro_f1": sum(f1) / len(f1),
        "baseline": {"answer": classes[constant], "accuracy": sizes[constant] / total},
        "classes": classes,
        "pairs": [[*pair, count] for pair, count in sorted(counts.items())],
    }


def build_confusion(scores: Scores) -> list[list[int]]:
    """Return a classifier's counts with a row for each true class, and a column for each answer."""
    table = [[0] * len(scores["classes"]) for _ in scores["classes"]]
    for row, column, count in scores["pairs"]:
        table[row][column] = count
    return table


def _score_tokens(outputs: Iterator[tuple[Tensor, Tensor]], *, has_last_dim: bool) -> Scores:
    """Score the tokens that have labels. The logits of our own models have the vocabulary in dim 1."""
    loss, right, labels = 0.0, 0, []
    for logits, target in outputs:
        mask = target != IGNORED_LABEL
        rows = (logits if has_last_dim else logits.movedim(1, -1))[mask].float()
        loss += float(F.cross_entropy(rows, target[mask], reduction="none").double().sum())
        right += int((rows.argmax(1) == target[mask]).sum())
        labels.append(target[mask])
    counts = torch.cat(labels).bincount()
    total = int(counts.sum())
    baseline = {"answer": "the most frequent token of this file", "accuracy": int(counts.max()) / total}
    perplexity = math.exp(min(loss / total, 700))
    return {
        "tokens": total,
        "loss": loss / total,
        "perplexity": perplexity,
        "accuracy": right / total,
        "baseline": baseline,
    }

"""Score a trained model on a file with targets, beside what a constant answer achieves."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands.data import Splits
from manyhands.data.loading import log_source
from manyhands.data.user_files.options import FileOptions
from manyhands.data.user_files.reader import name_file, read_scored_file
from manyhands.data.user_files.samples import get_targets
from manyhands.errors import BadInput
from manyhands.trained.answers import compute_logits
from manyhands.trained.inputs import SAMPLE_BATCH_SIZE, TABLE_BATCH_SIZE, check_shape
from manyhands.trained.stored import StoredModel

Scores = dict[str, Any]

#: A language model's batch has at most so many tokens, unless one sample has more.
_BATCH_TOKENS = 1024


def load_scored_samples(stored: StoredModel, path: Path, options: FileOptions, *, test_rows: bool) -> Splits:
    """Load a file as training would, with the model's encoding; with ``test_rows``, also with its split."""
    known, spec = stored.description, stored.pretrained_spec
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
    if is_training_file and splits.test_places is not None and not len(splits.test_places):
        note = "the model was trained on this file, so the scores flatter it; --test-rows takes only its test samples"
        splits = dataclasses.replace(splits, differences=(*splits.differences, note))
    log_source(dataclasses.replace(splits, source=f"{path}: {len(splits.train):,} samples"))
    return splits


def _iter_outputs(model: nn.Module, splits: Splits, stored: StoredModel) -> Iterator[tuple[Tensor, Tensor]]:
    description, size = stored.description, SAMPLE_BATCH_SIZE
    if "inputs" in description:
        size = TABLE_BATCH_SIZE
    elif "objective" in description:
        size = max(1, _BATCH_TOKENS // description["length"])
    for rows in torch.split(torch.arange(len(splits.train)), size):
        inputs, target = splits.train.rows(rows)
        if description["kind"] == "arrays" and inputs.is_floating_point():
            with name_file(splits.name):
                check_shape(inputs, stored)
        yield compute_logits(model, inputs), target


def compute_scores(model: nn.Module, splits: Splits, stored: StoredModel) -> Scores:
    """Return the scores of a regressor, a classifier or a language model."""
    outputs = _iter_outputs(model, splits, stored)
    scores: Scores = {"samples": len(splits.train)}
    if get_targets(splits.train).is_floating_point():
        scores |= _score_numbers(outputs, stored)
    elif splits.class_names is not None:
        scores |= _score_classes(outputs, splits.class_names, stored.description.get("usual_class"))
    else:
        scores |= _score_tokens(outputs, has_last_dim=bool(stored.head))
    return scores | {"differences": list(splits.differences)}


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
    counts: dict[tuple[int, int], int] = {}
    loss, known = 0.0, 0
    for logits, target in outputs:
        if logits.dim() != 2 or logits.shape[1] < 2:
            raise BadInput("the model has not one output for each class. Score it yourself, from mh.load.")
        is_known = target < logits.shape[1]  # any other class counts as a wrong answer
        loss += float(F.cross_entropy(logits[is_known].double(), target[is_known], reduction="sum"))
        known += int(is_known.sum())
        for pair in zip(target.tolist(), logits.argmax(1).tolist(), strict=True):
            counts[pair] = counts.get(pair, 0) + 1
    classes = [*names, *map(str, range(len(names), 1 + max(answer for _, answer in counts)))]
    confusion = [[counts.get((row, column), 0) for column in range(len(classes))] for row in range(len(classes))]
    sizes, total = list(map(sum, confusion)), sum(counts.values())
    right = [row[k] for k, row in enumerate(confusion)]
    answered = list(map(sum, zip(*confusion, strict=True)))
    f1 = [2 * hits / (size + given) for hits, size, given in zip(right, sizes, answered, strict=True) if size + given]
    constant = classes.index(usual) if usual in classes else sizes.index(max(sizes))
    return {
        "loss": loss / known,
        "accuracy": sum(right) / total,
        "macro_f1": sum(f1) / len(f1),
        "baseline": {"answer": classes[constant], "accuracy": sizes[constant] / total},
        "classes": classes,
        "confusion": confusion,
    }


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

"""Measure the recall of the rarest class in a user's file. Accuracy stays high for a model that never finds it."""

import functools
from typing import Any, NamedTuple

from manyhands.tasks.data import Splits
from manyhands.tasks.data.user_files.split import get_targets
from manyhands.tasks.models import metrics
from manyhands.tasks.models.accuracy import DecodedBatch

RARE_RECALL = "rare_recall"
#: A class is rare if the most frequent one has at least this many times its training samples.
MIN_IMBALANCE = 2


class RareClass(NamedTuple):
    """A class by its output and its name, with its share of the training set and its number of test samples."""

    output: int
    name: str
    share: float
    test_samples: int


def find_rare_class(splits: Splits) -> RareClass | None:
    """Return the rarest class of a file that is both trained on and tested; None if that is not rare."""
    if splits.description is None or splits.class_names is None or splits.test is None:
        return None
    names = splits.class_names
    trained, tested = (get_targets(x).bincount(minlength=len(names)).tolist() for x in (splits.train, splits.test))
    rarest = min((k for k in range(len(names)) if trained[k] and tested[k]), key=trained.__getitem__, default=None)
    if rarest is None or MIN_IMBALANCE * trained[rarest] > max(trained):
        return None
    return RareClass(rarest, names[rarest], trained[rarest] / sum(trained), tested[rarest])


def build_rare_metrics(splits: Splits) -> dict[str, metrics.Metric]:
    """Return the metric `RARE_RECALL` by its name, if the data has a rare class."""
    if (rare := find_rare_class(splits)) is None:
        return {}
    return {RARE_RECALL: metrics.classification_metric(functools.partial(_count_found, rare.output))}


def _count_found(output: int, batch: DecodedBatch) -> Any:
    is_member = batch.expected == output
    return (batch.predicted[is_member] == output).sum(), is_member.sum()

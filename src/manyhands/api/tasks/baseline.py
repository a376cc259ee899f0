"""The result of always giving the same answer, which a trained model has to beat."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from manyhands.tasks.data import Splits
from manyhands.tasks.data.user_files.options import REGRESSION_LOSS
from manyhands.tasks.data.user_files.samples import get_targets


class TrivialBaseline(NamedTuple):
    """What the best constant answer for the training set achieves on the test set."""

    metric: str  # test_accuracy or test_loss
    value: float
    answer: str
    unit: float | None = None  # of a standardized target, in its own unit

    def __str__(self) -> str:
        value = f"accuracy {self.value:.2%}" if self.metric == "test_accuracy" else f"loss {self.value:.4g}"
        value += "" if self.unit is None else f" and rmse {self.value**0.5 * self.unit:,.5g}"
        return f"{value}, by always answering {self.answer}"

    def is_unbeaten(self, evaluation: Mapping[str, Any]) -> bool:
        """Return whether an evaluation has measured a result that is no better."""
        if (value := evaluation.get(self.metric)) is None:
            return False
        return bool(value <= self.value if self.metric == "test_accuracy" else value >= self.value)


def compute_baseline(splits: Splits, loss: object) -> TrivialBaseline | None:
    """Return the baseline of a user's file; None for other data, or for a regression with a loss of the user's."""
    if splits.description is None or splits.test is None:
        return None
    train, test = get_targets(splits.train), get_targets(splits.test)
    if train.is_floating_point():
        error = float((test - train.mean(0)).square().mean())
        unit = splits.description.get("target", {}).get("std")
        return TrivialBaseline("test_loss", error, "the mean", unit) if loss == REGRESSION_LOSS else None
    usual = int(train[train >= 0].bincount(minlength=1).argmax())
    answer = "the most frequent token" if splits.class_names is None else splits.class_names[usual]
    return TrivialBaseline("test_accuracy", int((test == usual).sum()) / max(int((test >= 0).sum()), 1), answer)

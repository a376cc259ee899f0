"""How many of the samples in a score the model has been trained on."""

from collections.abc import Mapping
from typing import Any, NamedTuple


class TrainingOverlap(NamedTuple):
    """The scored ``samples``, those with the inputs of a training sample, and the others that nearly have them."""

    samples: int
    trained: int
    similar: int = 0
    unknown: str = ""  # why there may be more
    grouped: int = 0  # the others in a group that was trained on
    unit: str = "samples"
    is_by_chance: bool = False  # the inputs have so few values that unrelated samples agree

    @classmethod
    def from_description(cls, description: Mapping[str, Any] | None) -> TrainingOverlap | None:
        """Return that of a file's test set; None without one."""
        return cls(**description["overlap"]) if description and "overlap" in description else None

    @property
    def may_flatter(self) -> bool:
        """Whether new samples may get a worse score."""
        return bool(self.trained or self.similar or self.unknown or self.grouped)

    def __str__(self) -> str:
        counted = f"the {self.samples:,} scored {self.unit}"
        if not self.may_flatter:
            return f"none of {counted} is a copy of one in training"
        facts = []
        if self.trained:
            effect = "which flatters it"
            if self.is_by_chance:
                effect = "since the inputs have few values. That flatters it unless new ones repeat as often"
            facts.append(f"the model was trained on {self.trained:,} of {counted} or on copies of them, {effect}")
        if self.similar:
            facts.append(
                f"at least {self.similar:,} of {counted} nearly equal one that the model was trained on. That flatters "
                "it if they are changed copies, or share a subject or a moment (--split-by-group, --split-by-time)"
            )
        if self.grouped:
            facts.append(f"{self.grouped:,} of {counted} are new, but in groups that the model was trained on")
        if self.unknown:
            facts.append(
                f"it is unknown whether the model was trained on {'more' if facts else 'some'} of {counted}, since "
                f"{self.unknown}"
            )
        return "; ".join(facts)

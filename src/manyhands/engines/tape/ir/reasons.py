"""Why torch computes something in the place of a program. Decisions and advice never read the text."""

from __future__ import annotations

import enum
from typing import NamedTuple


@enum.unique
class Cause(enum.StrEnum):
    """The kinds of reasons. The value says what a user can do about one."""

    RECORDING = "This is paid once for each model and form of step, so longer trainings gain more."
    DEVICE = "Only dense tensors on the CPU have native kernels. On a GPU, try torch.compile."
    DTYPE = "Only float32 has native kernels. Try the script in float32."
    OPTIMIZER = "SGD, Adam, AdamW, RMSprop and Adagrad of torch.optim have native updates, in float32."
    DDP = "Try one process without it, or `manyhands run` with mh.join() for several."
    COMPILED = "Try the script without torch.compile, TorchScript and torch.func."
    WATCHED = "Turn off profilers, anomaly detection and torch.set_default_device."
    SHARED_MEMORY = "Give the parameter memory of its own, with p.data = p.data.clone()."
    TOO_SMALL = "There is too little work in it to gain. Larger batches would help."
    RARE = "A longer training would earn its recording. If it is an epoch's last batch, set drop_last=True."
    VARYING_CALLS = "Make the same calls in each step: prefer masks to branches on the data."
    NO_BACKWARD = "Put calls that need no gradients under torch.no_grad()."
    CUSTOM_FUNCTION = "Write the function with ordinary torch calls, if their gradient will do."
    HOOK = "Remove hooks that only log or check, or read .grad after backward()."
    PATCHED = "Import no code that patches this function of torch, or undo its patch."
    SUBCLASS = "Convert the batch to a plain tensor first, with x.as_subclass(torch.Tensor)."
    BACKWARD_ARGUMENTS = "Add up the losses, and call backward() once, without arguments."
    LATE_START = "Compute the loss in the forward() of a module, and call that module."
    EARLY_EDIT = "Move this change behind backward(), or change a copy."
    VARYING_SHAPE = "Replace boolean indexing and nonzero() by torch.where, whose shape does not depend on values."
    KEPT_RESULT = "Detach what you keep beyond backward(), unless it needs gradients."
    CALL = "Move this call behind backward() if it only serves logging, or replace it."
    OTHER = "No change of the script is known to help."


class Reason(NamedTuple):
    """One reason. Its text completes "since …"."""

    text: str
    cause: Cause = Cause.OTHER

    def __str__(self) -> str:
        return self.text

    @staticmethod
    def of(error: BaseException) -> Reason:
        """Return the reason for which an error ends a native step."""
        return error.reason if isinstance(error, UnrecordableStep) else Reason(str(error) or type(error).__name__)


class UnrecordableStep(Exception):
    """Raised when a step cannot run natively and falls back to torch."""

    def __init__(self, reason: Reason | str, cause: Cause = Cause.OTHER) -> None:
        self.reason = Reason(reason, cause) if isinstance(reason, str) else reason
        super().__init__(self.reason.text)


BACKWARD_ARGUMENTS = Reason("backward() has arguments", Cause.BACKWARD_ARGUMENTS)

"""Why torch computes something in the place of a program. Decisions and advice never read the text."""

import enum
from typing import NamedTuple

from manyhands._internal.signal_errors import unless_signaled


class Cause(enum.Enum):
    """The kinds of reasons."""

    RECORDING = enum.auto()
    DEVICE = enum.auto()
    FULL_DEVICE = enum.auto()
    DTYPE = enum.auto()
    LATE_AUTOCAST = enum.auto()
    OPTIMIZER = enum.auto()
    DDP = enum.auto()
    COMPILED = enum.auto()
    WATCHED = enum.auto()
    SHARED_MEMORY = enum.auto()
    TOO_SMALL = enum.auto()
    RARE = enum.auto()
    VARYING_CALLS = enum.auto()
    NO_BACKWARD = enum.auto()
    CUSTOM_FUNCTION = enum.auto()
    HOOK = enum.auto()
    PATCHED = enum.auto()
    SUBCLASS = enum.auto()
    BACKWARD_ARGUMENTS = enum.auto()
    LATE_START = enum.auto()
    EARLY_EDIT = enum.auto()
    VARYING_SHAPE = enum.auto()
    KEPT_RESULT = enum.auto()
    CALL = enum.auto()
    OTHER = enum.auto()


#: What a user can do about some of them. ``tests/engine/test_advice.py`` follows each, and sees its reason go.
ADVICE = {
    Cause.DTYPE: "Torch computes float64, and half precision if the processor has instructions for it. Try float32.",
    Cause.LATE_AUTOCAST: "End autocast before backward(), as PyTorch's manual recommends.",
    Cause.OPTIMIZER: "Use SGD, Adam, AdamW, RMSprop, Adagrad or Adadelta of torch.optim, which have native updates.",
    Cause.COMPILED: "Try the script without torch.compile, TorchScript and torch.func.",
    Cause.WATCHED: "Turn off profilers, anomaly detection and function modes.",
    Cause.SHARED_MEMORY: "Give the parameter memory of its own, with p.data = p.data.clone().",
    Cause.NO_BACKWARD: "Put calls that need no gradients under torch.no_grad().",
    Cause.CUSTOM_FUNCTION: "Let its forward and backward only compute: no effects, draws or reads of values.",
    Cause.HOOK: "Remove hooks that only log or check, or read .grad after backward().",
    Cause.PATCHED: "Import no code that patches this function of torch, or undo its patch.",
    Cause.BACKWARD_ARGUMENTS: "Add up the losses, and call backward() once, without arguments.",
    Cause.EARLY_EDIT: "Move this change behind backward(), or change a copy.",
    Cause.VARYING_SHAPE: "Replace masked_select() and boolean indexing by torch.where, whose shape is constant.",
}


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


class ConcurrentDraw(UnrecordableStep):
    """Raised if a call has used random numbers that another thread has taken meanwhile."""

    def __init__(self) -> None:
        super().__init__("another thread draws random numbers at the same time")


def match_step_errors() -> tuple[type[Exception], ...]:
    """Return what an ``except`` clause may catch to leave a step to torch, which raises a user's error again."""
    return unless_signaled(UnrecordableStep, *_OPERATOR_ERRORS)


#: What torch's functions and our kernels raise. A filter may have turned a warning into an error.
_OPERATOR_ERRORS = (
    RuntimeError,
    TypeError,
    ValueError,
    IndexError,
    AssertionError,
    ArithmeticError,
    MemoryError,
    Warning,
)

BACKWARD_ARGUMENTS = Reason("backward() has arguments", Cause.BACKWARD_ARGUMENTS)

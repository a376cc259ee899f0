"""Prints the uncaught errors of an accelerated script without the frames through which the engine passed calls on."""

import contextlib
import dis
import itertools
import sys
from collections.abc import Callable
from types import TracebackType

from torch.overrides import handle_torch_function

from manyhands._internal.cuda_requests import note_cuda_error
from manyhands._internal.patching import patch_attribute

_HIDDEN_PACKAGES = tuple(
    f"manyhands.{name}."
    for name in ("engine", "_internal", "launch.script", "scripts.cuda_as_cpu", "scripts.workspace")
)
#: A script may call its layers, so their frames are no noise.
_SHOWN_PACKAGE = "manyhands.engine.operators."


def install_excepthook() -> None:
    """Wrap `sys.excepthook` for the rest of this process."""
    previous = sys.excepthook

    def excepthook(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        cause: BaseException | None = error
        is_own_traceback, seen = getattr(error, "__traceback__", False) is traceback, set()
        while is_own_traceback and cause is not None and id(cause) not in seen:
            seen.add(id(cause))
            hide_engine_frames(cause)
            cause = cause.__cause__ or cause.__context__
        previous(kind, error, error.__traceback__ if is_own_traceback else traceback)

    sys.excepthook = _wrap_excepthook(excepthook)


def explain_cuda_errors() -> contextlib.AbstractContextManager[None]:
    """Return a context in which an uncaught error gets a note if it comes from the want of a GPU."""
    return patch_attribute(sys, "excepthook", _wrap_excepthook(sys.excepthook))


def _wrap_excepthook(original: Callable[..., None]) -> Callable[..., None]:
    def excepthook(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        note_cuda_error(error)
        original(kind, error, traceback)

    return excepthook


def hide_engine_frames(error: BaseException) -> None:
    """Remove the engine from the traceback of an error, unless the engine has raised it."""
    kept: list[TracebackType] = []
    entry = error.__traceback__
    last: TracebackType | None = None
    is_in_dispatch = False
    while entry is not None:
        module = str(entry.tb_frame.f_globals.get("__name__"))
        if module.startswith(_SHOWN_PACKAGE) or not module.startswith(_HIDDEN_PACKAGES):
            kept.append(entry)
        else:
            is_bypass = last and last.tb_next is entry and last.tb_frame.f_code.co_name == "handle_torch_function"
            last = entry
            if is_bypass:  # the engine's version of that function has called the mode
                del kept[-1:]
            elif kept and kept[-1].tb_frame.f_code is handle_torch_function.__code__ and kept[-1].tb_next is entry:
                del kept[-2:]  # the function of torch that has called the mode, which calls it again
            is_in_dispatch |= entry.tb_frame.f_code.co_name == "__torch_dispatch__"
            if is_in_dispatch and _passes_call_on(entry):
                break  # only the operator follows
        entry = entry.tb_next
    is_ours = last is not None and last.tb_next is None and not _passes_call_on(last)
    if kept and (not is_ours or isinstance(error, KeyboardInterrupt)):
        for outer, inner in itertools.zip_longest(kept, kept[1:]):
            outer.tb_next = inner
        error.__traceback__ = kept[0]


def _passes_call_on(entry: TracebackType) -> bool:
    return dis.opname[entry.tb_frame.f_code.co_code[entry.tb_lasti]] == "CALL_FUNCTION_EX"

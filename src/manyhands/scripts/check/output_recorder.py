"""Records what the user of a script sees: printed, logged and written numbers, and saved tensors."""

import builtins
import contextlib
import functools
import io
import logging
import numbers
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from manyhands.scripts.check.patching import Call, find_line, list_callers, wrap
from manyhands.scripts.check.trace import ScriptOutput, Trace, sample_elements
from manyhands.scripts.user_loop.worker import LoopWorker

#: Limits on the size of a trace. The first holds between two updates.
MAX_OUTPUTS, MAX_LINE_LENGTH, MAX_SAVED_ELEMENTS, MAX_DEPTH = 2000, 2000, 512, 8
#: Limits on what is compared of a text file: its lines, and the characters of each.
MAX_FILE_LINES, MAX_FILE_LINE_LENGTH = 200, 1500
#: Saved by design with other values: the statistics of BatchNorm, and the states of random generators.
_UNCOMPARED_KEY = re.compile(r"running_(?:mean|var)$|(?<![a-z])rng(?![a-z])|random_?state", re.IGNORECASE)

#: ``batch``: see `ScriptOutput.is_about_batch`. Nothing is recorded while a script is ``idle``: before its model has
#: computed anything, and after the last step.
ScriptPhase = Literal["idle", "batch", "summary"]


class OutputRecorder:
    """Adds a script's outputs to a `Trace`."""

    def __init__(self, trace: Trace, get_phase: Callable[[], ScriptPhase]) -> None:
        self._trace = trace
        self._get_phase = get_phase
        self._unfinished = ""  # of a line on standard output
        self._is_inside = False
        self._own_lines: set[str] = set()  # of `LoopWorker.report`
        self._watches_tensorboard = False

    def install(self) -> None:
        """Permanently hook printing, logging and saving."""
        self._watch(builtins, "print", self._note_print)
        self._watch(logging.Logger, "handle", self._note_record)
        self._watch(LoopWorker, "log", lambda _, /, **values: self._note_values("logs", values))
        self._watch(torch, "save", lambda obj, f, *_, **__: self._note_file(obj, f))
        self._watch(np, "save", lambda file, arr, *_, **__: self._note_file(arr, file))
        self._watch(
            safetensors.torch, "save_file", lambda tensors, filename, *_, **__: self._note_file(tensors, filename)
        )
        self._watch(np, "savetxt", lambda fname, X, *_, **__: self._note_file(np.asarray(X), fname))
        for name in ("savez", "savez_compressed"):
            self._watch(np, name, lambda file, *arrays, **named: self._note_file([arrays, named], file))
        wrap(LoopWorker, "report", self._report)
        for stream in (sys.stdout, sys.stderr):
            vars(stream)["write"] = functools.partial(self._call, self._note_text, stream.write)
        for module in (builtins, io):
            wrap(module, "open", self._open)

    def _open(self, open_file: Call, /, *args: Any, **kwargs: Any) -> Any:
        file = open_file(*args, **kwargs)
        if type(file) is io.TextIOWrapper and file.writable() and isinstance(file.name, str | os.PathLike):
            lines = _WrittenText(self._add, os.path.basename(file.name))
            write, close = (functools.partial(self._call, note) for note in (lines.add, lines.finish))
            return _WatchedFile(file, write, close, args[5] if len(args) > 5 else kwargs.get("newline"))
        return file

    def watch_tensorboard(self) -> None:
        """Hook TensorBoard's writer, if the script has imported it by now."""
        if not self._watches_tensorboard and (module := sys.modules.get("torch.utils.tensorboard")) is not None:
            self._watches_tensorboard = True
            self._watch(
                module.SummaryWriter,
                "add_scalar",
                lambda _, tag, scalar_value, *__, **___: self._note_values("logs", {tag: scalar_value}),
            )

    def _watch(self, owner: Any, name: str, note: Call) -> None:
        wrap(owner, name, functools.partial(self._call, note))

    def _call(self, note: Call, original: Call, /, *args: Any, **kwargs: Any) -> Any:
        if self._is_inside or self._get_phase() == "idle" or next(list_callers(), ""):
            return original(*args, **kwargs)
        self._is_inside = True  # a logger prints, and `print` writes
        try:
            result = original(*args, **kwargs)
            with contextlib.suppress(TypeError, ValueError, RuntimeError):  # a value without plain numbers
                note(*args, **kwargs)
            return result
        finally:
            self._is_inside = False

    def _report(self, report: Call, worker: LoopWorker) -> Any:
        result = report(worker)
        self._own_lines.update(" ".join(line.split()) for line in str(result).splitlines())
        return result

    def _note_print(self, *values: object, sep: str | None = None, end: str | None = None, **_: Any) -> None:
        self._note_text((" " if sep is None else sep).join(map(str, values)) + ("\n" if end is None else end))

    def _note_text(self, text: str) -> None:
        *lines, self._unfinished = (self._unfinished + text).split("\n")
        self._unfinished = self._unfinished[-MAX_LINE_LENGTH:]
        for line in lines:
            if "\r" not in line.rstrip():  # a progress bar is drawn by the clock
                self._add("prints", line)

    def _note_record(self, _: logging.Logger, record: logging.LogRecord) -> None:
        if record.name.partition(".")[0] not in ("manyhands", "torch"):
            line = f"{record.pathname.removeprefix(os.getcwd() + os.sep)}:{record.lineno}"
            for text in record.getMessage().splitlines():
                self._add("logs", text, line=line)

    def _note_file(self, value: Any, file: Any) -> None:
        path = file if isinstance(file, str | os.PathLike) else getattr(file, "name", None)
        if isinstance(path, str | os.PathLike):
            self._note_values("saves", value, f" in {os.path.basename(path)}")

    def _note_values(self, verb: Literal["logs", "saves"], values: Any, where: str = "") -> None:
        for key, value in _iter_numbers(values):
            if isinstance(value, Tensor) and value.numel() != 1:
                self._add(verb, f"{key or 'the tensor'}{where}", value)
            else:
                self._add(verb, f"{key or 'value'}={float(value):#.7g}{where}")

    def _add(
        self, verb: Literal["prints", "logs", "saves"], text: str, tensor: Tensor | None = None, *, line: str = ""
    ) -> None:
        outputs, updates = self._trace["outputs"], len(self._trace["updates"])
        text = " ".join(re.sub(r"\x1b\[[\d;]*m", "", text).split())
        is_full = len(outputs) >= MAX_OUTPUTS and outputs[-MAX_OUTPUTS]["updates"] == updates
        if is_full or text in self._own_lines or not 0 < len(text) <= MAX_LINE_LENGTH:
            return
        outputs.append(
            ScriptOutput(
                verb=verb,
                text=text.encode(errors="replace").decode(),
                tensor=None if tensor is None else sample_elements(tensor, MAX_SAVED_ELEMENTS).double(),
                shape=[] if tensor is None else list(tensor.shape),
                line=line or find_line(),
                updates=updates,
                is_about_batch=self._get_phase() == "batch",
            )
        )


class _WatchedFile(io.TextIOWrapper):
    """Takes over a text file. The handlers get the real ``write`` or ``close``, and its arguments."""

    def __init__(self, file: Any, handle_write: Call, handle_close: Call, newline: str | None) -> None:
        self._handle_write = handle_write
        self._handle_close = handle_close
        vars(self)["mode"] = file.mode
        encoding, errors, is_line_buffered = file.encoding, file.errors, file.line_buffering
        super().__init__(file.detach(), encoding, errors, newline, is_line_buffered)

    def write(self, text: str, /) -> Any:
        return self._handle_write(super().write, text)

    def close(self) -> None:
        self._handle_close(super().close)


class _WrittenText:
    """Passes the lines that are written to one file to ``add``."""

    def __init__(self, add: Call, name: str) -> None:
        self._add = add
        self._name = name
        self._unfinished = ""
        self._lines = 0

    def add(self, text: str) -> None:
        *lines, self._unfinished = (x[:MAX_FILE_LINE_LENGTH] for x in (self._unfinished + text).split("\n"))
        for line in lines[: MAX_FILE_LINES - self._lines]:
            self._lines += 1
            self._add("saves", f"{line} in {self._name}")

    def finish(self) -> None:
        if self._unfinished:
            self.add("\n")


def _iter_numbers(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the numbers and tensors in nested containers, with their keys. An optimizer shows in its updates."""
    key = ".".join(path)
    if _UNCOMPARED_KEY.search(key) or len(path) > MAX_DEPTH:
        return
    if isinstance(value, np.ndarray) and value.dtype.kind in "bif":
        yield key, torch.from_numpy(value.copy())
    elif isinstance(value, Tensor):
        if value.dtype != torch.uint8 or value.shape != torch.get_rng_state().shape:
            yield key, value.detach()
    elif isinstance(value, numbers.Real):
        yield key, value
    elif isinstance(value, Mapping) and "param_groups" not in value:
        for name, entry in value.items():
            yield from _iter_numbers(entry, (*path, str(name)))
    elif isinstance(value, list | tuple) and not _is_generator_state(value):
        for index, entry in enumerate(value[:MAX_OUTPUTS]):
            yield from _iter_numbers(entry, (*path, str(index)))


def _is_generator_state(value: Sequence[Any]) -> bool:
    """Return whether a value looks like the state of Python's or NumPy's generator: a version, and 624 or 625 words."""
    return len(value) in (3, 5) and isinstance(value[1], tuple | np.ndarray) and np.size(value[1]) in (624, 625)

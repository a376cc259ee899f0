"""At exit, the first process of a command delivers the report, and others publish their part of it."""

from __future__ import annotations

import os
import sys

from .variables import FOLDER_VARIABLE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from manyhands.engine.acceleration import Acceleration

    from .imports import StandardLibrary


class ProcessReport:
    """This process's share in the report of a command."""

    def __init__(self, record: Mapping[str, str], library: StandardLibrary) -> None:
        self.folder = record["folder"]
        #: Why acceleration is off, until `follow` is called.
        self.obstacle = "the script has not imported torch"
        #: Publishes this process's part of the report.
        self.publish: Callable[[], object] = bool
        self._library = library
        self._prints = record.get("prints", "")
        self._path = record.get("report", "")
        self._first_pid = os.getpid() if self._prints else 0
        self._format: Callable[[], tuple[str, str]] = self._format_without_torch
        self._become_child: Callable[[str], object] = bool

    @property
    def is_first(self) -> bool:
        """Whether this process delivers the report."""
        return os.getpid() == self._first_pid

    def follow(self, handle: Acceleration) -> None:
        """Report on the engine's steps, also in the processes that are forked from this one."""
        from manyhands.launch.script.children import TrainingProcess
        from manyhands.launch.script.reports import format_reports

        self._format = lambda: format_reports(handle.report(), self.folder, prints=self._prints)
        if self.folder:
            child = TrainingProcess(handle, self.folder)
            child.watch_steps()
            self.publish, self._become_child = child.publish, child.begin
            if hasattr(os, "register_at_fork"):
                os.register_at_fork(after_in_child=child.begin)
            if not self.is_first:
                child.begin()

    def note_failed_start(self, error: Exception) -> None:
        """Say at once that the engine has not started."""
        self.obstacle = f"it failed to start ({type(error).__name__}: {error})"
        if self.is_first:
            self._prints = "never"
            _print(f"manyhands: acceleration is off, since {self.obstacle}. The script runs in plain PyTorch.")
        elif self.folder:
            try:  # noqa: SIM105
                _write(os.path.join(self.folder, f"{os.getpid()}.json"), self._format_obstacle()[1])
            except OSError:  # the command has ended
                pass

    def leave_to(self, folder: str) -> None:
        """Add to the report of another command on this machine, as the tasks of one ``srun`` do."""
        if self.is_first and folder != self.folder and os.path.isdir(folder) and not self._path:
            remove_folder(self.folder)
            self.folder = os.environ[FOLDER_VARIABLE] = folder
            self._first_pid = 0
            self._become_child(folder)

    def finish(self) -> None:
        """Deliver the report, or publish this process's part of it."""
        try:
            self._deliver() if self.is_first else self.publish()
        except (OSError, ValueError, ImportError) as error:
            _print(f"manyhands: the report was not written ({type(error).__name__}: {error}).")

    def _deliver(self) -> None:
        try:
            summary, document = self._format()
        finally:
            remove_folder(self.folder)
        deliver_report(summary, document, path=self._path)

    def _format_obstacle(self) -> tuple[str, str]:
        from _json import encode_basestring_ascii as quote

        summary = f"manyhands: acceleration is off, since {self.obstacle}." * (self._prints == "always")
        return summary, f'{{"obstacle": {quote(self.obstacle)}}}'

    def _format_without_torch(self) -> tuple[str, str]:
        results = [self._format_obstacle()]

        def join_children() -> None:
            from manyhands.engine.acceleration_report import AccelerationReport
            from manyhands.launch.script.reports import format_reports

            nothing = AccelerationReport.from_dict({"obstacle": self.obstacle})
            results.append(format_reports(nothing, self.folder, prints=self._prints))

        is_interrupted = getattr(sys, "last_type", None) is KeyboardInterrupt
        if not is_interrupted and os.path.isdir(self.folder) and os.listdir(self.folder):
            self._library.call(join_children)
        return results[-1]


def deliver_report(summary: str, document: str, *, path: str) -> None:
    """Print a report's summary, if any, and write its document to ``path`` unless that is empty."""
    if summary:
        _print(summary)
    if path:
        os.makedirs(os.path.dirname(path), exist_ok=True)  # scripts clear their output folders
        _write(path, document)


def remove_folder(folder: str) -> None:
    """Remove the folder of the children's reports, although some children may still be publishing."""
    try:
        os.rename(folder, ended := f"{folder}.ended")
        for name in os.listdir(ended):
            os.remove(os.path.join(ended, name))
        os.rmdir(ended)
    except OSError:  # there is none
        pass


def _write(path: str, text: str) -> None:
    with open(path, "w", encoding="utf-8") as file:
        file.write(text + "\n")


def _print(text: str) -> None:
    """Write to the original standard error. Text that is stuck in its buffer would change the exit status."""
    try:
        if (stream := sys.__stderr__) is not None:
            stream.flush()
            os.write(stream.fileno(), f"{text}\n".encode(stream.encoding, "replace"))
    except (OSError, ValueError):  # it is closed
        pass

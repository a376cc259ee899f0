"""Runs before the script: removes its own traces, calls `mh.accelerate()` once torch is imported, and reports at exit.

Until then it loads no library, since the script may yet set their variables or have modules of the same names. Nor does
it load one after Ctrl-C: defining a named tuple at exit makes Python forget to end by SIGINT.

It runs in the script's child processes too, whose Python may be another one, with or without manyhands.
"""

from __future__ import annotations

import atexit
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

#: The first process takes these two out of its environment.
QUIET_VARIABLE = "MANYHANDS_ACCELERATE_QUIET"
REPORT_VARIABLE = "MANYHANDS_ACCELERATE_REPORT"
#: The folder for the reports of child processes. They are accelerated as long as it exists.
FOLDER_VARIABLE = "MANYHANDS_ACCELERATE_FOLDER"
NO_TORCH = "the script has not imported torch"


class ImportWatcher:
    """A finder that calls ``begin`` and ``end`` of a ``listener`` around each module for which that ``is_watched``."""

    def __init__(self, listener: Any) -> None:
        self.listener = listener
        self._searching: set[str] = set()  # other finders may delegate as well

    def __repr__(self) -> str:
        return f"<manyhands' finder for {type(self.listener).__name__}>"

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the module's spec with a loader that tells the listener, or None if it is not watched."""
        if name in self._searching or not self.listener.is_watched(name):
            return None
        self._searching.add(name)
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec = next(filter(None, specs), None)
        finally:
            self._searching.discard(name)
        if spec is not None and spec.has_location:
            vars(spec)["loader"] = _WatchedLoader(spec, self.listener)
        return spec


class _WatchedLoader:
    """Takes the place of a module's loader until the module is executed."""

    def __init__(self, spec: ModuleSpec, listener: Any) -> None:
        self._spec = spec
        self._loader: Any = spec.loader
        self._listener = listener

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_loader"), name)

    def exec_module(self, module: ModuleType) -> None:
        self._spec.loader = module.__loader__ = self._loader
        self._listener.begin(module)
        try:
            self._loader.exec_module(module)
        except BaseException as error:
            self._listener.end(module, has_succeeded=False)
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # without this frame
            raise
        self._listener.end(module, has_succeeded=True)


class _TorchImport:
    """Calls ``on_import`` when torch is loaded, and any module of manyhands that has imported it."""

    def __init__(self, on_import: Callable[[], None]) -> None:
        self._on_import = on_import
        self.watcher = ImportWatcher(self)
        self._loading: set[int] = set()

    def is_watched(self, name: str) -> bool:
        return name == "torch" or name.startswith("manyhands.")

    def begin(self, module: ModuleType) -> None:
        self._loading.add(id(module))

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        self._loading.discard(id(module))
        if has_succeeded and not self._loading and "torch" in sys.modules and self.watcher in sys.meta_path:
            sys.meta_path.remove(self.watcher)
            self._on_import()


class _AcceleratedProcess:
    """Starts the acceleration. At exit the first process delivers the report, and any other publishes its part."""

    def __init__(self, folder: str, *, is_first: bool, is_quiet: bool, report_path: str) -> None:
        self._folder = folder
        self._first_pid = os.getpid() if is_first else 0
        self._is_quiet = is_quiet
        self._report_path = report_path
        self._library_path = list(sys.path)  # Python has yet to add the script's folder
        self._obstacle = NO_TORCH
        self._format_report: Callable[[], tuple[str, str]] = self._format_without_torch
        self._publish: Callable[[], object] = bool

    def start(self) -> None:
        try:
            self._obstacle = "its start was interrupted"
            _call_with_standard_library(self._accelerate, self._library_path)
        except _match_start_errors() as error:
            self._obstacle = f"it failed to start ({type(error).__name__}: {error})"
            if os.getpid() == self._first_pid:
                self._is_quiet = True
                _print(f"manyhands: acceleration is off, since {self._obstacle}. The script runs in plain PyTorch.")
            elif self._folder:
                try:  # noqa: SIM105
                    _write(os.path.join(self._folder, f"{os.getpid()}.json"), self._format_obstacle()[1])
                except OSError:  # the command has ended
                    pass

    def _accelerate(self) -> None:
        from torch.nn import Module

        from manyhands.autostart.children import ChildProcess
        from manyhands.autostart.compiler_import import CompilerImport
        from manyhands.autostart.reports import format_reports
        from manyhands.autostart.tracebacks import install_excepthook
        from manyhands.engines.acceleration import accelerate
        from manyhands.operators.common.class_swap import is_replaceable

        is_replaceable(Module())  # imports the operators now, rather than at the first call of a model
        handle = accelerate()
        if not handle.report().obstacle:
            sys.meta_path.insert(0, ImportWatcher(CompilerImport()))
        install_excepthook()
        self._format_report = lambda: format_reports(handle.report(), self._folder)
        if self._folder:
            child = ChildProcess(handle, self._folder)
            self._publish = child.publish
            if hasattr(os, "register_at_fork"):
                os.register_at_fork(after_in_child=child.begin)
            if os.getpid() != self._first_pid:
                child.begin()

    def _format_obstacle(self) -> tuple[str, str]:
        from _json import encode_basestring_ascii as quote

        return f"manyhands: acceleration is off, since {self._obstacle}.", f'{{"obstacle": {quote(self._obstacle)}}}'

    def _format_without_torch(self) -> tuple[str, str]:
        results = [self._format_obstacle()]

        def join_children() -> None:
            from manyhands.autostart.reports import format_reports
            from manyhands.engines.acceleration_report import AccelerationReport

            results.append(format_reports(AccelerationReport.from_dict({"obstacle": self._obstacle}), self._folder))

        is_interrupted = getattr(sys, "last_type", None) is KeyboardInterrupt
        if not is_interrupted and os.path.isdir(self._folder) and os.listdir(self._folder):
            _call_with_standard_library(join_children, self._library_path)
        return results[-1]

    def finish(self) -> None:
        try:
            self._deliver_report() if os.getpid() == self._first_pid else self._publish()
        except (OSError, ValueError, ImportError) as error:
            _print(f"manyhands: the report was not written ({type(error).__name__}: {error}).")

    def _deliver_report(self) -> None:
        try:
            summary, document = self._format_report()
        finally:
            remove_folder(self._folder)
        deliver_report(summary, document, is_quiet=self._is_quiet, path=self._report_path)


def _match_start_errors() -> tuple[type[Exception], ...]:
    """Return the errors of the engine's start after which the script still runs. Another torch may raise any."""
    try:
        from manyhands._internal.signal_errors import unless_signaled
    except (ImportError, SyntaxError):  # a child's Python has no manyhands, or another one
        return ImportError, SyntaxError
    return unless_signaled(Exception)


def deliver_report(summary: str, document: str, *, is_quiet: bool, path: str) -> None:
    """Print a report, and write it to ``path`` unless that is empty."""
    if not is_quiet:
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


def _call_with_standard_library(function: Callable[[], None], library_path: list[str]) -> None:
    """Call ``function`` while the user's modules with standard names, such as ``secrets.py``, are out of its sight."""
    from importlib.machinery import PathFinder

    def pop_modules() -> dict[str, ModuleType]:
        return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in hidden}

    path = sys.path
    folders = [folder for folder in path if folder not in library_path]
    hidden = {
        name
        for name in sys.stdlib_module_names
        if (spec := PathFinder.find_spec(name, folders)) and spec.origin
        if name not in sys.modules or getattr(sys.modules[name], "__file__", None) == spec.origin
    }
    own = pop_modules()
    sys.path = [*(library_path if hidden else ()), *path]
    try:
        function()
    finally:
        sys.path = path
        pop_modules()
        sys.modules.update(own)


def _print(text: str) -> None:
    """Write to the original standard error. Text that is stuck in its buffer would change the exit status."""
    try:
        if (stream := sys.__stderr__) is not None:
            stream.flush()
            os.write(stream.fileno(), f"{text}\n".encode(stream.encoding, "replace"))
    except (OSError, ValueError):  # it is closed
        pass


def _install() -> None:
    own_folder = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != own_folder]
    sys.path_importer_cache.pop(own_folder, None)
    folder, is_first = os.environ.get(FOLDER_VARIABLE, ""), QUIET_VARIABLE in os.environ
    if not (is_first or os.path.isdir(folder)):
        return
    process = _AcceleratedProcess(
        folder,
        is_first=is_first,
        is_quiet=bool(os.environ.pop(QUIET_VARIABLE, "")),
        report_path=os.environ.pop(REPORT_VARIABLE, ""),
    )
    atexit.register(process.finish)  # the first handler runs last
    if "torch" in sys.modules:  # by a .pth file
        process.start()
    else:
        sys.meta_path.insert(0, _TorchImport(process.start).watcher)


if __name__ == "sitecustomize":
    _install()
    del sys.modules[__name__]
    __import__(__name__)  # the user's own; Python expects the ImportError if there is none

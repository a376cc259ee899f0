"""Runs before the script: removes its own traces, calls `mh.accelerate()` once torch is imported, and reports at exit.

Until then it loads no library, since the script may yet set their variables or have modules of the same names. It loads
none at exit either: defining a named tuple there makes Python forget to end by SIGINT after Ctrl-C.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

QUIET_VARIABLE = "MANYHANDS_ACCELERATE_QUIET"
REPORT_VARIABLE = "MANYHANDS_ACCELERATE_REPORT"
#: The user's own ``PYTHONPATH``, if that is set.
PATH_VARIABLE = "MANYHANDS_ACCELERATE_PATH"


class _TorchImportWatcher:
    """A finder that calls ``on_import`` when torch is loaded, and any module of manyhands that has imported it."""

    def __init__(self, on_import: Callable[[], None]) -> None:
        self._on_import = on_import
        self._frozen = gc.get_freeze_count()
        self._searching: set[str] = set()  # other finders may delegate as well
        self.loading: set[str] = set()

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in self._searching or not (name == "torch" or name.startswith("manyhands.")):
            return None
        self._searching.add(name)
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec = next(filter(None, specs), None)
        finally:
            self._searching.discard(name)
        if spec is not None and spec.has_location:
            vars(spec)["loader"] = _WatchedLoader(spec, self)
        return spec

    def notify_if_complete(self) -> None:
        if not self.loading and "torch" in sys.modules and self in sys.meta_path:
            sys.meta_path.remove(self)
            self._on_import()
            if gc.get_freeze_count() <= self._frozen:  # else the script has frozen objects itself
                gc.freeze()
                gc.unfreeze()  # into the oldest generation, which saves two searches of all that was imported


class _WatchedLoader:
    """Takes the place of a module's loader until the module is executed."""

    def __init__(self, spec: ModuleSpec, watcher: _TorchImportWatcher) -> None:
        self._spec = spec
        self._loader: Any = spec.loader
        self._watcher = watcher

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_loader"), name)

    def exec_module(self, module: ModuleType) -> None:
        self._spec.loader = module.__loader__ = self._loader
        was_collecting = gc.isenabled()
        gc.disable()  # these imports leave little garbage, and the searches for it take a sixth of their time
        self._watcher.loading.add(self._spec.name)
        try:
            self._loader.exec_module(module)
            self._watcher.loading.discard(self._spec.name)
            self._watcher.notify_if_complete()
        except BaseException as error:
            self._watcher.loading.discard(self._spec.name)
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # without this frame
            raise
        finally:
            if was_collecting:
                gc.enable()


class _AcceleratedProcess:
    """Starts the acceleration and delivers its report. It does neither in a forked child."""

    def __init__(self, *, is_quiet: bool, report_path: str) -> None:
        self._is_quiet = is_quiet
        self._report_path = report_path
        self._pid = os.getpid()
        self._library_path = list(sys.path)  # Python has yet to add the script's folder
        self._obstacle = "the script has not imported torch in its first process"
        self._format_report: Callable[[], tuple[str, str]] = self._format_obstacle

    def start(self) -> None:
        if os.getpid() != self._pid:
            return
        try:
            self._obstacle = "its start was interrupted"
            _call_with_standard_library(self._accelerate, self._library_path)
        except Exception as error:
            self._obstacle = f"it failed to start ({type(error).__name__}: {error})"
            self._is_quiet = True
            _print(f"manyhands: acceleration is off, since {self._obstacle}. The script runs in plain PyTorch.")

    def _accelerate(self) -> None:
        import dataclasses
        import json

        from torch.nn import Module

        from manyhands.autostart.tracebacks import install_excepthook
        from manyhands.engines.acceleration import accelerate
        from manyhands.errors import escape_controls
        from manyhands.operators.common.class_swap import is_replaceable

        def format_report() -> tuple[str, str]:
            report = handle.report()
            return escape_controls(report.summarize()), json.dumps(dataclasses.asdict(report), indent=2)

        is_replaceable(Module())  # imports the operators now, rather than at the first call of a model
        handle = accelerate()
        install_excepthook()
        self._format_report = format_report

    def _format_obstacle(self) -> tuple[str, str]:
        from _json import encode_basestring_ascii as quote

        return f"manyhands: acceleration is off, since {self._obstacle}.", f'{{"obstacle": {quote(self._obstacle)}}}'

    def report(self) -> None:
        if os.getpid() != self._pid:
            return
        try:
            summary, document = self._format_report()
            if not self._is_quiet:
                _print(summary)
            if self._report_path:
                os.makedirs(os.path.dirname(self._report_path), exist_ok=True)  # scripts clear their output folders
                with open(self._report_path, "w", encoding="utf-8") as file:
                    file.write(document + "\n")
        except Exception as error:
            _print(f"manyhands: the report was not written ({type(error).__name__}: {error}).")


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
    folder = os.environ.pop("PYTHONPATH").partition(os.pathsep)[0]
    if PATH_VARIABLE in os.environ:
        os.environ["PYTHONPATH"] = os.environ.pop(PATH_VARIABLE)
    sys.path.remove(folder)
    sys.path_importer_cache.pop(folder, None)
    process = _AcceleratedProcess(
        is_quiet=bool(os.environ.pop(QUIET_VARIABLE, "")), report_path=os.environ.pop(REPORT_VARIABLE, "")
    )
    atexit.register(process.report)  # the first handler runs last
    if "torch" in sys.modules:  # by a .pth file
        process.start()
    else:
        sys.meta_path.insert(0, _TorchImportWatcher(process.start))


if __name__ == "sitecustomize":
    _install()
    del sys.modules[__name__]
    __import__(__name__)  # the user's own; Python expects the ImportError if there is none

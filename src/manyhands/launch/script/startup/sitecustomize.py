"""Runs before each script that a command starts: removes its own traces, and does what the `StartRecord` asks for.

As a rule, that is to call `mh.accelerate()` once torch is imported, and to report at exit.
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
    from collections.abc import Callable, Mapping, MutableMapping
    from importlib.machinery import ModuleSpec
    from types import FrameType, ModuleType
    from typing import Any

RECORD_VARIABLE = "MANYHANDS_START"
#: The field ``folder`` has a variable of its own, which a user may remove to keep a child plain.
FOLDER_VARIABLE = "MANYHANDS_ACCELERATE_FOLDER"
#: As in `manyhands._internal.cuda_requests`.
_CUDA_VARIABLE, _CUDA_TRANSLATOR = "MANYHANDS_CUDA_AS_CPU", "manyhands.scripts.cuda_as_cpu.translations:translate_cuda"
_CUDA_LIBRARIES = "accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "safetensors", "transformers"
_OWN_FIELDS = "prints", "report", "role", "settings", "path"
NO_TORCH = "the script has not imported torch"


def read_record() -> dict[str, str]:
    """Return the fields of the record in this process's environment."""
    entries = (entry.partition("=") for entry in os.environ.get(RECORD_VARIABLE, "").split(";") if entry)
    record = {name: text.replace("%3B", ";").replace("%25", "%") for name, _, text in entries}
    return {**record, "folder": os.environ.get(FOLDER_VARIABLE, "")}


def write_record(record: Mapping[str, str], variables: MutableMapping[str, str]) -> None:
    """Replace the record in an environment."""
    fields = {name: x.replace("%", "%25").replace(";", "%3B") for name, x in record.items() if x and name != "folder"}
    for name, text in (RECORD_VARIABLE, ";".join(map("=".join, fields.items()))), (FOLDER_VARIABLE, record["folder"]):
        variables.pop(name, None)
        if text:
            variables[name] = text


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
    """Calls ``before`` as torch begins to load, and ``on_import`` once it and any module of ours around it have."""

    def __init__(self, before: Callable[[], None], on_import: Callable[[], None]) -> None:
        self._before = before
        self._on_import = on_import
        self.watcher = ImportWatcher(self)
        self._loading: set[int] = set()

    def is_watched(self, name: str) -> bool:
        return name == "torch" or name.startswith("manyhands.")

    def begin(self, module: ModuleType) -> None:
        self._loading.add(id(module))
        if module.__name__ == "torch":
            self._before()

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        self._loading.discard(id(module))
        if has_succeeded and not self._loading and "torch" in sys.modules and self.watcher in sys.meta_path:
            sys.meta_path.remove(self.watcher)
            self._on_import()


class _EarlyLibraries:
    """Hands the translation of CUDA those modules that were still importing torch when it began."""

    def is_watched(self, name: str) -> bool:
        return "torch" not in sys.modules and name.partition(".")[0] in _CUDA_LIBRARIES

    def begin(self, module: ModuleType) -> None:
        pass

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        if has_succeeded and (table := sys.modules.get(_CUDA_TRANSLATOR.partition(":")[0])):
            table.translate_module(module)


class ScriptProcess:
    """Attaches what a record asks for. At exit the first process delivers the report, and others publish their part."""

    def __init__(self, record: Mapping[str, str]) -> None:
        self.folder = record["folder"]
        #: Publishes this process's part of the report.
        self.publish: Callable[[], object] = bool
        self._record = record
        self._prints = record.get("prints", "")
        self._first_pid = os.getpid() if self._prints else 0
        self._is_accelerated = self.is_first or os.path.isdir(self.folder)
        self._translates = os.environ.get(_CUDA_VARIABLE) == "1"
        self._library_path = list(sys.path)  # Python has yet to add the script's folder
        self._folders = list(filter(None, record.get("path", "").split(os.pathsep)))
        self._obstacle = NO_TORCH
        self._format_report: Callable[[], tuple[str, str]] = self._format_without_torch
        self._become_child: Callable[[str], object] = bool
        self._late_role: Callable[[], None] | None = None

    @property
    def is_first(self) -> bool:
        """Whether this process delivers the report."""
        return os.getpid() == self._first_pid

    def install(self) -> None:
        """Do what has to precede any code of the user's."""
        sys.path += [x for x in self._folders if x not in sys.path]  # last, while our own modules load
        if self._is_accelerated:
            atexit.register(self.finish)  # the first handler runs last
        if "workspace" in self._record:
            try:  # noqa: SIM105
                _call("manyhands.scripts.workspace.audit:watch_files", self._record["workspace"])  # edits sys.path
            except (ImportError, SyntaxError):  # a child's Python has no manyhands, or another one
                pass
        if "torch" in sys.modules:  # by a .pth file
            self._take_cores()
            self._attach()
        elif self._is_accelerated or self._translates or self._record.keys() & {"cpus", "role"}:
            sys.meta_path.insert(0, _TorchImport(self._take_cores, self._attach).watcher)
            if self._translates:
                sys.meta_path.insert(0, ImportWatcher(_EarlyLibraries()))

    def await_script(self) -> None:
        """Take the record's role just before the script's first line.

        Not now: Python 3.15 counts as initialized only after this hook, and until then torch miscounts references.
        """
        earlier = sys.getprofile()

        def notice(frame: FrameType, event: str, _: object) -> None:
            if frame.f_back is None and frame.f_code.co_name in ("<module>", "_run_module_as_main"):
                sys.setprofile(earlier)
                script_folder = [] if sys.flags.safe_path else [sys.path.pop(0)]
                self._take_role()
                sys.path[:] = [*script_folder, *dict.fromkeys([*self._folders, *sys.path])]

        if "role" in self._record:
            sys.setprofile(notice)

    def _take_role(self) -> None:
        try:
            from manyhands._internal.fast_import import paused_gc

            with paused_gc(is_final=False):
                self._late_role = _call(self._record["role"], self._record.get("settings", "{}"))
            if self._late_role is not None and "torch" in sys.modules:
                self._late_role()
        except BaseException as error:  # the script must not run without it
            if not isinstance(error, KeyboardInterrupt):
                sys.__excepthook__(type(error), error, error.__traceback__)
            os._exit(130 if isinstance(error, KeyboardInterrupt) else 1)

    def call_with_standard_library(self, function: Callable[[], object]) -> None:
        """Call a function that imports modules, for which the script's own must not be mistaken."""
        _call_with_standard_library(function, self._library_path)

    def leave_report_to(self, folder: str) -> None:
        """Add to the report of another command on this machine, as the tasks of one ``srun`` do."""
        if self.is_first and folder != self.folder and os.path.isdir(folder) and "report" not in self._record:
            remove_folder(self.folder)
            self.folder = os.environ[FOLDER_VARIABLE] = folder
            self._first_pid = 0
            self._become_child(folder)

    def _call_if_installed(self, function: str, settings: str = "{}") -> None:
        try:  # noqa: SIM105
            self.call_with_standard_library(lambda: _call(function, settings))
        except (ImportError, SyntaxError):  # a child's Python has no manyhands, or another one
            pass

    def _take_cores(self) -> None:
        if "cpus" in read_record():
            self._call_if_installed("manyhands.launch.script.record:take_cores")

    def _attach(self) -> None:
        if self._is_accelerated:
            self._start()
        if "torchrun" in self._record:
            self._call_if_installed("manyhands.scripts.run.torchrun:attach", self._record["torchrun"])
        if self._translates:
            self._call_if_installed(_CUDA_TRANSLATOR)
        if self._late_role is not None:
            self.call_with_standard_library(self._late_role)

    def _start(self) -> None:
        try:
            self._obstacle = "its start was interrupted"
            self.call_with_standard_library(self._accelerate)
        except _match_start_errors() as error:
            self._obstacle = f"it failed to start ({type(error).__name__}: {error})"
            if self.is_first:
                self._prints = "never"
                _print(f"manyhands: acceleration is off, since {self._obstacle}. The script runs in plain PyTorch.")
            elif self.folder:
                try:  # noqa: SIM105
                    _write(os.path.join(self.folder, f"{os.getpid()}.json"), self._format_obstacle()[1])
                except OSError:  # the command has ended
                    pass

    def _accelerate(self) -> None:
        from manyhands.launch.script.data_parallel import watch_data_parallel

        try:
            if self._record.get("engine") != "eager":
                self._start_engine()
        finally:
            watch_data_parallel(self)

    def _start_engine(self) -> None:
        from torch.nn import Module

        from manyhands._internal import graph_switch
        from manyhands.engine.acceleration import accelerate
        from manyhands.engine.operators.common.class_swap import is_replaceable
        from manyhands.launch.script.children import TrainingProcess
        from manyhands.launch.script.compiler_import import CompilerImport
        from manyhands.launch.script.reports import format_reports
        from manyhands.launch.script.tracebacks import install_excepthook

        is_replaceable(Module())  # imports the operators now, rather than at the first call of a model
        if self._record.get("engine") == "graph":
            os.environ[graph_switch.VARIABLE] = "1"
        handle = accelerate()
        if not handle.report().obstacle:
            sys.meta_path.insert(0, ImportWatcher(CompilerImport()))
        install_excepthook()
        self._format_report = lambda: format_reports(handle.report(), self.folder, prints=self._prints)
        if self.folder:
            child = TrainingProcess(handle, self.folder)
            child.watch_steps()
            self.publish, self._become_child = child.publish, child.begin
            if hasattr(os, "register_at_fork"):
                os.register_at_fork(after_in_child=child.begin)
            if not self.is_first:
                child.begin()

    def _format_obstacle(self) -> tuple[str, str]:
        from _json import encode_basestring_ascii as quote

        summary = f"manyhands: acceleration is off, since {self._obstacle}." * (self._prints == "always")
        return summary, f'{{"obstacle": {quote(self._obstacle)}}}'

    def _format_without_torch(self) -> tuple[str, str]:
        results = [self._format_obstacle()]

        def join_children() -> None:
            from manyhands.engine.acceleration_report import AccelerationReport
            from manyhands.launch.script.reports import format_reports

            nothing = AccelerationReport.from_dict({"obstacle": self._obstacle})
            results.append(format_reports(nothing, self.folder, prints=self._prints))

        is_interrupted = getattr(sys, "last_type", None) is KeyboardInterrupt
        if not is_interrupted and os.path.isdir(self.folder) and os.listdir(self.folder):
            self.call_with_standard_library(join_children)
        return results[-1]

    def finish(self) -> None:
        """Deliver the report, or publish this process's part of it."""
        try:
            self._deliver_report() if self.is_first else self.publish()
        except (OSError, ValueError, ImportError) as error:
            _print(f"manyhands: the report was not written ({type(error).__name__}: {error}).")

    def _deliver_report(self) -> None:
        try:
            summary, document = self._format_report()
        finally:
            remove_folder(self.folder)
        deliver_report(summary, document, path=self._record.get("report", ""))


def _call(function: str, settings: str) -> Any:
    import json
    from importlib import import_module

    module, _, name = function.partition(":")
    return getattr(import_module(module), name)(**json.loads(settings))


def _match_start_errors() -> tuple[type[Exception], ...]:
    """Return the errors of the engine's start after which the script still runs. Another torch may raise any."""
    try:
        from manyhands._internal.signal_errors import unless_signaled
    except (ImportError, SyntaxError):  # a child's Python has no manyhands, or another one
        return ImportError, SyntaxError
    return unless_signaled(Exception)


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


def _call_with_standard_library(function: Callable[[], object], library_path: list[str]) -> None:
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


def _install() -> ScriptProcess:
    own_folder = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != own_folder]
    sys.path_importer_cache.pop(own_folder, None)
    record = read_record()
    write_record({name: text for name, text in record.items() if name not in _OWN_FIELDS}, os.environ)
    (process := ScriptProcess(record)).install()
    return process


if __name__ == "sitecustomize":
    _process = _install()
    del sys.modules[__name__]
    try:
        __import__(__name__)  # the user's own; Python expects the ImportError if there is none
    finally:
        _process.await_script()

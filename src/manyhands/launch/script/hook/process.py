"""Attaches to a script's process what its `StartRecord` asks for."""

from __future__ import annotations

import atexit
import os
import sys

from .imports import ImportWatcher, StandardLibrary, TorchImport, call_by_name
from .report import ProcessReport
from .role import ScriptRole
from .variables import TUNABLES_VARIABLE, read_record, write_record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType

#: As in `manyhands._internal.cuda_requests`.
_CUDA_VARIABLE, _CUDA_TRANSLATOR = "MANYHANDS_CUDA_AS_CPU", "manyhands.scripts.cuda_as_cpu.translations:translate_cuda"
_CUDA_LIBRARIES = "accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "safetensors", "transformers"
_OWN_FIELDS = "prints", "report", "role", "settings", "path", "pages"


class ScriptProcess:
    """Takes the record out of the environment, apart from the fields that children inherit."""

    def __init__(self) -> None:
        self._record = record = read_record()
        write_record({name: text for name, text in record.items() if name not in _OWN_FIELDS}, os.environ)
        if "pages" in record:
            os.environ.pop(TUNABLES_VARIABLE, None)
        self._folders = list(filter(None, record.get("path", "").split(os.pathsep)))
        self.library = StandardLibrary()
        self.report = ProcessReport(record, self.library)
        self.role = ScriptRole(record, self._folders)
        self._is_accelerated = self.report.is_first or os.path.isdir(self.report.folder)
        self._translates = os.environ.get(_CUDA_VARIABLE) == "1"

    def install(self) -> None:
        """Do what has to precede any code of the user's."""
        sys.path += [x for x in self._folders if x not in sys.path]  # last, while our own modules load
        if self._is_accelerated:
            atexit.register(self.report.finish)  # the first handler runs last
        if "workspace" in self._record:
            try:  # noqa: SIM105
                # Not through the library, which would undo its changes to sys.path.
                call_by_name("manyhands.scripts.workspace.audit:watch_files", self._record["workspace"])
            except (ImportError, SyntaxError):  # a child's Python has no manyhands, or another one
                pass
        if "torch" in sys.modules:  # by a .pth file
            self._take_cores()
            self._attach()
        elif self._is_accelerated or self._translates or self._record.keys() & {"cpus", "role"}:
            sys.meta_path.insert(0, TorchImport(self._take_cores, self._attach).watcher)
            if self._translates:
                sys.meta_path.insert(0, ImportWatcher(_EarlyLibraries()))

    def _call_if_installed(self, function: str, settings: str = "{}") -> None:
        try:  # noqa: SIM105
            self.library.call(lambda: call_by_name(function, settings))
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
        if self.role.after_torch is not None:
            self.library.call(self.role.after_torch)

    def _start(self) -> None:
        try:
            self.report.obstacle = "its start was interrupted"
            self.library.call(self._accelerate)
        except _match_start_errors() as error:
            self.report.note_failed_start(error)

    def _accelerate(self) -> None:
        from manyhands.launch.script.data_parallel import watch_data_parallel

        try:
            if self._record.get("engine") != "eager":
                self._start_engine()
        finally:
            watch_data_parallel(self.report, self.library)

    def _start_engine(self) -> None:
        from torch.nn import Module

        from manyhands._internal import graph_switch
        from manyhands.engine.acceleration import accelerate
        from manyhands.engine.operators.common.class_swap import is_replaceable
        from manyhands.launch.script import children, reports  # noqa: F401  # a failure has to leave the engine off
        from manyhands.launch.script.compiler_import import CompilerImport
        from manyhands.launch.script.tracebacks import install_excepthook

        is_replaceable(Module())  # imports the operators now, rather than at the first call of a model
        if self._record.get("engine") == "graph":
            os.environ[graph_switch.VARIABLE] = "1"
        handle = accelerate()
        if not handle.report().obstacle:
            sys.meta_path.insert(0, ImportWatcher(CompilerImport()))
        install_excepthook()
        self.report.follow(handle)


class _EarlyLibraries:
    """Hands the translation of CUDA those modules that were still importing torch when it began."""

    def is_watched(self, name: str) -> bool:
        return "torch" not in sys.modules and name.partition(".")[0] in _CUDA_LIBRARIES

    def begin(self, module: ModuleType) -> None:
        pass

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        if has_succeeded and (table := sys.modules.get(_CUDA_TRANSLATOR.partition(":")[0])):
            table.translate_module(module)


def _match_start_errors() -> tuple[type[Exception], ...]:
    """Return the errors of the engine's start after which the script still runs. Another torch may raise any."""
    try:
        from manyhands._internal.signal_errors import unless_signaled
    except (ImportError, SyntaxError):  # a child's Python has no manyhands, or another one
        return ImportError, SyntaxError
    return unless_signaled(Exception)

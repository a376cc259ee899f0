"""Takes the ``role`` of a `StartRecord`, such as that of a worker."""

from __future__ import annotations

import os
import sys

from .imports import call_by_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from types import FrameType


class ScriptRole:
    """Calls the record's role, if it has one. ``folders`` then follow the script's own in ``sys.path``."""

    def __init__(self, record: Mapping[str, str], folders: list[str]) -> None:
        self._record = record
        self._folders = folders
        #: What the role has left until torch is imported.
        self.after_torch: Callable[[], None] | None = None

    def await_script(self) -> None:
        """Take the role just before the script's first line.

        Not now: Python 3.15 counts as initialized only after this hook, and until then torch miscounts references.
        """
        earlier = sys.getprofile()

        def notice(frame: FrameType, event: str, _: object) -> None:
            if frame.f_back is None and frame.f_code.co_name in ("<module>", "_run_module_as_main"):
                sys.setprofile(earlier)
                script_folder = [] if sys.flags.safe_path else [sys.path.pop(0)]
                self._take()
                sys.path[:] = [*script_folder, *dict.fromkeys([*self._folders, *sys.path])]

        if "role" in self._record:
            sys.setprofile(notice)

    def _take(self) -> None:
        try:
            from manyhands._internal.fast_import import paused_gc

            with paused_gc(is_final=False):
                self.after_torch = call_by_name(self._record["role"], self._record.get("settings", "{}"))
            if self.after_torch is not None and "torch" in sys.modules:
                self.after_torch()
        except BaseException as error:  # the script must not run without it
            if not isinstance(error, KeyboardInterrupt):
                sys.__excepthook__(type(error), error, error.__traceback__)
            os._exit(130 if isinstance(error, KeyboardInterrupt) else 1)

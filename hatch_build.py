"""Hatchling calls this while it makes a wheel: compile the native library and name the platform that it runs on.

If neither the system's compiler nor zig can compile it, the build fails, because pip shows no output of one that
succeeds. The recipe, and the variable ``MANYHANDS_BUILD``, are in ``engine/kernels/native/build.py``.
"""

from __future__ import annotations

import functools
import os
import runpy
import sysconfig
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

NATIVE = "manyhands/engine/kernels/native"


class NativeLibrary(BuildHookInterface):  # type: ignore[type-arg]
    """The hook; ``pyproject.toml`` names this file."""

    @functools.cached_property
    def _recipe(self) -> SimpleNamespace:
        return SimpleNamespace(**runpy.run_path(str(Path(self.root, "src", NATIVE, "build.py"))))

    def dependencies(self) -> list[str]:
        """Ask for zig, if the wheel is for a named platform or this machine's compiler is missing or fails.

        Only compiling everything shows the latter, and nothing can be installed later. `initialize` reuses the objects.
        """
        recipe = self._recipe
        if os.environ.get("MANYHANDS_BUILD") in recipe.PLATFORMS:
            return [recipe.ZIG]
        try:
            recipe.build(sets=recipe.list_needed_sets())
        except OSError, ModuleNotFoundError:
            return [recipe.ZIG]
        return []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile before the files are collected. An editable install keeps what is as new as its source."""
        recipe, tag = self._recipe, os.environ.get("MANYHANDS_BUILD")
        if tag in recipe.PLATFORMS:
            libraries = recipe.build(Path(self.root, "build", tag), platform=recipe.PLATFORMS[tag], keep_current=True)
        else:
            tag = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            if tag.startswith("macosx"):  # Python's own tag names an older macOS than the library needs
                tag = next(name for name in recipe.PLATFORMS if name.startswith("macosx"))
            try:
                libraries = recipe.build(sets=recipe.list_needed_sets(), keep_current=version == "editable")
            except (OSError, ModuleNotFoundError) as error:
                raise SystemExit(f"The native library was not compiled: {error}. {recipe.OPT_OUT_HINT}") from None
            if not libraries:
                self.app.display_warning(recipe.explain_empty_build())
        if libraries and version != "editable":
            build_data["pure_python"] = False
            build_data["tag"] = f"py3-none-{tag}"
            build_data["force_include"] |= {str(path): f"{NATIVE}/{path.name}" for path in libraries}

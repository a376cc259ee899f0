"""Hatchling calls this while it makes a wheel: compile the native library and name the platform that it runs on.

If compiling for this machine fails, the wheel is pure Python: torch then computes what the library would. The recipe,
and the variable ``MANYHANDS_BUILD``, are in ``operators/native/build.py``.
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

NATIVE = "manyhands/operators/native"


class NativeLibrary(BuildHookInterface):  # type: ignore[type-arg]
    """The hook; ``pyproject.toml`` names this file."""

    @functools.cached_property
    def _recipe(self) -> SimpleNamespace:
        return SimpleNamespace(**runpy.run_path(str(Path(self.root, "src", NATIVE, "build.py"))))

    def dependencies(self) -> list[str]:
        """Ask for zig, if the wheel is for a named platform or this machine has no compiler."""
        recipe = self._recipe
        is_named = os.environ.get("MANYHANDS_BUILD") in recipe.PLATFORMS
        return [recipe.ZIG] if is_named or (recipe.list_needed_sets() and recipe.compiler() is None) else []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile before the files are collected. An editable install keeps what is as new as its source."""
        recipe, tag = self._recipe, os.environ.get("MANYHANDS_BUILD")
        if tag in recipe.PLATFORMS:
            libraries = recipe.build(Path(self.root, "build", tag), platform=recipe.PLATFORMS[tag], keep_current=True)
        else:
            tag = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            tag = "macosx_11_0_arm64" if tag.startswith("macosx") else tag  # pip accepts no minor version
            try:
                libraries = recipe.build(
                    sets=recipe.list_needed_sets(), flags=["-w"], keep_current=version == "editable"
                )
            except OSError as error:
                line = f"The native library was not compiled: {error}. manyhands works without it, more slowly."
                self.app.display_warning(line)
                return
        if libraries and version != "editable":
            build_data["pure_python"] = False
            build_data["tag"] = f"py3-none-{tag}"
            build_data["force_include"] |= {str(path): f"{NATIVE}/{path.name}" for path in libraries}

"""Hatchling calls this while it makes a wheel: compile the native library and name the platform that it runs on.

Without a compiler, or when compiling fails, the wheel is pure Python: torch then computes what the library would.
"""

from __future__ import annotations

import re
import runpy
import sysconfig
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

NATIVE = "src/manyhands/operators/native"
#: The newest versions of glibc and libstdc++ that a manylinux_2_27 wheel may ask for (auditwheel's policy).
GLIBC, GLIBCXX, CXXABI = (2, 27), (3, 4, 24), (1, 3, 11)
#: Versions of glibc that are names, and the release that introduced each. Any other name rules out manylinux.
NAMED_GLIBC = {b"GLIBC_ABI_DT_RELR": (2, 36)}


class NativeLibrary(BuildHookInterface):  # type: ignore[type-arg]
    """The hook; ``pyproject.toml`` names this file."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile before the files are collected. An editable install keeps what is as new as its source."""
        build = runpy.run_path(str(Path(self.root, NATIVE, "build.py")))["build"]
        try:
            libraries = build(flags=["-w"], keep_current=version == "editable")
        except OSError as error:
            line = f"The native library was not compiled: {error}. manyhands works without it, more slowly."
            self.app.display_warning(line)
            return
        if libraries:
            build_data["pure_python"] = False
            build_data["tag"] = f"py3-none-{platform(libraries)}"
            build_data["artifacts"] += [f"/{NATIVE}/{path.name}" for path in libraries]


def platform(libraries: Iterable[Path]) -> str:
    """The wheel's platform: manylinux with the glibc that the libraries ask for, or this very kind of machine."""
    text = b"\0".join(path.read_bytes() for path in libraries)

    def newest(prefix: bytes) -> tuple[int, ...]:
        versions = re.findall(rb"\0" + prefix + rb"_([0-9.]+)(?=\0)", text)
        return max((tuple(map(int, version.split(b"."))) for version in versions), default=())

    system, _, machine = sysconfig.get_platform().replace("-", "_").partition("_")
    glibc = newest(b"GLIBC")
    named = set(re.findall(rb"\0(GLIBC_[A-Z][A-Z0-9_]*)(?=\0)", text))
    if not glibc or named - NAMED_GLIBC.keys() or newest(b"GLIBCXX") > GLIBCXX or newest(b"CXXABI") > CXXABI:
        return f"{system}_{machine}"
    return "manylinux_{}_{}_{}".format(*max(glibc[:2], GLIBC, *(NAMED_GLIBC[name] for name in named)), machine)

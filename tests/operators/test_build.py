"""Wheels hold the compiled library; if compiling fails they are pure Python.

A project with one short source file is built as this package is, by the same files.
"""

import ctypes
import importlib
import shutil
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from manyhands._internal.host import system
from manyhands.operators.native import build

ROOT = Path(__file__).parents[2]
NATIVE = "src/manyhands/operators/native"
RECIPE = (f"{NATIVE}/build.py", "src/manyhands/_internal/host/system.py")
NEEDS_COMPILER = pytest.mark.skipif(
    build.compiler() is None or not build.targets(), reason="nothing to compile with or for"
)

#: GCC 12 drops the call of `fill_slots` where `build.FLAGS` do not prevent it.
DROPPED_CALL = """
typedef float vector __attribute__((vector_size(32), aligned(4), may_alias));
struct Image { float x[36 * 36], y[18 * 18 * 16]; };
static __attribute__((noinline)) void fill(Image &image) {
    for (int i = 0; i < 14; i++)
        for (int j = 0; j < 14; j++) {
            const float *x = image.x + 2 * i * 36 + 2 * j;
            vector sum = {};
            for (int k = 0; k < 5; k++) sum += x[k * 36] * *(const vector *)(image.x + k * 16);
            *(vector *)(image.y + ((i + 2) * 18 + j + 2) * 16) = sum;
        }
}
static Image image;
extern "C" __attribute__((visibility("default"))) float filled() {
    for (float &x : image.x) x = 1;
    fill(image);
    return image.y[(2 * 18 + 2) * 16];
}
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    """This package with one short C++ file and no Python but what builds it."""
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE", ".gitignore", *RECIPE):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "src/manyhands/__init__.py").touch()
    shutil.copy(ROOT / "src/manyhands/version.py", tmp_path / "src/manyhands")
    (tmp_path / NATIVE / "one.cpp").write_text(DROPPED_CALL)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MANYHANDS_BUILD", raising=False)
    return tmp_path


def build_distribution(kind: str) -> Path:
    """What hatchling makes of the project in the working directory: a wheel or an sdist."""
    return Path("dist", getattr(importlib.import_module("hatchling.build"), f"build_{kind}")("dist"))


@NEEDS_COMPILER
@pytest.mark.parametrize("wanted", ["", "all"])
def test_a_wheel_holds_the_library_and_names_its_platform(project, monkeypatch, wanted):
    monkeypatch.setenv("MANYHANDS_BUILD", wanted)
    sets = build.targets() if wanted else system.list_instruction_sets()[:1]
    wheel = build_distribution("wheel")
    assert "-py3-none-linux_" in wheel.name
    inside = [name for name in zipfile.ZipFile(wheel).namelist() if "/native/" in name]
    assert inside == sorted(f"manyhands/operators/native/manyhands-{name}.so" for name in sets)


@pytest.mark.parametrize("command", ["/nonexistent/c++", "false"], ids=["no compiler", "a compiler that fails"])
def test_without_the_library_a_wheel_is_pure_python(project, monkeypatch, capfd, command):
    monkeypatch.setenv("CXX", command)
    monkeypatch.setitem(sys.modules, "ziglang", None)
    wheel = build_distribution("wheel")
    assert wheel.name.endswith("-py3-none-any.whl")
    assert not [name for name in zipfile.ZipFile(wheel).namelist() if "/native/" in name]
    if build.targets():
        out, err = capfd.readouterr()
        assert (out + err).count("The native library was not compiled") == 1


def test_an_sdist_holds_what_a_wheel_is_compiled_from(project):
    with tarfile.open(build_distribution("sdist")) as sdist:
        inside = {name.partition("/")[2] for name in sdist.getnames()}
    assert inside >= {"hatch_build.py", f"{NATIVE}/build.py", f"{NATIVE}/one.cpp"}


@NEEDS_COMPILER
def test_the_compiler_keeps_calls_that_only_write_through_a_pointer(project, monkeypatch):
    monkeypatch.setattr(build, "HERE", project / NATIVE)
    path = build.build(project, sets=[list(build.targets())[-1]])[0]
    filled = ctypes.CDLL(str(path)).filled
    filled.restype = ctypes.c_float
    assert filled() == 5


@NEEDS_COMPILER
def test_only_outdated_libraries_are_recompiled(project, monkeypatch):
    monkeypatch.setattr(build, "HERE", project / NATIVE)
    paths = build.build(project)
    before = [path.stat().st_ino for path in paths]
    build.build(project, keep_current=True)
    assert [path.stat().st_ino for path in paths] == before
    (project / NATIVE / "one.h").touch()
    assert not any(map(build.is_current, paths))


@pytest.mark.parametrize(
    ("compiler", "wanted", "needs_zig"), [("true", "", False), ("absent", "", True), ("true", "win_amd64", True)]
)
def test_zig_is_installed_only_where_it_is_needed(project, monkeypatch, compiler, wanted, needs_zig):
    monkeypatch.setenv("CXX", compiler)
    monkeypatch.setenv("MANYHANDS_BUILD", wanted)
    assert importlib.import_module("hatchling.build").get_requires_for_build_wheel() == [build.ZIG] * needs_zig


@pytest.mark.parametrize("path", ["Makefile", ".github/workflows/wheels.yml"])
def test_every_platform_is_built_and_tested(path):
    assert [tag for tag in build.PLATFORMS if tag not in (ROOT / path).read_text()] == []

"""Wheels hold the compiled library; zig compiles it if the system's compiler cannot.

A project with one short source file is built as this package is, by the same files.
"""

import ctypes
import importlib
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from pathlib import Path

import pytest

from manyhands._internal.host import system
from manyhands.engine.kernels.native import build

ROOT = Path(__file__).parents[3]
NATIVE = "src/manyhands/engine/kernels/native"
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
    assert inside == sorted(f"manyhands/engine/kernels/native/manyhands-{name}.so" for name in sets)


@pytest.fixture(params=["is missing", "fails", "writes nothing", "cannot link", "links what does not load"])
def broken_compiler(request, project, monkeypatch):
    """Name such a compiler in ``CXX``, and return the command of one that works."""
    working = " ".join(build.compiler())
    (project / "undefined.h").write_text("extern int absent; __attribute__((used)) int *address = &absent;")
    commands = {
        "is missing": "absent",
        "fails": "false",
        "writes nothing": "true",
        "cannot link": f"{working} -labsent",
        "links what does not load": f"{working} -include undefined.h",
    }
    monkeypatch.setenv("CXX", commands[request.param])
    return working


def write_fake_zig(folder: Path, command: str) -> None:
    """Write a package ``ziglang`` that passes on to ``command`` what follows ``c++ -target TARGET``."""
    (folder / "ziglang").mkdir(parents=True)
    (folder / "ziglang/__init__.py").touch()
    (folder / "ziglang/zig").write_text(f'#!/bin/sh\nshift 3\nexec {command} "$@"\n')
    (folder / "ziglang/zig").chmod(0o755)


def call_library(path) -> float:
    filled = ctypes.CDLL(str(path)).filled
    filled.restype = ctypes.c_float
    return filled()


def list_build_requirements() -> list[str]:
    return importlib.import_module("hatchling.build").get_requires_for_build_wheel()


@NEEDS_COMPILER
def test_under_pip_zig_replaces_a_broken_compiler(project, monkeypatch, broken_compiler):
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "ziglang", None)
        assert list_build_requirements() == [build.ZIG]
    write_fake_zig(project / "site", broken_compiler)
    monkeypatch.syspath_prepend(project / "site")
    with zipfile.ZipFile(build_distribution("wheel")) as wheel:
        (name,) = [name for name in wheel.namelist() if "/native/" in name]
        assert call_library(wheel.extract(name, project / "site")) == 5


@pytest.mark.wide
@NEEDS_COMPILER
@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
@pytest.mark.parametrize("broken_compiler", ["fails"], indirect=True)
def test_under_make_zig_replaces_a_broken_compiler(project, monkeypatch, broken_compiler):
    write_fake_zig(project, broken_compiler)
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", ".venv"], check=True)
    install = f"INSTALL=mv -t {next(project.glob('.venv/lib/*/site-packages'))}"
    subprocess.run(["make", "-f", ROOT / "Makefile", "--old-file=.venv/.library", install, "native"], check=True)
    assert [call_library(path) for path in (project / NATIVE).glob("*.so")] == [5]


@NEEDS_COMPILER
@pytest.mark.parametrize("has_zig", [False, True])
def test_the_build_fails_if_no_compiler_works(project, monkeypatch, has_zig):
    monkeypatch.setenv("CXX", "false")
    write_fake_zig(project / "site", "false")
    monkeypatch.syspath_prepend(project / "site")
    if not has_zig:
        monkeypatch.setitem(sys.modules, "ziglang", None)
    with pytest.raises(SystemExit, match=r"The native library was not compiled: .*zig.* set MANYHANDS_BUILD=none"):
        build_distribution("wheel")


def test_a_wheel_is_pure_python_on_request(project, monkeypatch, capfd):
    monkeypatch.setenv("CXX", "false")
    monkeypatch.setenv("MANYHANDS_BUILD", "none")
    assert list_build_requirements() == []
    wheel = build_distribution("wheel")
    assert wheel.name.endswith("-py3-none-any.whl")
    assert not [name for name in zipfile.ZipFile(wheel).namelist() if "/native/" in name]
    assert "".join(capfd.readouterr()).count("The native library was not compiled") == 1


@NEEDS_COMPILER
def test_a_wheel_built_on_a_mac_names_the_version_that_the_library_needs(project, monkeypatch):
    monkeypatch.setattr(sysconfig, "get_platform", lambda: "macosx-10.9-universal2")
    assert build_distribution("wheel").name.endswith("-macosx_14_0_arm64.whl")


def test_an_sdist_holds_what_a_wheel_is_compiled_from(project):
    with tarfile.open(build_distribution("sdist")) as sdist:
        inside = {name.partition("/")[2] for name in sdist.getnames()}
    assert inside >= {"hatch_build.py", f"{NATIVE}/build.py", f"{NATIVE}/one.cpp"}


@NEEDS_COMPILER
def test_the_compiler_keeps_calls_that_only_write_through_a_pointer(project, monkeypatch):
    monkeypatch.setattr(build, "HERE", project / NATIVE)
    path = build.build(project, sets=[list(build.targets())[-1]])[0]
    assert call_library(path) == 5


@NEEDS_COMPILER
def test_only_outdated_libraries_are_recompiled(project, monkeypatch):
    monkeypatch.setattr(build, "HERE", project / NATIVE)
    paths = build.build(project)
    before = [path.stat().st_ino for path in paths]
    build.build(project, keep_current=True)
    assert [path.stat().st_ino for path in paths] == before
    (project / NATIVE / "one.h").touch()
    assert not any(map(build.is_current, paths))


@NEEDS_COMPILER
def test_a_working_compiler_needs_no_zig_and_compiles_once(project):
    assert list_build_requirements() == []
    (compiled,) = (project / NATIVE / build.OBJECTS).iterdir()
    before = compiled.stat().st_mtime_ns
    build_distribution("wheel")
    assert compiled.stat().st_mtime_ns == before


def test_a_wheel_for_a_named_platform_needs_zig(project, monkeypatch):
    monkeypatch.setenv("MANYHANDS_BUILD", "win_amd64")
    assert list_build_requirements() == [build.ZIG]


@pytest.mark.slow
@pytest.mark.extra
@pytest.mark.timeout(600)
@pytest.mark.parametrize("instruction_set", build.targets())
@pytest.mark.parametrize("compiler", ["g++-11", "clang++-13"])
def test_the_oldest_compilers_accept_the_source(compiler, instruction_set):
    if not shutil.which(compiler):
        pytest.skip(f"needs {compiler}")
    flags = [*build.FLAGS, *build.targets()[instruction_set], "-fsyntax-only"]
    subprocess.run([compiler, *flags, f"-I{build.HERE}", *build.sources()], check=True)


@pytest.mark.parametrize("path", ["Makefile", ".github/workflows/wheels.yml"])
def test_every_platform_is_built_and_tested(path):
    assert [tag for tag in build.PLATFORMS if tag not in (ROOT / path).read_text()] == []

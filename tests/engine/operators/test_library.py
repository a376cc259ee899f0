"""The native library is found; if it is missing, the reason and a fix are reported."""

import os
import shutil
import subprocess
import sys
import threading

import pytest

from manyhands._internal.host import system
from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.native import build


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """An empty folder in place of the package's own, on a processor that can run the AVX2 build."""
    monkeypatch.setattr(library, "FOLDER", tmp_path)
    monkeypatch.setattr(library, "_list_runnable_builds", lambda: ["avx2"])
    monkeypatch.setattr(library, "_search", library._search.__wrapped__)
    return tmp_path


def test_the_library_is_loaded_once_by_all_threads():
    loaded = []
    threads = [threading.Thread(target=lambda: loaded.append(library.load())) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(one is loaded[0] for one in loaded)
    assert (loaded[0] is None) == bool(library.explain_missing()) == (library.get_instruction_set() == "")


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("c++") is None or sys.platform != "linux", reason="needs a compiler and LD_PRELOAD")
def test_kernels_use_a_preloaded_openmp_runtime_as_torch_does(tmp_path):
    source, runtime = tmp_path / "runtime.cpp", tmp_path / "runtime.so"
    source.write_text("".join(f'extern "C" int {name}() {{ return 0; }}\n' for name in system.OPENMP_FUNCTIONS))
    subprocess.run(["c++", "-shared", "-fPIC", source, "-o", runtime], check=True, timeout=30)
    program = f"""
import ctypes
from manyhands.engine.kernels.bindings import kernels
names = {system.OPENMP_FUNCTIONS}
preloaded = [ctypes.cast(ctypes.CDLL({str(runtime)!r})[name], ctypes.c_void_p).value for name in names]
assert [function.value for function in kernels.find_openmp()] == preloaded
"""
    subprocess.run(
        [sys.executable, "-c", program], env=os.environ | {"LD_PRELOAD": str(runtime)}, check=True, timeout=50
    )


def test_blas_needs_an_intel_processor_and_all_its_functions(monkeypatch):
    monkeypatch.setattr(system, "read_processor_field", lambda _: "AuthenticAMD")
    assert library.find_blas() is None
    monkeypatch.setattr(system, "list_blas_functions", lambda: ("sgemm", "absent"))
    assert library.find_blas() is None


def test_the_library_is_as_new_as_its_source():
    if library.load() is None:
        pytest.skip(library.explain_missing())
    path = library.FOLDER / f"manyhands-{library.get_instruction_set()}.so"
    assert build.is_current(path), "run `make native`"


def test_a_missing_library_has_a_remedy(folder):
    assert library.load() is None
    assert "not compiled" in library.explain_missing()
    assert "install a released wheel" in library.explain_missing()
    (folder / "manyhands-avx512.so").touch()
    assert "for another processor" in library.explain_missing()
    assert "MANYHANDS_BUILD=all" in library.explain_missing()


def test_unsupported_processor_message_lists_the_requirements(folder, monkeypatch):
    monkeypatch.setattr(library, "_list_runnable_builds", list)
    assert library.load() is None
    assert "AVX2" in library.explain_missing()


def test_a_damaged_file_is_named(folder):
    (folder / "manyhands-avx2.so").write_bytes(b"half a download")
    assert library.load() is None
    assert f"{folder}/manyhands-avx2.so is damaged" in library.explain_missing()


def test_a_library_of_another_version_is_not_called(monkeypatch):
    if library.load() is None:
        pytest.skip(library.explain_missing())
    monkeypatch.setattr(library, "_search", library._search.__wrapped__)
    monkeypatch.setattr(library, "ABI", library.ABI + 1)
    assert library.load() is None
    assert "another version of manyhands" in library.explain_missing()


def test_torchs_limit_to_avx2_holds_for_the_library_or_gets_a_warning(monkeypatch, tmp_path, caplog):
    monkeypatch.setenv("ATEN_CPU_CAPABILITY", "avx2")
    monkeypatch.setattr(library, "FOLDER", tmp_path)
    monkeypatch.setattr(library.system, "list_instruction_sets", lambda: ["avx512", "avx2"])
    assert library._list_runnable_builds()[0] == "avx512"
    assert "not compiled for AVX2" in caplog.text
    (tmp_path / library.system.get_library_name("avx2")).touch()
    assert library._list_runnable_builds() == ["avx2"]

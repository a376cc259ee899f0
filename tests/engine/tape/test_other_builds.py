"""The quick tests of the programs' kernels pass under AddressSanitizer and UBSan, and the scheduler under TSan.

The sanitizers come with g++. Objects are kept in pytest's cache, so only the first run compiles for minutes.
"""

import os
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.native import build
from tests.engine.tape.programs import HERE, TIMEOUT_S, needs_library, run_rule_tests

SOURCES = "runtime/program.cpp", "kernels/*", "conv/*", "recurrent/*", "matmul/[imps]*.cpp"
SANITIZERS = ("-O1", "-g1", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")

pytestmark = [needs_library, pytest.mark.slow, pytest.mark.extra, pytest.mark.timeout(2 * TIMEOUT_S)]


def compile_driver(compiler, flags, folder):
    """Link ``driver.cpp`` with the sources that programs use."""
    line = [*compiler, *(flag for flag in build.FLAGS if flag != "-shared"), *flags, f"-I{build.HERE}", "-pthread"]
    sources = [path for path in build.sources() if any(map(path.match, SOURCES))]
    driver = folder / "driver"
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        objects = list(pool.map(lambda source: build._compile_object(line, source, folder, driver), sources))
    subprocess.run([*line, HERE / "driver.cpp", *objects, "-rdynamic", "-ldl", "-o", driver], check=True)
    return driver


def find_file(compiler, name):
    """The compiler's file of this name, or None."""
    answer = subprocess.run([*compiler, f"-print-file-name={name}"], capture_output=True, text=True, check=True)
    path = Path(answer.stdout.strip())
    return path.resolve() if path.is_absolute() else None


def assert_kernel_tests_pass(command, *options):
    driver = f"--driver={shlex.join(map(str, command))}"
    run_rule_tests("-p", "tests.engine.tape.other_builds", driver, *options)


@pytest.mark.parametrize("options", [(), ("-p", "tests.engine.tape.other_sizes")], ids=["fixed", "changing"])
def test_kernels_stay_within_their_buffers_and_have_no_undefined_behavior(cache, options):
    compiler = build.compiler()
    if compiler is None or not (find_file(compiler, "libasan.so") and find_file(compiler, "libubsan.so")):
        pytest.skip("there is no C++ compiler with AddressSanitizer and UBSan")
    driver = compile_driver(
        compiler, [*build.targets()[library.get_instruction_set()], *SANITIZERS], cache.mkdir("sanitizers")
    )
    assert_kernel_tests_pass([driver], *options)


def test_the_scheduler_has_no_data_race(tmp_path):
    compiler = build.compiler()
    if compiler is None or not find_file(compiler, "libtsan.so"):
        pytest.skip("there is no C++ compiler with ThreadSanitizer")
    flags = [*(flag for flag in build.FLAGS if flag != "-shared"), *build.targets()[library.get_instruction_set()]]
    sources = build.HERE / "runtime/program.cpp", HERE / "races.cpp"
    line = [*compiler, *flags, "-O1", "-g1", "-fsanitize=thread", f"-I{build.HERE}", "-pthread", *sources]
    subprocess.run([*line, "-o", tmp_path / "races"], check=True, timeout=TIMEOUT_S)
    subprocess.run([tmp_path / "races"], check=True, timeout=TIMEOUT_S)


def test_the_walker_uses_no_freed_object_and_has_no_undefined_behavior(tmp_path):
    compiler = build.compiler()
    runtimes = [compiler and find_file(compiler, name) for name in ("libasan.so", "libstdc++.so")]
    if not all(runtimes):
        pytest.skip("there is no C++ compiler with AddressSanitizer")
    sources = [*build.HERE.glob("runtime/*.cpp"), build.HERE / "kernels/updates.cpp"]
    flags = [*build.FLAGS, *build.targets()[library.get_instruction_set()], *SANITIZERS, "-ffp-contract=off"]
    subprocess.run([*compiler, *flags, f"-I{build.HERE}", *sources, "-o", tmp_path / "walker.so"], check=True)
    script = """if True:
        import ctypes, sys, pytest
        from manyhands.engine.kernels.bindings import walker
        make = walker.connect_walker(ctypes.CDLL(sys.argv[1]))
        walker._load_walker = lambda: make
        sys.exit(pytest.main(["-q", "-s", "-m", "not slow", "--timeout=600", *sys.argv[2:]]))
    """
    # Python's own allocator would hide freed objects.
    variables = {"LD_PRELOAD": " ".join(map(str, runtimes)), "PYTHONMALLOC": "malloc", "ASAN_OPTIONS": "detect_leaks=0"}
    files = [HERE / f"test_{name}.py" for name in ("walker", "steady_steps")]
    line = [sys.executable, "-c", script, tmp_path / "walker.so", *files]
    subprocess.run(line, env=os.environ | variables, check=True, timeout=TIMEOUT_S)

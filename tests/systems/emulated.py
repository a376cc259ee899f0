"""Test a built wheel with the real Python and torch of another system: ``make test-windows`` and ``make test-arm``.

    python tests/systems/emulated.py windows|arm [pytest's arguments]

Python comes from conda-forge, through ``micromamba``, and the packages from PyPI. Afterwards ``.venv-windows/python``
or ``.venv-arm/python`` starts that Python. The emulators on Debian and Ubuntu:

    apt install wine64 qemu-user libc6-arm64-cross
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PYTHON = (ROOT / ".python-version").read_text().strip()
ARM_ROOT = Path("/usr/aarch64-linux-gnu")
#: Rust's libraries, such as safetensors, call this function of Windows 10, which wine 8 lacks.
PROCESS_PRNG = """
unsigned char SystemFunction036(void *, unsigned long);
__declspec(dllexport) int ProcessPrng(void *data, unsigned long long size) { return SystemFunction036(data, size); }
"""
#: One core of a Neoverse N1. qemu 7 shows the host's /proc/cpuinfo, on which torch crashes.
ARM_CORE = """processor\t: {}
Features\t: fp asimd aes pmull sha1 sha2 crc32 atomics fphp asimdhp cpuid asimdrdm lrcpc dcpop asimddp
CPU implementer\t: 0x41
CPU architecture: 8
CPU variant\t: 0x4
CPU part\t: 0xd0c
CPU revision\t: 1

"""


def run(*words, **options):
    subprocess.run([str(word) for word in words], check=True, cwd=ROOT, **options)


def find_program(*names):
    found = next(filter(None, map(shutil.which, names)), None)
    return found or sys.exit(f"{names[0]} is missing; see the head of {__file__}")


def create_python(folder, platform, *packages):
    if not (folder / "conda-meta").exists():
        create = [find_program("micromamba"), "create", "--quiet", "--yes", "--no-pyc", "--channel=conda-forge"]
        variables = os.environ | {"CONDA_OVERRIDE_GLIBC": "2.28", "CONDA_OVERRIDE_WIN": "10"}
        run(*create, f"--prefix={folder}", f"--platform={platform}", f"python={PYTHON}", *packages, env=variables)


def write_starter(path, variables, words):
    exports = "".join(f"export {name}={shlex.quote(str(value))}\n" for name, value in variables.items())
    path.write_text(f'#!/bin/sh\n{exports}exec {shlex.join(map(str, words))} "$@"\n')
    path.chmod(0o755)


def install(site, platform, tag):
    wheel = max((ROOT / "dist").glob(f"manyhands-*-{tag}.whl"), key=os.path.getmtime)
    run(
        *(
            sys.executable,
            "-m",
            "uv",
            "pip",
            "install",
            "--quiet",
            "--only-binary=:all:",
            "--constraints=constraints.txt",
        ),
        *(f"--target={site}", f"--python-platform={platform}", f"--python-version={PYTHON}"),
        *("--reinstall-package=manyhands", "--requirements=tests/systems/requirements.txt", wheel),
    )


def prepare_windows(folder):
    wine, home = find_program("wine64", "/usr/lib/wine/wine64", "wine"), folder / "conda"
    create_python(home, "win-64", "vc14_runtime", "ucrt")
    # wine 8 aborts in a query of WMI. Without this module, `platform` reads the registry instead.
    (home / "DLLs/_wmi.pyd").unlink(missing_ok=True)
    variables = {
        "WINEPREFIX": str(folder / "wine"),
        "WINEDEBUG": "-all",
        "WINEPATH": f"Z:{home}/Library/bin".replace("/", "\\"),
        # Microsoft's own C runtime, and no window that waits for a click.
        "WINEDLLOVERRIDES": "ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b;winedbg.exe,mscoree,mshtml=d",
        "KMP_AFFINITY": "disabled",  # wine lacks a function by which OpenMP reads the topology
        # wine does not ask Linux for the AMX registers, so torch would crash on a processor that has them.
        "ONEDNN_MAX_CPU_ISA": "AVX512_CORE_BF16",
        "MKL_ENABLE_INSTRUCTIONS": "AVX512_E3",
        "LC_ALL": "C.UTF-8",  # how wine stores file names; the programs see code page 1252
    }
    if not (folder / "wine").exists():
        run(wine, "winecfg", "-v", "win10", env=os.environ | variables)
    if not (library := folder / "wine/drive_c/windows/system32/bcryptprimitives.dll").exists():
        (folder / "prng.c").write_text(PROCESS_PRNG)
        compiler = [sys.executable, "-m", "ziglang", "cc", "-target", "x86_64-windows-gnu", "-g0", "-O3", "-shared"]
        run(*compiler, folder / "prng.c", "-ladvapi32", "-o", library)
    install(home / "Lib/site-packages", "windows", "win_amd64")
    write_starter(folder / "python", variables, [wine, home / "python.exe"])


def prepare_arm(folder):
    qemu, home = find_program("qemu-aarch64", "qemu-aarch64-static"), folder / "conda"
    create_python(home, "linux-aarch64", "libstdcxx")
    # PyPI's torch for Arm brings gigabytes of CUDA libraries.
    install(home / f"lib/python{PYTHON}/site-packages", "aarch64-manylinux_2_28", "*_aarch64")
    root = folder / "root"  # qemu looks here first for every absolute path
    (root / "proc").mkdir(parents=True, exist_ok=True)
    (root / "proc/cpuinfo").write_text("".join(map(ARM_CORE.format, range(os.cpu_count()))))
    if not (root / "lib").is_symlink():
        (root / "lib").symlink_to(ARM_ROOT / "lib")
    # The starter becomes sys.executable, so that child processes are emulated too. This processor has no SVE and no
    # signed pointers, both of which are slow to emulate.
    starter = home / "bin/emulated-python"
    for path in (starter, folder / "python"):
        write_starter(
            path, {"UNDER_QEMU": "1"}, [qemu, "-cpu", "neoverse-n1", "-L", root, "-0", starter, home / "bin/python"]
        )


def main(name, *arguments):
    folder = ROOT / f".venv-{name}"
    {"windows": prepare_windows, "arm": prepare_arm}[name](folder)
    variables = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "MANYHANDS_"))}
    words = [folder / "python", "-m", "pytest", "--timeout=1800", "-o", "faulthandler_timeout=0"]
    words += arguments or ["@tests/systems/wheel_tests.txt"]
    # Under wine, Python starts with a pipe as its output, but not with every file.
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(words, cwd=ROOT, env=variables, bufsize=0, **pipes) as process:
        while text := process.stdout.read(4096):
            os.write(1, text)
    return process.returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

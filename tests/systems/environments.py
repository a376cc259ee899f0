"""Install a wheel as users do, outside the checkout, and run the README's commands there.

    python tests/systems/environments.py WHEEL [NAME …]

Each environment is removed before the next is made, since PyPI's torch takes 6 GB. The Pythons come from conda-forge,
so this needs ``micromamba``; ``uv`` and ``pipx`` have to be installed for this Python.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_S = 1800
TESTS = "tests/systems/test_environment.py", "tests/systems/test_installed.py"


class Environment(NamedTuple):
    installer: str
    python: str
    torch: str
    selection: str = "not free_threaded and not launcher and not windows"
    without: str = ""  # a dependency that has no wheel for this Python, and that the selected tests do not need


#: Each Python, each minor release of torch and each installer occurs at least once.
ENVIRONMENTS = {
    "conda": Environment("conda", "python=3.14", "pytorch-cpu=2.10"),
    "pip": Environment("pip", "python=3.14", "torch==2.11.*"),
    "uv": Environment("uv", "python=3.14", "torch==2.12.*"),
    "pipx": Environment("pipx", "python=3.14", "torch==2.13.*"),
    "pip-2.14": Environment("pip", "python=3.14", "torch==2.14.*"),
    "uv-tool": Environment("uv tool", "python=3.15", "torch==2.15.*"),
    "newest": Environment("uv", "python=3.15", "torch==2.16.*"),
    "free-threaded": Environment("uv", "python-freethreading=3.14", "torch==2.16.*", "free_threaded", "safetensors"),
}


def run(*words, cwd, **variables):
    inherited = {k: x for k, x in os.environ.items() if k not in ("PYTHONPATH", "VIRTUAL_ENV", "CONDA_PREFIX")}
    inherited |= {name: str(value) for name, value in variables.items()}
    subprocess.run(words, cwd=cwd, env=inherited, stdin=subprocess.DEVNULL, check=True, timeout=TIMEOUT_S)


def install(environment, wheel, folder):
    """Return the installation's Python, and its command ``manyhands``."""
    installer, base, own = environment.installer, folder / "python", folder / "manyhands"
    packages = [environment.python, "pip", *[environment.torch] * (installer == "conda")]
    run("micromamba", "create", "-qy", "-p", base, "--override-channels", "-c", "conda-forge", *packages, cwd=folder)
    python, commands = base / "bin/python", own / "bin"
    uv, pipx = (sys.executable, "-m", "uv", "-q", "--no-cache"), (sys.executable, "-m", "pipx")
    pip = "-m", "pip", "install", "-qq", "--no-compile", "--no-cache-dir"
    match installer:
        case "conda":
            own, commands = base, base / "bin"
            run(python, *pip, wheel, cwd=folder)
        case "pip":
            run(python, "-m", "venv", own, cwd=folder)
            run(own / "bin/python", *pip, wheel, environment.torch, cwd=folder)
        case "uv":
            run(*uv, "venv", "--python", python, own, cwd=folder)
            (excluded := folder / "excluded.txt").write_text(environment.without)
            run(*uv, "pip", "install", "--python", own, "--excludes", excluded, wheel, environment.torch, cwd=folder)
        case "uv tool":
            places = {"UV_TOOL_DIR": folder, "UV_TOOL_BIN_DIR": (commands := folder / "bin")}
            run(*uv, "tool", "install", "--python", python, "--with", environment.torch, wheel, cwd=folder, **places)
        case "pipx":
            own, commands = folder / "venvs/manyhands", folder / "bin"
            places = {"PIPX_HOME": folder, "PIPX_BIN_DIR": commands, "PIPX_MAN_DIR": folder / "man"}
            options = "-q", "--python", python, "--preinstall", environment.torch, "--pip-args=--no-compile"
            run(*pipx, "install", *options, wheel, cwd=folder, PIPX_DEFAULT_BACKEND="pip", **places)
    run(
        *uv, "pip", "install", "--python", own / "bin/python", "-r", ROOT / "tests/systems/requirements.txt", cwd=folder
    )
    return own / "bin/python", commands / "manyhands"


def try_environment(environment, wheel):
    """Return what has gone wrong, or an empty string."""
    with tempfile.TemporaryDirectory(prefix="manyhands-") as name:
        folder = Path(name)
        try:
            python, command = install(environment, wheel, folder)
        except subprocess.SubprocessError as error:
            return f"its installation has failed: {error}"
        try:
            words = python, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-k", environment.selection, *TESTS
            words += ("--noconftest",) * bool(environment.without)  # its fixtures import the whole library
            run(*words, cwd=ROOT, HOME=folder, MANYHANDS_TEST_COMMAND=command, PYTHONDONTWRITEBYTECODE="")
        except subprocess.SubprocessError:
            return "its tests have failed"
    return ""


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("wheel", type=Path)
    parser.add_argument("names", nargs="*", help=", ".join(ENVIRONMENTS))
    options = parser.parse_args()
    if unknown := set(options.names) - ENVIRONMENTS.keys():
        parser.error(f"there is no environment {min(unknown)}")
    if not shutil.which("micromamba"):
        parser.error("micromamba is not on PATH")
    failed = []
    for name in options.names or ENVIRONMENTS:
        began_s = time.monotonic()
        problem = try_environment(ENVIRONMENTS[name], options.wheel.resolve())
        failed += [name] * bool(problem)
        title = ", ".join(ENVIRONMENTS[name][:3])
        sys.stderr.write(f"== {name} ({title}): {problem or 'passed'}, after {time.monotonic() - began_s:.0f} s\n")
    return f"Failed: {', '.join(failed)}" if failed else 0


if __name__ == "__main__":
    sys.exit(main())

"""Run the examples, the manual's code and the tests of public behavior of earlier releases on today's code.

    python -m tests.released [--quick] [--since RELEASE] [RELEASE …] [-- pytest's options]

They are taken from git. ``releases.toml`` names them, and lists each test that may fail, with the reason. Such a test
has to fail, so that the list stays true. ``--quick`` leaves out each test that equals one which CI runs today, or one
of a later release in the same run; `tests.released.fingerprints` compares them.
"""

import argparse
import io
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from pathlib import Path

import pytest

from tests.released.internals import update_imports

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
SETTINGS = tomllib.loads((HERE / "releases.toml").read_text(encoding="utf-8"))
TIMEOUT_S = 4 * 3600
#: What today's NumPy, Hypothesis and Python say about the earlier tests' own code, and about mlflow's.
NEWER_WARNINGS = "The 'generic' unit for NumPy timedelta", "It looks like `register_random`", "codecs.open"


def unpack(commit, folder):
    """Write the files of a commit into a folder, with today's source in place of its own."""
    done = subprocess.run(["git", "archive", "--format=zip", commit], cwd=ROOT, capture_output=True, timeout=120)
    if done.returncode:
        sys.exit(f"This clone lacks the commit {commit}. Fetch its history: git fetch --unshallow")
    with zipfile.ZipFile(io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder, [name for name in archive.namelist() if not name.startswith("src/")])
    update_imports(folder / "tests", commit, SETTINGS["replacements"])
    (folder / "src").symlink_to(ROOT / "src")
    shutil.copy(HERE / "plugin.py", folder / "released_plugin.py")
    shutil.copy(HERE / "fingerprints.py", folder / "released_fingerprints.py")
    shutil.copy(HERE / "releases.toml", folder)


def run_pytest(words, folder, **options):
    """Return whether the tests in a folder end as they should, on today's code."""
    variables = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(folder)])}
    command = [sys.executable, "-m", "pytest", "-q", *(f"-Wignore:{x}" for x in NEWER_WARNINGS), *words]
    status = subprocess.call(command, cwd=folder, env=variables, timeout=TIMEOUT_S, **options)
    return status == pytest.ExitCode.OK or (status == pytest.ExitCode.NO_TESTS_COLLECTED and "--quick" in words)


def list_paths(folder, *, is_quick):
    return [path for path in SETTINGS["quick"] + SETTINGS["others"] * (not is_quick) if (folder / path).exists()]


def write_todays_fingerprints(path):
    """Write those of today's tests that CI runs."""
    words = ["-p", "tests.released.fingerprints", f"--write-fingerprints={path}", "-m", "not slow or e2e"]
    if not run_pytest([*words, "--collect-only", *list_paths(ROOT, is_quick=True)], ROOT, stdout=subprocess.DEVNULL):
        sys.exit("Today's tests cannot be collected. Run `make test` to see why.")


def run_release(name, options, covered):
    """Return whether a release's tests end as they should.

    With a file of fingerprints as ``covered``, only quick tests run that it does not list, and they are added to it.
    """
    sys.stderr.write(f"== the tests of {name}\n")
    with tempfile.TemporaryDirectory(prefix="manyhands-") as temporary:
        unpack(SETTINGS["releases"][name], folder := Path(temporary))
        words = ["--hypothesis-profile=quick", "-p", "released_plugin", f"--release={name}", *options]
        if covered is None:
            return run_pytest([*words, *list_paths(folder, is_quick=False)], folder)
        (own := folder / "fingerprints.txt").touch()
        words += ["--quick", "-p", "released_fingerprints", f"--covered={covered}", f"--write-fingerprints={own}"]
        has_passed = run_pytest([*words, *list_paths(folder, is_quick=True)], folder)
        covered.write_text(covered.read_text() + own.read_text())
        return has_passed


def main():
    names, words = list(SETTINGS["releases"]), [*sys.argv[1:], "--"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("releases", nargs="*", help=f"{', '.join(names)}, or newest (default: all)")
    parser.add_argument("--since", choices=names, default=names[0], help="leave out the releases before this one")
    parser.add_argument("--quick", action="store_true", help="only the quick tests that differ from later ones")
    options = parser.parse_args(words[: (end := words.index("--"))])
    chosen = [names[-1] if name == "newest" else name for name in options.releases or names]
    if unknown := set(chosen) - set(names):
        parser.error(f"there is no release {min(unknown)}")
    newest_first = [name for name in reversed(names[names.index(options.since) :]) if name in chosen]
    if not newest_first:
        parser.error(f"all these releases are older than {options.since}")
    further = [word for word in words[end:] if word != "--"]
    with tempfile.TemporaryDirectory(prefix="manyhands-") as temporary:
        covered = Path(temporary, "covered.txt") if options.quick else None
        if covered is not None:
            write_todays_fingerprints(covered)
        failed = [name for name in newest_first if not run_release(name, further, covered)]
    return f"Failed: {', '.join(failed)}" if failed else 0


if __name__ == "__main__":
    sys.exit(main())

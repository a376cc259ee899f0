"""Run the examples, the manual's code and the tests of public behavior of earlier releases on today's code.

    python -m tests.released [--quick] [RELEASE …] [-- pytest's options]

They are taken from git. ``releases.toml`` names them, and lists each test that may fail, with the reason. Such a test
has to fail, so that the list stays true.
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

from tests.released.internals import update_imports

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
SETTINGS = tomllib.loads((HERE / "releases.toml").read_text(encoding="utf-8"))
TIMEOUT_S = 4 * 3600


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
    shutil.copy(HERE / "releases.toml", folder)


def run_release(name, options, *, is_quick):
    """Return whether a release's tests end as they should."""
    with tempfile.TemporaryDirectory(prefix="manyhands-") as temporary:
        unpack(SETTINGS["releases"][name], folder := Path(temporary))
        paths = [path for path in SETTINGS["quick"] + SETTINGS["others"] * (not is_quick) if (folder / path).exists()]
        words = [
            "-q",
            "--hypothesis-profile=quick",
            "-p",
            "released_plugin",
            f"--release={name}",
            *["--quick"] * is_quick,
            *options,
            *paths,
        ]
        search_path = os.pathsep.join([str(ROOT / "src"), temporary])
        command, variables = [sys.executable, "-m", "pytest", *words], os.environ | {"PYTHONPATH": search_path}
        return not subprocess.call(command, cwd=folder, env=variables, timeout=TIMEOUT_S)


def main():
    names, words = list(SETTINGS["releases"]), [*sys.argv[1:], "--"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("releases", nargs="*", help=f"{', '.join(names)}, or newest (default: all)")
    parser.add_argument("--quick", action="store_true", help="only the tests that releases.toml lists as quick")
    options = parser.parse_args(words[: (end := words.index("--"))])
    chosen = [names[-1] if name == "newest" else name for name in options.releases or names]
    if unknown := set(chosen) - set(names):
        parser.error(f"there is no release {min(unknown)}")
    further = [word for word in words[end:] if word != "--"]
    failed = [name for name in chosen if not run_release(name, further, is_quick=options.quick)]
    return f"Failed: {', '.join(failed)}" if failed else 0


if __name__ == "__main__":
    sys.exit(main())

"""Builds manyhands as it was at another commit, so that a benchmark can run both."""

from __future__ import annotations

import argparse
import compileall
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]


def parse_commit(name: str) -> str:
    """Return the hash of a commit, for an option's ``type``."""
    words = ["git", "rev-parse", "--verify", "--short=12", "--end-of-options", f"{name}^{{commit}}"]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        raise argparse.ArgumentTypeError(f"this clone has no commit {name!r}")
    return done.stdout.strip()


def build_commit(commit: str) -> dict[str, str]:
    """Return the variables under which Python imports that commit's manyhands. It is compiled once, below build/."""
    source = ROOT / "build" / "commits" / commit
    if not source.exists():
        source.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=source.parent) as folder:
            subprocess.run(["git", "archive", "-o", f"{folder}/src.zip", commit, "src"], cwd=ROOT, check=True)
            shutil.unpack_archive(f"{folder}/src.zip", folder)
            subprocess.run([sys.executable, next(Path(folder).rglob("native/build.py"))], check=True)
            Path(folder, "src").rename(source)
    compileall.compile_dir(source, quiet=2)
    return {"PYTHONPATH": os.pathsep.join(filter(None, [str(source), os.environ.get("PYTHONPATH")]))}

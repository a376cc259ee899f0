"""Imports without garbage collection leave no trace in what a command prints."""

import subprocess
import sys

#: Like Triton's binding, this library notices whether its objects are collected at exit.
TRITON = """
import os

class Type:
    def __del__(self, write=os.write):
        write(1, b"collected")

kept = Type()
kept.itself = kept
"""


def test_tritons_objects_are_collected_at_exit(tmp_path):
    (tmp_path / "triton.py").write_text(TRITON)
    code = "from manyhands._internal.fast_import import paused_gc\nwith paused_gc(): import triton"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("collected", "")

"""Code that tells our frames from the user's names files by their paths, which no import follows when they move."""

from pathlib import Path

import pytest

import manyhands
from manyhands._internal.torch_compat import compiler
from manyhands.errors import WorkerFailed
from manyhands.launch.supervision import failures
from manyhands.scripts.dry_run.launch import ScriptDryRun
from manyhands.scripts.user_loop import call_sites

PACKAGE = Path(manyhands.__file__).parent


def test_every_named_file_exists():
    paths = *failures._FORWARDING_FILES, *call_sites._FORWARDING_FILES, compiler._MODELS
    assert [path for path in paths if not (PACKAGE / path).exists()] == []


@pytest.mark.parametrize(("file", "is_shown"), [("user_loop/checkpoints.py", True), ("check/recorder.py", False)])
def test_a_dry_run_hides_only_its_own_frames(tmp_path, file, is_shown):
    frame = f'  File "{PACKAGE / "scripts" / file}", line 1, in save\n    write()\n'
    dry_run = ScriptDryRun(["train"], facts=None, scratch=tmp_path, folder=tmp_path, unprotected=False)
    error = dry_run.explain(WorkerFailed(0, None, "OSError", f"{frame}OSError\n"))
    assert (frame in error.traceback) == is_shown

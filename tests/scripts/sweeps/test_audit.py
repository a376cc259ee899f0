"""Which older files in an output folder a trial may replace."""

import time

import pytest

from manyhands.engine.autostart.workspace.audit import FileAudit
from manyhands.engine.autostart.workspace.paths import OUTPUT, OWN


def overwrite(folder, name, *, first_began_ns=0):
    (folder / name).write_text("last year's result")
    audit = FileAudit(
        trial="x-1",
        root="",
        project="/project",
        hidden="",
        places={"/": OWN, str(folder): OUTPUT},
        log=str(folder / "log"),
        claims=str(folder),
        began_ns=time.time_ns() + 10**9,
        first_began_ns=first_began_ns,
    )
    audit._before_overwrite(folder / name)


@pytest.mark.parametrize("name", ["x-10.pt", "x-1.5.pt", "x-1e-3.pt", "max-1.pt"])
def test_a_file_with_a_longer_name_is_protected(tmp_path, name):
    with pytest.raises(PermissionError, match="may not change your own file"):
        overwrite(tmp_path, name)


@pytest.mark.parametrize("name", ["x-1", "x-1.pt", "model_x-1_best.pt"])
def test_a_file_with_the_trials_name_is_its_own_only_since_its_first_attempt(tmp_path, name):
    with pytest.raises(PermissionError, match="may not change your own file"):
        overwrite(tmp_path, name, first_began_ns=time.time_ns() + 10**9)
    overwrite(tmp_path, name)
    assert f"claimed 0 {tmp_path / name}\0" in (tmp_path / "log").read_text()

"""Tests of row storage: round trips, locking, other versions and damaged files."""

import dataclasses
import errno
import fcntl
import json
import os
import sqlite3
import subprocess
import sys

import pytest

from manyhands.errors import BadInput, ManyhandsError
from manyhands.research.studies.store import (
    DATABASE_FILE,
    JSONL_FILE,
    STUDY_FILE,
    RowStore,
    find_finished_runs,
    read_rows,
)
from tests.research.studies.fakes import cell, measurement, noise_row, row, study

pytestmark = pytest.mark.usefixtures("undrawn")

ONE, TWO = cell(workers=1), cell(workers=2)


def test_rows_read_back_as_they_were(tmp_path):
    written = [
        row(ONE),
        row(TWO, repeat=2, measured=measurement(2, test_accuracy=None, train_loss=None)),
        row(TWO, status="refused", reason="it cannot be"),
        dataclasses.replace(row(ONE, repeat=2, status="failed", reason="it broke"), traceback="Traceback …"),
        dataclasses.replace(row(ONE, repeat=3), disturbance=1.75, noisy=True, attempts=2, history=[{"train_s": 0.5}]),
        noise_row(cell(measure="noise")),
    ]
    with RowStore(tmp_path, study()) as rows:
        for one in written:
            rows.add(one)
        assert rows.all() == written
    assert read_rows(tmp_path) == written
    lines = [json.loads(line) for line in (tmp_path / JSONL_FILE).read_text().splitlines()]
    assert lines == [json.loads(json.dumps(one.as_dict())) for one in written]


def test_every_field_has_a_column(tmp_path):
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(TWO))
    with sqlite3.connect(tmp_path / DATABASE_FILE) as db:
        query = "SELECT workers, measured_step_s_p90, measured_step_parts_s_compute, measured_test_accuracy FROM rows"
        record = db.execute(query).fetchone()
    db.close()
    assert record == (2, 0.012, 0.009, 0.95)


def test_row_replaces_an_earlier_row_of_the_same_run(tmp_path):
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(ONE, status="failed"))
        assert rows.done() == set()
        rows.add(row(ONE))
        assert rows.done() == {(ONE.id, 1)}
        assert [r.status for r in rows.all()] == ["done"]


def test_truncated_jsonl_is_rebuilt_from_the_database(tmp_path):
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(ONE))
    with open(tmp_path / JSONL_FILE, "a") as file:
        file.write('{"study": "te')
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(TWO))
    assert [json.loads(line)["cell"] for line in (tmp_path / JSONL_FILE).read_text().splitlines()] == [ONE.id, TWO.id]


def test_second_writer_is_rejected_and_the_owner_is_named(tmp_path):
    with RowStore(tmp_path, study()), pytest.raises(BadInput, match=f"in use by process {os.getpid()}"):
        RowStore(tmp_path, study())
    RowStore(tmp_path, study()).close()


@pytest.mark.parametrize("content", [b"not a database at all" * 100, None])
def test_unrelated_file_is_rejected(tmp_path, content):
    if content is None:
        with sqlite3.connect(tmp_path / DATABASE_FILE) as db:
            db.execute("CREATE TABLE rows (cell TEXT)")
        db.close()
    else:
        (tmp_path / DATABASE_FILE).write_bytes(content)
    with pytest.raises(BadInput, match="Choose another folder"):
        RowStore(tmp_path, study())
    with pytest.raises(BadInput):
        read_rows(tmp_path)
    (tmp_path / DATABASE_FILE).unlink()
    RowStore(tmp_path, study()).close()  # the refusal let go of the folder


def test_rows_of_another_version_can_be_read_and_resumed(tmp_path):
    """One that lacks columns, of which the default is taken, and has one that is not known here."""
    with RowStore(tmp_path, study()) as rows:
        rows.add(dataclasses.replace(row(ONE), attempts=2, engine="eager"))
    with sqlite3.connect(tmp_path / DATABASE_FILE) as db:
        db.execute("PRAGMA user_version = 9")
        for lacking in ("engine", "attempts", "history", "measured_wait_s_by_worker", "measured_staleness_mean"):
            db.execute(f"ALTER TABLE rows DROP COLUMN {lacking}")
        db.execute("ALTER TABLE rows ADD COLUMN humidity REAL DEFAULT 0.5")
    db.close()
    measured = measurement(1, wait_s_by_worker=[], staleness_mean=None)
    then = dataclasses.replace(row(ONE, measured=measured), history=[])
    assert read_rows(tmp_path) == [then]
    with RowStore(tmp_path, study()) as rows:
        newer = dataclasses.replace(row(TWO, measured=measurement(2, metrics={"f1": 0.5})), engine="native", attempts=2)
        rows.add(newer)
        assert rows.all() == [then, newer]
    assert read_rows(tmp_path) == [then, newer]


def test_on_a_full_disk_the_rows_so_far_are_kept(tmp_path):
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(ONE))
        # sqlite's own limit answers as a full disk does
        rows._db.execute(f"PRAGMA max_page_count = {rows._db.execute('PRAGMA page_count').fetchone()[0]}")
        with pytest.raises(ManyhandsError, match=r"full.*rows so far are kept: free some space and continue with out="):
            rows.add(dataclasses.replace(row(TWO), traceback="x" * 100_000))
    assert read_rows(tmp_path) == [row(ONE)]
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(TWO))
    assert read_rows(tmp_path) == [row(ONE), row(TWO)]


def test_a_disk_that_fills_up_before_the_line_keeps_the_row(tmp_path, monkeypatch):
    with RowStore(tmp_path, study()) as rows:

        def full(*_, **__):
            raise OSError(28, "No space left on device")

        monkeypatch.setattr("builtins.open", full)
        with pytest.raises(ManyhandsError, match="No space left"):
            rows.add(row(ONE))
        monkeypatch.undo()
    assert read_rows(tmp_path) == [row(ONE)]
    RowStore(tmp_path, study()).close()
    assert len((tmp_path / JSONL_FILE).read_text().splitlines()) == 1


def test_unwritable_folder_is_rejected(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(BadInput, match="cannot be written"):
        RowStore(tmp_path / "file", study())


def test_a_folder_without_rows_is_not_read(tmp_path):
    with pytest.raises(BadInput, match="holds no rows"):
        read_rows(tmp_path)


def test_study_file_is_stored_with_the_rows(tmp_path):
    from manyhands.research.studies.grid import parse_study

    one = study({"plan.workers": [1, 2]})
    RowStore(tmp_path, one).close()
    assert parse_study((tmp_path / STUDY_FILE).read_text()) == one


def test_folder_of_another_study_is_rejected(tmp_path):
    one = study()
    with RowStore(tmp_path, one) as rows:
        rows.add(row(cell()))
    with RowStore(tmp_path, dataclasses.replace(one, repeats=5)):  # an edited one goes on
        pass
    with pytest.raises(BadInput, match="holds the study test, and this is other"):
        RowStore(tmp_path, dataclasses.replace(one, name="other"))


@pytest.mark.parametrize("status", ["failed", "refused"])
def test_failure_does_not_replace_a_measurement(tmp_path, status):
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(ONE))
        rows.add(row(ONE, status=status))
        assert rows.all() == [row(ONE)]
    assert len((tmp_path / JSONL_FILE).read_text().splitlines()) == 1


@pytest.mark.parametrize("version", [None, 0, 2])
def test_database_left_empty_by_a_kill_is_recreated(tmp_path, version):
    if version is None:
        (tmp_path / DATABASE_FILE).touch()
    else:
        with sqlite3.connect(tmp_path / DATABASE_FILE) as db:
            db.execute(f"PRAGMA user_version = {version}")
        db.close()
    assert read_rows(tmp_path) == []
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(ONE))
    assert read_rows(tmp_path) == [row(ONE)]


def test_full_disk_at_the_start_gives_a_clear_error(tmp_path, monkeypatch):
    connect = sqlite3.connect

    def full(*where, **how):
        db = connect(*where, **how)
        db.execute("PRAGMA max_page_count = 1")
        return db

    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", full)
        with pytest.raises(
            BadInput, match=r"cannot be written \(database or disk is full\). Choose another folder with out="
        ):
            RowStore(tmp_path, study())
    RowStore(tmp_path, study()).close()  # nothing half made is left


KILLED = """
import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.execute("PRAGMA cache_size = 1")  # so that pages go to the file before the commit
db.execute("BEGIN")
db.execute("UPDATE rows SET traceback = hex(randomblob(200000))")
db.execute("CREATE TABLE more AS SELECT hex(randomblob(500000))")
os._exit(9)
"""


def test_rows_whose_writer_was_killed_are_read(tmp_path):
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(ONE))
    subprocess.run([sys.executable, "-c", KILLED, tmp_path / DATABASE_FILE], check=False)
    assert (tmp_path / f"{DATABASE_FILE}-journal").stat().st_size > 0
    assert read_rows(tmp_path) == [row(ONE)]


def test_locked_database_is_reported_as_busy(tmp_path, monkeypatch):
    connect = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda *where, **how: connect(*where, timeout=0.01, **how))
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(ONE))
    holder = connect(tmp_path / DATABASE_FILE, isolation_level=None)
    holder.execute("BEGIN EXCLUSIVE")
    try:
        for opening in (lambda: read_rows(tmp_path), lambda: RowStore(tmp_path, study())):
            with pytest.raises(BadInput, match=r"cannot be read now \(database is locked\)"):
                opening()
    finally:
        holder.close()
    assert read_rows(tmp_path) == [row(ONE)]


def test_damaged_database_gives_a_clear_error(tmp_path):
    with RowStore(tmp_path, study()) as rows:
        for repeat in range(1, 40):
            rows.add(row(ONE, repeat=repeat))
    whole = (tmp_path / DATABASE_FILE).read_bytes()
    (tmp_path / DATABASE_FILE).write_bytes(whole[: len(whole) // 2] + b"\xff" * (len(whole) - len(whole) // 2))
    for opening in (lambda: read_rows(tmp_path), lambda: RowStore(tmp_path, study())):
        with pytest.raises(BadInput, match=r"is damaged .*rows.jsonl beside it holds the same rows"):
            opening()
    assert len((tmp_path / JSONL_FILE).read_text().splitlines()) == 39


def test_file_system_without_locks_only_warns(tmp_path, monkeypatch, caplog):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(ONE))
    assert "cannot be locked (No locks available)" in caplog.text
    assert read_rows(tmp_path) == [row(ONE)]


def test_named_values_are_stored_with_the_rows(tmp_path):
    with RowStore(tmp_path, study()) as rows:
        assert rows.load_value("quickest") is None
        rows.store_value("quickest", 2.5)
        rows.store_value("quickest", 1.5)
    with RowStore(tmp_path, study()) as rows:
        assert rows.load_value("quickest") == 1.5


def test_older_folder_without_named_values_can_be_resumed(tmp_path):
    with RowStore(tmp_path, study()) as rows:
        rows.add(row(ONE))
        rows._db.execute("DROP TABLE known")
    with RowStore(tmp_path, study()) as rows:
        rows.store_value("quickest", 1.5)
        assert rows.load_value("quickest") == 1.5
        assert rows.all() == [row(ONE)]


def records(*steps, seen=True):
    return [{"step": step, "test_accuracy": 0.9 if seen else None, "test_loss": None} for step in steps]


@pytest.mark.parametrize(
    ("history", "evaluate", "counts"),
    [
        ([], "end", True),
        ([], "never", True),
        ([], "epoch", False),
        (records(4, 8, seen=False), "epoch", False),
        (records(4, 8, seen=False), 2, False),
        (records(4, 8), "epoch", True),
        (records(4, 8), 4, True),
        (records(4, 8), 2, False),
        (records(3, 6, 8), 3, True),
        (records(8), 10, True),
    ],
)
def test_row_is_finished_if_evaluated_often_enough(history, evaluate, counts):
    query = dataclasses.replace(ONE, evaluate=evaluate)
    held = dataclasses.replace(row(ONE), history=history)
    assert find_finished_runs([held], [query]) == ({(ONE.id, 1)} if counts else set())


def test_row_without_a_test_set_is_not_rerun():
    held = row(ONE, measured=measurement(1, test_accuracy=None))
    assert find_finished_runs([held], [dataclasses.replace(ONE, evaluate="epoch")]) == {(ONE.id, 1)}
    assert find_finished_runs([row(ONE, status="failed")], [ONE]) == set()


def test_a_regression_runs_again_if_it_is_to_be_evaluated_more_often():
    held = row(ONE, measured=measurement(1, test_accuracy=None))
    held = dataclasses.replace(held, history=[{"step": 8, "test_accuracy": None, "test_loss": 0.5}])
    assert find_finished_runs([held], [dataclasses.replace(ONE, evaluate=2)]) == set()

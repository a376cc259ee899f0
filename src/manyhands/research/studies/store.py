"""The results of a study's runs, one `Row` per cell and repeat, and their storage in the study's folder.

    study.toml     the description
    rows.sqlite    the rows, a column for each field; the authoritative copy
    rows.jsonl     the same rows, one per line, for tools that read text; rewritten when the folder is opened
    runs/          the folders of the runs, see `single_run.RunFolder`

A row is stored as soon as its run ends, so that an interrupted study loses only the run in progress. One process at a
time writes to a folder.
"""

import contextlib
import dataclasses
import functools
import json
import os
import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, get_type_hints

from manyhands._internal.files import atomic_path, open_atomic, parse_json
from manyhands._internal.host.folder_lock import FolderLock
from manyhands._internal.own_files import check_replaceable, find_files, reject_foreign
from manyhands._internal.records import JsonRecord, format_json
from manyhands._internal.reports.csv import CellValue, format_csv
from manyhands.errors import BadInput, ManyhandsError
from manyhands.parallel.interfaces import Measurement, Spread, StepParts
from manyhands.research.studies.grid import Cell, Measure, Study

STUDY_FILE, DATABASE_FILE, JSONL_FILE = "study.toml", "rows.sqlite", "rows.jsonl"
REPORT_FILE, FIGURES_DIR = "report.html", "figures"

#: The version of the table's format, for information only: rows are read by the columns that exist.
SCHEMA_VERSION = 4


Status = Literal["done", "refused", "failed"]
SUFFIXES = (".csv", ".parquet")


@dataclass(frozen=True)
class Row(JsonRecord):
    """The result of one run: its measurement, or the reason why there is none."""

    study: str
    cell: str
    repeat: int
    status: Status
    task: dict[str, Any]
    plan: dict[str, Any]  # as the study asks
    workers: int | None  # as decided; None if the run did not get that far
    threads: int | None
    transport: str | None
    cores: int
    host: str
    processor: str
    started_at: str
    seconds: float  # the whole run, including starting workers, loading data and evaluating
    load_average: float  # in the minute before the start
    measure: Measure = "train"
    reason: str = ""
    traceback: str = ""
    disturbance: float | None = None  # calibration loop around this run / the study's quickest, see machine_noise
    noisy: bool = False  # whether other work disturbed it, even after a second attempt
    attempts: int = 1
    history: list[dict[str, Any]] = field(default_factory=list)  # see training.summary.record
    noise: dict[str, float] | None = None  # of a noise cell, see gradient_noise.Noise
    predicted_step_s: float | None = None  # the median step, predicted before the run
    prediction_error: float | None = None  # its relative error bar
    unpredicted: str = ""  # why there is no prediction
    simulated_on: str = ""  # the cluster of a simulated run, and the source of its costs
    engine: str | None = None  # as decided; None in rows older than engines
    measurement: Measurement | None = field(default=None)
    contention: float | None = None  # 1 on free cores, 2 on shared ones, see machine_noise; None in older rows
    higher_is_better: dict[str, bool] = field(default_factory=dict)  # for each of the task's metrics, in its order


def _measurement_columns() -> dict[str, tuple[tuple[str, ...], Any]]:
    """Map each column, such as ``measured_step_s_median``, to its path in a `Measurement` and its type."""
    columns: dict[str, tuple[tuple[str, ...], Any]] = {}
    for name, hint in get_type_hints(Measurement).items():
        inner = get_type_hints(hint) if hint in (Spread, StepParts) else {}
        for key, kind in inner.items():
            columns[f"measured_{name}_{key}"] = (name, key), kind
        if not inner:
            columns[f"measured_{name}"] = (name,), hint
    return columns


def _sql_type(hint: Any) -> str:
    """Return the SQL type of a column for values of type ``hint``."""
    text = str(hint)
    if _is_json(hint):
        return "TEXT"
    return "REAL" if "float" in text else "INTEGER" if "int" in text or "bool" in text else "TEXT"


def _is_json(hint: Any) -> bool:
    """Return whether values of type ``hint`` (dicts and lists) are stored as JSON."""
    return "dict" in str(hint) or "list" in str(hint)


def _has_default(field: dataclasses.Field[Any]) -> bool:
    return field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING


def _build[T](kind: type[T], values: Mapping[str, Any]) -> T:
    """Construct a dataclass from field values; None is replaced by the field's default, if it has one."""
    defaults = {f.name for f in dataclasses.fields(kind) if _has_default(f)}  # type: ignore[arg-type]
    return kind(**{name: value for name, value in values.items() if value is not None or name not in defaults})


# Column names come from our own classes; values are passed only as SQL parameters.
_ROW_COLUMNS = {name: hint for name, hint in get_type_hints(Row).items() if name != "measurement"}
_MEASUREMENT_COLUMNS = _measurement_columns()
COLUMNS = {**_ROW_COLUMNS, **{name: hint for name, (_, hint) in _MEASUREMENT_COLUMNS.items()}}
#: The columns as SQL declares them.
COLUMN_DECLARATIONS = {name: f"{name} {_sql_type(hint)}" for name, hint in COLUMNS.items()}
#: Columns that every table of rows has; a table of another version may lack others, or have more.
REQUIRED_COLUMNS = frozenset(f.name for f in dataclasses.fields(Row) if not _has_default(f))
CREATE_ROWS_SQL = f"CREATE TABLE rows ({', '.join(COLUMN_DECLARATIONS.values())}, PRIMARY KEY (cell, repeat))"
INSERT_ROW_SQL = f"INSERT OR REPLACE INTO rows ({', '.join(COLUMNS)}) VALUES ({', '.join('?' * len(COLUMNS))})"


def _encode_row(row: Row) -> dict[str, Any]:
    """Convert a row to a dict of column values, with dicts and lists encoded as JSON."""
    table = row.as_dict()
    measured = table.pop("measurement")
    for column, (path, _) in _MEASUREMENT_COLUMNS.items():
        table[column] = None if measured is None else functools.reduce(dict.get, path, measured)
    return {k: json.dumps(v) if isinstance(v, Mapping | list) else v for k, v in table.items()}


def _decode_value(value: Any, hint: Any) -> Any:
    if value is None:
        return None
    return parse_json(value) if _is_json(hint) else bool(value) if hint is bool else value


def _decode_row(values: tuple[Any, ...]) -> Row:
    """Rebuild a row from the column values that `_encode_row` produced."""
    table = {name: _decode_value(value, hint) for (name, hint), value in zip(COLUMNS.items(), values, strict=True)}
    measured: dict[str, Any] = {}
    for column, (path, _) in _MEASUREMENT_COLUMNS.items():
        value = table.pop(column)
        if len(path) == 1:
            measured[path[0]] = value
        else:
            measured.setdefault(path[0], {})[path[1]] = value
    if measured["steps"] is None:
        return _build(Row, table)
    measured["step_s"] = _build(Spread, measured["step_s"])
    measured["step_parts_s"] = _build(StepParts, measured["step_parts_s"])
    return _build(Row, {**table, "measurement": _build(Measurement, measured)})


#: A table of other values, see `RowStore.store_value`; older folders get it when they are opened.
_CREATE_VALUES_SQL = "CREATE TABLE IF NOT EXISTS known (name TEXT PRIMARY KEY, value REAL)"


class RowStore:
    """The SQLite database of a study's run results, locked and open for writing; a context manager."""

    def __init__(self, folder: Path, study: Study) -> None:
        self.folder = folder
        try:
            folder.mkdir(parents=True, exist_ok=True)
            if not (folder / DATABASE_FILE).exists():  # which a study writes first
                charts = f"{FIGURES_DIR}/*.svg", f"{FIGURES_DIR}/*.csv"
                reject_foreign(find_files(folder, STUDY_FILE, JSONL_FILE, REPORT_FILE, *charts), "study")
            self._lock = FolderLock(folder, "the study's")
        except OSError as e:
            raise _make_open_error(folder, e.strerror or e) from e
        with contextlib.ExitStack() as opened:
            opened.callback(self._lock.release)
            try:
                self._db = opened.enter_context(contextlib.closing(sqlite3.connect(folder / DATABASE_FILE)))
                self._prepare_tables()
            except sqlite3.Error as e:
                raise _make_open_error(folder, e) from e
            self._check_study(study)
            write_file(folder, STUDY_FILE, study.to_toml())
            write_file(folder, JSONL_FILE, "".join(_format_json_line(row) for row in self.all()))
            opened.pop_all()

    def _check_study(self, study: Study) -> None:
        """Raise if the folder holds results of a study with another name; edits under the same name are accepted."""
        others = {row.study for row in self.all()} - {study.name}
        if others:
            raise BadInput(
                f"{self.folder} holds the study {' and '.join(sorted(others))}, and this is {study.name}: a folder has "
                "one study. Choose another folder with out= (--out)."
            )

    def _prepare_tables(self) -> None:
        """Create the database's tables atomically, or add what a database of another version lacks."""
        existing = _read_columns(self._db, self.folder / DATABASE_FILE)
        with self._db:
            if existing:
                for name in COLUMN_DECLARATIONS.keys() - existing:
                    self._db.execute(f"ALTER TABLE rows ADD COLUMN {COLUMN_DECLARATIONS[name]}")
            else:  # a new file, or one whose writer was killed at once
                for statement in (
                    "BEGIN IMMEDIATE",
                    f"PRAGMA user_version = {SCHEMA_VERSION}",
                    CREATE_ROWS_SQL,
                    _CREATE_VALUES_SQL,
                ):
                    self._db.execute(statement)
        with contextlib.suppress(sqlite3.OperationalError):  # see `store_value`
            self._db.execute(_CREATE_VALUES_SQL)

    def all(self) -> list[Row]:
        """Return the results of all stored runs, in the order in which they were written."""
        return _select_rows(self._db, self.folder / DATABASE_FILE)

    def add(self, *rows: Row) -> None:
        """Store ``rows``, all or none; each replaces an earlier one of the same cell and repeat.

        A failed or refused run never replaces a finished one.
        """
        try:
            with self._db:
                accepted = [row for row in rows if row.status == "done" or not self._is_done(row)]
                self._db.executemany(
                    INSERT_ROW_SQL, ([values[name] for name in COLUMNS] for values in map(_encode_row, accepted))
                )
            with open(self.folder / JSONL_FILE, "a", encoding="utf-8") as file:
                file.writelines(map(_format_json_line, accepted))
        except (sqlite3.Error, OSError) as e:
            raise make_write_error(self.folder, e) from e

    def _is_done(self, row: Row) -> bool:
        statuses = self._db.execute("SELECT status FROM rows WHERE cell = ? AND repeat = ?", (row.cell, row.repeat))
        return bool(statuses.fetchone() == ("done",))

    def done(self) -> set[tuple[str, int]]:
        """Return the (cell, repeat) pairs of successful runs; see `find_finished_runs` for those needing no rerun."""
        return set(self._db.execute("SELECT cell, repeat FROM rows WHERE status = ?", ("done",)))

    def load_value(self, name: str) -> float | None:
        """Return the value that `store_value` stored under ``name``, or None."""
        try:
            stored = self._db.execute("SELECT value FROM known WHERE name = ?", (name,)).fetchone()
        except sqlite3.Error:
            return None
        return None if stored is None else float(stored[0])

    def store_value(self, name: str, value: float) -> None:
        """Store a study-wide value for use when the study is resumed.

        A full disk is ignored here; it ends the study at its next row.
        """
        with contextlib.suppress(sqlite3.OperationalError), self._db:
            self._db.execute("INSERT OR REPLACE INTO known VALUES (?, ?)", (name, value))

    def close(self) -> None:
        """Close the file and let other processes write to the folder."""
        self._db.close()
        self._lock.release()

    def __enter__(self) -> RowStore:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def has_rows(folder: Path) -> bool:
    """Return whether ``folder`` contains a study's rows; raise `BadInput` if it cannot be accessed."""
    try:
        return (folder / DATABASE_FILE).is_file()
    except OSError as e:
        raise BadInput(f"the study's folder {folder} cannot be opened ({e.strerror or e}). Name another folder.") from e


def read_rows(folder: Path) -> list[Row]:
    """Read the rows in a study's folder; this is safe while the study runs."""
    path = folder / DATABASE_FILE
    if not has_rows(folder):
        raise BadInput(
            f"{folder} holds no {DATABASE_FILE}. Name the folder of a study, e.g. one that `manyhands study` printed."
        )
    try:
        return _read_with_mode(path, "ro")
    except _DatabaseBusy:  # a writer was killed within a row; undoing that needs write access
        return _read_with_mode(path, "rw")


def _read_with_mode(path: Path, mode: str) -> list[Row]:
    try:
        db = sqlite3.connect(f"{path.absolute().as_uri()}?mode={mode}", uri=True)
    except sqlite3.Error as e:
        raise _make_read_error(path, e) from None
    with contextlib.closing(db):
        return _select_rows(db, path)


def find_finished_runs(rows: Iterable[Row], cells: Iterable[Cell]) -> set[tuple[str, int]]:
    """Return the (cell, repeat) pairs that need not run again: successful, and evaluated as often as ``cells`` require.

    Rejected and failed runs are tried again, as the cause may be fixed.
    """
    evaluations = {cell.id: cell.evaluate for cell in cells}
    return {
        (row.cell, row.repeat)
        for row in rows
        if row.status == "done" and (row.cell not in evaluations or _has_enough_evaluations(row, evaluations[row.cell]))
    }


def _has_enough_evaluations(row: Row, evaluate: str | int) -> bool:
    """Return whether a stored run was evaluated as often as the study's ``evaluate`` setting requires.

    Always true without any accuracy or test loss: there may be no test set, and another run would not change that.
    """
    evaluated = [record for record in row.history if {record.get("test_accuracy"), record.get("test_loss")} - {None}]
    if evaluate in ("end", "never") or row.measurement is None:
        return True
    if row.measurement.test_accuracy is None and not evaluated:
        return True
    if isinstance(evaluate, str):
        return bool(evaluated)
    return bool(evaluated) and len(evaluated) >= evaluated[-1]["step"] // evaluate


class _DatabaseBusy(BadInput):
    """The study's database cannot be read now, but may be after its writer finishes or is rolled back."""


def _make_read_error(path: Path, e: Exception) -> BadInput:
    """Build the error for a database that SQLite cannot read."""
    damaged = not isinstance(e, sqlite3.Error) or any(word in str(e) for word in ("malformed", "decode"))
    if isinstance(e, sqlite3.OperationalError) and not damaged:
        return _DatabaseBusy(
            f"{path} cannot be read now ({e}): another process may be writing it, or was killed while it did. Try "
            "again as a user who may write in its folder."
        )
    if damaged:
        return BadInput(
            f"{path} is damaged ({e}). {JSONL_FILE} beside it holds the same rows as text. Choose another folder with "
            "out= (--out)."
        )
    return BadInput(f"{path} is not a file of rows ({e}). Choose another folder with out= (--out).")


def _select_rows(db: sqlite3.Connection, path: Path) -> list[Row]:
    existing = _read_columns(db, path)
    if not existing:
        return []
    names = ", ".join(name if name in existing else f"NULL AS {name}" for name in COLUMNS)
    try:
        return [_decode_row(values) for values in db.execute(f"SELECT {names} FROM rows ORDER BY rowid")]
    except (sqlite3.Error, ValueError, TypeError) as e:
        raise _make_read_error(path, e) from None


def _read_columns(db: sqlite3.Connection, path: Path) -> set[str]:
    """Return the column names of the rows table (empty for a new file); raise `BadInput` for an unrelated database."""
    try:
        if not db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
            return set()
        columns = {column[1] for column in db.execute("PRAGMA table_info(rows)")}
    except sqlite3.Error as e:
        raise _make_read_error(path, e) from None
    if missing := REQUIRED_COLUMNS - columns:
        raise BadInput(
            f"{path} is no table of a study's rows: it has no column {', '.join(sorted(missing))}. Choose another "
            "folder with out= (--out)."
        )
    return columns


def write_file(folder: Path, name: str, text: str) -> None:
    """Write a file of the study's folder atomically."""
    try:
        with open_atomic(folder / name) as file:
            file.write(text)
    except OSError as e:
        raise make_write_error(folder, e) from e


def _make_open_error(folder: Path, reason: object) -> BadInput:
    return BadInput(
        f"the study's folder {folder} cannot be written ({reason}). Choose another folder with out= (--out)."
    )


def make_write_error(folder: Path, e: Exception) -> ManyhandsError:
    """Build the error that ends a study whose folder can no longer be written."""
    return ManyhandsError(
        f"the study's folder {folder} cannot be written ({e}). The rows so far are kept: free some space and "
        f"continue with out={str(folder)!r} (--out {folder})."
    )


def _format_json_line(row: Row) -> str:
    return format_json(row.as_dict()) + "\n"


# -- export ------------------------------------------------------------------------------------------------------------
# Export of a study's run results as CSV or Parquet, with one column per nested field.
#
#     plan.strategy, task.model, measured.step_s.median, measured.versions.torch …
#
# A list stays in one column, as JSON.


def check_export_file(path: Path) -> None:
    """Raise `BadInput` if the file's name has no known format, or if it holds anything but an earlier export."""
    if path.suffix not in SUFFIXES:
        raise BadInput(
            f"{path}: rows are exported as CSV or Parquet. Give a file name that ends in {' or '.join(SUFFIXES)}."
        )
    # Parquet lists its columns at the end. An export without rows has none.
    check_replaceable(
        path, "export", rb"study,cell,repeat,status,|\s*\Z|PAR1(.*manyhands_rows|(?=.*load_average).*started_at)"
    )


def export(rows: Sequence[Row], file: str | os.PathLike[str]) -> Path:
    """Write the rows to ``file``, which ends in .csv or .parquet; an earlier export is replaced atomically."""
    check_export_file(path := Path(file))
    head, body = flatten_rows(rows)
    try:
        with atomic_path(path) as new_path:
            if path.suffix == ".csv":
                new_path.write_text(format_csv(head, body), encoding="utf-8", newline="")
            else:
                _write_parquet(head, body, new_path)
    except OSError as e:
        raise ManyhandsError(f"{path} cannot be written ({e.strerror or e}). Name another file.") from e
    return path


def flatten_rows(rows: Iterable[Row]) -> tuple[list[str], list[list[CellValue]]]:
    """Flatten rows into column names, in order of appearance, and one list of values per row."""
    tables = [dict(_flatten_table(row.as_dict())) for row in rows]
    head = list(dict.fromkeys(name for table in tables for name in table))
    return head, [[table.get(name) for name in head] for table in tables]


def _flatten_table(table: Mapping[str, Any], prefix: str = "") -> Iterable[tuple[str, CellValue]]:
    for name, value in table.items():
        key = "measured" if name == "measurement" and not prefix else name
        if isinstance(value, Mapping):
            yield from _flatten_table(value, f"{prefix}{key}.")
        elif isinstance(value, list | tuple):
            yield f"{prefix}{key}", json.dumps(value)
        elif value is not None or not prefix:
            yield f"{prefix}{key}", value


def _write_parquet(head: Sequence[str], body: Sequence[Sequence[CellValue]], path: Path) -> None:
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError:
        raise BadInput("Parquet needs pyarrow: pip install pyarrow. CSV needs nothing more.") from None
    columns = {name: _unify_types([row[i] for row in body]) for i, name in enumerate(head)}
    pyarrow.parquet.write_table(pyarrow.table(columns, metadata={"content": "manyhands_rows"}), path)


def _unify_types(values: Sequence[CellValue]) -> list[CellValue]:
    """Convert a column to one type: mixed numbers become floats, and other mixtures (4 and "auto") strings."""
    kinds = {type(v) for v in values if v is not None}
    if kinds == {int, float}:
        return [None if v is None else float(v) for v in values]
    return list(values) if len(kinds) < 2 else [None if v is None else str(v) for v in values]

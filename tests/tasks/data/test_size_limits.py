"""A file that is too large is rejected before it is read, also if it is small until it is unpacked."""

import json
import subprocess
import sys
import zipfile
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from manyhands.errors import BadInput
from manyhands.tasks.data.user_files import limits, reader, texts

#: Each file is read in a process that may take this much. Reading one in full would exceed the memory or the time.
CAP_B, CAP_S = 3 * 10**9, 120
READ_ALL = f"""
import json, resource, sys
from pathlib import Path
resource.setrlimit(resource.RLIMIT_DATA, ({CAP_B}, {CAP_B}))
resource.setrlimit(resource.RLIMIT_CPU, ({CAP_S}, {CAP_S}))
from manyhands.errors import BadInput
from manyhands.tasks.data.user_files.reader import read_file

for path in sys.argv[1:]:
    try:
        read_file(Path(path), {{"target_column": "y"}} if "table" in path else {{}})
    except BadInput as error:
        print(json.dumps([path, str(error)]))
"""


def write_hole(path):
    with open(path, "wb") as file:
        file.truncate(10**12)


def write_repeated_rows(path):
    rows = pa.table({f"x{n}": pa.nulls(10**6, pa.int8()) for n in range(9)} | {"y": pa.nulls(10**6, pa.int8())})
    with parquet.ParquetWriter(path, rows.schema) as writer:
        for _ in range(12):
            writer.write_table(rows)


def write_false_shape(path):
    with zipfile.ZipFile(path, "w") as archive:
        for name in "xy":
            with archive.open(f"{name}.npy", "w") as file:
                np.lib.format.write_array_header_1_0(file, {"descr": "<f4", "fortran_order": False, "shape": (10**11,)})


def write_far_cell(path):
    book = pytest.importorskip("openpyxl").Workbook()
    book.active["A1"], book.active["XFD1000000"] = "y", 1
    book.save(path)


FILES = {
    "huge.csv": (write_hole, "do not fit into memory"),
    "huge.txt": (write_hole, "do not fit into memory"),
    "huge.jsonl": (write_hole, "do not fit into memory"),
    "huge.npz": (write_hole, "do not fit into memory"),
    "huge.parquet": (write_hole, "do not fit into memory"),
    "packed.parquet": (write_repeated_rows, "its cells do not fit into memory"),
    "false.npz": (write_false_shape, "do not fit into memory"),
    "bits.npz": (
        lambda path: np.savez_compressed(path, x=np.zeros((1000, 200_000), bool), y=np.arange(1000) % 2),
        "its numbers do not fit into memory",
    ),
    "wide.csv": (lambda path: path.write_text(("1," * 10**6 + "1\n") * 3), "the limit is 100,000"),
    "one wide row.csv": (lambda path: path.write_text("a,y\n" + "1,2\n" * 99 + "," * 10**7), "the limit is 100,000"),
    "ragged.csv": (lambda path: path.write_text("".join("1," * n + "1\n" for n in range(3000))), "it is no table"),
    "table of many keys.jsonl": (
        lambda path: path.write_text("".join(f'{{"y": 1, "x{n}": 1}}\n' for n in range(50_000))),
        "the limit is 200,000,000 cells",
    ),
}


def read_capped(files):
    for name, (write, _) in files.items():
        write(Path(name))
    try:
        done = subprocess.run([sys.executable, "-c", READ_ALL, *files], capture_output=True, text=True, timeout=240)
    finally:
        for name in files:
            Path(name).unlink()
    assert done.returncode == 0, done.stderr
    messages = dict(map(json.loads, done.stdout.splitlines()))
    return {name: messages.get(name) for name, (_, expected) in files.items() if expected not in messages.get(name, "")}


@pytest.mark.wide
@pytest.mark.skipif(sys.platform != "linux", reason="needs files with holes, and a limit of memory that holds")
@pytest.mark.parametrize("files", [FILES, {"far.xlsx": (write_far_cell, "200,000,000 cells")}], ids=["all", "workbook"])
def test_files_past_a_limit_are_rejected_under_a_cap(tmp_path, monkeypatch, files):
    monkeypatch.chdir(tmp_path)
    assert read_capped(files) == {}


def test_the_memory_of_a_container_counts(tmp_path, monkeypatch):
    (path := tmp_path / "a.txt").write_text("To be or not to be. " * 5000)
    monkeypatch.setattr(limits, "read_memory_limit_B", lambda: 2 * 10**6)
    assert len(reader.read_file(path, {}).train) == 1406
    monkeypatch.setattr(limits, "read_memory_limit_B", lambda: 2 * 10**6 - 1)
    with pytest.raises(BadInput, match="do not fit into memory"):
        reader.read_file(path, {})


@pytest.mark.parametrize("word", ["word ", "字"])
def test_a_text_of_one_line_reaches_the_tokenizer_in_parts(monkeypatch, word):
    parts = []
    monkeypatch.setattr(texts, "_PART_CHARACTERS", 64)
    texts._tokenize(word * 1000, lambda part, **_: (parts.append(part), {"input_ids": [0]})[1], version=5)
    assert "".join(parts) == word * 1000
    assert max(map(len, parts)) <= 128
    assert all(part.startswith(" ") for part in parts[1:]) == (" " in word)


def test_the_manual_states_the_limits():
    page = (Path(__file__).parents[3] / "docs/files.md").read_text(encoding="utf-8")
    assert all(f"{limit:,}" in page for limit in (limits.MAX_COLUMNS, limits.MAX_CELLS))

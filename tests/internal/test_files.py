"""Text files read the same in every supported encoding and line ending, and are written atomically."""

import codecs
import os
from pathlib import Path

import pytest

from manyhands._internal import files
from manyhands.errors import BadInput
from manyhands.planning import cluster
from manyhands.research.studies.lookup import find_study

TEXT = 'name = "Grüße"\n[task]\nseed = 1\n'


@pytest.mark.parametrize(
    "raw",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-16-le"),
        TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
        TEXT.replace("\n", "\r\n").encode("utf-16"),
    ],
    ids=["plain", "mark", "utf-16", "big", "no mark", "big, no mark", "utf-32", "CRLF", "CR", "utf-16 CRLF"],
)
def test_all_encodings_give_the_same_text(raw: bytes, tmp_path: Path):
    (tmp_path / "x.toml").write_bytes(raw)
    assert files.read(tmp_path / "x.toml") == TEXT


def test_an_empty_file_is_an_empty_text(tmp_path: Path):
    (tmp_path / "x").write_bytes(b"")
    assert files.read(tmp_path / "x") == ""


def test_unsupported_encoding_error_has_line_and_fix(tmp_path: Path):
    (tmp_path / "x.toml").write_bytes(b"\n" + TEXT.encode("latin-1"))
    with pytest.raises(ValueError, match=r"line 2 has the byte 0xfc\. Save it as UTF-8"):
        files.read(tmp_path / "x.toml")


def test_binary_study_file_is_rejected_with_the_cause(tmp_path: Path):
    (tmp_path / "x.toml").write_bytes(b'[study]\nname = "\xe4"\n')
    with pytest.raises(BadInput, match="line 2 has the byte 0xe4"):
        find_study(tmp_path / "x.toml")


def test_a_pipe_is_never_replaced(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    with pytest.raises(OSError, match="not a regular file"), files.open_atomic(pipe):
        pass
    assert pipe.is_fifo()


def test_a_cluster_is_written_to_the_file_behind_a_link(tmp_path):
    (link := tmp_path / "link.toml").symlink_to("office.toml")
    cluster.write(laptop := cluster.load("laptop"), link)
    assert link.is_symlink()
    assert cluster.read(tmp_path / "office.toml") == laptop


def test_a_new_file_is_synced_before_it_replaces_the_old_one(tmp_path, monkeypatch):
    path = tmp_path / "file"
    path.write_text("old")
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append((os.fstat(descriptor).st_size, path.read_text())))
    with files.open_atomic(path) as file:
        file.write("newer")
    assert synced == [(5, "old")]
    assert path.read_text() == "newer"
    assert list(tmp_path.iterdir()) == [path]


def test_an_interrupted_write_leaves_only_the_old_file(tmp_path):
    path = tmp_path / "file"
    path.write_text("old")

    def write_half(new_path):
        new_path.write_text("ne")
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), files.atomic_path(path) as new_path:
        write_half(new_path)
    assert path.read_text() == "old"
    assert list(tmp_path.iterdir()) == [path]

"""Workers hash strings alike, in every run."""

import os
import subprocess
import sys
import threading

import pytest

from manyhands.launch.hash_seed import add_hash_seed
from manyhands.testing import run_ranks, start_worker_group
from manyhands.training.rank_checks import settings
from tests.launch.hashes import PRINT_HASH, compute_hash


@pytest.mark.parametrize(("given", "used"), [("", "0"), ("random", "0"), ("7", "7")])
def test_only_a_numeric_seed_replaces_the_default(monkeypatch, given, used):
    monkeypatch.setenv("PYTHONHASHSEED", given)
    assert add_hash_seed({"A": "b"}) == {"A": "b", "PYTHONHASHSEED": used}


@pytest.mark.parametrize("transport", ["shared", pytest.param("mpi", marks=pytest.mark.slow)])
def test_worker_processes_have_the_seed(transport):
    if transport == "mpi":
        pytest.importorskip("mpi4py")
    seed = add_hash_seed({})["PYTHONHASHSEED"]
    with start_worker_group(transport, 2, threads=1) as group:
        assert group.run("tests.launch.hashes:get_hash") == [(compute_hash(seed), seed)] * 2


@pytest.mark.wide
@pytest.mark.skipif(os.name != "posix", reason="needs exec")
def test_a_command_that_is_its_own_worker_has_the_seed(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    (script := tmp_path / "job.py").write_text(PRINT_HASH)
    output = subprocess.check_output([sys.executable, "-m", "manyhands", "run", "--workers", "1", script])
    assert int(output) == compute_hash("0")


def test_a_program_that_calls_the_command_line_is_not_restarted(monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    program = "print('begun', flush=True); from manyhands.cli import main; main()"
    assert subprocess.check_output([sys.executable, "-c", program, "run", "--help"], text=True).count("begun\n") == 1


def compare_seeds(comm):
    settings.warn_of_hash_seeds(comm)


def test_ranks_with_different_seeds_warn_once(monkeypatch, caplog):
    run_ranks(compare_seeds, 2, on="threads")
    assert caplog.messages == []
    monkeypatch.setattr(settings, "hash", lambda _: threading.get_ident(), raising=False)
    run_ranks(compare_seeds, 2, on="threads")
    [message] = caplog.messages
    assert message.endswith("Start all with PYTHONHASHSEED=0")

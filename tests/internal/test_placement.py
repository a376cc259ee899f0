"""Workers get disjoint cores, within one NUMA node where they fit."""

import os
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands._internal.host import placement
from manyhands._internal.host.placement import divide_cores
from manyhands._internal.host.system import Core
from tests.machines import MACHINES


def make_cores(speeds, nodes=1):
    """As on many servers, neighboring numbers belong to different nodes, and hyper-threads come last."""
    return [Core((i, i + len(speeds)), speed, i % nodes) for i, speed in enumerate(speeds)]


@pytest.mark.parametrize("name", MACHINES)
@given(nodes=st.sampled_from([1, 2, 4]), workers=st.integers(1, 17), threads=st.integers(1, 9))
def test_shares_on_each_machine(name, nodes, workers, threads):
    cores = make_cores(MACHINES[name].core_speeds, nodes)
    shares = divide_cores(cores, workers, threads)
    assert len(shares) == workers * (workers * threads <= len(cores))
    taken = [core for share in shares for core in share]
    assert len(taken) == len(set(taken))
    assert all(len(share) >= threads for share in shares)
    if nodes <= workers <= nodes * (len(cores) // nodes // threads):
        assert {len({core.node for core in share}) for share in shares} == {1}


def test_each_worker_gets_fast_cores():
    shares = divide_cores(make_cores([1.0] * 4 + [0.3] * 4), 2, 2)
    assert [[core.cpus[0] for core in share] for share in shares] == [[0, 1, 4, 5], [2, 3, 6, 7]]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux binds workers")
@pytest.mark.parametrize(("nodes", "expected"), [(1, {2, 3, 6, 7}), (2, set(range(8)))])
def test_a_worker_with_a_gpu_is_not_held_on_one_of_several_nodes(nodes, expected, monkeypatch):
    bound = []
    monkeypatch.setattr(placement, "_divided", set())
    monkeypatch.setattr(placement.system, "list_linux_cores", lambda _: make_cores([1.0] * 4, nodes))
    monkeypatch.setattr(os, "sched_setaffinity", lambda _, cpus: bound.append(set(cpus)))
    placement.take_share(range(8), rank=1, size=2, threads=2)
    placement.leave_node()
    assert (len(bound[0]), bound[-1]) == (4, expected)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or len(os.sched_getaffinity(0)) < 2, reason="needs two CPUs on Linux")
@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("run --workers 2 --all-output", "import manyhands; manyhands.join()"),
        ("run --workers 2", "import torch"),
        ("accelerate -m torch.distributed.run --standalone --nproc-per-node 2", "import torch"),
    ],
)
def test_bound_threads_of_two_workers_are_on_two_cpus(words, line, tmp_path):
    (tmp_path / "train.py").write_text(f"{line}\nimport os\nos.write(1, b'%d ' % min(os.sched_getaffinity(0)))")
    command = [sys.executable, "-m", "manyhands", *words.split(), "train.py"]
    out = subprocess.check_output(command, cwd=tmp_path, env=os.environ | {"OMP_PROC_BIND": "close"}, timeout=110)
    assert len(set(out.split())) == 2

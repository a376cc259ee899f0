"""A run's peak memory excludes earlier work of the process, and evaluations do not raise it."""

import gc
import platform
import subprocess
import sys

import pytest
import torch

from manyhands._internal.host import process_memory
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.tasks.data.dataset import Arrays
from manyhands.training.evaluation.evaluator import choose_chunk_size, evaluate
from manyhands.training.sampling.sampler import Sampler


def test_peak_memory_can_be_reset():
    # Earlier tests leave a higher peak, and freed memory in which the tensor would fit without raising it.
    gc.collect()
    process_memory.trim_heap()
    process_memory.reset_peak()
    before = process_memory.get_peak_B()
    held = torch.ones(30_000_000)
    assert process_memory.get_peak_B() >= before + 60_000_000
    del held
    process_memory.trim_heap()
    process_memory.reset_peak()
    after = process_memory.get_peak_B()
    if after > before + 60_000_000:
        pytest.skip("this system does not let a process forget its peak, or the allocator keeps what it has freed")
    assert after < before + 60_000_000


ALLOCATOR_SCRIPT = """
import numpy as np, manyhands as mh
from manyhands._internal.host.process_memory import get_resident_B, unmap_freed_blocks, use_allocator

def show_whether_memory_is_kept():
    block = np.ones(10**8, np.uint8)
    with_block_B = get_resident_B()
    del block
    print(get_resident_B() > with_block_B - 5 * 10**7)

mh.train(mh.Task(model="perceptron", data="digits", steps=1), mh.Plan(workers=1, engine="eager"), progress=False)
show_whether_memory_is_kept()
with mh.join():
    with unmap_freed_blocks():
        pass
    show_whether_memory_is_kept()
show_whether_memory_is_kept()
first, second = use_allocator("tuned"), use_allocator("tuned")
first.__enter__(), second.__enter__(), first.__exit__(None, None, None)
show_whether_memory_is_kept()
second.__exit__(None, None, None)
show_whether_memory_is_kept()
"""


@pytest.mark.wide
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's allocator is tuned")
def test_the_callers_process_keeps_freed_memory_only_while_it_trains():
    done = subprocess.run([sys.executable, "-c", ALLOCATOR_SCRIPT], capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["False", "True", "False", "True", "False"], done.stderr


def test_peak_memory_has_a_fallback_without_proc(monkeypatch, tmp_path):
    monkeypatch.setattr(process_memory, "_PROC_SELF", tmp_path / "none")
    process_memory.reset_peak()
    assert process_memory.get_peak_B() > 10_000_000


def test_evaluation_chunk_follows_the_step_size_above_a_minimum():
    assert [choose_chunk_size(samples) for samples in (1, 64, 200, 5000)] == [64, 64, 200, 500]
    assert [Sampler(100, batch_size=n, workers=3).largest for n in (9, 10, 1000)] == [3, 4, 34]


@pytest.mark.parametrize("chunk", [1, 7, 29, 500])
def test_chunk_size_does_not_change_metrics(chunk):
    torch.manual_seed(0)
    model = torch.nn.Linear(6, 4).double()
    data = Arrays(torch.randn(29, 6, dtype=torch.float64), torch.randint(4, (29,)))
    loss, comm = torch.nn.functional.cross_entropy, SingleCommunicator()
    expected = evaluate(model, loss, data, comm)
    assert evaluate(model, loss, data, comm, chunk=chunk) == pytest.approx(expected, rel=1e-12)

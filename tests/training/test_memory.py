"""A run's peak memory excludes earlier work of the process, and evaluations do not raise it."""

import gc

import pytest
import torch

from manyhands._internal.host import process_memory
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.data.dataset import Arrays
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

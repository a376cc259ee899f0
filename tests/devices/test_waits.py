"""How often a step makes the host wait for a GPU, and how samples get there."""

from collections import Counter
from unittest.mock import patch

import pytest
import torch
from torch import nn

from manyhands.communication.transports.common.in_process import InProcessCommunicator
from manyhands.tasks.data.pixels import ByteImages
from manyhands.tasks.models import host_copies
from manyhands.training import gpu
from manyhands.training.logging import step_log
from manyhands.training.sampling import batches as to_gpu
from tests.devices.fake_cuda import GPUS
from tests.devices.runs import assert_same_model, cases, normed, stand_in_only, train, train_and_resume, wide
from tests.devices.test_ranks import as_launched, on_ranks

GPUS_NEEDED = 1


def waits_of_two_steps(folder=None, **options):
    """By reason. With the clock out of the way, losses are read after steps 1, 5, 21 and the last."""
    counts = []
    for steps in (2, 4):
        GPUS.waits.clear()
        with patch.object(gpu, "READ_INTERVAL_S", 1e6), patch.object(step_log, "MIN_LOG_INTERVAL_S", 1e6):
            train(folder and f"{folder}/{steps}", steps=steps, **options)
        counts.append(GPUS.waits.copy())
    return Counter(reason for reason, _ in (counts[1] - counts[0]).elements())


PLAIN = {
    "sgd": {},
    "everything": {"model": normed, "optimizer": "adamw", "clip": 0.1, "ema": 0.9, "nonfinite": "skip"},
    "momentum": {"optimizer": "sgd(lr=0.1, momentum=0.9, dampening=0.1)", "schedule": "cosine"},
    "class weights": {"loss": nn.CrossEntropyLoss(weight=torch.arange(1.0, 11)), "micro_batches": 2},
    "float16": {"precision": "float16", "optimizer": "adam(fused=True)", "clip": 0.1},
    "bfloat16": {"precision": "bfloat16", "model": "cnn"},
}


@stand_in_only
@cases(PLAIN, quick={"sgd", "everything"})
def test_a_plain_step_never_makes_the_host_wait(gpus, case, tmp_path):
    assert waits_of_two_steps(tmp_path, **PLAIN[case]) == {}


@stand_in_only
@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["rmsprop", "adam(fused=False)"])
def test_an_optimizer_that_is_not_fused_reads_one_flag(gpus, optimizer):
    assert waits_of_two_steps(optimizer=optimizer) == {"_local_scalar_dense": 2}


def test_one_worker_adds_no_gradient_into_its_vector(gpus):
    """After the first step, autograd has no gradient to add to, and so starts no kernel for that."""
    model, found = normed(), []
    model[1].weight.register_hook(lambda _: found.append(model[1].weight.grad is not None))
    train(model=model, steps=3)
    assert found[-3:] == [True, False, False]


def waits_launched(member, folder):
    as_launched(member, folder)
    return dict(waits_of_two_steps(workers=2, transport="nccl", model=wide, clip=0.1, batch_size=33))


@stand_in_only
@pytest.mark.slow
def test_over_nccl_a_step_neither_reads_nor_copies(gpus, tmp_path):
    assert on_ranks(waits_launched, tmp_path) == [{}, {}]


@stand_in_only
@pytest.mark.slow
def test_with_data_that_does_not_fit_the_host_waits_only_for_earlier_steps(gpus):
    with patch.object(to_gpu, "MAX_MEMORY_FRACTION", 0):
        assert waits_of_two_steps() == {"event": 2}


def test_data_that_does_not_fit_trains_the_same(gpus, tmp_path):
    with patch.object(to_gpu, "MAX_MEMORY_FRACTION", 0):
        assert_same_model(train_and_resume(tmp_path), train(device="cpu", steps=4), gpus)


@pytest.mark.parametrize("ahead", [False, True])
def test_batches_are_prefetched_and_errors_are_raised_in_order(gpus, ahead):
    fetched = []

    def batches():
        for k in range(2):
            fetched.append(k)
            yield k, {"x": torch.tensor([k]).expand(3)}, None
        raise OSError("unreadable")

    copies = to_gpu.copy_batches(batches(), "cuda:0", ahead=ahead)
    assert next(copies)[1]["x"].is_cuda
    assert len(fetched) == 1 + ahead
    assert next(copies)[1]["x"].tolist() == [1, 1, 1]
    with pytest.raises(OSError, match="unreadable"):
        next(copies)


def test_images_lie_on_the_gpu_as_bytes(gpus):
    data, rows = (
        ByteImages(torch.arange(200, dtype=torch.uint8).view(4, 50), torch.arange(4), (0.1, 0.3)),
        torch.arange(2),
    )
    there = data.to("cuda")
    assert there.size_B == 200 + 4 * 8 + 4
    torch.testing.assert_close(there.rows(rows.cuda())[0].cpu(), data.rows(rows)[0])


def test_a_host_copy_serves_views_until_the_tensor_changes(gpus):
    here = torch.arange(16).view(4, 4)[1:]
    there = here.cuda()
    host_copies.register_host_copy(there, lambda: here)
    assert torch.equal(host_copies.find_host_copy(there[1:, 2:]), here[1:, 2:])
    there[0, 0] = -100
    assert host_copies.find_host_copy(there) is None


@pytest.mark.wide
def test_one_worker_keeps_no_parameters_on_the_host(gpus):
    with patch.object(InProcessCommunicator, "_allocate", side_effect=AssertionError("memory on the host")):
        assert train(ema=0.9).summary.steps == 2

"""Who runs a task changes no bit, and a steady step neither ends nor creates threads."""

import contextlib
import ctypes
import functools
import os
import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands._internal.host import cpus
from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.bindings.kernels import load_kernel, pack, point_to
from manyhands.engine.operators.convolution import scheduling
from manyhands.engine.tape.compile.encoding import find_kernel
from manyhands.engine.tape.lower.rules.random import matches_torch
from tests.engine.tape.programs import TIMEOUT_S, assert_lowered, needs_library

pytestmark = needs_library


class Phases(nn.Module):
    """Has each kernel whose tasks need each other's results."""

    def __init__(self):
        super().__init__()
        self.convolutions = nn.Sequential(
            nn.Conv2d(3, 32, 3, padding=1), nn.ReLU(), nn.Conv2d(32, 32, 3, padding=1), nn.BatchNorm2d(32)
        )
        self.recurrent = nn.LSTM(32, 128, batch_first=True)
        self.layers = nn.Sequential(nn.LayerNorm(128), nn.Dropout(0.1), nn.Linear(128, 128), nn.GELU())
        self.head = nn.Linear(128, 64)

    def forward(self, images, labels):
        x = self.recurrent(self.convolutions(images).flatten(2).mT[:, ::4])[0]
        scores = self.head(self.layers(x))
        return F.cross_entropy(scores.flatten(0, 1), labels, ignore_index=0) + 1e-3 * x.square().mean()


@contextlib.contextmanager
def use_threads(threads, slow=0):
    before = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cpus, "describe_machine", lambda pid=0: cpus.Machine((1.0,) * (threads - slow) + (0.4,) * slow))
        cpus.count_tasks.cache_clear()
        torch.set_num_threads(threads)
        try:
            yield
        finally:
            torch.set_num_threads(before)
            cpus.count_tasks.cache_clear()


def train(steps=4):
    torch.manual_seed(0)
    model, images = Phases(), torch.randn(32, 3, 16, 16)
    labels = torch.randint(64, (32 * 64,)) * (torch.rand(32 * 64) < 0.5)  # half of the rows get no gradient
    optimizer = torch.optim.Adam(model.parameters())
    with mh.accelerate(model, optimizer) as acceleration:
        for _ in range(steps):
            optimizer.zero_grad()
            model(images, labels).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
        assert acceleration.report().native_steps >= steps - 1
    return torch.cat([x.flatten().float() for x in (*model.state_dict().values(), torch.get_rng_state())])


@pytest.mark.wide
@pytest.mark.parametrize(("threads", "slow"), [(3, 0), (16, 0), (4, 2)])
def test_a_shuffled_schedule_changes_no_bit(threads, slow):
    shuffle = load_kernel("mh_shuffle_tasks", "i")
    with use_threads(threads, slow):
        expected = train()
        try:
            for seed in 1, 2:
                shuffle(seed)
                assert train().equal(expected)
        finally:
            shuffle(0)


@pytest.mark.wide
def test_a_trace_has_each_task_of_each_phase_in_order():
    records, trace = torch.zeros(2**16, 3, dtype=torch.int64), load_kernel("mh_trace_tasks", "pl", "l")
    with use_threads(4):
        expected = train(2)
        trace(point_to(records), len(records))
        try:
            assert train(2).equal(expected)
        finally:
            end = trace(None, 0)
    indices, counts, _ = records[: (end - records.data_ptr()) // records[0].nbytes].T
    assert set(counts.tolist()) >= {1, 4}
    assert indices[1:].equal((indices[:-1] + 1) % counts[:-1])


@pytest.mark.parametrize("tasks", [1, 16, 64])
@pytest.mark.parametrize(("size", "expected"), [(128, 128**3), (64, 0)])
def test_apples_blas_gets_a_product_however_many_tasks_share_it(tasks, size, expected):
    shares, number = [], ctypes.POINTER(ctypes.c_int)

    @ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p, number, number, number)
    def sgemm(a_form, b_form, rows, columns, depth):
        shares.append(rows[0] * columns[0] * depth[0])

    a, b, c = (point_to(torch.ones(size, size)) for _ in range(3))
    library.load().mh_use_blas((ctypes.c_void_p * 2)(ctypes.cast(sgemm, ctypes.c_void_p), None))
    try:
        load_kernel("mh_multiply", "lllpllpllppli")(size, size, size, a, size, 1, b, size, 1, c, None, 0, tasks)
    finally:
        library.load().mh_use_blas(library.find_blas())
    assert sum(shares) == expected


STEADY_STEPS = """
import os, platform, torch, manyhands as mh
from manyhands._internal.host import cpus
cpus.describe_machine = lambda pid=0: cpus.Machine((1.0,) * {threads})
torch.set_num_threads({threads})
statistics = mh.accelerate()._follower.statistics
model = torch.nn.Sequential(torch.nn.Linear(784, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
optimizer, x, seen = torch.optim.Adam(model.parameters()), torch.randn(256, 784), []
for step in range(20):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    x.add_(0.1)  # on torch's whole team
    # On Arm, torch's own products ask for a smaller team, so a step that torch repeats as a check is not steady.
    seen.append((statistics.checks * (platform.machine() == "aarch64"), frozenset(os.listdir("/proc/self/task"))))
print(len(set(seen[5:])) - len(dict(seen[5:])))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.wide
@pytest.mark.parametrize("threads", [8, pytest.param(3, marks=pytest.mark.slow)])
def test_a_steady_step_keeps_its_threads(threads):
    words = sys.executable, "-c", STEADY_STEPS.format(threads=threads)
    variables = os.environ | {"OMP_WAIT_POLICY": "passive"}
    assert subprocess.check_output(words, env=variables, text=True, timeout=TIMEOUT_S).split() == ["0"]


@pytest.mark.wide
@pytest.mark.parametrize("stride", [1, 2])
def test_tasks_that_share_winograds_filters_give_the_results_of_float64(stride, monkeypatch):
    schedules, choose = [], scheduling.choose_kernel
    monkeypatch.setattr(scheduling, "choose_kernel", lambda *args: schedules.append(choose(*args)) or schedules[-1])
    torch.manual_seed(0)
    tensors = [torch.randn(shape, requires_grad=True) for shape in ((16, 48, 16, 16), (96, 48, 3, 3), 96)]
    assert_lowered(functools.partial(F.conv2d, padding=1, stride=stride), *tensors, tolerance=2e-5, threads=(7, 16))
    assert any(choice.schedule.shared_floats for choice in schedules)


@pytest.mark.wide
@pytest.mark.parametrize("seed", [0, 1, 2, 3])
@pytest.mark.parametrize("size", [40_000, 100_003])
def test_tasks_that_continue_each_others_sequence_draw_torchs_mask(size, seed):
    if not matches_torch():
        pytest.skip("this torch draws with MKL")
    generator, mask = torch.Generator().manual_seed(size), torch.empty(size, dtype=torch.bool)
    torch.rand(7, generator=generator)
    state, shuffle = generator.get_state(), load_kernel("mh_shuffle_tasks", "i")
    code = pack("qqqqdPqqq", (find_kernel("draw_mask")[0], 6, 5, size, 0.3, mask, 0, 0, 0))
    shuffle(seed)
    try:
        load_kernel("mh_run_program", "pip", "i")(code, 5, point_to(state))
    finally:
        shuffle(0)
    assert mask.equal(torch.empty(size).bernoulli_(0.3, generator=generator).bool())
    assert state.equal(generator.get_state())

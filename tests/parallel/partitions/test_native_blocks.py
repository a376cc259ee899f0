"""Blocks of partitioned and large models run as native regions, and train as they do in torch."""

import collections
import copy
import weakref

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands._internal.torch_compat.modules import call_override
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.engine import blocks, native
from manyhands.engine.blocks import NativeBlocks, find_blocks, stop_blocks
from manyhands.engine.kernels.bindings import library
from manyhands.engine.tape.follow.single_calls.products import find_unhooked_gradient
from manyhands.engine.tape.match.log import CallLog
from manyhands.parallel.partitions.sharded.vector import GatherBuffer
from manyhands.tasks.models.architectures.gpt import TransformerBlock, gpt
from tests.parallel.partitions.test_sharded import train_alone, train_with_sgd

pytestmark = pytest.mark.skipif(library.load() is None, reason="needs the native library")
slow = pytest.mark.slow

STEPS, LAYERS = 3, 2
TOKENS = torch.randint(11, (60, 33), generator=torch.Generator().manual_seed(0))
PIPELINE = {"mesh": "pipeline=2", "micro_batches": 2, "pipeline": "gpipe(cut='block2')"}
#: Each plan, and the regions of a block in a step on all ranks.
PLANS = {
    "pipeline": (PIPELINE, 2),
    "replay": (PIPELINE | {"pipeline": "one_f_one_b(cut='block2', replay=True)"}, 2),
    "tensor": ({"mesh": "tensor=2"}, 4),
    "shard 2": ({"mesh": "data=2", "shard": 2}, 2),
    "shard 3": ({"mesh": "data=2", "shard": 3}, 2),
}


def build_gpt(dropout=0.0):
    torch.manual_seed(0)
    return gpt((32,), 11, layers=LAYERS, width=64, dropout=dropout)


def train(*, dropout=0.0, steps=STEPS, out=None, resume=False, **plan):
    data = TOKENS[:, :-1], TOKENS[:, 1:]
    task = mh.Task(build_gpt(dropout), (data, data), steps=steps, batch_size=16, optimizer="sgd(lr=0.1, momentum=0.9)")
    plan = mh.Plan(**{"threads": 1, "engine": "native", "transport": "threads"} | plan)
    return mh.train(task, plan, out=out, resume=resume, progress=False, evaluate="end")


def assert_same_training(result, expected):
    # Native kernels add float32 numbers in another order: about 1e-7 in each step, which momentum carries on.
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), rtol=1e-4, atol=2e-6)
    assert result.history[-1]["test_loss"] == pytest.approx(expected.history[-1]["test_loss"], rel=1e-5)


def assert_same_bits(result, expected):
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)
    assert result.history[-1]["test_loss"] == expected.history[-1]["test_loss"]


@pytest.fixture(scope="module")
def reference():
    return train(mesh="data=1", engine="eager")


def test_blocks_are_the_outermost_small_modules_of_a_stack(monkeypatch):
    model = build_gpt()
    assert find_blocks([model]) == [model.embedding, model.block1, model.block2]
    monkeypatch.setattr(blocks, "MAX_BLOCK_B", 100_000)
    assert find_blocks([model.block1]) == [model.block1.attention]


@pytest.mark.parametrize("name", [x if x in ("pipeline", "tensor") else pytest.param(x, marks=slow) for x in PLANS])
def test_partitions_match_one_eager_process(reference, regions, name):
    plan, per_block = PLANS[name]
    result = train(**plan)
    assert_same_training(result, reference)
    assert len(regions[True]) >= STEPS * LAYERS * per_block
    assert all(replay.uses >= STEPS for replay in regions[True])
    assert regions[False]
    assert not any(map(call_override, result.model.modules()))


@slow
@pytest.mark.parametrize("name", ["pipeline", "tensor", "shard 3"])
def test_dropout_matches_eager_and_resumes_exactly(tmp_path, name):
    plan = PLANS[name][0] | {"transport": "gloo", "dropout": 0.1}
    whole = train(steps=10, **plan)  # with short last batches
    assert_same_training(whole, train(steps=10, **plan, engine="eager"))
    train(steps=7, out=tmp_path, **plan)
    assert_same_bits(train(steps=10, out=tmp_path, resume=True, **plan), whole)


@slow
@pytest.mark.parametrize("name", ["pipeline", "replay"])
def test_recomputation_has_the_same_bits(name):
    plan = PLANS[name][0] | {"transport": "shared", "dropout": 0.1}
    assert_same_bits(train(**plan, recompute=True), train(**plan))


@slow
def test_a_split_backward_pass_has_no_regions(reference, regions):
    assert_same_training(train(**PIPELINE | {"pipeline": "zero_bubble(cut='block2')"}), reference)
    assert not regions


@slow
@pytest.mark.parametrize("is_large", [False, True])
def test_a_whole_model_is_evaluated_in_regions_and_trained_so_if_large(reference, regions, monkeypatch, is_large):
    monkeypatch.setattr(native, "is_pretrained", lambda _: is_large)
    monkeypatch.setattr(native, "LARGE_MODEL_B", 1)
    assert_same_training(train(mesh="data=1"), reference)
    assert regions[False]
    assert len(regions[True]) >= STEPS * LAYERS if is_large else not regions[True]


class Irregular(nn.Module):
    """A block that runs without gradients, is skipped at random, or selects rows by their values."""

    def __init__(self, kind):
        super().__init__()
        self.kind = kind
        self.block = TransformerBlock(32, 2, 0.0)

    def forward(self, x):
        if self.kind == "skipped":
            return x if torch.rand(()) < 0.6 else self.block(x)
        x = self.block(x)
        return x + x[x[..., 0] > 0].mean(0) if self.kind == "mask" else x


class IrregularStack(nn.Module):
    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(0)
        self.is_frozen = kind == "frozen"
        self.blocks = nn.Sequential(Irregular(kind), Irregular(kind)).requires_grad_(not self.is_frozen)
        self.head = nn.Linear(32, 4)

    def forward(self, x):
        with torch.set_grad_enabled(torch.is_grad_enabled() and not self.is_frozen):
            x = self.blocks(x)
        return self.head(x.mean(1))


@slow
@pytest.mark.parametrize("kind", ["frozen", "skipped", "mask"])
def test_irregular_blocks_resume_exactly(tmp_path, monkeypatch, kind):
    def run(steps, **options):
        task = mh.Task(IrregularStack(kind), (data, data), steps=steps, batch_size=32, optimizer="sgd(lr=0.1)")
        return mh.train(task, mh.Plan(workers=1, threads=1, engine="native"), progress=False, evaluate="end", **options)

    monkeypatch.setattr(native, "runs_in_blocks", lambda _: True)
    data = torch.randn(64, 32, 32), torch.randint(4, (64,))
    run(20, out=tmp_path)
    assert_same_bits(run(30, out=tmp_path, resume=True), run(30))


class Stack(nn.Module):
    """Two blocks with a loss; the second has a frozen perceptron."""

    def __init__(self, reentrant=None):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(TransformerBlock(32, 2, 0.0) for _ in range(2))
        self.blocks[1].mlp.requires_grad_(False)
        self.reentrant = reentrant

    def forward(self, x):
        x = self.blocks[0](x)
        x = self.blocks[1](x) if self.reentrant is None else checkpoint(self.blocks[1], x, use_reentrant=self.reentrant)
        return F.mse_loss(x, torch.ones_like(x))


@pytest.mark.parametrize("reentrant", [None, pytest.param(False, marks=slow), pytest.param(True, marks=slow)])
def test_regions_keep_no_gathered_parameters_alive(regions, monkeypatch, reentrant):
    storages = collections.defaultdict(weakref.WeakSet)
    take = GatherBuffer.take

    def note(buffer, *args):
        x = take(buffer, *args)
        storages[buffer].add(x.untyped_storage())
        assert len(storages[buffer]) <= 2, "the simulated collective may hold the last one"
        return x

    def run(comm):
        comm.shares_memory = False
        try:
            return train_with_sgd(comm, models[comm.rank], batches, engine="native")[1]
        finally:
            stop_blocks(models[comm.rank])

    monkeypatch.setattr(GatherBuffer, "take", note)
    models = [Stack(reentrant), Stack(reentrant)]
    batches = list(torch.randn(STEPS, 32, 32, 32))
    torch.testing.assert_close(SimulatedWorld(2).run(run)[0], train_alone(Stack(), batches), rtol=0, atol=1e-5)
    assert {replay.uses for replay in regions[True]} == {STEPS}


def test_a_region_follows_parameters_to_new_memory(regions):
    block, x = TransformerBlock(32, 2, 0.0), torch.randn(8, 32, 32)
    NativeBlocks(block).attach([block])
    for _ in range(3):
        for p in block.parameters():
            old, p.data = p.data, p.data * 0.9
            old.fill_(torch.nan)
        torch.testing.assert_close(block(x), copy.deepcopy(block)(x))
    stop_blocks(block)
    assert [replay.uses for replay in regions[True]] == [3] * 3


def test_a_short_evaluation_is_left_to_torch_each_time(regions, monkeypatch):
    monkeypatch.setattr(blocks, "TORCH_EVALUATIONS", 2)
    block, x = TransformerBlock(32, 2, 0.0), torch.randn(8, 32, 32)
    (engine := NativeBlocks(block)).attach([block])
    counts = []
    for is_training in [True, False, False, False] * 2:
        with engine.train() if is_training else torch.no_grad():
            block(x)
        counts.append(len(regions[False]))
    stop_blocks(block)
    assert counts == [0, 0, 0, 1, 1, 1, 1, 2]


def test_gradients_of_weights_are_added_in_place_only_by_a_whole_backward_pass(regions):
    def run(block):
        notified = []
        block.mlp.up.weight.register_post_accumulate_grad_hook(lambda p: notified.append(p.grad.clone()))
        block.mlp.down.weight.register_hook(lambda g: 2 * g)
        for x in batches:
            block(block(x)).square().mean().backward()
        asked = torch.autograd.grad(block(batches[0]).square().mean(), block.mlp.up.weight)
        return asked, notified, [p.grad for p in block.parameters()]

    torch.manual_seed(0)
    block, batches, found = TransformerBlock(32, 2, 0.0), torch.randn(3, 8, 32, 32, requires_grad=True), []
    expected = run(copy.deepcopy(block))
    NativeBlocks(block, lambda p: found.append(find_unhooked_gradient(p)) or found[-1]).attach([block])
    torch.testing.assert_close(run(block), expected)
    stop_blocks(block)
    assert sum(x is not None for x in found) == 2 * 2 * 5  # later passes, calls, and weights without a hook


def test_a_small_region_is_logged_once_and_a_larger_batch_is_still_recorded(regions, monkeypatch):
    logs, finish = [], CallLog.finish
    monkeypatch.setattr(CallLog, "finish", lambda *args: logs.append(finish(*args)))
    block = nn.Sequential(nn.Linear(8, 8, bias=False), nn.Tanh())
    NativeBlocks(block).attach([block])
    for rows in [1] * 8 + [2**14, 1]:
        block(torch.ones(rows, 8))
    stop_blocks(block)
    assert (len(logs), len(regions[True])) == (2, 1)

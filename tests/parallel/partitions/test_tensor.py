"""Tensor-parallel layers equal the original layers, and tracing finds partitions that do not fit."""

import copy
from itertools import pairwise

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from manyhands.communication.autograd_collectives import (
    copy_to_ranks,
    join_parts,
    sum_over_ranks,
    take_part,
)
from manyhands.communication.topology import Mesh
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import BadInput, UnknownName, WorkerFailed
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.parallel.partitions.tensor.modules import partition_modules
from manyhands.parallel.partitions.tensor.planner import plan_tensor_partition
from manyhands.parallel.partitions.tensor.random_streams import use_rank_local_rng
from manyhands.parallel.partitions.tensor.rules import TensorRule, match_patterns, parse_rules
from manyhands.parallel.partitions.tensor.sequence import flatten_sequential
from manyhands.parallel.replica.data_replica import DataReplica
from tests.torch_versions import ADDMM_ERROR_PREFIX

EXACT = {"rtol": 1e-12, "atol": 1e-12}


# -- blocks ------------------------------------------------------------------------------------------------------------


@given(
    rows=st.integers(1, 6),
    columns=st.integers(1, 6),
    cuts=st.lists(st.integers(0, 6), min_size=1, max_size=3),
    dim=st.integers(0, 1),
)
def test_blocks_reassemble_the_tensor(rows, columns, cuts, dim):
    whole = torch.arange(rows * columns).view(rows, columns)
    n = whole.shape[dim]
    ends = sorted({0, n, *(min(c, n) for c in cuts)})
    blocks = [Block.from_ranges(whole, dim, [(lo, hi)]) for lo, hi in pairwise(ends)]
    again = torch.full_like(whole, -1)
    for block in blocks:
        part = block.take(whole)
        assert part.numel() == block.numel
        assert torch.equal(whole.reshape(-1)[block.compute_flat_indices()], part.reshape(-1))
        block.put(part, again)
    assert torch.equal(again, whole)


def test_block_indices_follow_the_memory_order():
    whole = torch.arange(24).view(1, 2, 3, 4).permute(0, 3, 1, 2)  # channels last in memory
    block = Block.from_ranges(whole, 1, [(1, 3)])
    in_memory = whole.permute(0, 2, 3, 1).reshape(-1)
    assert torch.equal(in_memory[block.compute_flat_indices()], block.take(whole).reshape(-1))
    again = torch.zeros(whole.shape, dtype=whole.dtype)
    block.put(block.take(whole), again)
    assert torch.equal(again[:, 1:3], whole[:, 1:3])


def test_block_may_span_several_stacked_matrices():
    whole = torch.arange(12.0).view(6, 2)
    assert Block.from_ranges(whole, 0, [(1, 2), (4, 5)]).take(whole).tolist() == [[2.0, 3.0], [8.0, 9.0]]


# -- conjugate pairs ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 2, 3])
def test_the_backward_of_each_collective_is_the_forward_of_its_conjugate(size):
    def run(comm):
        rank = comm.rank
        x = torch.arange(6.0, dtype=torch.float64).view(2, 3).requires_grad_()
        scale = rank + 1.0
        results = {}
        results["copied"] = torch.autograd.grad((copy_to_ranks(x, comm) * scale).sum(), x)[0]
        y = sum_over_ranks(x * scale, comm)
        results["summed"] = y.detach()
        results["grad of summed"] = torch.autograd.grad(y.sum(), x)[0]
        part = take_part(x, comm)
        results["divided"] = part.detach()
        again = join_parts(part, comm, -1, [p.shape[-1] for p in x.detach().tensor_split(size, -1)])
        results["again"] = again.detach()
        results["grad of both"] = torch.autograd.grad((again * x.detach()).sum(), x)[0]
        return results

    whole = torch.arange(6.0, dtype=torch.float64).view(2, 3)
    all_scales = sum(range(1, size + 1))
    for rank, rank_results in enumerate(SimulatedWorld(size).run(run)):
        assert torch.equal(rank_results["copied"], torch.full((2, 3), float(all_scales), dtype=torch.float64))
        assert torch.equal(rank_results["summed"], whole * all_scales)
        assert torch.equal(rank_results["grad of summed"], torch.full((2, 3), rank + 1.0, dtype=torch.float64))
        assert torch.equal(rank_results["divided"], whole.tensor_split(size, -1)[rank])
        assert torch.equal(rank_results["again"], whole)
        assert torch.equal(rank_results["grad of both"], whole)


def test_partition_traffic_is_counted_separately():
    def run(comm):
        sum_over_ranks(torch.ones(8, requires_grad=True), comm).sum().backward()
        copy_to_ranks(torch.ones(8, requires_grad=True), comm).sum().backward()
        return comm.counters.sent_B(), comm.counters.sent_B("cut")

    assert SimulatedWorld(2).run(run) == [(0, 2 * 8 * 4)] * 2


# -- layers ------------------------------------------------------------------------------------------------------------


class GatedFeedForward(nn.Module):
    """A transformer's feed-forward part with a gate."""

    def __init__(self):
        super().__init__()
        self.gate_proj, self.up_proj, self.down_proj = nn.Linear(6, 10), nn.Linear(6, 10), nn.Linear(10, 6)

    def forward(self, x):
        return self.down_proj(F.silu(self.gate_proj(x)) * self.up_proj(x))


class CustomAttention(nn.Module):
    """Attention with projections of its own, which reads the number of its heads."""

    def __init__(self, fused):
        super().__init__()
        self.num_heads = 4
        if fused:
            self.qkv = nn.Linear(8, 24)
        else:
            self.q_proj, self.k_proj, self.v_proj = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 8)
        self.out_proj = nn.Linear(8, 8)
        self.fused = fused

    def forward(self, x):
        q, k, v = self.qkv(x).chunk(3, -1) if self.fused else (self.q_proj(x), self.k_proj(x), self.v_proj(x))
        q, k, v = (t.unflatten(-1, (self.num_heads, 2)).transpose(1, 2) for t in (q, k, v))
        y = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        return self.out_proj(y.transpose(1, 2).flatten(-2))


class TorchAttention(nn.Module):
    """torch's own attention."""

    def __init__(self, **options):
        super().__init__()
        self.attention = nn.MultiheadAttention(8, 4, **options)

    def forward(self, x):
        if not self.attention.batch_first and not hasattr(self.attention, "blocks"):
            x = x.transpose(0, 1)
            return self.attention(x, x, x, need_weights=False)[0].transpose(0, 1)
        if hasattr(self.attention, "_first_is_batch") and not self.attention._first_is_batch:
            x = x.transpose(0, 1)
            return self.attention(x, x, x, need_weights=False)[0].transpose(0, 1)
        return self.attention(x, x, x, need_weights=False)[0]


class MaskedAttention(nn.Module):
    """torch's own attention with padding and a mask: one of numbers for all heads, or one of booleans for each."""

    def __init__(self, *, per_head):
        super().__init__()
        self.attention = nn.MultiheadAttention(8, 4, batch_first=True)
        self.per_head = per_head

    def forward(self, x):
        noise = torch.arange(100 * len(x), dtype=x.dtype).square().sin().view(-1, 5, 5)
        mask, padding = noise[0], noise[: len(x), 1]
        if self.per_head:  # the first key stays visible
            mask, padding = ((values > 0.3) & (torch.arange(5) > 0) for values in (noise, padding))
        return self.attention(x, x, x, padding, need_weights=False, attn_mask=mask)[0]


MODELS = {
    "pair": (lambda: nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Linear(9, 5)), (4, 6)),
    "three layers": (
        lambda: nn.Sequential(nn.Linear(6, 9), nn.ReLU(), nn.Linear(9, 7), nn.ReLU(), nn.Linear(7, 5)),
        (4, 6),
    ),
    "without bias": (lambda: nn.Sequential(nn.Linear(6, 8, bias=False), nn.Linear(8, 5, bias=False)), (4, 6)),
    "convolutions": (
        lambda: nn.Sequential(
            nn.Conv2d(2, 6, 3, padding=1),
            nn.BatchNorm2d(6),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(6, 4, 3, stride=2),
            nn.Flatten(),
            nn.Linear(4 * 1 * 1, 3),
        ),
        (5, 2, 6, 6),
    ),
    "convolution and dense": (
        lambda: nn.Sequential(nn.Conv2d(1, 5, 3), nn.Sigmoid(), nn.Flatten(), nn.Linear(5 * 16, 3)),
        (4, 1, 6, 6),
    ),
    "gated": (GatedFeedForward, (3, 4, 6)),
    "attention": (lambda: CustomAttention(False), (2, 5, 8)),
    "fused attention": (lambda: CustomAttention(True), (2, 5, 8)),
    "torch's attention": (lambda: TorchAttention(batch_first=True), (2, 5, 8)),
    "torch's attention, time first": (lambda: TorchAttention(), (2, 5, 8)),
    "added masks": (lambda: MaskedAttention(per_head=False), (2, 5, 8)),
    "masks for each head": (lambda: MaskedAttention(per_head=True), (2, 5, 8)),
    "encoder layer": (lambda: nn.TransformerEncoderLayer(8, 4, 12, dropout=0.0, batch_first=True), (2, 5, 8)),
}


def build_case(name):
    torch.manual_seed(4)
    build, shape = MODELS[name]
    model = build().double().train()
    return model, torch.randn(shape, dtype=torch.float64)


def run_forward_backward(model, x):
    """Output, gradient of the input and of each parameter."""
    x = x.clone().requires_grad_()
    y = model(x)
    weights = torch.linspace(-1, 1, y.numel(), dtype=y.dtype).view(y.shape)
    (y * weights).sum().backward()
    return y.detach(), x.grad, {n: p.grad for n, p in model.named_parameters()}, dict(model.named_buffers())


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("size", [2, 3])
def test_partitioned_model_equals_the_whole_one(name, size):
    whole, x = build_case(name)
    rules = plan_tensor_partition(whole, None, size, x[:1]).rules
    assert rules, "something is recognized"
    y, grad_x, grads, buffers = run_forward_backward(copy.deepcopy(whole), x)

    def run(comm):
        local = copy.deepcopy(whole)
        result = partition_modules(local, rules, comm)
        outputs = run_forward_backward(local, x)
        local.eval()
        with torch.no_grad():
            return *outputs, result.blocks, local(x)

    outputs = SimulatedWorld(size).run(run)
    ended = whole.eval()
    for own_y, own_grad_x, own_grads, own_buffers, blocks, evaluated in outputs:
        torch.testing.assert_close(own_y, y, **EXACT)
        torch.testing.assert_close(own_grad_x, grad_x, **EXACT)
        assert own_grads.keys() == grads.keys(), "parameters keep the user's names"
        assert blocks.keys() <= grads.keys() | buffers.keys()
        assert blocks
        for key, grad in own_grads.items():
            torch.testing.assert_close(grad, blocks[key].take(grads[key]) if key in blocks else grads[key], **EXACT)
        for key, value in own_buffers.items():
            torch.testing.assert_close(
                value, blocks[key].take(buffers[key]) if key in blocks else buffers[key], **EXACT
            )
        if not buffers:  # else its statistics have moved
            torch.testing.assert_close(evaluated, ended(x).detach(), **EXACT)


@pytest.mark.parametrize(
    ("kind", "options"), [("column", {}), ("row", {}), ("column", {"padding_idx": 3}), ("row", {"padding_idx": 3})]
)
def test_embedding_is_split_by_width_or_vocabulary(kind, options):
    torch.manual_seed(1)
    whole = nn.Sequential(nn.Embedding(7, 4, **options)).double()
    indices = torch.tensor([[0, 3, 6], [2, 2, 5]])

    def run_forward_backward(model):
        y = model(indices)
        (y * torch.arange(y.numel(), dtype=y.dtype).view(y.shape)).sum().backward()
        return y.detach(), model[0].weight.grad

    y, grad = run_forward_backward(copy.deepcopy(whole))

    def run(comm):
        local = copy.deepcopy(whole)
        result = partition_modules(local, {"0": TensorRule(kind)}, comm)
        own_y, own_grad = run_forward_backward(local)
        return own_y, own_grad, result.blocks["0.weight"].take(grad)

    for own_y, own_grad, expected in SimulatedWorld(3).run(run):
        torch.testing.assert_close(own_y, y, **EXACT)
        torch.testing.assert_close(own_grad, expected, **EXACT)


def test_gathered_column_layer_returns_all_outputs():
    torch.manual_seed(2)
    whole = nn.Sequential(nn.Linear(5, 7), nn.Softmax(-1)).double()
    x = torch.randn(3, 5, dtype=torch.float64)
    y, grad_x, grads, _ = run_forward_backward(copy.deepcopy(whole), x)

    def run(comm):
        local = copy.deepcopy(whole)
        result = partition_modules(local, match_patterns(local, parse_rules("0=column(gathered=True)")), comm)
        return *run_forward_backward(local, x)[:3], result.blocks

    for own_y, own_grad_x, own_grads, blocks in SimulatedWorld(3).run(run):
        torch.testing.assert_close(own_y, y, **EXACT)
        torch.testing.assert_close(own_grad_x, grad_x, **EXACT)
        for key, grad in own_grads.items():
            torch.testing.assert_close(grad, blocks[key].take(grads[key]), **EXACT)


def test_a_column_and_a_row_layer_exchange_one_sum_each_way():
    whole, x = build_case("pair")
    rules = plan_tensor_partition(whole, None, 2, x[:1]).rules

    def run(comm):
        local = copy.deepcopy(whole)
        partition_modules(local, rules, comm)
        run_forward_backward(local, x)
        tally = comm.counters.tallies["cut"]["all_reduce"]
        return tally.calls, tally.sent_B

    forward_B, backward_B = 4 * 5 * 8, 4 * 6 * 8  # batch × outputs, batch × inputs; 2(P-1)/P = 1 of each
    assert SimulatedWorld(2).run(run) == [(2, forward_B + backward_B)] * 2


def test_frozen_parameters_and_training_mode_are_kept():
    whole = nn.Sequential(nn.Linear(4, 4), nn.ReLU(), nn.Linear(4, 4)).eval()
    whole[0].weight.requires_grad_(False)

    def run(comm):
        local = copy.deepcopy(whole)
        partition_modules(local, {"0": TensorRule("column"), "2": TensorRule("row")}, comm)
        return [p.requires_grad for p in local.parameters()], local[0].training

    assert SimulatedWorld(2).run(run) == [([False, True, True, True], False)] * 2


# -- random numbers ----------------------------------------------------------------------------------------------------


def test_sharded_dropout_uses_its_own_random_stream():
    whole = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 4), nn.Dropout(0.5))
    partition = plan_tensor_partition(whole, None, 2, torch.ones(1, 4))
    rules, parts = partition.rules, partition.sharded_dropouts
    assert parts == ["1"]

    def run(comm):
        torch.manual_seed(7)
        local = copy.deepcopy(whole)
        partition_modules(local, rules, comm)
        for path in parts:
            use_rank_local_rng(local.get_submodule(path), comm.rank)
        seen = []
        local[1].register_forward_hook(lambda m, i, o: seen.append(o == 0))
        first = local(torch.ones(16, 4)).detach()
        second = local(torch.ones(16, 4)).detach()
        return first, second, seen, torch.rand(3)

    (first, second, masks, after), (first_1, second_1, masks_1, after_1) = SimulatedWorld(2).run(run)
    assert torch.equal(first, first_1), "what follows the cut is the same on all ranks"
    assert torch.equal(second, second_1)
    assert torch.equal(after, after_1)
    assert not torch.equal(masks[0], masks_1[0]), "parts of one layer are dropped independently"
    assert not torch.equal(masks[0], masks[1]), "and anew in every step"


class DropoutAttention(CustomAttention):
    """Drops within its heads, by a function and not by a module."""

    def forward(self, x):
        q, k, v = (
            p(x).unflatten(-1, (self.num_heads, 2)).transpose(1, 2) for p in (self.q_proj, self.k_proj, self.v_proj)
        )
        self.seen = F.dropout(torch.ones_like(q), 0.5, self.training)
        return self.out_proj((q * k * v * self.seen).transpose(1, 2).flatten(-2))


def test_functional_dropout_in_attention_uses_its_own_stream():
    whole = nn.Sequential(DropoutAttention(False), nn.Dropout(0.5))
    partition = plan_tensor_partition(whole, "0=heads, ?_proj=column(unit=2), out_proj=row", 2, torch.ones(1, 3, 8))
    assert partition.sharded_dropouts == ["0"]

    def run(comm):
        torch.manual_seed(5)
        local = copy.deepcopy(whole)
        partition_modules(local, partition.rules, comm)
        use_rank_local_rng(local[0], comm.rank)
        return local(torch.ones(4, 3, 8)).detach(), local[0].seen, torch.rand(2)

    (y, seen, after), (y_1, seen_1, after_1) = SimulatedWorld(2).run(run)
    assert torch.equal(y, y_1)
    assert torch.equal(after, after_1)
    assert seen.shape == seen_1.shape
    assert not torch.equal(seen, seen_1)


# -- rules -------------------------------------------------------------------------------------------------------------


def test_rules_are_parsed_and_the_last_match_wins():
    rules = parse_rules("mlp.up=column, *.qkv=column(groups=3, unit=2), mlp.*=whole,")
    assert rules == {
        "mlp.up": TensorRule("column"),
        "*.qkv": TensorRule("column", groups=3, unit=2),
        "mlp.*": TensorRule("whole"),
    }
    model = nn.ModuleDict({"a": nn.ModuleDict({"mlp": nn.ModuleDict({"up": nn.Linear(2, 2)}), "qkv": nn.Linear(2, 6)})})
    assert match_patterns(model, rules) == {"a.qkv": TensorRule("column", groups=3, unit=2)}


@pytest.mark.parametrize(
    ("text", "error", "message"),
    [
        ("up", BadInput, "pattern=rule"),
        ("up=sideways", UnknownName, "column"),
        ("up=column(groups=0)", BadInput, "positive integers"),
        ("up=column(colour=1)", BadInput, "gathered="),
        ("nowhere=column", BadInput, "no module has this name"),
        ("1=column", BadInput, "Tanh"),
        ("0=column(unit=4)", BadInput, "not a multiple of 4"),
        ("0=column(unit=9)", BadInput, "1 units"),
        ("0=channels", BadInput, "BatchNorm"),
        ("0=column", BadInput, f"2 raised RuntimeError: {ADDMM_ERROR_PREFIX}mat1 and mat2"),
        ("0=column", BadInput, "take parts (…=row), or gather the outputs"),
        ("0=column(gathered=True), 2=row", BadInput, "2 raised RuntimeError"),
    ],
)
def test_invalid_rule_is_rejected_with_module_and_reason(text, error, message):
    model, x = build_case("pair")
    with pytest.raises(error, match=None) as caught:
        plan_tensor_partition(model, text, 2, x[:1])
    assert message in str(caught.value)
    assert not any(isinstance(m, nn.Linear) and m.out_features in (4, 5) and m is model[0] for m in model.modules())


def test_error_suggests_the_channels_rule_for_batch_norm():
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 2, 3))
    with pytest.raises(BadInput, match=r"split its channels in the same way: 1=channels"):
        plan_tensor_partition(model, "0=column, 3=row", 2, torch.ones(1, 1, 8, 8))


def test_model_without_recognized_layers_is_rejected():
    class Opaque(nn.Module):
        def __init__(self):
            super().__init__()
            self.first = nn.Linear(4, 4)

        def forward(self, x):
            return self.first(x)

    with pytest.raises(BadInput, match="found no layer of Opaque to split"):
        plan_tensor_partition(Opaque(), None, 2, torch.ones(1, 4))


def test_auto_leaves_a_module_that_fails_whole():
    class FixedHeadCount(CustomAttention):
        def forward(self, x):
            q, k, v = (p(x).unflatten(-1, (4, -1)).transpose(1, 2) for p in (self.q_proj, self.k_proj, self.v_proj))
            return self.out_proj(F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(-2))

    class Both(nn.Module):
        def __init__(self):
            super().__init__()
            self.attention, self.norm, self.feeding = FixedHeadCount(False), nn.LayerNorm(8), nn.ModuleDict()
            self.fc1, self.fc2 = nn.Linear(8, 12), nn.Linear(12, 8)

        def forward(self, x):
            return self.fc2(F.gelu(self.fc1(self.norm(self.attention(x)))))

    partition = plan_tensor_partition(Both(), None, 2, torch.ones(1, 3, 8))
    assert partition.rules.keys() == {"fc1", "fc2"}
    assert "left whole: attention.q_proj, as its code relies on the full size" in str(partition)


def test_tied_parameters_are_rejected():
    model = nn.Sequential(nn.Linear(4, 4), nn.ReLU(), nn.Linear(4, 4))
    model[2].weight = model[0].weight
    with pytest.raises(WorkerFailed, match=r"its weight is shared with 2.weight"):
        SimulatedWorld(2).run(lambda comm: partition_modules(copy.deepcopy(model), {"0": TensorRule("column")}, comm))
    with pytest.raises(BadInput, match="shared with a layer that is split in another way"):
        plan_tensor_partition(model, "0=column, 2=row", 2, torch.ones(1, 4))
    with pytest.raises(BadInput, match="found no layer"):
        plan_tensor_partition(model, None, 2, torch.ones(1, 4))


def test_inseparable_random_draws_are_rejected():
    class Dropping(CustomAttention):
        def forward(self, x):
            q, k, v = (p(x) for p in (self.q_proj, self.k_proj, self.v_proj))
            skip = F.dropout(x, 0.5, self.training)
            return self.out_proj(F.dropout(q * k * v, 0.5, self.training)) + skip

    with pytest.raises(BadInput, match="random numbers"):
        plan_tensor_partition(
            Dropping(False),
            "q_proj=column(unit=2), k_proj=column(unit=2), v_proj=column(unit=2), out_proj=row(unit=2)",
            3,
            torch.ones(1, 3, 8),
        )


# -- one mesh ----------------------------------------------------------------------------------------------------------


def test_collectives_follow_the_mesh_axes():
    def run(comm):
        comm.mesh = Mesh(data=2, tensor=3)
        x = torch.full((1,), float(comm.rank))
        return float(sum_over_ranks(x, comm.get_axis_group(frozenset({"tensor"})))), float(
            sum_over_ranks(x, comm.get_axis_group(frozenset({"data"})))
        )

    assert SimulatedWorld(6).run(run) == [(3.0, 3.0), (3.0, 5.0), (3.0, 7.0), (12.0, 3.0), (12.0, 5.0), (12.0, 7.0)]


# -- errors that keep the shape ----------------------------------------------------------------------------------------


class Between(nn.Module):
    """Two layers, and something between them that is not done element by element."""

    def __init__(self, between):
        super().__init__()
        self.fc1, self.fc2 = nn.Linear(6, 8), nn.Linear(8, 4)
        self.between = between

    def forward(self, x):
        return self.fc2(self.between(self.fc1(x)))


NON_ELEMENTWISE = {
    "softmax": lambda h: h.softmax(-1),
    "norm": lambda h: h / h.norm(),
    "layer norm": lambda h: F.layer_norm(h, h.shape[-1:]),
    "mean": lambda h: h - h.mean(-1, keepdim=True),
    "flip": lambda h: h.flip(-1),
    "scaled": lambda h: h / h.size(-1) ** 0.5,
}


@pytest.mark.parametrize("name", NON_ELEMENTWISE)
def test_non_elementwise_function_is_rejected_or_left_whole(name):
    model = Between(NON_ELEMENTWISE[name])
    with pytest.raises(BadInput, match="its outputs or gradients differ"):
        plan_tensor_partition(model, "fc1=column, fc2=row", 2, torch.ones(1, 6), check_outputs=True)
    both = nn.Sequential(model, nn.LayerNorm(4), nn.Linear(4, 5), nn.ReLU(), nn.Linear(5, 3))
    partition = plan_tensor_partition(both, None, 2, torch.ones(1, 6), check_outputs=True)
    assert partition.rules.keys() == {"2", "4"}
    assert list(partition.left_whole) == ["0.fc1"]
    assert "left whole: 0.fc1" in str(partition)
    assert plan_tensor_partition(both.to("meta"), None, 2, torch.ones(1, 6)).rules == partition.rules, "shapes suffice"
    assert plan_tensor_partition(both, partition.text, 2, torch.ones(1, 6)).rules == partition.rules, (
        "the text reproduces the partition"
    )


@pytest.mark.parametrize("name", MODELS)
def test_detected_rules_pass_the_output_check(name):
    whole, x = build_case(name)
    assert not plan_tensor_partition(whole.float(), None, 2, x[:1].float(), check_outputs=True).left_whole


def test_heads_rule_without_split_projections_is_rejected():
    for model, rule in (
        (nn.Sequential(nn.Linear(4, 4)), "0=heads"),
        (nn.ModuleDict({"a": CustomAttention(False)}), "a=heads"),
    ):
        with pytest.raises(BadInput, match="none of the layers in it is split"):
            partition_modules(model, match_patterns(model, parse_rules(rule)), MockCommunicator(0, 2))


def test_replica_start_keeps_rank_local_dropout_streams():
    whole = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 4))
    partition = plan_tensor_partition(whole, None, 2, torch.ones(1, 4))

    def run(comm):
        comm.mesh = Mesh(tensor=2)
        local = copy.deepcopy(whole)
        blocks = partition.apply(local, comm.get_axis_group(frozenset({"tensor"}))).blocks
        DataReplica(local, torch.optim.SGD(local.parameters(), lr=0.1), None, comm, common=False, blocks=blocks)
        seen = []
        local[1].register_forward_hook(lambda m, i, o: seen.append(o == 0))
        local(torch.ones(64, 4))
        return seen[0]

    first, second = SimulatedWorld(2).run(run)
    assert not torch.equal(first, second)


def test_repeated_module_in_a_sequential_is_listed_twice():
    again = nn.Softmax(-1)
    model = nn.Sequential(nn.Linear(8, 8), again, nn.Linear(8, 8), again, nn.Linear(8, 4))
    assert [path for path, _ in flatten_sequential(model, "rotate")] == ["0", "1", "2", "3", "4"]
    with pytest.raises(BadInput, match="softmax in 1 combines all of its features"):
        plan_tensor_partition(model, None, 2, torch.ones(1, 8))

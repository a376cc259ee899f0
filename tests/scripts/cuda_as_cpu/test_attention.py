"""FlexAttention has the values and gradients of dense attention."""

import math

import pytest
import torch

flex = pytest.importorskip("torch.nn.attention.flex_attention")
pytestmark = [
    pytest.mark.wide,
    pytest.mark.usefixtures("acceleration", "without_progress_thread"),
    pytest.mark.filterwarnings("ignore:.*(deprecated|should not be instantiated)"),
]
LENGTH, BLOCK = 10, 4
PLACES = torch.arange(LENGTH)
DOCUMENTS = torch.stack([PLACES // 3, PLACES // 7])


def is_seen(batch, head, query, key):
    return (query > key + head) & (DOCUMENTS[batch][query] == DOCUMENTS[batch][key])


def attend_densely(query, key, value, mask, modify=lambda x: x):
    key, value = (x.repeat_interleave(query.size(1) // x.size(1), 1) for x in (key, value))
    weights = modify(query @ key.mT / math.sqrt(query.size(3))).exp() * mask
    total = weights.sum(3, keepdim=True)
    return weights @ value / total.clamp_min(1e-300), total[..., 0].clamp_min(1e-300).log().where(total[..., 0] > 0, 0)


def make_leaves(*shapes):
    return [torch.randn(shape, dtype=torch.float64, device="cuda", requires_grad=True) for shape in shapes]


def assert_same(actual, expected, leaves):
    gradients = [torch.autograd.grad(sum(x.sin().sum() for x in y), leaves) for y in (actual, expected)]
    torch.testing.assert_close((actual, gradients[0]), (expected, gradients[1]), rtol=1e-11, atol=1e-11)  # float64


def prepare(function, is_compiled):
    torch.compiler.reset()
    return torch.compile(function, backend="aot_eager", fullgraph=True) if is_compiled else function


@pytest.mark.parametrize(
    ("kind", "is_compiled"), [("mask", False), ("return_lse", False), ("return_aux", False), ("return_aux", True)]
)
def test_masks_grouped_heads_and_learned_biases(kind, is_compiled):
    *inputs, bias = leaves = make_leaves((2, 4, LENGTH, 8), (2, 2, LENGTH, 8), (2, 2, LENGTH, 6), (4, LENGTH))

    def attend(*inputs):
        mask = flex.create_block_mask(is_seen, 2, 4, LENGTH, LENGTH, device="cuda", BLOCK_SIZE=BLOCK)
        if kind == "mask":
            return [flex.flex_attention(*inputs, block_mask=mask, enable_gqa=True)]
        options = {kind: True if kind == "return_lse" else flex.AuxRequest(lse=True)}
        y, lse = flex.flex_attention(*inputs, lambda x, b, h, q, k: x.tanh() + bias[h][k], mask, None, True, **options)
        return [y, (lse if kind == "return_lse" else lse.lse).nan_to_num(neginf=0)]

    same = DOCUMENTS[:, None, :, None] == DOCUMENTS[:, None, None]
    mask = (PLACES[:, None] > PLACES + torch.arange(4)[:, None, None]) & same
    if kind == "mask":
        assert_same(prepare(attend, is_compiled)(*inputs), attend_densely(*inputs, mask)[:1], inputs)
    else:
        expected = attend_densely(*inputs, mask, lambda x: x.tanh() + bias[:, None])
        assert_same(prepare(attend, is_compiled)(*inputs), expected, leaves)


@pytest.mark.parametrize("is_compiled", [False, True])
def test_blocks_that_are_not_listed_are_hidden_and_full_ones_are_not_masked(is_compiled):
    def listed(*rows):
        return torch.tensor([[rows]], dtype=torch.int32, device="cuda")

    partial, full = (listed(1, 1), listed([0, 1], [0, 1])), (listed(1, 0), listed([1, 0], [0, 1]))
    blocks = flex.BlockMask.from_kv_blocks(*partial, *full, BLOCK_SIZE=2, mask_mod=lambda b, h, q, k: q >= k)
    mask = torch.tensor([[1, 0, 1, 1], [1, 1, 1, 1], [1, 1, 0, 0], [1, 1, 0, 0]])
    inputs = make_leaves(*[(2, 3, 4, 8)] * 3)
    actual = prepare(flex.flex_attention, is_compiled)(*inputs, block_mask=blocks.to("cuda"))
    assert_same([actual], attend_densely(*inputs, mask)[:1], inputs)


def test_a_mask_of_another_length_is_rejected():
    mask = flex.create_block_mask(flex.noop_mask, None, None, 8, 8, device="cuda")
    with pytest.raises(ValueError, match="was created for the lengths"):
        flex.flex_attention(*torch.ones(3, 1, 1, 4, 8), block_mask=mask)

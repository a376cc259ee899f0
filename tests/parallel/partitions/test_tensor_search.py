"""``tensor=auto`` finds what can be split from the data flow, whatever the modules are called, also without values."""

import copy
import dataclasses
import functools
from collections import OrderedDict

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands.communication.topology import Mesh
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.communication.transports.threads import ThreadsWorld
from manyhands.engine.tape.follow.single_calls import products
from manyhands.errors import BadInput, WorkerFailed
from manyhands.parallel.partitions.cut import Workload
from manyhands.parallel.partitions.tensor.planner import plan_tensor_partition
from manyhands.tasks.data.loading import as_dataset
from manyhands.tasks.models.factory import copy_to_meta
from manyhands.training.plan.partitioning import build_cut
from tests.engine.tape.programs import needs_library
from tests.parallel.partitions.schemes import EXACT, make_samples
from tests.scripts.user_loop.running import on_workers

WIDTH = 12
X = make_samples(2, 5, WIDTH)


class Custom(nn.Module):
    """A module of the given attributes, whose forward is ``function(self, x)``."""

    def __init__(self, function, **attributes):
        super().__init__()
        self.function = function
        for name, value in attributes.items():
            setattr(self, name, value)

    def forward(self, x):
        return self.function(self, x)


class TransposedLinear(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.weight, self.bias = nn.Parameter(torch.randn(inputs, outputs) / 4), nn.Parameter(torch.randn(outputs))

    def forward(self, x):
        return torch.addmm(self.bias, x.view(-1, x.shape[-1]), self.weight).view(*x.shape[:-1], -1)


class Adapted(nn.Module):
    """A frozen layer with a low-rank adapter."""

    def __init__(self, inputs, outputs):
        super().__init__()
        self.base = nn.Linear(inputs, outputs).requires_grad_(False)
        self.down, self.up = nn.Linear(inputs, 4, bias=False), nn.Linear(4, outputs, bias=False)

    def forward(self, x):
        return self.up(self.down(x)) / 2 + self.base(x)


def linears(kind=nn.Linear, **sizes):
    return {name: kind(*size) for name, size in sizes.items()}


def split_heads(x, width=4):
    return x.unflatten(-1, (-1, width)).transpose(1, 2)


def merge_heads(x):
    return x.transpose(1, 2).flatten(2)


def fused_by_input_size(m, x):
    """Attention whose sizes come from attributes and from the block's input."""
    batch, length, width = x.shape
    q, k, v = (t.view(batch, length, m.n, width // m.n).transpose(1, 2) for t in m.a(x).split(m.width, dim=2))
    scores = (q @ k.transpose(-2, -1) / k.shape[-1] ** 0.5).softmax(-1)
    return m.b((scores @ v).transpose(1, 2).contiguous().view(batch, length, width))


def fused_by_head(m, x):
    q, k, v = m.a(x).view(*x.shape[:2], m.n, -1).chunk(3, -1)
    scores = torch.einsum("bqhd,bkhd->bhqk", q, k).softmax(-1)
    return m.b(torch.einsum("bhqk,bkhd->bqhd", scores, v).flatten(2))


def grouped_queries(m, x):
    """Attention with rotary positions and a norm that all heads share."""
    angles = torch.arange(x.shape[1])[:, None] * torch.tensor([1, 0.1, 1, 0.1], dtype=x.dtype)
    q, k = m.norm(split_heads(m.a(x))), split_heads(m.b(x))
    q, k = (t * angles.cos() + torch.cat([-t[..., 2:], t[..., :2]], -1) * angles.sin() for t in (q, k))
    return m.d(merge_heads(F.scaled_dot_product_attention(q, k, split_heads(m.c(x)), is_causal=True, enable_gqa=True)))


def fused_grouped_queries(m, x):
    q, k, v = map(split_heads, m.a(x).split([m.queries, m.keys, m.keys], -1))
    return m.b(merge_heads(F.scaled_dot_product_attention(q, k.repeat_interleave(2, 1), v.repeat_interleave(2, 1))))


def position_bias(m, x):
    positions = torch.arange(x.shape[1])
    bias = m.table((positions[:, None] - positions).abs()).permute(2, 0, 1)
    h = split_heads(m.a(x))
    return m.b(merge_heads((h @ h.mT + bias + torch.zeros(m.n, 1, 1)).softmax(-1) @ h))


def residual_convolutions(m, x):
    x = m.stem(x.view(2, 5, 3, 4))
    x = F.relu(m.second_norm(m.second(F.max_pool2d(m.norm(m.first(x)).relu_(), 1))) + x)
    return m.head(x.mean((2, 3)))


def gate_in_halves(m, x):
    gate, up = m.a(x).chunk(2, -1)
    return m.b(F.silu(gate) * up)


def feed_forward(m, x):
    return m.b(F.gelu(m.a(x)))


def build_grouped():
    return Custom(grouped_queries, norm=nn.LayerNorm(4), **linears(a=(12, 36), b=(12, 12), c=(12, 12), d=(36, 12)))


#: For each model, the rules that are expected.
CASES = {
    "nested": (
        lambda: Custom(
            lambda m, x: m.outer(m.inner(x)) + x,
            inner=Custom(lambda m, x: m.a(x).tanh(), a=nn.Linear(12, 7)),
            outer=Custom(lambda m, x: m.norm(m.b(x)), b=nn.Linear(7, 12), norm=nn.LayerNorm(12)),
        ),
        "inner.a=column outer.b=row",
    ),
    "gate in halves": (lambda: Custom(gate_in_halves, **linears(a=(12, 10), b=(5, 3))), "a=column(groups=2) b=row"),
    "transposed and fused": (
        lambda: Custom(fused_by_input_size, n=3, width=12, **linears(TransposedLinear, a=(12, 36), b=(12, 12))),
        "a=column(groups=3, unit=4) b=row(unit=4) =heads",
    ),
    "fused by head": (
        lambda: Custom(fused_by_head, n=3, **linears(a=(12, 36), b=(12, 12))),
        "a=column(unit=12) b=row(unit=4) =heads",
    ),
    "grouped queries": (build_grouped, "a=column(unit=12) b=column(unit=4) c=column(unit=4) d=row(unit=12) norm=heads"),
    "fused grouped queries": (
        lambda: Custom(fused_grouped_queries, queries=24, keys=12, **linears(a=(12, 48), b=(24, 12))),
        "a=column(groups=3, unit=8) b=row(unit=8) =heads",
    ),
    "position bias": (
        lambda: Custom(position_bias, n=3, table=nn.Embedding(5, 3), **linears(a=(12, 12), b=(12, 12))),
        "table=channels a=column(unit=4) b=row(unit=4) =heads",
    ),
    "residual convolutions": (
        lambda: Custom(
            residual_convolutions,
            **{name: nn.Conv2d(5 if name == "stem" else 6, 6, 3, padding=1) for name in ("stem", "first", "second")},
            norm=nn.BatchNorm2d(6),
            second_norm=nn.BatchNorm2d(6),
            head=nn.Linear(6, 3),
        ),
        "first=column norm=channels second=row",
    ),
    "adapters": (
        lambda: Custom(feed_forward, **linears(Adapted, a=(12, 9), b=(9, 12))),
        "a.up=column a.base=column b.down=row b.base=row",
    ),
}


def build(factory):
    torch.manual_seed(0)
    return factory().double()


def describe(partition):
    return " ".join(f"{path}={rule}" for path, rule in partition.rules.items())


def run_step(model, x):
    y = model(x)
    (y * torch.linspace(-1, 1, y.numel(), dtype=y.dtype).view(y.shape)).sum().backward()
    return y.detach(), {name: p.grad for name, p in model.named_parameters() if p.requires_grad}


def assert_equals_whole(whole, partition, x, size=2):
    """Compare outputs and gradients with the whole model's; return the number of all-reduces."""
    y, grads = run_step(copy.deepcopy(whole), x)

    def run(comm):
        local = copy.deepcopy(whole)
        blocks = partition.apply(local, comm).blocks
        own_y, own_grads = run_step(local, x)
        assert local.state_dict().keys() == whole.state_dict().keys()
        torch.testing.assert_close(own_y, y, **EXACT)
        expected = {name: blocks[name].take(grad) if name in blocks else grad for name, grad in grads.items()}
        torch.testing.assert_close(own_grads, expected, **EXACT)
        return comm.counters.tallies["cut"]["all_reduce"].calls

    return SimulatedWorld(size).run(run)[0]


def after_norm(factory):
    """Put parameters before a block, whose gradients depend on the sum of its input's gradient."""
    return build(lambda: nn.Sequential(nn.LayerNorm(WIDTH), factory()))


@pytest.mark.parametrize("name", CASES)
def test_rules_follow_the_data_flow_and_keep_the_gradients(name):
    factory, expected = CASES[name]
    whole = after_norm(factory)
    partition = plan_tensor_partition(whole, None, 2, X[:1].repeat(2, 1, 1), check_outputs=True)
    assert describe(partition).replace("1.", "").replace(" 1=", " =") == expected
    assert_equals_whole(whole, partition, X)


@pytest.mark.slow  # torch loads its meta kernels
@pytest.mark.parametrize("name", CASES)
def test_meta_model_gets_the_same_rules_and_shards(name):
    whole = after_norm(CASES[name][0])
    hollow = copy_to_meta(whole)
    real, meta = (plan_tensor_partition(model, None, 3, X, check_outputs=True) for model in (whole, hollow))
    assert (meta.rules, meta.changes) == (real.rules, real.changes)
    assert_equals_whole(whole, meta, X, 3)


def test_projections_of_one_input_share_a_backward_all_reduce():
    whole = after_norm(
        lambda: Custom(lambda m, x: m.d(m.a(x) * m.b(x) * m.c(x)), **linears(a=(12, 6), b=(12, 6), c=(12, 6), d=(6, 3)))
    )
    assert assert_equals_whole(whole, plan_tensor_partition(whole, None, 2, X), X) == 2


def build_language_model(words=7, *, tied=True):
    model = Custom(lambda m, x: m.head(m.norm(m.words(x))), words=nn.Embedding(words, 4, padding_idx=5))
    model.norm, model.head = nn.LayerNorm(4), nn.Linear(4, words)
    model.bias = model.head.bias  # as BERT's head does
    if tied:
        model.head.weight = model.words.weight
    return model.double()


@pytest.mark.parametrize(("words", "tied"), [(7, True), (4097, False)])
def test_tied_or_large_vocabulary_is_split(words, tied):
    whole, tokens = build_language_model(words, tied=tied), torch.tensor([[0, 5, 6, words - 1]])
    partition = plan_tensor_partition(whole, None, 2, tokens, check_outputs=True)
    assert describe(partition) == "words=row head=column(gathered=True)"
    assert_equals_whole(whole, partition, tokens)

    def look_up_unknown_word(comm):
        local = copy.deepcopy(whole)
        partition.apply(local, comm)
        assert (local.head.weight is local.words.weight) == tied
        local(torch.tensor([[words]]))

    with pytest.raises(WorkerFailed, match="index out of range"):
        SimulatedWorld(2).run(look_up_unknown_word)


def test_tp_plan_chooses_the_pairs_and_the_gathered_layers():
    model = build(lambda: nn.Sequential(*(m for _ in range(3) for m in (nn.Linear(12, 12), nn.Tanh()))))
    assert describe(plan_tensor_partition(model, None, 2, X)) == "0=column 2=row"
    model.tp_plan = {"0": "colwise_gather_output", "2": "colwise", "4": "rowwise"}
    partition = plan_tensor_partition(model, None, 2, X)
    assert describe(partition) == "2=column 4=row 0=column(gathered=True)"
    assert_equals_whole(model, partition, X)


def test_overrides_replace_whole_groups():
    model = build(lambda: nn.Sequential(*(Custom(feed_forward, **linears(a=(12, 8), b=(8, 12))) for _ in range(2))))
    for text, expected in {
        "auto, 0=whole": "1.a=column 1.b=row",
        "auto, 0.a=column": "0.a=column 0.b=row 1.a=column 1.b=row",
        "auto, 0.b=column(gathered=True)": "1.a=column 1.b=row 0.b=column(gathered=True)",
    }.items():
        partition = plan_tensor_partition(model, text, 2, X, check_outputs=True)
        assert (describe(partition), partition.text) == (expected, text)
        assert_equals_whole(model, partition, X)


@dataclasses.dataclass
class Output:
    y: torch.Tensor
    hidden: torch.Tensor


def keep_hidden(m, x):
    m.hidden = m.a(x).relu()
    return m.b(m.hidden)


def write_into_buffer(m, x):
    h = m.a(x)
    padded = torch.zeros(*h.shape[:-1], h.shape[-1], dtype=h.dtype)
    padded[:] = h
    return m.b(padded)


def with_tensor_hook(hook):
    def forward(m, x):
        h = m.a(x).tanh()
        if h.requires_grad:
            h.register_hook(hook)
        return m.b(h)

    return forward


def penalize_covariance(m, x):
    h = m.a(x).tanh()
    return m.b(h) + x * (h.flatten(0, 1).T.cov().square().mean() if len(x) > 1 else 0)


def normalize_with_gradients(m, x):
    return m.b(F.normalize(m.a(x), dim=-1) if torch.is_grad_enabled() else m.a(x))


def differentiate_by_input(m, x):
    x = x.detach().requires_grad_()
    return torch.autograd.grad(m.b(m.a(x).tanh()).sum(), x, create_graph=True)[0]


UNSPLITTABLE = {
    "hook that normalizes the gradient": with_tensor_hook(lambda grad: grad / grad.norm()),
    "hook that reorders the gradient": with_tensor_hook(lambda g: torch.cat([g[..., 1:], g[..., :1]], -1)),
    "only with gradients": normalize_with_gradients,
    "derivative by the input": differentiate_by_input,
    "position within the layer": lambda m, x: m.b((h := m.a(x)) * torch.arange(h.shape[-1])),
    "size as a tensor": lambda m, x: m.b((h := m.a(x)) / torch.tensor(h.shape[-1])),
    "size after the pair": lambda m, x: m.b(h := m.a(x).relu()) / h.shape[-1],
    "rotated": lambda m, x: m.b(m.a(x).roll(1, -1)),
    "gate from a whole tensor": lambda m, x: m.b(m.a(x) * m.norm(x).mean(-1, keepdim=True)),
    "scale that is also used outside": lambda m, x: m.b(m.a(x) * m.scale) * m.scale,
    "weight that is read directly": lambda m, x: m.b(m.a(x).relu()) + m.a.weight.sum(),
    "returned features": lambda m, x: Output(m.b(h := m.a(x).relu()), h),
    "kept features": keep_hidden,
    "written features": write_into_buffer,
    "second input": lambda m, x: m.b(m.a(x).relu()) + m.b(x[..., :8]),
}


@pytest.mark.parametrize("name", UNSPLITTABLE)
@pytest.mark.parametrize("prepare", [copy.copy, pytest.param(copy_to_meta, marks=pytest.mark.slow)])
def test_split_that_would_change_results_is_found_without_comparing_outputs(name, prepare):
    parts = {"norm": nn.LayerNorm(12), "scale": nn.Parameter(torch.ones(())), **linears(a=(12, 8), b=(8, 12))}
    with pytest.raises(BadInput, match="found no layer of Custom"):
        plan_tensor_partition(prepare(Custom(UNSPLITTABLE[name], **parts).double()), None, 2, X)


def test_elementwise_tensor_hook_works_on_shards():
    whole = after_norm(lambda: Custom(with_tensor_hook(lambda g: g.clamp(-0.1, 0.1)), **linears(a=(12, 8), b=(8, 12))))
    partition = plan_tensor_partition(whole, None, 2, X, check_outputs=True)
    assert describe(partition) == "1.a=column 1.b=row"
    assert_equals_whole(whole, partition, X)


def test_tensor_hook_that_works_only_later_is_no_obstacle():
    def forward(m, x):
        h = m.a(x).tanh()
        if h.requires_grad:
            h.register_hook(lambda g: g * scale)
        scale = 2
        return m.b(h)

    whole = after_norm(lambda: build_block(forward))
    assert_equals_whole(whole, plan_tensor_partition(whole, None, 2, X, check_outputs=True), X)


def test_samples_that_pass_one_by_one_are_not_collated():
    samples = [(make_samples(3 + i, WIDTH), make_samples(3 + i, WIDTH).flip(0)) for i in range(4)]
    cut = build_cut(mh.Plan(mesh="data=2,tensor=2"), Mesh([("data", 2), ("tensor", 2)]))
    workload = Workload(as_dataset(samples), 2, None, F.mse_loss, "sgd")
    notes = []
    cut.fit(build(lambda: build_block(feed_forward)), workload, notes)
    assert notes[0].startswith("cut among 2 workers: a column")


class NormalizeGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad / grad.norm()


def normalize_gradient(m, x):
    return m.b(NormalizeGradient.apply(m.a(x)))


def build_backward_hook():
    block = nn.Sequential(OrderedDict(a=nn.Linear(12, 8), act=nn.Tanh(), b=nn.Linear(8, 12)))
    block.act.register_full_backward_hook(lambda _, inputs, outputs: (inputs[0] - inputs[0].mean(),))
    return block


def build_block(forward):
    return Custom(forward, **linears(a=(12, 8), b=(8, 12)))


#: Blocks that mix their features in a way that one sample in evaluation mode does not show.
HIDDEN_MIXING = {
    "larger batches": functools.partial(build_block, penalize_covariance),
    "gradients enabled": functools.partial(build_block, normalize_with_gradients),
    "tensor hook": functools.partial(build_block, UNSPLITTABLE["hook that normalizes the gradient"]),
    "autograd function": functools.partial(build_block, normalize_gradient),
    "backward hook": build_backward_hook,
}


def build_hidden_mixing(name):
    return build(lambda: nn.Sequential(HIDDEN_MIXING[name](), nn.LayerNorm(12), build_block(feed_forward)))


@pytest.mark.parametrize("name", HIDDEN_MIXING)
def test_block_that_mixes_features_only_in_training_trains_like_one_worker(name):
    data = make_samples(8, 5, WIDTH), make_samples(8, 5, WIDTH).flip(0)
    one, two = (
        mh.train(
            mh.Task(model=build_hidden_mixing(name), data=(data, data), loss=F.mse_loss, batch_size=4, epochs=1),
            mh.Plan(mesh=mesh, transport="threads", engine="eager"),
            progress=False,
        )
        for mesh in ("data=1", "tensor=2")
    )
    torch.testing.assert_close(two.model.state_dict(), one.model.state_dict(), **EXACT)
    assert "2.a column" in two.notes[-1]
    assert "left whole: 0.a" in two.notes[-1]


def train_in_own_loop(worker):
    model = build_hidden_mixing("larger batches")
    batch = make_samples(4, 5, WIDTH)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), example=batch)
    F.mse_loss(model(batch), batch.flip(0)).backward()
    optimizer.step()
    return {name: x.clone() for name, x in model.state_dict().items()}


def test_own_loop_leaves_a_block_whole_that_mixes_features_only_in_batches():
    (expected,) = on_workers(train_in_own_loop, 1)
    for weights in on_workers(train_in_own_loop, 2, {"mesh": "tensor=2"}):
        torch.testing.assert_close(weights, expected, **EXACT)


@pytest.mark.parametrize("name", HIDDEN_MIXING)
def test_named_rules_for_a_block_that_mixes_features_only_in_training_are_rejected(name):
    with pytest.raises(BadInput, match="its outputs or gradients differ from the whole model's"):
        plan_tensor_partition(build_hidden_mixing(name), "0.a=column, 0.b=row", 2, X, check_outputs=True)


class NoisyAttention(nn.MultiheadAttention):
    def forward(self, query, key, value):
        return super().forward(query + self.training, key, value)


@pytest.mark.parametrize("kind", [nn.MultiheadAttention, NoisyAttention])
def test_attention_with_a_hook_or_its_own_forward_stays_whole(kind):
    model = Custom(lambda m, x: m.attention(x, x, x)[0], attention=kind(WIDTH, 2)).double()
    if kind is nn.MultiheadAttention:
        model.attention.register_forward_pre_hook(lambda *_: None)
    with pytest.raises(BadInput, match="left whole: attention, as it has hooks or its own forward"):
        plan_tensor_partition(model, None, 2, X)


def with_hooks():
    model = nn.Sequential(nn.Linear(WIDTH, 8), nn.Tanh(), nn.Linear(8, WIDTH))
    model[0].register_forward_pre_hook(lambda _, args: args[0].flip(-1))
    model[0].register_forward_hook(lambda _, args, output: output.cumsum(-1))
    model[0].register_full_backward_hook(lambda _, inputs, outputs: (inputs[0].tanh(),))
    return model


def test_gathered_column_layer_keeps_its_hooks():
    whole = after_norm(with_hooks)
    assert_equals_whole(whole, plan_tensor_partition(whole, "1.0=column(gathered=True)", 2, X, check_outputs=True), X)


@pytest.mark.parametrize("layer", [0, 2])
@pytest.mark.parametrize("register", ["register_forward_hook", "register_full_backward_pre_hook"])
def test_rule_for_a_layer_whose_hooks_would_see_a_shard_is_rejected(layer, register):
    model = nn.Sequential(nn.Linear(WIDTH, 8), nn.Tanh(), nn.Linear(8, WIDTH)).double()
    getattr(model[layer], register)(lambda *_: None)
    with pytest.raises(BadInput, match=f"{layer} has hooks, which would not work on its shard"):
        plan_tensor_partition(model, "0=column, 2=row", 2, X)


def test_output_of_a_column_layer_can_be_changed_in_place():
    whole = after_norm(lambda: nn.Sequential(nn.Linear(12, 8), nn.ReLU(inplace=True), nn.Linear(8, 12)))
    assert_equals_whole(whole, plan_tensor_partition(whole, None, 2, X), X)


def test_data_assigned_to_a_parameter_of_all_ranks_is_kept():
    def halve_scale(m, x):
        m.scale.data = m.scale.data / 2
        return m.b(m.a(x) * m.scale)

    model = Custom(halve_scale, scale=nn.Parameter(torch.ones(())), **linears(a=(12, 8), b=(8, 12))).double()
    partition = plan_tensor_partition(model, None, 2, X)

    def run(comm):
        local = copy.deepcopy(model)
        partition.apply(local, comm)
        run_step(local, X)
        return local.scale.item()

    assert SimulatedWorld(2).run(run) == [0.5, 0.5]


def test_too_few_key_value_heads_are_named():
    with pytest.raises(BadInput, match="left whole: a, as it has 3 independent groups of features, fewer than the 4"):
        plan_tensor_partition(build(build_grouped), None, 4, X)


def test_split_that_differs_only_in_evaluation_is_excluded_in_the_plan():
    odd = Custom(lambda m, x: m.b(m.a(x) if m.training else m.a(x).softmax(-1)), **linears(a=(12, 8), b=(8, 12)))
    model = nn.Sequential(odd, nn.LayerNorm(12), Custom(feed_forward, **linears(a=(12, 8), b=(8, 12)))).double()
    partition = plan_tensor_partition(model, None, 2, X, check_outputs=True)
    assert (describe(partition), partition.text) == ("2.a=column 2.b=row", "auto, 0.a=whole")


def test_branches_on_values_follow_the_whole_model():
    def route(m, x):
        y = m.first(x)
        chosen = y[..., 0] > y[..., 1]
        return m.second(y[chosen]) * y.sum().item()

    blocks = {name: Custom(feed_forward, **linears(a=(12, 8), b=(8, 12))) for name in ("first", "second")}
    assert len(plan_tensor_partition(Custom(route, **blocks).double(), None, 2, X).rules) == 4


@needs_library
@pytest.mark.parametrize("kind", [nn.Linear, TransposedLinear])
def test_native_engine_trains_shards_like_one_worker(kind, monkeypatch):
    torch.manual_seed(0)
    block = Custom(
        lambda m, x: m.c(m.a(x).tanh() * m.b(x)) / 99, **linears(kind, a=(256, 512), b=(256, 512), c=(512, 256))
    )
    model = nn.Sequential(nn.Embedding(513, 256), block, nn.LayerNorm(256), nn.Linear(256, 513))
    model[3].weight = model[0].weight
    nn.init.normal_(model[0].weight, std=0.05)
    data = torch.randint(513, (8,)), torch.randint(513, (8,))
    calls = []
    multiply = products.multiply_natively
    monkeypatch.setattr(
        products, "multiply_natively", lambda *args, **kwargs: calls.append(1) or multiply(*args, **kwargs)
    )
    one, two = (
        mh.train(
            mh.Task(model=copy.deepcopy(model), data=(data, data), batch_size=4, epochs=1, optimizer="sgd(lr=0.01)"),
            mh.Plan(mesh=mesh, transport="threads", engine=engine, micro_batches=2),
            progress=False,
        )
        for mesh, engine in [("data=1", "eager"), ("tensor=2", "native")]
    )
    assert len(calls) >= 2 * 4 * 4 * 3, "ranks × passes × layers × products"
    torch.testing.assert_close(two.model.state_dict(), one.model.state_dict(), rtol=1e-5, atol=1e-5)


# -- random numbers ----------------------------------------------------------------------------------------------------


def drop_inside_and_after(m, x):
    hidden = F.dropout(m.a(x).exp(), 0.5, m.training)
    m.masks.append([row[:3] for row in (hidden == 0).flatten(0, -2).tolist()])
    return F.dropout(m.b(hidden), 0.5, m.training)


def build_dropping():
    return after_norm(lambda: Custom(drop_inside_and_after, masks=[], **linears(a=(12, 7), b=(7, 12))))


@pytest.mark.parametrize("world", [SimulatedWorld, ThreadsWorld])
def test_ranks_drop_their_shards_independently_and_whole_tensors_alike(world):
    whole = build_dropping()
    partition = plan_tensor_partition(whole, None, 2, X)

    def run(comm):
        if world is SimulatedWorld:
            torch.manual_seed(1)
        local = copy.deepcopy(whole)
        partition.apply(local, comm)
        steps = [run_step(local, X) for _ in range(3)]
        return [y for y, _ in steps], steps[-1][1]["0.weight"], local[1].masks

    (outputs, grad, masks), (other_outputs, other_grad, other_masks) = world(2).run(run)
    torch.testing.assert_close((outputs, grad), (other_outputs, other_grad), rtol=0, atol=0)
    assert not torch.equal(outputs[0] == 0, outputs[1] == 0)
    assert masks[0] != masks[1]
    assert masks[0] != other_masks[0]


def test_block_whose_draws_cannot_be_told_apart_stays_whole():
    odd = Custom(lambda m, x: F.dropout(x) + m.b(F.dropout(m.a(x)) * torch.rand(())), **linears(a=(12, 8), b=(8, 12)))
    model = nn.Sequential(odd, nn.LayerNorm(12), Custom(feed_forward, **linears(a=(12, 8), b=(8, 12)))).double()
    partition = plan_tensor_partition(model, None, 2, X)
    assert describe(partition) == "2.a=column 2.b=row"
    assert "random draws" in partition.left_whole["0.a"]


def test_activation_checkpointing_repeats_a_ranks_dropout():
    whole = build_dropping()
    partition = plan_tensor_partition(whole, None, 2, X)

    def run(comm, recomputes):
        torch.manual_seed(1)
        local = copy.deepcopy(whole)
        partition.apply(local, comm)
        model = Custom(
            lambda m, x: checkpoint(m.inner, x, use_reentrant=False) if recomputes else m.inner(x), inner=local
        )
        return [run_step(model, X) for _ in range(2)]

    torch.testing.assert_close(SimulatedWorld(2).run(run, True), SimulatedWorld(2).run(run, False), **EXACT)


# -- published architectures -------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt2", "llama", "bert", "t5", "vit", "lora"])
def test_every_block_of_a_transformer_is_split_also_without_values(name):
    from tests.parallel.partitions import architectures

    model = architectures.build_model(name)
    inputs = torch.utils.data.default_collate(architectures.make_samples(name)[:1])
    wrapped = Custom(lambda m, x: m.inner(**x), inner=model)
    real, meta = (
        plan_tensor_partition(m, None, 2, inputs, check_outputs=True) for m in (wrapped, copy_to_meta(wrapped))
    )
    assert not real.left_whole
    assert real.rules == meta.rules
    matrices = {n.removesuffix(".weight") for n, p in wrapped.named_parameters() if p.dim() == 2 and "lora_" not in n}
    assert {path for path in matrices if any(c.isdigit() for c in path)} <= real.rules.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", [pytest.param("resnet10t", marks=pytest.mark.e2e("timm")), "test_vit"])
def test_models_of_timm_train_like_one_worker(name):
    timm = pytest.importorskip("timm")
    torch.manual_seed(0)
    model = timm.create_model(name, num_classes=3, **({"img_size": 32} if "vit" in name else {})).double()
    data = make_samples(8, 3, 32, 32), torch.arange(8) % 3
    one, two = (
        mh.train(
            mh.Task(model=copy.deepcopy(model), data=(data, data), batch_size=4, epochs=1),
            mh.Plan(mesh=mesh, transport="threads", engine="eager"),
            progress=False,
        )
        for mesh in ("data=1", "tensor=2")
    )
    assert "left whole" not in two.notes[-1]
    torch.testing.assert_close(two.model.state_dict(), one.model.state_dict(), rtol=1e-8, atol=1e-8)


@pytest.mark.slow
def test_run_with_dropout_and_a_tied_head_resumes_exactly(tmp_path):
    data = torch.randint(7, (16,)), torch.randint(7, (16,))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(7, 12), nn.TransformerEncoderLayer(12, 3, 7, batch_first=True), nn.Linear(12, 7))
    model.insert(1, nn.Unflatten(-1, (1, 12)))
    model.insert(3, nn.Flatten())
    model[4].weight = model[0].weight

    def train(steps, **options):
        task = mh.Task(model=copy.deepcopy(model), data=(data, data), batch_size=4, steps=steps, optimizer="adam")
        return mh.train(task, mh.Plan(mesh="tensor=2", transport="shared", threads=1), progress=False, **options).model

    train(2, out=tmp_path)
    resumed = train(4, out=tmp_path, resume=True)
    torch.testing.assert_close(resumed.state_dict(), train(4).state_dict(), rtol=0, atol=0)
    assert resumed[4].weight is resumed[0].weight
    assert repr(resumed) == repr(model)

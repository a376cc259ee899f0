"""Stages that replay the model's own forward train like one process, whatever its inputs, outputs and Python."""

import copy
import dataclasses
import random

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, default_collate

import manyhands as mh
from manyhands.api import outline_plan
from manyhands.communication.topology import Mesh
from manyhands.errors import BadInput
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.parallel.partitions.cut import CutOptions, Workload
from manyhands.parallel.partitions.pipeline.cut import PipelineCut
from manyhands.parallel.partitions.pipeline.splitting.replay import build_replay_stages
from manyhands.parallel.partitions.pipeline.splitting.replay_layout import ReplayPlanner
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.tasks import data as data_sets
from manyhands.tasks.models.hooks import unpack_inputs

VOCABULARY, WIDTH, BATCH_SIZE = 23, 8, 8
LEARNING_RATE = 0.1


@dataclasses.dataclass
class Output:
    logits: Tensor
    loss: Tensor | None = None


class MaskedBlock(nn.Module):
    """Mixes positions under a mask. The first block makes a bias, which all later ones use, as in T5."""

    def __init__(self, *, is_first: bool) -> None:
        super().__init__()
        self.linear = nn.Linear(WIDTH, WIDTH)
        self.bias = nn.Parameter(torch.randn(WIDTH)) if is_first else None

    def forward(self, x, mask, bias, *, angles):
        bias = self.bias.tanh() if bias is None else bias
        kept = x if mask is None else x * mask[..., None]
        return self.linear(kept.cumsum(1) * angles + bias).tanh(), bias


class Angles(nn.Module):
    def forward(self, x):
        return torch.arange(x.shape[1], dtype=x.dtype).cos()[:, None]


class LanguageModel(nn.Module):
    """Has keyword inputs, a branch on the mask and one on activations, a bare parameter and a tied head."""

    def __init__(self, vocabulary=VOCABULARY) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, WIDTH, padding_idx=0)
        self.position = nn.Parameter(torch.randn(9, WIDTH))
        self.angles = Angles()
        self.blocks = nn.ModuleList(MaskedBlock(is_first=k == 0) for k in range(4))
        self.head = nn.Linear(WIDTH, vocabulary, bias=False)
        self.head.weight = self.embedding.weight

    def embed(self, tokens):
        return self.embedding(tokens)

    def forward(self, tokens, mask, labels=None):
        x = self.embed(tokens) + self.position[: tokens.shape[1]]
        mask = None if mask.all() else mask.to(x.dtype)
        angles, bias = self.angles(x), None
        for block in self.blocks:
            update, bias = block(x, mask, bias, angles=angles)
            x = x + update * (0.5 if update.abs().max() < 2 else 0.0)
        logits = self.head(x)
        return Output(logits, None if labels is None else F.cross_entropy(logits.transpose(1, 2), labels))


class ShiftedTokens(LanguageModel):
    """Looks up rows that the batch does not name, so the first stage needs the whole table."""

    def embed(self, tokens):
        return self.embedding((tokens + 1) % VOCABULARY)


class FrozenTable(LanguageModel):
    def __init__(self) -> None:
        super().__init__()
        self.embedding.requires_grad_(False)


def build(kind=LanguageModel, *arguments):
    torch.manual_seed(0)
    return kind(*arguments).double()


def make_samples():
    """Return four batches: of different lengths, the first without padding, and one with only a few labels."""
    generator = torch.Generator().manual_seed(1)
    samples = []
    for batch, length in enumerate((3, 4, 9, 5)):
        for row in range(BATCH_SIZE):
            mask = torch.arange(length) < (length if batch == 0 else 1 + row % length)
            tokens, labels = torch.randint(1, VOCABULARY, (2, length), generator=generator)
            is_counted = mask & (batch != 1 or row > 5)
            samples.append({"tokens": tokens * mask, "mask": mask, "labels": labels.masked_fill(~is_counted, -100)})
    return samples


def split_labels(samples):
    return [({"tokens": s["tokens"], "mask": s["mask"]}, s["labels"]) for s in samples]


def read_logits(outputs, labels):
    return F.cross_entropy(outputs.logits.transpose(1, 2), labels)


def assert_trains_like_a_loop(model, samples, loss=None, tolerance=1e-10, **plan):
    """Compare the weights after an epoch and the test loss (float64 by default); return the result."""
    expected = copy.deepcopy(model)
    optimizer = torch.optim.SGD(expected.parameters(), lr=LEARNING_RATE)
    for batch in DataLoader(make_samples(), BATCH_SIZE):
        optimizer.zero_grad()
        expected(**batch).loss.backward()
        nn.utils.clip_grad_norm_(expected.parameters(), 1.0)
        optimizer.step()
    data = DataLoader(samples, BATCH_SIZE), samples[-BATCH_SIZE:]
    task = mh.Task(model=model, data=data, loss=loss, optimizer=f"sgd(lr={LEARNING_RATE})", epochs=1, clip=1.0)
    result = mh.train(task, mh.Plan(**{"mesh": "pipeline=2", "transport": "threads"} | plan), progress=False)
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict(), rtol=0, atol=tolerance)
    test_loss = expected(**default_collate(make_samples()[-BATCH_SIZE:])).loss.item()
    assert result.history[-1]["test_loss"] == pytest.approx(test_loss, abs=tolerance)
    assert result.model.head.weight is result.model.embedding.weight
    return result


def test_model_with_its_own_loss_trains_and_evaluates_like_one_process():
    result = assert_trains_like_a_loop(build(), make_samples())
    assert result.plan.pipeline.endswith("replay=True)")


@pytest.mark.wide
def test_loss_gets_structured_outputs():
    assert_trains_like_a_loop(build(), split_labels(make_samples()), read_logits)


slow = pytest.mark.slow


@pytest.mark.wide
@pytest.mark.parametrize(
    ("kind", "plan"),
    [
        (ShiftedTokens, {"recompute": True}),
        pytest.param(FrozenTable, {}, marks=slow),
        pytest.param(LanguageModel, {"mesh": "pipeline=3", "pipeline": "gpipe"}, marks=slow),
        pytest.param(LanguageModel, {"pipeline": "interleaved(chunks=2)"}, marks=slow),
        pytest.param(LanguageModel, {"pipeline": "zero_bubble(cut='head')"}, marks=slow),
        pytest.param(LanguageModel, {"mesh": "data=2,pipeline=2"}, marks=slow),
        pytest.param(LanguageModel, {"transport": "shared"}, marks=slow),
        pytest.param(ShiftedTokens, {"transport": "gloo"}, marks=slow),
    ],
)
def test_schedules_meshes_and_ties_train_like_one_process(kind, plan):
    assert_trains_like_a_loop(build(kind), split_labels(make_samples()), **plan)


@pytest.mark.wide
@pytest.mark.parametrize(
    "plan",
    [
        {"engine": "eager"},
        pytest.param({"engine": "eager", "recompute": True, "pipeline": "interleaved(chunks=2)"}, marks=slow),
        pytest.param({"engine": "native"}, marks=slow),
        pytest.param({"engine": "native", "pipeline": "zero_bubble"}, marks=slow),
    ],
)
def test_large_weights_get_the_same_gradients_in_place(plan):
    """Only float32 weights of at least 2¹⁶ elements take this path."""
    model = build(LanguageModel, 2**16 // WIDTH).float()
    assert_trains_like_a_loop(model, make_samples(), tolerance=1e-5, **plan)


# -- layout ------------------------------------------------------------------------------------------------------------


def plan_for(model, batch=None):
    batch = batch or default_collate(make_samples()[:2])
    return ReplayPlanner(model, tuple(batch.values()), returns_loss=True)


def test_only_what_later_stages_need_is_sent():
    model = build()
    planner = plan_for(model)
    first, second = build_replay_stages(model, planner.build_layout(["blocks.2"])).stages
    padded = tuple(default_collate(make_samples()[-2:]).values())
    handover = first(*padded)
    assert sorted(tuple(x.shape) for x in handover.tensors) == [(2, 5, WIDTH), (5, 1), (WIDTH,)]
    assert torch.equal(second(handover), model(*padded).loss)


def test_large_head_is_balanced_against_the_blocks():
    assert plan_for(build(LanguageModel, 5000)).find_split_points(2) == ["head"]
    assert plan_for(build()).find_split_points(2, scale=100, refines=False)[0] in ("blocks.2", "blocks.3")


@pytest.mark.wide
def test_boundary_moves_into_a_block_if_that_is_faster():
    class Pair(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.first, self.second = nn.Linear(4, 4), nn.Linear(4, 4)

        def forward(self, x):
            return x + self.second(self.first(x))

    planner = ReplayPlanner(nn.Sequential(Pair(), Pair(), Pair()), (torch.ones(2, 4),), returns_loss=False)
    assert planner.find_split_points(2) == ["1.second"]
    assert planner.find_split_points(2, refines=False)[0] in ("1", "2")
    branching = nn.Sequential(Stacked(), Stacked(), Stacked())  # another batch might not call the same modules
    assert ReplayPlanner(branching, (torch.ones(2, 4),), returns_loss=False).find_split_points(2)[0] in ("1", "2")


def test_meta_model_is_split_like_the_real_one():
    task_data = data_sets.load(make_samples()[-BATCH_SIZE:]).train
    workload = Workload(task_data, BATCH_SIZE, None, None, "sgd")
    mesh = Mesh(pipeline=2)
    found = []
    for device in ("cpu", "meta"):
        model = build().to(device)
        model.head.weight = model.embedding.weight
        unpack_inputs(model, *workload.sample, loss=None)
        text = PipelineCut(CutOptions(Synchronous(), mesh)).fit(model, workload, [])["pipeline"]
        cut = PipelineCut(CutOptions(Synchronous(), mesh, pipeline=text))
        outlines = list(cut.outline_ranks(model, workload, [0, 1]))
        found.append([text, *([name for name, _ in outline.model.named_parameters()] for outline in outlines)])
        cut.divide(model, workload, MockCommunicator.from_mesh(mesh, 0))
        assert {p.device.type for p in model.parameters()} == {device}
    assert found[0] == found[1]
    assert "embedding.weight" in set(found[0][2]) - set(found[0][1])  # the last stage owns the tied table


@pytest.mark.wide
def test_only_the_rows_of_a_tied_table_are_sent():
    def count_sent_B(vocabulary):
        task = mh.Task(
            model=build(LanguageModel, vocabulary), data=make_samples()[-8:], loss=None, batch_size=8, steps=1
        )
        plan = mh.Plan(mesh="pipeline=2", pipeline="gpipe(cut='head')", transport="threads")
        return [part.cut_B for part in outline_plan(task, plan).parts]

    assert count_sent_B(VOCABULARY) == count_sent_B(100 * VOCABULARY)


# -- what cannot be split ----------------------------------------------------------------------------------------------


class Keeper(nn.Linear):
    def forward(self, x):
        self.penalty = x.square().mean()
        return super().forward(x)


class Small(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b, self.c = nn.Linear(4, 4), Keeper(4, 4), nn.Linear(4, 1)


class ReadsAttribute(Small):
    def forward(self, x, y):
        return F.mse_loss(self.c(self.b(self.a(x))), y) + self.b.penalty


class FillsTensor(Small):
    def forward(self, x, y):
        collected = torch.zeros(2, *x.shape)
        hidden = self.a(x)
        collected[0] = self.b(hidden)
        return F.mse_loss(self.c(hidden) + collected.sum(), y)


class DrawsInPython(Small):
    def forward(self, x, y):
        return F.mse_loss(self.c(self.b(self.a(x) * random.random())), y)


class CountsCalls(Small):
    calls = 0

    def forward(self, x, y):
        self.calls += 1
        return F.mse_loss(self.c(self.b(self.a(x))) * self.calls, y)


class Checkpointed(Small):
    def forward(self, x, y):
        return F.mse_loss(self.c(checkpoint(lambda x: self.b(self.a(x)), x, use_reentrant=False)), y)


class Stacked(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(4))

    def forward(self, x):
        for layer in self.layers:
            x = x + layer(x).tanh() * (1 if x.sum() > 0 else -1)
        return x


class SkipsLater(Small):
    def forward(self, x, y):
        first = self.a(x)
        second = self.b(first)
        return F.mse_loss(self.c(second) + (first.sum() if y.max() > 50 else 0), y)


class DrawsInTorch(Small):
    def forward(self, x, y):
        noise = torch.rand(4)
        with torch.no_grad():
            scale = self.a(x).abs()
        return F.mse_loss(self.c(F.dropout(self.b(x * noise) * scale, 0.5, self.training) * noise), y)


def train_small(model, pipeline=None, last_target=0.0):
    samples = [(torch.randn(4), torch.zeros(1)) for _ in range(7)] + [(torch.randn(4), torch.full((1,), last_target))]
    task = mh.Task(model=model, data=samples, loss=None, batch_size=8, steps=1)
    return mh.train(task, mh.Plan(mesh="pipeline=2", pipeline=pipeline, transport="threads"), progress=False)


@pytest.mark.parametrize(("kind", "cause"), [(ReadsAttribute, "keeps a tensor"), (FillsTensor, "writes into a tensor")])
def test_boundary_that_a_tensor_would_cross_unseen_is_avoided_or_rejected(kind, cause):
    planner = ReplayPlanner(kind(), (torch.randn(2, 4), torch.randn(2, 1)), returns_loss=True)
    assert planner.find_split_points(2) == ["b"]
    with pytest.raises(BadInput, match=rf"before c: b \(or the code after it\) {cause}.* A stage can begin at b\."):
        planner.build_layout(["c"])
    with pytest.raises(BadInput, match=rf"into 3 stages: at most 2 .* b \(or the code after it\) {cause}.*--shard 3"):
        planner.find_split_points(3)


def test_random_numbers_of_torch_are_drawn_once_and_those_of_python_rejected():
    assert train_small(DrawsInTorch(), "gpipe(cut='c')").plan.pipeline == "gpipe(cut='c', replay=True)"
    with pytest.raises(BadInput, match="the code before b draws random numbers of Python or NumPy"):
        train_small(DrawsInPython())


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_forward_that_counts_its_calls_is_rejected(device):
    workload = Workload(data_sets.load([(torch.ones(4), torch.ones(1))] * 8).train, 8, None, None, "sgd")
    cut = PipelineCut(CutOptions(Synchronous(), Mesh(pipeline=2), pipeline="gpipe(cut='c')"))
    with pytest.raises(BadInput, match=r"before c would not train like the whole model.*skips the modules of other"):
        cut.fit(CountsCalls().to(device), workload, [])


class CountsAtTheEnd(Small):
    calls = 0

    def forward(self, x, y):
        hidden = self.a(x * (2 if self.calls > 100 else 1))
        loss = F.mse_loss(self.c(self.b(hidden)), y)
        self.calls += 1
        return loss


class CarriesState(Small):
    def __init__(self) -> None:
        super().__init__()
        self.state = torch.zeros(1)

    def forward(self, x, y):
        outputs = self.c(self.b(self.a(x + self.state.to(x.device))))
        self.state = outputs.detach().mean(0)
        return F.mse_loss(outputs, y)


@pytest.mark.parametrize(
    ("kind", "name", "device"),
    [(CountsAtTheEnd, "calls", "cpu"), (CountsAtTheEnd, "calls", "meta"), (CarriesState, "state", "cpu")],
)
def test_attribute_that_only_another_stage_changes_is_rejected(kind, name, device):
    workload = Workload(data_sets.load([(torch.ones(4), torch.ones(1))] * 8).train, 8, None, None, "sgd")
    cut = PipelineCut(CutOptions(Synchronous(), Mesh(pipeline=2), pipeline="gpipe(cut='c')"))
    with pytest.raises(BadInput, match=f"the stage from a reads the attribute {name}, which the forward changes only"):
        cut.fit(kind().to(device), workload, [])


def test_forward_with_a_counter_is_replayed_once_on_each_worker_or_rejected():
    class WarmsUp(Stacked):
        calls = 0

        def forward(self, x):
            self.calls += 1
            for layer in self.layers:
                x = layer(x)
            return x * (2 if self.calls > 100 else 1)

    workload = Workload(data_sets.load([(torch.ones(4), torch.ones(1))] * 8).train, 8, None, F.mse_loss, "sgd")
    cut = PipelineCut(CutOptions(Synchronous(), Mesh(pipeline=2), pipeline="gpipe(cut='layers.2')"))
    assert cut.fit(WarmsUp(), workload, [])["pipeline"] == "gpipe(cut='layers.2', replay=True)"
    cut = PipelineCut(CutOptions(Synchronous(), Mesh(pipeline=2), pipeline="interleaved(chunks=2)"))
    with pytest.raises(BadInput, match="attribute calls differs afterwards"):
        cut.fit(WarmsUp(), workload, [])


def test_tied_table_that_the_forward_renormalizes_is_not_lent():
    model = build()
    model.embedding.max_norm = 1.0
    with pytest.raises(BadInput, match=r"shares embedding\.weight, which the forward changes"):
        plan_for(model).build_layout(["head"])


def test_no_stage_begins_inside_an_activation_checkpoint():
    planner = ReplayPlanner(Checkpointed(), (torch.randn(2, 4), torch.randn(2, 1)), returns_loss=True)
    assert planner.find_split_points(2) == ["c"]
    with pytest.raises(BadInput, match="b lies inside an activation checkpoint"):
        planner.build_layout(["b"])


@pytest.mark.wide
def test_untraceable_body_is_split_by_replaying():
    class Wrapper(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.body, self.head = Stacked(), nn.Linear(4, 2)

        def forward(self, x):
            return self.head(self.body(x))

    model = Wrapper()
    task = mh.Task(model=model, data=[(torch.ones(4), 0)] * 8, batch_size=8, steps=1)
    plan = outline_plan(task, mh.Plan(mesh="pipeline=2", transport="threads")).plan
    assert plan.pipeline.endswith("replay=True)")
    assert "cut='body.layers." in plan.pipeline


def test_path_that_the_trace_did_not_take_raises():
    with pytest.raises(BadInput, match=r"a stage uses a result of a \(in sum\), which another stage has"):
        train_small(SkipsLater(), "gpipe(cut='c')", last_target=99.0)


def test_pipedream_rejects_a_tie_across_stages():
    task = mh.Task(model=build(), data=make_samples()[:8], loss=None, batch_size=8, steps=1)
    with pytest.raises(BadInput, match=r"several modules use embedding\.weight"):
        mh.train(task, mh.Plan(mesh="pipeline=2", strategy="pipedream", transport="threads"))


class CosineHead(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(8, 8), nn.Linear(8, 3, bias=False)

    def forward(self, x):
        return nn.functional.normalize(self.body(x)) @ nn.functional.normalize(self.head.weight).T


@pytest.mark.wide
@pytest.mark.parametrize("pipeline", ["gpipe(cut='head')", "gpipe"])
def test_a_stage_begins_at_a_module_whose_weight_is_only_read(pipeline):
    def train(**plan):
        torch.manual_seed(0)
        data = torch.randn(32, 8), torch.randint(3, (32,))
        task = mh.Task(model=CosineHead(), data=(data, data), steps=3, batch_size=16)
        return mh.train(task, mh.Plan(transport="threads", engine="eager", threads=1, **plan), progress=False).state

    torch.testing.assert_close(train(mesh="pipeline=2", pipeline=pipeline), train(workers=1))


class FunctionalLayers(nn.Module):
    """Calls the layers whose numbers are in ``called``, and applies the weights of the others."""

    def __init__(self, called, is_nested):
        super().__init__()
        layers = [nn.Linear(8, size) for size in (8, 8, 3)]
        self.layers = (nn.ModuleList if is_nested else list)(layers)
        for name, layer in zip("" if is_nested else "abc", layers, strict=False):
            self.add_module(name, layer)
        self.called = called

    def forward(self, x):
        for k, layer in enumerate(self.layers if isinstance(self.layers, nn.Module) else self.children()):
            x = x * 0.5
            if k in self.called:
                x = layer(x).tanh()
            else:
                x = nn.functional.linear(x, layer.weight, layer.bias) if k else x @ layer.weight.T + layer.bias
        return x


@pytest.mark.wide
@pytest.mark.parametrize(
    ("called", "is_nested", "stages", "pipeline"),
    [
        ((), False, 2, "gpipe"),
        ((), True, 3, "one_f_one_b"),
        ((), False, 2, "gpipe(cut='c')"),
        ((1, 2), False, 2, "gpipe(cut='b')"),
        ((1,), True, 3, "zero_bubble"),
        ((2,), False, 3, "gpipe"),
    ],
)
def test_stages_that_only_use_their_layers_weights_equal_one_process(called, is_nested, stages, pipeline):
    def train(**plan):
        torch.manual_seed(0)
        data = torch.randn(32, 8), torch.randint(3, (32,))
        task = mh.Task(model=FunctionalLayers(called, is_nested), data=(data, data), steps=3, batch_size=16)
        return mh.train(task, mh.Plan(transport="threads", engine="eager", threads=1, **plan), progress=False).state

    torch.testing.assert_close(train(mesh=f"pipeline={stages}", pipeline=pipeline), train(workers=1))

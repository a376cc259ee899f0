"""Metrics, penalties, packed sequences and frozen layers leave a step whole, with torch's results."""

import pytest
import torch
from torch import distributed, nn
from torch.nn import functional as F
from torch.nn.utils import rnn
from torch.utils.checkpoint import checkpoint

from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import STEPS, assert_as_torch, plain

pytestmark = needs_library


def assert_whole(compute, lost=0, **options):
    """Assert that all steps but so many at the start are one program."""
    with without_budget(), without_periodic_checks():
        report = assert_as_torch(compute, **options)
    assert report.native_steps - sum(report.divided_steps.values()) >= STEPS - lost, report
    return report


def beside(side_call):
    def compute(model, x, y, step, kept):
        kept.append(side_call(logits := model(x)))
        return F.cross_entropy(logits, y)

    return compute


READERS = {
    "unique": lambda x: x.argmax(1).unique(),
    "masked_select": lambda x: x.detach().masked_select(x > 0.01),
    "where": lambda x: torch.where(x > 0.01),
    "rare mask": lambda x: x.detach()[x > 100],
    "quantile": lambda x: x.detach().quantile(0.3),
    "list": lambda x: torch.tensor([x.detach()[0, 0], 1]),
    "generator": lambda x: torch.multinomial(x.softmax(1), 1, generator=torch.Generator().manual_seed(0)),
    "fill value": lambda x: x.new_full((2,), torch.tensor(1.5)),
    "size": lambda x: x.view(torch.tensor(4), -1).detach(),
    "bound": lambda x: x[: torch.tensor(4)].detach(),
}


@pytest.mark.parametrize("name", READERS)
def test_a_call_that_only_reads_leaves_the_step_whole(name):
    assert_whole(beside(READERS[name]), lost=1)


@pytest.mark.parametrize(
    "metric", [torch.sum, lambda x: torch.zeros(16, 5).add_(x), lambda x: x.detach().float().view(-1)[3].item()]
)
def test_a_metric_under_inference_mode_leaves_the_step_whole(metric):
    assert_whole(beside(torch.inference_mode()(metric)))


WRITERS = {
    "in place": lambda x: x.mul_(0.5).sum(),
    "through a view": lambda x: x.detach()[0].zero_().sum(),
    "by a keyword": lambda x: torch.neg(x, out=x.detach()).sum(),
    "by a flag": lambda x: F.relu(x, True).sum(),
    "as statistics": lambda x: F.batch_norm(torch.eye(5), x.detach()[0], x.detach()[1], training=True),
}


@pytest.mark.parametrize("name", WRITERS)
def test_a_write_under_inference_mode_reaches_the_result(name):
    assert_as_torch(beside(torch.inference_mode()(WRITERS[name])))


@pytest.mark.parametrize("is_inference", [False, True])
@pytest.mark.parametrize(
    "call",
    [
        lambda x: torch.ones(16, 5).to_sparse().mul_(x.detach()).to_dense(),
        lambda x: torch.randn_like(x, requires_grad=True).detach(),
        lambda x: F.pad(x.detach(), x.argmax(1).aminmax()),
        READERS["unique"],
    ],
    ids=["sparse", "leaf", "named numbers", "unique"],
)
def test_an_unusual_call_is_made_once_inside_either_inference_context(call, is_inference):
    assert_as_torch(beside(torch.inference_mode(is_inference)(call)))


@pytest.mark.parametrize("name", WRITERS)
def test_a_write_under_inference_mode_may_first_come_in_a_replayed_step(name):
    write = beside(torch.inference_mode()(WRITERS[name]))
    assert_as_torch(lambda model, x, y, step, kept: (write if step == 6 else plain)(model, x, y, step, kept))


def test_a_huge_feature_does_not_open_the_gates_after_a_sequences_end():
    def compute(model, x, y, step, kept):
        sequences = model[0](x).view(16, 7, 3).detach() + torch.tensor([0, 0, 1e9])
        _, (_, cell) = model[1](rnn.pack_padded_sequence(sequences, y + 2, True, enforce_sorted=False))
        kept.append(cell.detach())
        return model[0](x).square().mean()

    assert_whole(compute, lost=1, build=lambda: nn.ModuleList([nn.Linear(9, 21), nn.LSTM(3, 16)]))


@pytest.mark.wide
def test_a_gathered_loss_leaves_the_step_whole(tmp_path, monkeypatch):
    def gather(x):
        distributed.all_gather(parts := [torch.empty(1)], x.detach().mean()[None])
        return parts

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    distributed.init_process_group("gloo", (tmp_path / "store").as_uri(), rank=0, world_size=1)
    try:
        assert_whole(beside(gather), lost=1)
    finally:
        distributed.destroy_process_group()


def penalize(model, x):
    hidden = model[1](model[0](x))
    score = model[4](model[3](hidden.tanh()))
    (slope,) = torch.autograd.grad(score.sum(), hidden, create_graph=True)
    return (slope.norm(dim=1) - 1).square().mean(), score.square().mean()


@pytest.mark.parametrize("last", [STEPS, 6], ids=["always", "until a late step"])
def test_a_penalty_may_have_a_backward_pass_of_its_own(last):
    def compute(model, x, y, step, kept):
        penalty, loss = penalize(model, x)
        penalty.backward(retain_graph=True)
        kept += model[0].weight.grad.clone(), model[4].bias.grad, penalty
        return loss if step < last else None

    assert_whole(compute, lost=1 + STEPS - last)


def test_a_hook_sees_both_of_those_passes():
    def compute(model, x, y, step, kept):
        if step == 6:
            model[0].weight.register_hook(lambda gradient: kept.append(gradient.clone()))
        penalty, loss = penalize(model, x)
        penalty.backward(retain_graph=True)
        return loss

    assert_as_torch(compute)


def test_the_last_loss_may_be_read_in_a_step_with_a_derivative():
    def compute(model, x, y, step, kept):
        first = model[0](x).mean()
        kept += [loss.item() for loss in kept[-1:]]
        return first + sum(penalize(model, x))

    assert assert_whole(compute).programs == 1


@pytest.mark.parametrize("is_batch_first", [False, True])
@pytest.mark.parametrize("options", [{}, {"bias": False}, {"num_layers": 2, "bidirectional": True, "dropout": 0.3}])
def test_a_small_lstm_on_packed_sequences_is_a_part_of_the_program(options, is_batch_first):
    def compute(model, x, y, step, kept):
        sequences = model[0](x).view(16, 7, 3)
        start = sequences[:, :4, 0].tanh().repeat(len(model[1].all_weights), 1, 1)
        sequences = sequences if is_batch_first else sequences.transpose(0, 1)
        packed = rnn.pack_padded_sequence(sequences, y + 1 + step % 2, is_batch_first, enforce_sorted=False)
        output, (hidden, cell) = model[1](packed, (start, start / 2))
        padded, lengths = rnn.pad_packed_sequence(output, is_batch_first, 0.5, 7)
        kept += padded.detach(), lengths, packed.batch_sizes, hidden.detach(), cell.detach(), padded.stride()
        return padded.square().mean() + hidden.sin().mean() + cell.square().mean()

    assert_whole(compute, lost=1, build=lambda: nn.ModuleList([nn.Linear(9, 21), nn.LSTM(3, 4, **options)]))


@pytest.mark.parametrize(("lengths", "message"), [([1, 2], "sorted in decreasing"), ([2, 0], "greater than 0")])
def test_bad_lengths_get_torchs_error(lengths, message):
    def pack(x):
        with pytest.raises(RuntimeError, match=message):
            rnn.pack_padded_sequence(x.view(8, 2, 5), lengths)

    assert_as_torch(beside(pack))


def test_frozen_layers_are_a_part_of_the_step_of_their_head():
    def build():
        frozen = nn.Sequential(nn.Linear(9, 9), nn.BatchNorm1d(9), nn.Tanh(), nn.Linear(9, 9)).requires_grad_(False)
        return frozen.append(nn.Linear(9, 5))

    assert assert_whole(plain, build=build).programs == 1


def test_messages_that_are_added_up_in_new_zeros_leave_the_step_whole():
    def compute(model, x, y, step, kept):
        messages, index = model(x.repeat(32, 1)), y.repeat(32)[:, None].repeat(1, 600)
        return torch.zeros(5, 600).scatter_reduce_(0, index, messages, "sum", include_self=False).div(99).sin().mean()

    assert_whole(compute, lost=1, build=lambda: nn.Linear(9, 600))


def test_a_sparse_embedding_is_a_cut_and_keeps_its_sparse_gradient():
    def compute(model, x, y, step, kept):
        model(y).square().mean().backward()
        assert model[0].weight.grad.is_sparse

    report = assert_as_torch(compute, build=lambda: nn.Sequential(nn.Embedding(5, 9, sparse=True), nn.Linear(9, 5)))
    assert report.divided_steps == {"embedding has a sparse gradient": STEPS}


def test_checkpointing_gets_no_advice_on_hooks():
    def compute(model, x, y, step, kept):
        return checkpoint(model, x, use_reentrant=False).square().mean()

    reasons = assert_as_torch(compute).reasons
    assert [x.advice for x in reasons if "checkpointing" in x.reason] == [""]


@pytest.mark.parametrize("recomputes", [False, True])
def test_a_frozen_embedding_whose_result_gets_gradients_leaves_later_layers_native(recomputes):
    def build():
        table = nn.Embedding(5, 9, _freeze=True)
        table.register_forward_hook(lambda _module, _args, output: output.requires_grad_())
        layers = nn.Sequential(table, nn.Sequential(*(nn.Linear(9, 9) for _ in range(8))))
        if recomputes:
            layers.forward = lambda y: checkpoint(layers[1], layers[0](y), use_reentrant=False)
        return layers

    report = assert_as_torch(lambda model, x, y, *_: model(y).square().mean(), build=build, steps=30)
    assert report.native_steps >= 28

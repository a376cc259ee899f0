"""Contrastive divergence against autograd, and against the exact gradient of a machine small enough to enumerate."""

import functools

import pytest
import torch
from torch.nn.utils import parameters_to_vector
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from manyhands.engine.operators.boltzmann import RBM, VISIBLE_MODES, generate_row_noise, reference_cd_loss
from manyhands.errors import BadInput
from manyhands.tasks.models import MODELS_RETURNING_LOSS, build, models, returns_loss
from manyhands.training.task import Task

#: In float64 only the order of sums differs.
assert_same = functools.partial(assert_close, rtol=1e-12, atol=1e-12)


def states(units):
    return torch.cartesian_prod(*[torch.tensor([0.0, 1.0], dtype=torch.float64)] * units)


DATA = states(6)[:24]


def small(**options):
    torch.manual_seed(0)
    machine = RBM((6,), hidden=4, **options).double()
    for parameter in machine.parameters():
        parameter.data.normal_()
    return machine


def gradient(machine, loss):
    return parameters_to_vector(g.contiguous() for g in torch.autograd.grad(loss, list(machine.parameters())))


def log_weight(machine, v):
    """log Σ_h exp(−energy), over all 16 hidden states."""
    h = states(4)
    return (v @ machine.weight.T @ h.T + h @ machine.hidden_bias).logsumexp(1) + v @ machine.visible_bias


def exact_loss(machine):
    return log_weight(machine, states(6)).logsumexp(0) - log_weight(machine, DATA).mean()


def mean_gradient(machine, draws):
    return sum(gradient(machine, machine(DATA)) for _ in range(draws)) / draws


@pytest.mark.parametrize("k", [1, 3])
@pytest.mark.parametrize("visible", VISIBLE_MODES)
def test_gradients_are_those_of_autograd_on_free_energies(k, visible):
    machine, x = small(k=k, visible=visible), torch.rand(7, 6, dtype=torch.float64)
    expected = gradient(machine, 3 * reference_cd_loss(machine, x, machine.next_noise(x)))
    assert_same(gradient(machine, machine(x).mul_(3)), expected)


def test_the_positive_phase_is_exact():
    machine = small()
    machine.visible_bias.data.fill_(-1000)  # every reconstruction is 0, so the weight has no negative phase
    assert_same(gradient(machine, machine(DATA))[:24], gradient(machine, -log_weight(machine, DATA).mean())[:24])


def test_the_mean_of_cd_1_points_along_the_exact_gradient():
    machine = small()
    assert torch.cosine_similarity(mean_gradient(machine, 30), gradient(machine, exact_loss(machine)), 0) > 0.9


@pytest.mark.slow
def test_a_long_sampled_chain_gives_the_exact_gradient():
    machine = small(k=20, visible="sampled")
    # 12,000 chains: a standard error of at most 0.005
    assert_close(mean_gradient(machine, 500), gradient(machine, exact_loss(machine)), rtol=0, atol=0.015)


@pytest.mark.slow
def test_learning_lowers_the_reconstruction_error_and_raises_the_likelihood():
    machine = small()
    error, loss = machine(DATA), exact_loss(machine)
    for _ in range(100):
        machine.zero_grad()
        machine(DATA).backward()
        for parameter in machine.parameters():
            parameter.data.sub_(parameter.grad, alpha=0.3)
    assert machine(DATA) < 0.7 * error
    assert exact_loss(machine) < 0.7 * loss


def test_shares_of_a_batch_in_any_order_give_its_gradient():
    def total(rows):
        machine = small(k=2)
        return gradient(machine, len(rows) * machine(rows))

    assert_same(sum(map(total, DATA.flip(0).split([1, 0, 14, 9]))), total(DATA))


def test_noise_is_uniform_and_uncorrelated_between_draws_samples_and_units():
    u = torch.stack([generate_row_noise(states(5), torch.tensor(draw), 64) for draw in range(64)])
    assert 0 <= u.min() <= u.max() < 1
    assert (u.histc(8, 0, 1) / u.numel() - 1 / 8).abs().max() < 0.005  # five standard errors, here and below
    for dim in range(3):
        series = u.movedim(dim, 0).flatten(1)
        assert series.corrcoef().fill_diagonal_(0).abs().max() < 5 * series.shape[1] ** -0.5


def test_steps_draw_new_noise_and_evaluations_the_same():
    machine = small().eval()
    evaluate = torch.inference_mode()(lambda: machine(DATA))
    before = evaluate()
    assert not torch.equal(mean_gradient(machine, 1), mean_gradient(machine, 1))
    assert evaluate() == before


@pytest.mark.slow
def test_a_recomputed_pass_draws_the_same_noise():
    machine = small()
    assert torch.equal(gradient(machine, checkpoint(machine, DATA, use_reentrant=False)), mean_gradient(small(), 1))


def test_autocast_works_and_nan_reaches_the_loss():
    machine = small().float()
    with torch.autocast("cpu"):
        loss = machine(DATA.float())
    assert gradient(machine, loss).isfinite().all()
    machine.hidden_bias.data[0] = torch.nan
    assert machine(DATA.float()).isnan()


@pytest.mark.parametrize(
    ("options", "message"),
    [("k=0", "k=0"), ("hidden=1.5", "hidden=1.5"), ("visible=sample", "'sampled'"), ("", "from 0 to 255")],
)
def test_bad_input_is_rejected(options, message):
    with pytest.raises(BadInput, match=message):
        build(f"rbm({options})", inputs=(6,))(255 * DATA.float())


def test_a_task_knows_that_it_returns_its_own_loss():
    assert tuple(name for name in models if returns_loss(models.load(name))) == MODELS_RETURNING_LOSS
    for model in ("rbm", "rbm(k=2)", models["rbm"], RBM, functools.partial(RBM, k=2), small()):
        assert Task(model=model).loss is None
    with pytest.raises(BadInput, match="returns its own loss"):
        Task(model="rbm", loss="squared_error").check()

"""The host shuffles as it does on a machine where the GPU has a generator of its own."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, WeightedRandomSampler

import manyhands as mh

DRAWS = {
    "nothing": lambda: None,
    "a factory": lambda: torch.randn(5, device="cuda"),
    "in place": lambda: torch.empty(5).cuda().normal_(),
    "dropout": lambda: nn.functional.dropout(torch.ones(5).cuda()),
}


def shuffle(between):
    """Return the orders of some epochs, with other draws of the host among them."""
    orders = []
    for _ in range(3):
        between()
        nn.Linear(3, 3), torch.randn(1), torch.rand_like(torch.ones(2)), torch.Tensor(3).uniform_()
        orders += [int(x) for x in DataLoader(range(9), shuffle=True)]
        between()
        orders += *torch.randperm(9).tolist(), *WeightedRandomSampler(torch.ones(9) * 2, 4)
    return orders


@pytest.mark.parametrize("owner", [torch, torch.default_generator])
@pytest.mark.parametrize("name", DRAWS)
def test_shuffles_are_those_without_the_draws_of_the_gpu(name, owner):
    torch.manual_seed(1)
    expected = shuffle(lambda: None)
    with mh.accelerate(cuda_as_cpu=True):
        for _ in range(2):
            owner.manual_seed(1)
            assert shuffle(DRAWS[name]) == expected


def test_dropout_in_replayed_steps_leaves_the_shuffles_alone(acceleration):
    def train(rate):
        torch.manual_seed(0)
        model, seen = nn.Sequential(nn.Linear(1, 8), nn.Dropout(rate)).cuda(), []
        optimizer = torch.optim.SGD(model.parameters())
        for _ in range(3):
            for x in DataLoader(torch.arange(8.0)[:, None], 2, shuffle=True):
                model(x.cuda()).square().mean().backward()
                optimizer.step()
                seen += x.tolist()
        return seen

    assert train(0) == train(0.5)


def test_a_saved_state_resumes_the_shuffles_and_serves_plain_torch(acceleration):
    shuffle(DRAWS["dropout"])
    state = torch.get_rng_state()
    expected = torch.rand(1).item(), shuffle(DRAWS["dropout"])
    torch.manual_seed(5)
    torch.set_rng_state(state)
    assert (torch.rand(1).item(), shuffle(DRAWS["dropout"])) == expected
    acceleration.close()
    torch.set_rng_state(state)
    assert torch.rand(1).item() == expected[0]


def test_the_default_generator_of_the_gpu_is_not_the_hosts(acceleration):
    before = torch.get_rng_state()
    torch.cuda.default_generators[0].manual_seed(3)
    assert torch.rand(1, device="cuda") == torch.rand(1, generator=torch.Generator().manual_seed(3))
    assert torch.equal(torch.get_rng_state(), before)


def test_a_permutation_inside_a_replayed_step_is_the_hosts(acceleration):
    class Permuting(nn.Linear):
        def forward(self, x):
            return nn.functional.dropout(super().forward(x)) * 0 + self.bias[torch.randperm(4)]

    model = Permuting(4, 4).cuda()
    optimizer, generator = torch.optim.SGD(model.parameters()), torch.Generator().manual_seed(0)
    torch.manual_seed(0)
    for _ in range(8):
        optimizer.zero_grad()
        (model(torch.ones(4).cuda()) * torch.arange(4)).sum().backward()
        assert model.bias.grad[torch.randperm(4, generator=generator)].tolist() == [0, 1, 2, 3]
        optimizer.step()

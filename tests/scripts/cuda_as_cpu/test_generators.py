"""The host draws as it does on a machine where the GPU has a generator of its own."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, WeightedRandomSampler, random_split

import manyhands as mh
from tests.engine.tape.programs import needs_library

DRAWS = {
    "nothing": lambda: None,
    "a factory": lambda: torch.randn(5, device="cuda"),
    "in place": lambda: torch.empty(5).cuda().normal_(),
    "dropout": lambda: nn.functional.dropout(torch.ones(5).cuda()),
    "like a result": lambda: (torch.ones(5).cuda() * 2).new_empty(5).bernoulli_(),
    "the old way": lambda: (torch.ones(5).cuda() * 2).new(5).normal_(),
    "a seed": lambda: torch.cuda.manual_seed(7),
}


def shuffle(between):
    """Return the orders of some epochs, and other draws of the host among them."""
    orders = []
    for _ in range(3):
        between()
        values = nn.Linear(3, 3).weight, torch.randn(1), torch.rand_like(torch.ones(2)), torch.Tensor(3).uniform_()
        orders += [x.tolist() for x in (*values, torch.randint(99, (3,)), torch.empty(2).log_normal_())]
        orders += random_split(range(9), [4, 5])[0].indices
        orders += [int(x) for x in DataLoader(range(9), shuffle=True)]
        between()
        orders += *torch.randperm(9).tolist(), *WeightedRandomSampler(torch.ones(9) * 2, 4)
    return orders


@pytest.mark.parametrize("is_host_alone", [False, True])
@pytest.mark.parametrize("name", DRAWS)
def test_the_hosts_draws_are_those_without_the_draws_of_the_gpu(name, is_host_alone):
    torch.manual_seed(1)
    expected = shuffle(lambda: None)
    with mh.accelerate(cuda_as_cpu=True):
        for _ in range(2):
            (torch.default_generator if is_host_alone else torch).manual_seed(1)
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
    before = torch.default_generator.get_state()
    torch.cuda.default_generators[0].manual_seed(3)
    assert torch.rand(1, device="cuda") == torch.rand(1, generator=torch.Generator("cuda").manual_seed(3))
    assert torch.equal(torch.default_generator.get_state(), before)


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


@pytest.mark.parametrize("seed", [0, -1, 2**40])
def test_one_seed_gives_the_gpu_other_numbers_than_the_host(acceleration, seed):
    torch.manual_seed(seed)
    own = torch.Generator("cuda").manual_seed(seed)
    assert torch.cuda.initial_seed() == own.initial_seed() == torch.initial_seed()
    noise = torch.rand(99, device="cuda").tolist()
    assert noise == torch.rand(99, device="cuda", generator=own).tolist()
    assert set(noise).isdisjoint(torch.rand(200).tolist())


def test_dropout_follows_the_seed_of_the_gpu_alone(acceleration):
    def drop(host_seed, gpu_seed):
        torch.manual_seed(host_seed)
        torch.cuda.manual_seed(gpu_seed)
        torch.rand(host_seed)
        return nn.functional.dropout(torch.ones(64).cuda()).tolist()

    assert drop(0, 0) == drop(1, 0) != drop(1, 1)


def test_a_restored_state_repeats_a_cached_normal_value_of_the_gpu(acceleration):
    torch.randn(1, device="cuda"), torch.randn(1, device="cuda", dtype=torch.float64)
    state, draws = torch.get_rng_state(), []
    for _ in range(2):
        torch.set_rng_state(state)
        draws.append([torch.randn(1, device="cuda", dtype=dtype).item() for dtype in (torch.float32, torch.float64)])
    assert draws[0] == draws[1]


@needs_library
@pytest.mark.parametrize("draw", [lambda: torch.rand(4), lambda: torch.empty(4).uniform_()])
def test_a_step_that_draws_on_both_devices_is_replayed_with_the_hosts_numbers(acceleration, draw):
    class Noisy(nn.Linear):
        def forward(self, x):
            y = super().forward(x)
            return y * y.new_empty(4).bernoulli_() * 0 + self.bias * draw().cuda()

    model = Noisy(4, 4).cuda()
    optimizer, generator = torch.optim.SGD(model.parameters()), torch.Generator().manual_seed(0)
    torch.manual_seed(0)
    for _ in range(8):
        optimizer.zero_grad()
        model(torch.ones(4).cuda()).sum().backward()
        assert torch.equal(model.bias.grad, torch.rand(4, generator=generator))
        optimizer.step()
    assert acceleration.report().native_steps == 8

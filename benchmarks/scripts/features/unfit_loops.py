"""Small loops that the engine can hardly replay, so they show what it costs.

Its arguments are the name of a loop, and the number of steps.
"""

import random
import sys
from collections.abc import Callable

import torch
from torch import Tensor, nn

WIDTH, BATCH = 32, 16
type Step = Callable[[], object]


def train(model: nn.Module, compute: Callable[[], Tensor]) -> Step:
    """Return a step of Adam."""
    optimizer = torch.optim.Adam(model.parameters(), 1e-3)

    def step() -> None:
        optimizer.zero_grad()
        compute().square().mean().backward()
        optimizer.step()

    return step


class AssigningCell(nn.Module):
    """Keeps a parameter in range by assigning its ``data``."""

    def __init__(self) -> None:
        super().__init__()
        self.decay = nn.Parameter(torch.ones(WIDTH))
        self.linear = nn.Linear(WIDTH, WIDTH)

    def forward(self, x: Tensor, state: Tensor) -> Tensor:
        """Return the next state."""
        self.decay.data = torch.clamp(self.decay, 0, 15)
        return torch.tanh(self.linear(state)) * torch.exp(-self.decay) + x


def make_assigning() -> Step:
    """Train a recurrent cell that edits itself in each round."""
    cell = AssigningCell()

    def compute() -> Tensor:
        state = torch.zeros(BATCH, WIDTH)
        for x in torch.randn(20, BATCH, WIDTH):
            state = cell(x, state)
        return state

    return train(cell, compute)


def make_shuffled() -> Step:
    """Train layers in another order in each step."""
    activations = nn.Tanh, nn.ReLU, nn.Sigmoid, nn.GELU
    layers = nn.ModuleList(nn.Sequential(nn.Linear(WIDTH, WIDTH), kind()) for kind in activations * 3)

    def compute() -> Tensor:
        x = torch.randn(BATCH, WIDTH)
        for layer in random.sample(list(layers), random.randint(4, len(layers))):
            x = layer(x)
        return x

    return train(layers, compute)


def make_hooked() -> Step:
    """Train layers whose results and gradients a script reads."""
    model = nn.Sequential(*(x for _ in range(6) for x in (nn.Linear(WIDTH, WIDTH), nn.Tanh())))
    seen: dict[nn.Module, float] = {}
    for layer in model[1::2]:
        layer.register_forward_hook(lambda module, _, y: seen.update({module: float(y.detach().numpy().std())}))
    model[4].register_full_backward_hook(lambda module, _, grads: seen.update({module: grads[0].norm().item()}))
    return train(model, lambda: model(torch.randn(BATCH, WIDTH)))


def make_double() -> Step:
    """Train an LSTM cell in float64."""
    cell = nn.LSTMCell(1, WIDTH).double()

    def compute() -> Tensor:
        state = cell(torch.zeros(BATCH, 1, dtype=torch.float64))
        for x in torch.randn(10, BATCH, 1, dtype=torch.float64):
            state = cell(x, state)
        return state[0]

    return train(cell, compute)


def make_evolving() -> Step:
    """Search for weights without any backward pass, with a new model for each candidate."""

    def step() -> None:
        policy, state = nn.Sequential(nn.Linear(8, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 4)), torch.randn(8)
        for _ in range(50):
            state = state.roll(int(policy(state).argmax()))

    return torch.no_grad()(step)


def make_climbing() -> Step:
    """Do the same with one model, whose weights are perturbed."""
    layers = nn.ModuleList([nn.Linear(8, WIDTH), nn.Linear(WIDTH, 4)])

    def step() -> None:
        for parameter in layers.parameters():
            parameter.data += 0.01 * torch.randn_like(parameter)
        state = torch.randn(8)
        for _ in range(50):
            state = state.roll(int(layers[1](layers[0](state).tanh()).argmax()))

    return step


LOOPS = {name[5:]: make for name, make in list(globals().items()) if name.startswith("make_")}

if __name__ == "__main__":
    torch.manual_seed(0)
    random.seed(0)
    run_step = LOOPS[sys.argv[1]]()
    for _ in range(int(sys.argv[2])):
        run_step()

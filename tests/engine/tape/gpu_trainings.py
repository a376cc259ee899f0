"""Small trainings as people write them for a GPU. Each takes a device, and yields what it can observe in each step.

Sizes are even, so that the fake GPU's generator never holds half of a pair of normal numbers.
"""

import copy
import functools
import itertools

import torch
from torch import nn
from torch.nn import functional as F
from torch.optim import lr_scheduler


def perceptron(device, *middle):
    return nn.Sequential(nn.Linear(8, 32), *middle, nn.Tanh(), nn.Linear(32, 4)).to(device)


def draw_batch(device, rows=16):
    """Batches come from the host, by a generator that the device's draws leave alone."""
    draw_batch.generator.manual_seed(next(draw_batch.seeds))
    x = torch.randn(rows, 8, generator=draw_batch.generator)
    return x.to(device), x[:, :4].argmax(1).to(device)


def begin():
    torch.manual_seed(0)
    draw_batch.generator, draw_batch.seeds = torch.Generator(), itertools.count()


def classify(device, model=None, make_optimizer=torch.optim.AdamW, make_schedule=None, rows=lambda step: 16):
    model = model or perceptron(device, nn.Dropout(0.25))
    optimizer = make_optimizer(model.parameters(), lr=0.01)
    schedule = make_schedule and make_schedule(optimizer)
    for step in itertools.count():
        x, y = draw_batch(device, rows(step))
        loss = F.cross_entropy(output := model(x), y)
        optimizer.zero_grad()
        loss.backward()
        gradients = [p.grad.clone() for p in model.parameters()]
        optimizer.step()
        if schedule:
            schedule.step()
        yield loss, output, gradients, copy.deepcopy((model.state_dict(), optimizer.state_dict()["state"]))


def batch_norm(device):
    layers = nn.Unflatten(1, (2, 4, 4)), nn.Conv2d(2, 2, 3, padding=1, bias=False), nn.BatchNorm2d(2), nn.Flatten()
    model = perceptron(device, *layers, nn.Tanh(), nn.Linear(32, 32, bias=False), nn.BatchNorm1d(32))
    yield from classify(device, model, functools.partial(torch.optim.SGD, momentum=0.9, nesterov=True))


def one_cycle(device):
    yield from classify(device, make_schedule=lambda x: lr_scheduler.OneCycleLR(x, 0.02, total_steps=300))


def cyclic_momentum(device):
    make_schedule = functools.partial(lr_scheduler.CyclicLR, base_lr=0.01, max_lr=0.1, step_size_up=5)
    yield from classify(device, None, functools.partial(torch.optim.SGD, momentum=0.9), make_schedule)


def recurring_shapes(device):
    yield from classify(device, rows=lambda step: (16, 16, 6, 16, 10)[step % 5])


def long_forward(device):
    blocks = [layer for _ in range(20) for layer in (nn.Linear(32, 32), nn.LayerNorm(32), nn.Dropout(0.1), nn.GELU())]
    yield from classify(device, perceptron(device, *blocks), torch.optim.SGD)


def accumulate(device, set_to_none=True):
    model = perceptron(device)
    optimizer = torch.optim.Adam(model.parameters(), 0.01, weight_decay=0.1, amsgrad=True)
    for step in itertools.count():
        x, y = draw_batch(device)
        (loss := F.cross_entropy(model(x), y) / 3).backward()
        gradients = [p.grad.clone() for p in model.parameters()]
        if step % 3 == 2:
            norm = nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad(set_to_none)
        yield loss, gradients, norm if step % 3 == 2 else None


def accumulate_into_zeros(device):
    yield from accumulate(device, set_to_none=False)


def keep_gradients(device):
    model, kept = perceptron(device), []
    for _ in itertools.count():
        model.zero_grad()
        x, y = draw_batch(device)
        F.cross_entropy(model(x), y).backward()
        kept.append(model[0].weight.grad)
        yield [x.clone() for x in kept[-3:]]


def scale_losses(device, dtype=torch.float16):
    model = perceptron(device, nn.LayerNorm(32))
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    scaler = torch.amp.GradScaler(device.type, init_scale=2.0**20, growth_interval=4, enabled=dtype is torch.float16)
    for _ in itertools.count():
        x, y = draw_batch(device)
        optimizer.zero_grad()
        with torch.autocast(device.type, dtype):
            loss = F.cross_entropy(model(x), y) + model(x.flip(0)).square().mean()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        yield loss, scaler.get_scale(), [p.detach().clone() for p in model.parameters()]


def bfloat16(device):
    yield from scale_losses(device, torch.bfloat16)


class Sequence(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.layer, self.head = layer, nn.Linear(16, 4)

    def forward(self, x):
        y = self.layer(x[:, :, None].expand(-1, -1, 16).contiguous())
        return self.head((y[0] if isinstance(y, tuple) else y).mean(1))


def lstm(device):
    layer = nn.LSTM(16, 16, 2, batch_first=True, dropout=0.25)
    yield from classify(device, Sequence(layer).to(device), rows=lambda step: 6 if step % 7 == 6 else 16)


def gru(device):
    yield from classify(device, Sequence(nn.GRU(16, 16, batch_first=True)).to(device))


def attention(device):
    layer = nn.TransformerEncoderLayer(16, 2, 32, activation="gelu", batch_first=True)
    yield from classify(device, Sequence(layer).to(device), torch.optim.SGD)


def second_derivative(device):
    model = perceptron(device)
    optimizer = torch.optim.Adam(model.parameters())
    for step in itertools.count():
        x = draw_batch(device)[0].requires_grad_()
        (slope,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
        (curvature,) = torch.autograd.grad(slope[:, 0].sum(), x, create_graph=True)
        loss = (curvature - x.detach().sin()).square().mean() * (1 + 1 / (1 + step))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        yield loss, x.grad


def adversaries(device, layers=0):
    generator = nn.Sequential(perceptron(device, nn.BatchNorm1d(32)), nn.Linear(4, 8)).to(device)
    critic = perceptron(device, nn.BatchNorm1d(32), nn.Dropout(0.25))
    generator.extend(nn.Linear(8, 8, device=device) for _ in range(layers))
    first, second = (torch.optim.SGD(x.parameters(), 0.01, momentum=0.5) for x in (critic, generator))
    for _ in itertools.count():
        critic.zero_grad()
        (real := F.softplus(-critic(draw_batch(device)[0])).mean()).backward()
        fake = generator(torch.randn(16, 8, device=device))
        F.softplus(critic(fake.detach())).mean().backward()
        first.step()
        generator.zero_grad()
        (loss := F.softplus(-critic(fake)).mean()).backward()
        second.step()
        yield real, loss, fake, copy.deepcopy([x.state_dict() for x in (critic, generator)])


def long_adversaries(device):
    yield from adversaries(device, 40)


def outside_draws(device):
    model = perceptron(device, nn.Dropout(0.25))
    for step in itertools.count():
        model.zero_grad()
        y = F.dropout(model(draw_batch(device)[0]) + torch.randn(16, 4, device=device))
        if step in (9, 12):
            torch.manual_seed(step)
        if step == 15:
            torch.rand(4, device=device)
        (loss := F.dropout(y).square().mean()).backward()
        yield loss, model[0].weight.grad.clone(), torch.rand(2, device=device)


def read_and_branch(device):
    model = perceptron(device)
    for _ in itertools.count():
        model.zero_grad()
        x, y = draw_batch(device)
        model.last = output = model(x)
        correct = (output.argmax(1) == y).sum().item()
        predictions = output.detach().cpu()
        (loss := F.cross_entropy(output, y) if correct % 2 else output.square().mean()).backward()
        yield loss, correct, predictions, model.last, model[0].weight.grad.clone()


def evaluate(device):
    model = perceptron(device, nn.BatchNorm1d(32), *(nn.Linear(32, 32) for _ in range(12)))
    for step, seen in enumerate(classify(device, model, torch.optim.SGD)):
        with torch.inference_mode() if step % 2 else torch.no_grad():
            outputs = [model.eval()(draw_batch(device)[0]) for _ in range(3)]
        model.train()
        yield seen, outputs


def embed(device):
    table, head = nn.Embedding(4, 8).to(device), perceptron(device)
    for _ in itertools.count():
        table.zero_grad()
        x, y = draw_batch(device)
        rows = table(y)[y] + x
        sums = rows.new_zeros(4, 8).index_add(0, y, rows)
        scores = head(sums[y])
        scores[scores > 0.5] = 0.0
        (loss := F.nll_loss(scores.log_softmax(1), y)).backward()
        yield loss, table.weight.grad.clone()


TRAININGS = {
    f.__name__: f
    for f in (
        *(classify, batch_norm, one_cycle, cyclic_momentum, recurring_shapes, long_forward, accumulate),
        *(accumulate_into_zeros, keep_gradients, scale_losses, bfloat16, lstm, gru, attention, second_derivative),
        *(adversaries, long_adversaries, outside_draws, read_and_branch, evaluate, embed),
    )
}

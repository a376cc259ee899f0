"""The kinds of program that the engine's shortcuts were made for. Each function returns one step of its loop."""

import atexit
import copy
import itertools
import os
import shutil
import tempfile
from functools import partial

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import rnn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.models.families import FAMILIES


def make_mlp(*widths, activation=nn.ReLU):
    layers = [layer for pair in itertools.pairwise(widths) for layer in (nn.Linear(*pair), activation())]
    return nn.Sequential(*layers[:-1])


def make_step(model, compute_loss, make_optimizer=torch.optim.Adam, max_norm=None):
    optimizer = make_optimizer(model.parameters())

    def step():
        optimizer.zero_grad()
        loss = compute_loss()
        loss.backward()
        if max_norm:
            nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        optimizer.step()
        return loss

    return step


def train_family(name):
    family = FAMILIES[name]
    model, batches = family.build_model(), itertools.cycle(family.draw_batches(16))
    return make_step(model, lambda: family.loss(model, *next(batches)), family.optimizer, family.max_grad_norm)


def classify(model, *shape, optimizer=torch.optim.Adam):
    batches = itertools.cycle([(torch.randn(shape), torch.randint(4, shape[:1])) for _ in range(64)])

    def compute_loss():
        x, y = next(batches)
        return F.cross_entropy(model(x), y)

    return make_step(model, compute_loss, partial(optimizer, lr=1e-5))


class Functional(nn.Module):
    """Three layers with ``between`` after the first two."""

    def __init__(self, between, inputs=16, width=32, expansion=1):
        super().__init__()
        self.hidden = nn.ModuleList(nn.Linear(size, width * expansion) for size in (inputs, width))
        self.head = nn.Linear(width, 4)
        self.between = between

    def forward(self, x):
        for layer in self.hidden:
            x = self.between(layer(x))
        return self.head(x)


def train_small():
    return classify(make_mlp(16, 32, 32, 4), 32, 16)


def train_with_default_device():
    torch.set_default_device("cpu")
    return train_small()


def train_on_loader(data, features=16, **options):
    model, loader = make_mlp(features, 64, 4), DataLoader(data, 64, shuffle=True, **options)
    batches = itertools.chain.from_iterable(itertools.repeat(loader))

    def compute_loss():
        x, y = next(batches)
        return F.cross_entropy(model(x.flatten(1)), y)

    return make_step(model, compute_loss)


def make_rows():
    return TensorDataset(torch.randn(2**16, 16), torch.randint(4, (2**16,)))


def train_on_images():
    from torchvision import datasets, transforms

    class Digits(datasets.MNIST):
        def __init__(self):
            self.data = torch.randint(256, (2**14, 28, 28), dtype=torch.uint8)
            self.targets, self.target_transform = torch.randint(4, (2**14,)), None
            self.transform = transforms.Compose([transforms.ToTensor(), transforms.Normalize(0.13, 0.31)])

    return train_on_loader(Digits(), 784)


def act():
    policy, state = make_mlp(4, 64, 64, 2, activation=nn.Tanh), torch.randn(1, 4)

    @torch.no_grad()
    def step():
        choices = torch.distributions.Categorical(policy(state).softmax(1))
        return choices.log_prob(choices.sample())

    return step


def train_unrecorded():
    """Hooks for saved tensors leave the loss, and with it the step, to PyTorch."""
    model = nn.Sequential(*(layer for _ in range(3) for layer in (nn.Conv2d(64, 64, 3, padding=1), nn.ReLU())))
    x = torch.randn(16, 64, 32, 32)

    def compute_loss():
        y = model(x)
        with torch.autograd.graph.save_on_cpu():
            return y.sub(x).square().mean()

    return make_step(model, compute_loss)


def train_in_float64():
    model, x = make_mlp(16, 64, 64, 4).double(), torch.randn(2**17, 16, dtype=torch.float64)
    return make_step(model, lambda: model(x).square().mean())


def train_graph(nodes=2708):
    words, labels = (torch.rand(nodes, 1433) < 0.013).float(), torch.randint(7, (nodes,))
    entries = torch.randint(nodes, (2, 5 * nodes)), torch.full((5 * nodes,), 0.2)
    links = torch.sparse_coo_tensor(*entries, (nodes, nodes), check_invariants=True)
    first, second = model = nn.ModuleList([nn.Linear(1433, 16), nn.Linear(16, 7)])

    def compute_loss():
        hidden = F.dropout(torch.spmm(links, first(words)).relu())
        return F.cross_entropy(torch.spmm(links, second(hidden)), labels)

    return make_step(model, compute_loss)


class Spike(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return (x > 0).float()

    @staticmethod
    def backward(ctx, gradient):
        return gradient / (1 + 25 * ctx.saved_tensors[0].abs()) ** 2


class Spiking(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden, self.head = nn.Linear(784, 256), nn.Linear(256, 4)

    def forward(self, x):
        potential = total = spikes = 0
        for _ in range(12):
            potential = 0.9 * potential + self.hidden(x) - spikes
            total = total + self.head(spikes := Spike.apply(potential - 1))
        return total


class Splines(nn.Module):
    def __init__(self):
        super().__init__()
        self.head, self.grid = nn.Linear(784 * 8, 4), torch.linspace(-2, 2, 8)

    def forward(self, x):
        return self.head(torch.exp(-(((x[..., None] - self.grid) * 2) ** 2)).flatten(1))


class Fourier(nn.Module):
    def __init__(self, width=64, modes=16):
        super().__init__()
        self.lift, self.head = nn.Conv1d(2, width, 1), nn.Linear(width, 4)
        self.mixes = nn.ModuleList(nn.Conv1d(width, width, 1) for _ in range(4))
        self.filters = nn.ParameterList(torch.rand(width, width, modes, dtype=torch.cfloat) / 4096 for _ in range(4))

    def forward(self, x):
        x = self.lift(x)
        for mix, weights in zip(self.mixes, self.filters, strict=True):
            spectrum = torch.zeros(*x.shape[:2], x.shape[2] // 2 + 1, dtype=torch.cfloat)
            spectrum[..., :16] = torch.einsum("bix,iox->box", torch.fft.rfft(x)[..., :16], weights)
            x = F.gelu(torch.fft.irfft(spectrum, n=x.shape[2]) + mix(x))
        return self.head(x.mean(2))


def train_on_selection(select):
    model, x = Functional(F.relu), torch.randn(64, 16)
    return make_step(model, lambda: (select(model(x)) - 1).square().mean())


def train_words(ignored_share=0.0):
    model = nn.Sequential(nn.Embedding(8000, 128), nn.Linear(128, 8000))
    x, y = torch.randint(8000, (2, 700))
    y[torch.rand(700) < ignored_share] = -100
    return make_step(model, lambda: F.cross_entropy(model(x), y), partial(torch.optim.SGD, lr=0.01))


def train_on_two_ranks():
    """Fork a second rank, which steps until it loses the first."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    folder = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, folder)
    rank = int(os.fork() == 0)
    torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    atexit.register(torch.distributed.destroy_process_group)
    step = classify(nn.parallel.DistributedDataParallel(make_mlp(784, 256, 4)), 64, 784)
    while rank:
        try:
            step()
        except RuntimeError:
            os._exit(0)
    return step


def train_clients():
    """Each step trains another copy of a model for 50 updates."""
    server = make_mlp(64, 64, 64, 64, 4)

    def step():
        update = classify(copy.deepcopy(server), 32, 64)
        for _ in range(50):
            update()

    return step


def train_with_metric():
    model, x, total = make_mlp(64, 64, 64, 64, 4), torch.randn(128, 64), torch.zeros(())

    def compute_loss():
        errors = (model(x) - 1).square()
        with torch.inference_mode():
            total.add_(errors.sum())
        return errors.mean()

    return make_step(model, compute_loss)


def train_critic():
    model = make_mlp(32, 128, 128, 1)
    optimizer = torch.optim.Adam(model.parameters())

    def step():
        real, made, between = torch.randn(3, 64, 32)
        optimizer.zero_grad()
        gap = model(made).mean() - model(real).mean()
        (slope,) = torch.autograd.grad(model(between.requires_grad_()).sum(), between, create_graph=True)
        (slope.norm(dim=1) - 1).square().mean().backward(retain_graph=True)
        gap.backward()
        optimizer.step()

    return step


def train_on_packed():
    before, lstm, after = model = nn.ModuleList([make_mlp(8, 32, 32), nn.LSTM(32, 32), make_mlp(32, 32, 1)])
    x = torch.randn(24, 32, 8)

    def compute_loss():
        packed = rnn.pack_padded_sequence(before(x), torch.randint(8, 25, (32,)), enforce_sorted=False)
        return (after(rnn.pad_packed_sequence(lstm(packed)[0], total_length=24)[0]) - x[..., :1]).square().mean()

    return make_step(model, compute_loss)


def train_on_triples():
    entities, relations = model = nn.ModuleList([nn.Embedding(15_000, 100), nn.Embedding(200, 100)])

    def compute_loss():
        heads, tails, others = map(entities, torch.randint(15_000, (3, 256)))
        shifted = heads + relations(torch.randint(200, (256,)))
        return (1 + (shifted - tails).abs().sum(1) - (shifted - others).abs().sum(1)).relu().mean()

    return make_step(model, compute_loss)


def train_in_bfloat16():
    model, x = make_mlp(784, 512, 512, 4), torch.randn(128, 784)
    return make_step(model, torch.autocast("cpu", torch.bfloat16)(lambda: (model(x).float() - 1).square().mean()))


def train_on_padded():
    layer = nn.TransformerEncoderLayer(128, 4, 512, batch_first=True)
    table, encoder = model = nn.ModuleList([nn.Embedding(1000, 128), nn.TransformerEncoder(layer, 2)])

    def compute_loss():
        words, is_padding = torch.randint(1000, (8, 96)), torch.arange(96) > torch.randint(96, (8, 1))
        return F.cross_entropy(encoder(table(words), src_key_padding_mask=is_padding)[:, 0], words[:, 0] % 128)

    return make_step(model, compute_loss, partial(torch.optim.Adam, lr=1e-5))


def classify_maps(side, *convolutions):
    layers = [y for x in convolutions for y in (x, nn.BatchNorm2d(x.out_channels), nn.SiLU(inplace=True))]
    return classify(nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten()), 8, 3, side, side)


def gate(x):
    return x[:, :64].sigmoid() * x[:, 64:128].tanh() + x[:, 128:]


PROGRAMS = {
    **{FAMILIES[name].title: partial(train_family, name) for name in ("ppo", "pinn", "resnet20", "our_cnn")},
    "small perceptron": train_small,
    "small perceptron, own forward": lambda: classify(Functional(F.relu), 32, 16),
    "small perceptron, default device": train_with_default_device,
    "small perceptron, as_tensor": lambda: classify(Functional(lambda x: torch.as_tensor(x).relu()), 32, 16),
    "small perceptron, compiled": lambda: classify(torch.compile(Functional(F.relu)), 32, 16),
    "wide perceptron, Adamax": lambda: classify(make_mlp(784, 1024, 1024, 4), 64, 784, optimizer=torch.optim.Adamax),
    "perceptron, bfloat16": train_in_bfloat16,
    "perceptron, dropout": lambda: classify(Functional(lambda x: F.dropout(F.relu(x)), width=64), 4096, 16),
    "perceptron, sliced gates": lambda: classify(Functional(gate, width=64, expansion=3), 2048, 16),
    "perceptron, two ranks of DDP": train_on_two_ranks,
    "loader of tensors": lambda: train_on_loader(make_rows()),
    "loader of arrays": lambda: train_on_loader(list(zip(*(x.numpy() for x in make_rows().tensors), strict=True))),
    "loader with a worker": lambda: train_on_loader(make_rows(), num_workers=1),
    "loader of images": train_on_images,
    "policy that acts": act,
    "convolutions, not recorded": train_unrecorded,
    "large results, not recorded": train_in_float64,
    "graph convolution": train_graph,
    "spiking network": lambda: classify(Spiking(), 64, 784),
    "radial basis features": lambda: classify(Splines(), 64, 784),
    "Fourier neural operator": lambda: classify(Fourier(), 20, 2, 1024),
    "values of actions": lambda: train_on_selection(lambda y: y[np.arange(64), np.random.randint(4, size=64)]),
    "masked loss": lambda: train_on_selection(lambda y: y[torch.rand(64) < 0.8]),
    "a copy for each client": train_clients,
    "perceptron with a metric": train_with_metric,
    "critic with a penalty": train_critic,
    "small packed LSTM": train_on_packed,
    "embedding of triples": train_on_triples,
    "encoder of padded texts": train_on_padded,
    "wide strided convolution": lambda: classify_maps(28, nn.Conv2d(3, 256, 1), nn.Conv2d(256, 256, 3, 2, 1)),
    "depthwise convolution": lambda: classify_maps(80, nn.Conv2d(3, 96, 1), nn.Conv2d(96, 96, 3, 1, 1, groups=96)),
    "word model": train_words,
    "word model, ignored labels": partial(train_words, 0.85),
}

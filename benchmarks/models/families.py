"""One model of each family that people train on CPUs, with its loss, optimizer, clipping and batch size.

Each is written as its community writes it, and none is adapted to our engine. The data is random. Every loss is a mean
over samples. So two workers learn what one process does, except that BatchNorm sees only a worker's shard.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.models.gpt import CONTEXT, GPT, VOCABULARY
from benchmarks.models.image_networks import resnet
from benchmarks.models.resnet20 import ResNet20
from benchmarks.models.unet import UNet

Batch = tuple[Tensor, ...]


def classification_loss(model: Any, inputs: Tensor, labels: Tensor) -> Tensor:
    """Return the mean cross-entropy."""
    return F.cross_entropy(model(inputs), labels)


def draw_labeled(size: int, *, shape: tuple[int, ...], classes: int) -> Batch:
    """Draw normal inputs and their labels."""
    return torch.randn(size, *shape), torch.randint(classes, (size,))


def build_tanh_mlp(*widths: int) -> nn.Sequential:
    """Build linear layers with tanh between them."""
    layers: list[nn.Module] = [nn.Linear(widths[0], widths[1])]
    for inputs, outputs in itertools.pairwise(widths[1:]):
        layers += [nn.Tanh(), nn.Linear(inputs, outputs)]
    return nn.Sequential(*layers)


# -- reinforcement learning and physics --------------------------------------------------------------------------------

OBSERVATIONS, ACTIONS = 17, 6  # HalfCheetah
CLIP_RANGE, ENTROPY_WEIGHT, VALUE_WEIGHT = 0.2, 0.01, 0.5
VISCOSITY = 0.01 / math.pi


class Agent(nn.Module):
    """A Gaussian policy and a critic in the style of CleanRL, whose loop calls a method other than ``forward``."""

    def __init__(self) -> None:
        super().__init__()
        self.critic = build_tanh_mlp(OBSERVATIONS, 64, 64, 1)
        self.actor_mean = build_tanh_mlp(OBSERVATIONS, 64, 64, ACTIONS)
        self.actor_logstd = nn.Parameter(torch.zeros(1, ACTIONS))

    def evaluate_actions(self, observations: Tensor, actions: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the actions' log-probabilities, the policy's entropies and the values."""
        mean = self.actor_mean(observations)
        policy: Any = torch.distributions.Normal(mean, torch.exp(self.actor_logstd.expand_as(mean)))
        return policy.log_prob(actions).sum(1), policy.entropy().sum(1), self.critic(observations)


def draw_rollout(size: int) -> Batch:
    """Draw observations, actions, their log-probabilities, advantages, returns and values."""
    actions = torch.randn(size, ACTIONS)
    log_probs = -0.5 * (actions.square() + math.log(2 * math.pi)).sum(1)
    advantages = torch.randn(size)
    values = 0.2 * torch.randn(size)
    return torch.randn(size, OBSERVATIONS), actions, log_probs, advantages, values + advantages, values


def ppo_loss(agent: Any, *rollout: Tensor) -> Tensor:
    """Return PPO's loss with a clipped value loss and an entropy bonus; advantages are normalized per rollout."""
    observations, actions, old_log_probs, advantages, returns, old_values = rollout
    log_probs, entropy, values = agent.evaluate_actions(observations, actions)
    ratio = (log_probs - old_log_probs).exp()
    policy_loss = torch.max(-advantages * ratio, -advantages * torch.clamp(ratio, 1 - CLIP_RANGE, 1 + CLIP_RANGE))
    values = values.view(-1)
    clipped_values = old_values + torch.clamp(values - old_values, -CLIP_RANGE, CLIP_RANGE)
    value_loss = 0.5 * torch.max((values - returns) ** 2, (clipped_values - returns) ** 2).mean()
    loss: Tensor = policy_loss.mean() - ENTROPY_WEIGHT * entropy.mean() + VALUE_WEIGHT * value_loss
    return loss


def draw_collocation_points(size: int) -> Batch:
    """Draw x, t, and 1 for the tenth of the points that lie on the initial condition."""
    is_initial = (torch.rand(size, 1) < 0.1).float()
    return 2 * torch.rand(size, 1) - 1, torch.rand(size, 1) * (1 - is_initial), is_initial


def burgers_loss(network: Any, x: Tensor, t: Tensor, is_initial: Tensor) -> Tensor:
    """Return the squared residual of Burgers' equation plus the squared error of its initial condition."""
    x = x.clone().requires_grad_(True)
    t = t.clone().requires_grad_(True)
    u = network(torch.cat([x, t], dim=1))
    u_t = torch.autograd.grad(u, t, torch.ones_like(u), create_graph=True)[0]
    u_x = torch.autograd.grad(u, x, torch.ones_like(u), create_graph=True)[0]
    u_xx = torch.autograd.grad(u_x, x, torch.ones_like(u_x), create_graph=True)[0]
    residual = u_t + u * u_x - VISCOSITY * u_xx
    return torch.mean(residual**2) + torch.mean(is_initial * (u + torch.sin(math.pi * x)) ** 2)


# -- tables and time series --------------------------------------------------------------------------------------------


class TabularResNet(nn.Module):
    """The residual MLP of Gorishniy et al. 2021, with LayerNorm."""

    def __init__(self, features: int = 54, width: int = 128, blocks: int = 4, classes: int = 7) -> None:
        super().__init__()
        self.stem = nn.Linear(features, width)
        self.blocks = nn.ModuleList(
            nn.Sequential(
                nn.LayerNorm(width),
                nn.Linear(width, 2 * width),
                nn.ReLU(),
                nn.Dropout(0.2),
                nn.Linear(2 * width, width),
                nn.Dropout(0.1),
            )
            for _ in range(blocks)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.ReLU(), nn.Linear(width, classes))

    def forward(self, x: Tensor) -> Any:
        x = self.stem(x)
        for block in self.blocks:
            x = x + block(x)
        return self.head(x)


class TemporalBlock(nn.Module):
    """Two causal dilated convolutions and a shortcut (Bai et al. 2018)."""

    def __init__(self, inputs: int, outputs: int, dilation: int) -> None:
        super().__init__()
        self.padding = 2 * dilation
        self.conv1 = nn.Conv1d(inputs, outputs, 3, padding=self.padding, dilation=dilation)
        self.conv2 = nn.Conv1d(outputs, outputs, 3, padding=self.padding, dilation=dilation)
        self.dropout = nn.Dropout(0.1)
        self.shortcut = nn.Conv1d(inputs, outputs, 1) if inputs != outputs else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        y = self.dropout(F.relu(self.conv1(x)[:, :, : -self.padding].contiguous()))
        y = self.dropout(F.relu(self.conv2(y)[:, :, : -self.padding].contiguous()))
        return F.relu(y + self.shortcut(x))


class TemporalConvNet(nn.Module):
    """A classifier of sensor windows that reads the last time step."""

    def __init__(self, sensors: int = 9, width: int = 64, levels: int = 4, classes: int = 6) -> None:
        super().__init__()
        self.blocks = nn.Sequential(*(TemporalBlock(width if i else sensors, width, 2**i) for i in range(levels)))
        self.head = nn.Linear(width, classes)

    def forward(self, x: Tensor) -> Any:
        return self.head(self.blocks(x)[:, :, -1])


# -- text --------------------------------------------------------------------------------------------------------------

WORDS = 5000


class TextEncoder(nn.Module):
    """A text classifier on torch's own transformer encoder; token 0 is padding."""

    def __init__(self, width: int = 128, classes: int = 4) -> None:
        super().__init__()
        self.tokens = nn.Embedding(WORDS, width, padding_idx=0)
        self.positions = nn.Embedding(CONTEXT, width)
        layer = nn.TransformerEncoderLayer(width, nhead=4, dim_feedforward=2 * width, dropout=0.1, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, num_layers=2)
        self.head = nn.Linear(width, classes)

    def forward(self, tokens: Tensor) -> Any:
        is_padding = tokens == 0
        x = self.tokens(tokens) + self.positions(torch.arange(tokens.size(1), device=tokens.device))
        x = self.encoder(x, src_key_padding_mask=is_padding)
        mask = (~is_padding).unsqueeze(-1).float()
        return self.head((x * mask).sum(1) / mask.sum(1))


def draw_tokens(size: int, length: int) -> Tensor:
    """Draw sentences that fill at least half of ``length`` and are padded with 0."""
    lengths = torch.randint(length // 2, length + 1, (size, 1))
    return torch.randint(1, WORDS, (size, length)) * (torch.arange(length) < lengths)


def draw_sentences(size: int) -> Batch:
    """Draw labeled sentences that are padded to the context's length."""
    return draw_tokens(size, CONTEXT), torch.randint(4, (size,))


def draw_text(size: int) -> Batch:
    """Draw characters and their successors."""
    text = torch.randint(VOCABULARY, (size, CONTEXT + 1))
    return text[:, :-1].contiguous(), text[:, 1:].contiguous()


def next_token_loss(model: Any, tokens: Tensor, successors: Tensor) -> Tensor:
    """Return the mean cross-entropy over all positions."""
    loss: Tensor = model(tokens, successors)[1]
    return loss


def load_pretrained(auto_class: str, name: str) -> nn.Module:
    """Load a model from the Hugging Face Hub, in training mode."""
    import transformers

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    model: nn.Module = getattr(transformers, auto_class).from_pretrained(name)
    return model.train()


def draw_padded_sentences(size: int) -> Batch:
    """Draw what a tokenizer returns for sentences of up to 32 tokens, and labels."""
    tokens = draw_tokens(size, 32)
    return tokens, (tokens != 0).long(), torch.randint(2, (size,))


def draw_passages(size: int) -> Batch:
    """Draw passages of 64 tokens without padding, which are their own labels."""
    tokens = torch.randint(50257, (size, CONTEXT))
    return tokens, torch.ones_like(tokens), tokens.clone()


def pretrained_loss(model: Any, tokens: Tensor, mask: Tensor, labels: Tensor) -> Tensor:
    """Return the loss that a model of `transformers` computes itself."""
    loss: Tensor = model(input_ids=tokens, attention_mask=mask, labels=labels).loss
    return loss


# -- images ------------------------------------------------------------------------------------------------------------


def build_resnet18() -> nn.Module:
    """Build ResNet-18 with the stem that is usual for CIFAR-10."""
    _, norm, relu, _, *blocks, _ = resnet((2, 2, 2, 2), expansion=1).children()
    return nn.Sequential(nn.Conv2d(3, 64, 3, padding=1, bias=False), norm, relu, *blocks, nn.Linear(512, 10))


def build_conv_unit(inputs: int, outputs: int, kernel: int, *, stride: int = 1, groups: int = 1) -> list[nn.Module]:
    """Build a convolution, BatchNorm and ReLU6."""
    convolution = nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, groups=groups, bias=False)
    return [convolution, nn.BatchNorm2d(outputs), nn.ReLU6(inplace=True)]


class InvertedResidual(nn.Module):
    """An expansion, a depthwise convolution and a linear projection (Sandler et al. 2018)."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        hidden = 6 * inputs
        self.has_shortcut = stride == 1 and inputs == outputs
        self.body = nn.Sequential(
            *build_conv_unit(inputs, hidden, 1),
            *build_conv_unit(hidden, hidden, 3, stride=stride, groups=hidden),
            nn.Conv2d(hidden, outputs, 1, bias=False),
            nn.BatchNorm2d(outputs),
        )

    def forward(self, x: Tensor) -> Any:
        return x + self.body(x) if self.has_shortcut else self.body(x)


def build_mobilenet() -> nn.Module:
    """Build a MobileNetV2 with fewer blocks, for images of 64×64."""
    layers = [*build_conv_unit(3, 32, 3, stride=2), *build_conv_unit(32, 32, 3, groups=32)]
    layers += [nn.Conv2d(32, 16, 1, bias=False), nn.BatchNorm2d(16)]
    inputs = 16
    for outputs, stride in ((24, 2), (24, 1), (32, 2), (32, 1), (64, 2), (64, 1), (96, 1), (96, 1)):
        layers.append(InvertedResidual(inputs, outputs, stride))
        inputs = outputs
    head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Dropout(0.2), nn.Linear(512, 10)]
    return nn.Sequential(*layers, *build_conv_unit(inputs, 512, 1), *head)


class SmallCNN(nn.Module):
    """The network of most MNIST tutorials, with activations, pooling and dropout as functions."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(1, 32, 3)
        self.conv2 = nn.Conv2d(32, 64, 3)
        self.fc1 = nn.Linear(64 * 5 * 5, 128)
        self.fc2 = nn.Linear(128, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = F.max_pool2d(F.relu(self.conv1(x)), 2)
        x = F.max_pool2d(F.relu(self.conv2(x)), 2)
        x = F.relu(self.fc1(torch.flatten(x, 1)))
        x = F.dropout(x, 0.5, training=self.training)
        return F.log_softmax(self.fc2(x), dim=1)


def draw_scans(size: int) -> Batch:
    """Draw images and their masks."""
    return torch.randn(size, 3, 64, 64), torch.rand(size, 1, 64, 64).round()


def mask_loss(model: Any, images: Tensor, masks: Tensor) -> Tensor:
    """Return the mean binary cross-entropy of all pixels."""
    return F.binary_cross_entropy_with_logits(model(images), masks)


def build_network(name: str) -> nn.Module:
    """Build one of manyhands' own networks for MNIST. It is imported late, since some benchmarks time that."""
    from manyhands.tasks import models

    return models.build(name, inputs=(1, 28, 28), classes=10)


def likelihood_loss(model: Any, images: Tensor, labels: Tensor) -> Tensor:
    """Return the mean negative log-likelihood of a model that returns log-probabilities."""
    return F.nll_loss(model(images), labels)


# -- the table ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Family:
    """Everything that defines a training step."""

    title: str
    model: Callable[[], nn.Module]
    #: Takes the number of samples. Every tensor has the samples in its first dim.
    draw: Callable[[int], Batch]
    batch_size: int
    #: Takes the model and the tensors of a batch.
    loss: Callable[..., Tensor] = classification_loss
    #: Takes the parameters, and options such as ``fused``.
    optimizer: partial[torch.optim.Optimizer]
    max_grad_norm: float | None = None
    #: Whether the family counts in the geometric mean.
    in_mean: bool = True

    def build_model(self) -> nn.Module:
        """Build the model, with the same weights at every call."""
        torch.manual_seed(0)
        return self.model()

    def draw_batches(self, count: int) -> list[Batch]:
        """Draw global batches, the same at every call."""
        torch.manual_seed(1)
        return [self.draw(self.batch_size) for _ in range(count)]


ADAM = partial(torch.optim.Adam, lr=1e-3)
ADAMW = partial(torch.optim.AdamW, lr=1e-3)
FINE_TUNING = partial(torch.optim.AdamW, lr=2e-5)
SGD = partial(torch.optim.SGD, lr=0.02, momentum=0.9, weight_decay=5e-4)
draw_cifar = partial(draw_labeled, shape=(3, 32, 32), classes=10)

FAMILIES = {
    "ppo": Family(
        title="policy MLP, PPO loss",
        model=Agent,
        draw=draw_rollout,
        batch_size=64,
        loss=ppo_loss,
        optimizer=partial(torch.optim.Adam, lr=3e-4, eps=1e-5),
        max_grad_norm=0.5,
    ),
    "pinn": Family(
        title="PINN, Burgers' equation",
        model=partial(build_tanh_mlp, 2, 20, 20, 20, 1),
        draw=draw_collocation_points,
        batch_size=2780,
        loss=burgers_loss,
        optimizer=ADAM,
    ),
    "tabular": Family(
        title="residual MLP, LayerNorm, dropout",
        model=TabularResNet,
        draw=partial(draw_labeled, shape=(54,), classes=7),
        batch_size=256,
        optimizer=ADAMW,
    ),
    "conv1d": Family(
        title="dilated Conv1d network",
        model=TemporalConvNet,
        draw=partial(draw_labeled, shape=(9, 128), classes=6),
        batch_size=32,
        optimizer=ADAM,
    ),
    "encoder": Family(
        title="transformer encoder, dropout",
        model=TextEncoder,
        draw=draw_sentences,
        batch_size=32,
        optimizer=ADAMW,
        max_grad_norm=1.0,
    ),
    "resnet20": Family(title="ResNet-20", model=ResNet20, draw=draw_cifar, batch_size=64, optimizer=SGD),
    "resnet18": Family(title="ResNet-18", model=build_resnet18, draw=draw_cifar, batch_size=16, optimizer=SGD),
    "mobilenet": Family(
        title="MobileNet-like",
        model=build_mobilenet,
        draw=partial(draw_labeled, shape=(3, 64, 64), classes=10),
        batch_size=32,
        optimizer=SGD,
    ),
    "cnn": Family(
        title="small CNN, functional forward",
        model=SmallCNN,
        draw=partial(draw_labeled, shape=(1, 28, 28), classes=10),
        batch_size=64,
        loss=likelihood_loss,
        optimizer=ADAM,
    ),
    "gpt": Family(
        title="GPT, 4 layers of 128",
        model=GPT,
        draw=draw_text,
        batch_size=12,
        loss=next_token_loss,
        optimizer=partial(torch.optim.AdamW, lr=1e-3, betas=(0.9, 0.99), weight_decay=0.1),
        max_grad_norm=1.0,
    ),
    "unet": Family(title="U-Net", model=UNet, draw=draw_scans, batch_size=8, loss=mask_loss, optimizer=ADAMW),
    **{
        f"our_{name.partition('(')[0]}": Family(
            title=f"our {title}",
            model=partial(build_network, name),
            draw=partial(draw_labeled, shape=(1, 28, 28), classes=10),
            batch_size=50,
            optimizer=partial(torch.optim.SGD, lr=0.01),
            in_mean=False,
        )
        for name, title in (("perceptron(hidden=50)", "perceptron, 784-50-10"), ("cnn(channels_last=False)", "cnn"))
    },
    "minilm": Family(
        title="MiniLM, fine-tuning",
        model=partial(load_pretrained, "AutoModelForSequenceClassification", "sentence-transformers/all-MiniLM-L6-v2"),
        draw=draw_padded_sentences,
        batch_size=16,
        loss=pretrained_loss,
        optimizer=FINE_TUNING,
        max_grad_norm=1.0,
        in_mean=False,
    ),
    "distilgpt2": Family(
        title="distilgpt2, fine-tuning",
        model=partial(load_pretrained, "AutoModelForCausalLM", "distilbert/distilgpt2"),
        draw=draw_passages,
        batch_size=4,
        loss=pretrained_loss,
        optimizer=FINE_TUNING,
        max_grad_norm=1.0,
        in_mean=False,
    ),
}

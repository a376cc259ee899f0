"""Fifteen trainings for a GPU, in plain PyTorch, with random weights and synthetic batches that come from the host.

    python benchmarks/gpu/trainings.py NAME [--steps N | --seconds S] [--compile] [--quick]

They use torch's defaults, and read the loss in each step. ``--compile`` applies torch.compile(mode="reduce-overhead")
to each method whose name starts with ``compute_``, and fuses the optimizers. ``--quick`` shrinks all sizes. Without a
GPU they run on the CPU.
"""

# ruff: noqa: D102

from __future__ import annotations

import argparse
import copy
import itertools
import math
import time
from functools import partial
from types import SimpleNamespace

import torch
from torch import nn
from torch.nn import functional as F

#: The length of each schedule.
TOTAL_STEPS = 80_000
FUSED = SimpleNamespace(**{name: partial(getattr(torch.optim, name), fused=True) for name in ("SGD", "Adam", "AdamW")})


class Training:
    """A training whose `step` takes a batch from the host, learns from it, and returns the loss as a number."""

    title = ""
    #: The twelve of ordinary size enter the means.
    is_ordinary = True
    has_fixed_shapes = True
    fills_gpu = False
    #: Roughly what one process takes of the GPU. It only limits how many are started together.
    memory_GB = 1.5
    scheduler = None
    #: Tensors that one step hands to the next.
    carried = ()

    def __init__(self, device, *, quick=False, optim=torch.optim):
        self.device, self.quick = device, quick
        torch.manual_seed(0)
        self.build(optim)
        self.batches = self.iter_batches()

    def build(self, optim):
        """Create ``self.model``, which holds all weights, and the optimizers."""
        raise NotImplementedError

    def make_batch(self):
        raise NotImplementedError

    def iter_batches(self):
        batches = [self.make_batch() for _ in range(4 if self.fills_gpu else 32)]
        if self.fills_gpu and self.device == "cuda":  # as a DataLoader with pin_memory does
            batches = [[x.pin_memory() for x in batch] for batch in batches]
        return itertools.cycle(batches)

    def learn(self, *batch):
        self.optimizer.zero_grad()
        loss = self.compute_loss(*batch)
        loss.backward()
        self.optimizer.step()
        return loss

    def schedule(self):
        if self.scheduler is not None:
            self.scheduler.step()

    def step(self):
        loss = self.learn(*(x.to(self.device, non_blocking=self.fills_gpu) for x in next(self.batches)))
        self.schedule()
        return loss.item()

    def size(self, usual, tiny):
        return tiny if self.quick else usual


class ClippedTraining(Training):
    """Computes the loss in bfloat16, and clips the gradients."""

    def learn(self, *batch):
        with torch.autocast(self.device, dtype=torch.bfloat16):
            loss = self.compute_loss(*batch)
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss


def perceptron(*widths, activation=nn.ReLU):
    """Build linear layers with an activation between them."""
    layers = [layer for a, b in itertools.pairwise(widths) for layer in (nn.Linear(a, b), activation())]
    return nn.Sequential(*layers[:-1])


class SoftActorCritic(Training):
    """Two critics with target networks, an actor and a learned temperature, at the sizes of HalfCheetah."""

    title = "SAC, 2 × 256 units, batch 256"

    def build(self, optim):
        width = self.size(256, 8)
        self.actor = perceptron(17, width, width, 12)
        self.critics = nn.ModuleList(perceptron(23, width, width, 1) for _ in range(2))
        self.targets = copy.deepcopy(self.critics).requires_grad_(False)
        self.temperature = nn.ParameterDict({"log": nn.Parameter(torch.zeros(1))})
        self.model = nn.ModuleList([self.actor, self.critics, self.targets, self.temperature]).to(self.device)
        self.actor_optimizer = optim.Adam(self.actor.parameters(), lr=3e-4)
        self.critic_optimizer = optim.Adam(self.critics.parameters(), lr=3e-4)
        self.temperature_optimizer = optim.Adam(self.temperature.parameters(), lr=3e-4)

    def make_batch(self):
        n = self.size(256, 8)
        done = (torch.rand(n, 1) < 0.01).float()
        return torch.randn(n, 17), torch.rand(n, 6) * 2 - 1, torch.randn(n, 1), torch.randn(n, 17), done

    def act(self, state):
        mean, log_std = self.actor(state).chunk(2, dim=-1)
        normal = torch.distributions.Normal(mean, log_std.clamp(-5, 2).exp())
        sample = normal.rsample()
        action = torch.tanh(sample)
        return action, (normal.log_prob(sample) - torch.log(1 - action.pow(2) + 1e-6)).sum(-1, keepdim=True)

    def compute_critic_loss(self, state, action, reward, next_state, done, alpha):
        with torch.no_grad():
            next_action, log_prob = self.act(next_state)
            value = torch.min(*(target(torch.cat([next_state, next_action], 1)) for target in self.targets))
            expected = reward + 0.99 * (1 - done) * (value - alpha * log_prob)
        return sum(F.mse_loss(critic(torch.cat([state, action], 1)), expected) for critic in self.critics)

    def compute_actor_loss(self, state, alpha):
        action, log_prob = self.act(state)
        value = torch.min(*(critic(torch.cat([state, action], 1)) for critic in self.critics))
        return (alpha * log_prob - value).mean(), log_prob.detach()

    def learn(self, state, *transition):
        alpha = self.temperature["log"].detach().exp()
        critic_loss = self.compute_critic_loss(state, *transition, alpha)
        self.critic_optimizer.zero_grad()
        critic_loss.backward()
        self.critic_optimizer.step()

        actor_loss, log_prob = self.compute_actor_loss(state, alpha)
        self.actor_optimizer.zero_grad()
        actor_loss.backward()
        self.actor_optimizer.step()

        self.temperature_optimizer.zero_grad()
        (-self.temperature["log"] * (log_prob - 6)).mean().backward()
        self.temperature_optimizer.step()

        for weight, target in zip(self.critics.parameters(), self.targets.parameters(), strict=True):
            target.data.copy_(0.005 * weight.data + 0.995 * target.data)
        return critic_loss


class Burgers(Training):
    """A physics-informed network. torch.compile has no second derivatives, so it gets only the boundary's loss."""

    title = "PINN for Burgers' equation, 6 × 64 units, 4,096 points"

    def build(self, optim):
        self.model = perceptron(2, *self.size([64] * 6, [8]), 1, activation=nn.Tanh).to(self.device)
        self.optimizer = optim.Adam(self.model.parameters(), lr=1e-3)

    def make_batch(self):
        inner, edge = self.size((4096, 256), (16, 4))
        start = torch.rand(edge, 1) * 2 - 1
        return torch.rand(inner, 1) * 2 - 1, torch.rand(inner, 1), F.pad(start, (0, 1)), -torch.sin(math.pi * start)

    def compute_boundary_loss(self, points, values):
        return F.mse_loss(self.model(points), values)

    def learn(self, x, t, points, values):
        self.optimizer.zero_grad()
        x, t = x.clone().requires_grad_(), t.clone().requires_grad_()
        u = self.model(torch.cat([x, t], 1))
        u_x, u_t = torch.autograd.grad(u, (x, t), torch.ones_like(u), create_graph=True)
        (u_xx,) = torch.autograd.grad(u_x, x, torch.ones_like(u_x), create_graph=True)
        loss = (u_t + u * u_x - 0.01 / math.pi * u_xx).pow(2).mean() + self.compute_boundary_loss(points, values)
        loss.backward()
        self.optimizer.step()
        return loss


class MessagePassing(nn.Module):
    """Sums a message for each edge at its target, and updates the nodes."""

    def __init__(self, width):
        super().__init__()
        self.message, self.update = perceptron(2 * width, width, width), perceptron(2 * width, width, width)
        self.norm = nn.LayerNorm(width)

    def forward(self, h, source, target):
        messages = self.message(torch.cat([h.index_select(0, source), h.index_select(0, target)], 1))
        received = torch.zeros_like(h).index_add_(0, target, messages)
        return self.norm(h + self.update(torch.cat([h, received], 1)))


class GraphNetwork(Training):
    """Predicts a vector for each node."""

    title = "graph network, 5 layers of 128, 2,048 nodes, 16,384 edges"

    def build(self, optim):
        width, depth = self.size((128, 5), (8, 1))
        layers = [nn.Linear(16, width), *(MessagePassing(width) for _ in range(depth)), nn.Linear(width, 3)]
        self.model = nn.ModuleList(layers).to(self.device)
        self.optimizer = optim.Adam(self.model.parameters(), lr=1e-3)

    def make_batch(self):
        nodes = self.size(2048, 16)
        return torch.randn(nodes, 16), *torch.randint(nodes, (2, 8 * nodes)), torch.randn(nodes, 3)

    def compute_loss(self, x, source, target, y):
        encoder, *layers, decoder = self.model
        h = encoder(x)
        for layer in layers:
            h = layer(h, source, target)
        return F.mse_loss(decoder(h), y)


class ChangingGraphs(GraphNetwork):
    """The same on batches of graphs of different sizes, so that no pair of node and edge counts recurs."""

    title = "graph network, shapes that never recur"
    is_ordinary = has_fixed_shapes = False

    def iter_batches(self):
        fewest = self.size(1900, 16)
        x, y = torch.randn(fewest + 251, 16), torch.randn(fewest + 251, 3)
        source, target = torch.randint(fewest, (2, 8 * fewest + 2003))
        for step in itertools.count():  # both moduli are prime
            nodes, edges = fewest + step * 97 % 251, 8 * fewest + step * 773 % 2003
            yield x[:nodes], source[:edges], target[:edges], y[:nodes]


class Tabular(Training):
    """Embeds eight categories, and classifies them together with 32 numbers."""

    title = "tabular MLP with BatchNorm and dropout, 512-256-128, batch 512"

    def build(self, optim):
        widths = [8 * 16 + 32, *self.size([512, 256, 128], [8])]
        blocks = [
            (nn.Linear(a, b), nn.ReLU(), nn.BatchNorm1d(b), nn.Dropout(0.2)) for a, b in itertools.pairwise(widths)
        ]
        self.embeddings = nn.ModuleList(nn.Embedding(100, 16) for _ in range(8))
        self.layers = nn.Sequential(*itertools.chain(*blocks), nn.Linear(widths[-1], 7))
        self.model = nn.ModuleList([self.embeddings, self.layers]).to(self.device)
        self.optimizer = optim.AdamW(self.model.parameters(), lr=1e-3)

    def make_batch(self):
        n = self.size(512, 8)
        return torch.randint(100, (n, 8)), torch.randn(n, 32), torch.randint(7, (n,))

    def compute_loss(self, categories, numbers, y):
        embedded = [embedding(categories[:, i]) for i, embedding in enumerate(self.embeddings)]
        return F.cross_entropy(self.layers(torch.cat([*embedded, numbers], 1)), y)


class DCGAN(Training):
    """A generator and a discriminator that take turns."""

    title = "DCGAN, 64 pixels, batch 128"

    def build(self, optim):
        widths = [self.size(64, 2) * factor for factor in (1, 2, 4, 8)]
        up = [nn.ConvTranspose2d(100, widths[-1], 4, bias=False), nn.BatchNorm2d(widths[-1]), nn.ReLU(True)]
        for a, b in itertools.pairwise(reversed(widths)):
            up += [nn.ConvTranspose2d(a, b, 4, 2, 1, bias=False), nn.BatchNorm2d(b), nn.ReLU(True)]
        down = [nn.Conv2d(3, widths[0], 4, 2, 1, bias=False), nn.LeakyReLU(0.2, True)]
        for a, b in itertools.pairwise(widths):
            down += [nn.Conv2d(a, b, 4, 2, 1, bias=False), nn.BatchNorm2d(b), nn.LeakyReLU(0.2, True)]
        self.generator = nn.Sequential(*up, nn.ConvTranspose2d(widths[0], 3, 4, 2, 1, bias=False), nn.Tanh())
        self.discriminator = nn.Sequential(*down, nn.Conv2d(widths[-1], 1, 4, bias=False), nn.Flatten(0))
        self.model = nn.ModuleList([self.generator, self.discriminator]).to(self.device)
        self.generator_optimizer = optim.Adam(self.generator.parameters(), lr=2e-4, betas=(0.5, 0.999))
        self.discriminator_optimizer = optim.Adam(self.discriminator.parameters(), lr=2e-4, betas=(0.5, 0.999))

    def make_batch(self):
        return (torch.rand(self.size(128, 4), 3, 64, 64) * 2 - 1,)

    def judge(self, images, label):
        logits = self.discriminator(images)
        return F.binary_cross_entropy_with_logits(logits, torch.full_like(logits, label))

    def compute_images(self, noise):
        return self.generator(noise)

    def compute_discriminator_loss(self, real, fake):
        return self.judge(real, 1.0) + self.judge(fake, 0.0)

    def compute_generator_loss(self, fake):
        return self.judge(fake, 1.0)

    def learn(self, real):
        fake = self.compute_images(torch.randn(len(real), 100, 1, 1, device=self.device))
        self.discriminator_optimizer.zero_grad()
        self.compute_discriminator_loss(real, fake.detach()).backward()
        self.discriminator_optimizer.step()

        self.generator_optimizer.zero_grad()
        loss = self.compute_generator_loss(fake)
        loss.backward()
        self.generator_optimizer.step()
        return loss


class WordLSTM(Training):
    """A language model at the medium size for the Penn Treebank, which carries its state from batch to batch."""

    title = "LSTM language model, 2 × 650 units, 20 × 35 words"

    def build(self, optim):
        self.words, width, self.batch, self.length = self.size((10_000, 650, 20, 35), (50, 8, 2, 4))
        self.embedding, self.decoder = nn.Embedding(self.words, width), nn.Linear(width, self.words)
        self.lstm, self.dropout = nn.LSTM(width, width, 2, dropout=0.5), nn.Dropout(0.5)
        self.model = nn.ModuleList([self.embedding, self.lstm, self.dropout, self.decoder]).to(self.device)
        self.optimizer = optim.SGD(self.model.parameters(), lr=1.0)
        self.carried = tuple(torch.zeros(2, self.batch, width, device=self.device) for _ in range(2))

    def make_batch(self):
        text = torch.randint(self.words, (self.length + 1, self.batch))
        return text[:-1], text[1:].flatten()

    def compute_loss(self, x, y, state):
        output, state = self.lstm(self.dropout(self.embedding(x)), state)
        return F.cross_entropy(self.decoder(self.dropout(output)).flatten(0, 1), y), state

    def learn(self, x, y):
        self.optimizer.zero_grad()
        loss, state = self.compute_loss(x, y, self.carried)
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.25)
        self.optimizer.step()
        self.carried = tuple(h.detach() for h in state)
        return loss


class VAE(Training):
    """A variational autoencoder for images of MNIST's size."""

    title = "VAE, 784-512-256-32, batch 128"

    def build(self, optim):
        wide, narrow, latent = self.size((512, 256, 32), (8, 8, 2))
        self.encoder, self.decoder = perceptron(784, wide, narrow, 2 * latent), perceptron(latent, narrow, wide, 784)
        self.model = nn.ModuleList([self.encoder, self.decoder]).to(self.device)
        self.optimizer = optim.Adam(self.model.parameters(), lr=1e-3)

    def make_batch(self):
        return (torch.rand(self.size(128, 4), 1, 28, 28),)

    def compute_loss(self, images):
        x = images.view(-1, 784)
        mean, log_variance = self.encoder(x).chunk(2, dim=1)
        z = mean + torch.exp(0.5 * log_variance) * torch.randn_like(mean)
        error = F.binary_cross_entropy(torch.sigmoid(self.decoder(z)), x, reduction="sum")
        return (error - 0.5 * torch.sum(1 + log_variance - mean.pow(2) - log_variance.exp())) / len(x)


class ResNet18(Training):
    """torchvision's model with the usual first layer for CIFAR-10. The schedule changes rate and momentum."""

    title = "ResNet-18, 32 pixels, batch 128, OneCycleLR"
    memory_GB = 2

    def build(self, optim):
        from torchvision.models import resnet18

        self.model = resnet18(num_classes=10)
        self.model.conv1, self.model.maxpool = nn.Conv2d(3, 64, 3, padding=1, bias=False), nn.Identity()
        self.model.to(self.device)
        self.optimizer = optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9, weight_decay=5e-4)
        self.scheduler = torch.optim.lr_scheduler.OneCycleLR(self.optimizer, 0.1, total_steps=TOTAL_STEPS)

    def make_batch(self):
        n, side = self.size((128, 32), (4, 8))
        return torch.randn(n, 3, side, side), torch.randint(10, (n,))

    def compute_loss(self, x, y):
        return F.cross_entropy(self.model(x), y)


class ViT(Training):
    """timm's ViT-Tiny on patches of 4 pixels, in float16 with a GradScaler."""

    title = "ViT-Tiny, 32 pixels, batch 128, float16"
    memory_GB = 2.5

    def build(self, optim):
        import timm

        sizes = {"img_size": self.size(32, 8), "patch_size": 4, "depth": self.size(12, 1), "num_classes": 10}
        self.model = timm.create_model("vit_tiny_patch16_224", drop_path_rate=0.1, **sizes).to(self.device)
        self.optimizer = optim.AdamW(self.model.parameters(), lr=5e-4, weight_decay=0.05)
        self.scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, TOTAL_STEPS)
        self.scaler = torch.amp.GradScaler(self.device)

    make_batch = ResNet18.make_batch

    def compute_loss(self, x, y):
        return F.cross_entropy(self.model(x), y, label_smoothing=0.1)

    def learn(self, x, y):
        self.optimizer.zero_grad()
        with torch.autocast(self.device, dtype=torch.float16):
            loss = self.compute_loss(x, y)
        self.scaler.scale(loss).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        return loss


class DecoderBlock(nn.Module):
    """Causal attention and a perceptron, each after a normalization."""

    def __init__(self, width, heads, dropout):
        super().__init__()
        self.heads, self.dropout = heads, nn.Dropout(dropout)
        self.attention_norm, self.mlp_norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.projection = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = perceptron(width, 4 * width, width, activation=nn.GELU)

    def forward(self, x):
        batch, length, width = x.shape
        parts = self.qkv(self.attention_norm(x)).split(width, dim=2)
        q, k, v = (part.view(batch, length, self.heads, -1).transpose(1, 2) for part in parts)
        y = F.scaled_dot_product_attention(q, k, v, dropout_p=self.dropout.p, is_causal=True)
        x = x + self.dropout(self.projection(y.transpose(1, 2).contiguous().view(batch, length, width)))
        return x + self.dropout(self.mlp(self.mlp_norm(x)))


class GPT(nn.Module):
    """A decoder whose output layer shares the weights of the tokens' embedding."""

    def __init__(self, tokens, length, width, heads, depth, dropout):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(tokens, width), nn.Embedding(length, width)
        self.blocks = nn.Sequential(*(DecoderBlock(width, heads, dropout) for _ in range(depth)))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, tokens, bias=False)
        self.tokens.weight = self.head.weight
        nn.init.normal_(self.positions.weight, std=0.02)

    def forward(self, x):
        h = self.tokens(x) + self.positions(torch.arange(x.shape[1], device=x.device))
        return self.head(self.norm(self.blocks(h)))


class CharacterGPT(ClippedTraining):
    """The sizes at which nanoGPT learns Shakespeare. The script assigns the rate of a cosine schedule itself."""

    title = "GPT, 6 layers of 384, 64 × 256 characters, bfloat16"
    memory_GB = 3
    batch, tokens, length, width, heads, depth, dropout = 64, 65, 256, 384, 6, 6, 0.2

    def build(self, optim):
        if self.quick:
            self.batch, self.tokens, self.length, self.width, self.heads, self.depth = 2, 65, 8, 16, 2, 1
        self.model = GPT(self.tokens, self.length, self.width, self.heads, self.depth, self.dropout).to(self.device)
        matrices = [p for p in self.model.parameters() if p.dim() > 1]
        vectors = [p for p in self.model.parameters() if p.dim() == 1]
        groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
        self.optimizer = optim.AdamW(groups, betas=(0.9, 0.95))
        self.steps = 0
        self.schedule()

    def make_batch(self):
        text = torch.randint(self.tokens, (self.batch, self.length + 1))
        return text[:, :-1].contiguous(), text[:, 1:].contiguous()

    def compute_loss(self, x, y):
        return F.cross_entropy(self.model(x).flatten(0, 1), y.flatten())

    def schedule(self):
        self.steps += 1
        for group in self.optimizer.param_groups:
            group["lr"] = 6e-4 * min(self.steps / 100, 0.55 + 0.45 * math.cos(math.pi * self.steps / TOTAL_STEPS))


def make_padded_texts(tokens, batch, length):
    """Return token ids that are padded with zeros, and their attention mask."""
    mask = (torch.arange(length) < torch.randint(length // 2, length, (batch, 1))).long()
    return torch.randint(1, tokens, (batch, length)) * mask, mask


class Bert(ClippedTraining):
    """Transformers' classifier, fine-tuned at the sizes that are usual for GLUE."""

    title = "BERT-base, 32 × 128 tokens, bfloat16"
    memory_GB = 4.5

    def build(self, optim):
        import transformers

        tiny = {"vocab_size": 50, "hidden_size": 24, "num_hidden_layers": 1, "intermediate_size": 32}
        config = transformers.BertConfig(**self.size({}, tiny))
        with torch.device(self.device):
            self.model = transformers.BertForSequenceClassification(config).train()
        self.optimizer = optim.AdamW(self.model.parameters(), lr=2e-5)
        self.scheduler = transformers.get_linear_schedule_with_warmup(self.optimizer, 100, TOTAL_STEPS)

    def make_batch(self):
        batch, length = self.size((32, 128), (2, 8))
        return *make_padded_texts(self.model.config.vocab_size, batch, length), torch.randint(2, (batch,))

    def compute_loss(self, ids, mask, labels):
        return self.model(input_ids=ids, attention_mask=mask, labels=labels).loss


class LoRA(ClippedTraining):
    """peft's adapters on the queries and values of a frozen model of TinyLlama's size."""

    title = "LoRA on a Llama of 1.1 B, 4 × 256 tokens, bfloat16"
    memory_GB = 6.5

    def build(self, optim):
        import peft
        import transformers

        names = "vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads"
        sizes = dict(zip(names, self.size((32_000, 2048, 5632, 22, 32), (50, 32, 32, 1, 8)), strict=True))
        config = transformers.LlamaConfig(**sizes, num_key_value_heads=4, use_cache=False)
        with torch.device(self.device):
            base = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
        adapters = peft.LoraConfig(r=8, lora_alpha=16, lora_dropout=0.05, task_type="CAUSAL_LM")
        self.model = peft.get_peft_model(base, adapters).train()
        self.optimizer = optim.AdamW([p for p in self.model.parameters() if p.requires_grad], lr=2e-4)
        self.scheduler = transformers.get_cosine_schedule_with_warmup(self.optimizer, 100, TOTAL_STEPS)

    def make_batch(self):
        ids, mask = make_padded_texts(self.model.config.vocab_size, *self.size((4, 256), (2, 8)))
        return ids, mask, ids.masked_fill(mask == 0, -100)

    compute_loss = Bert.compute_loss


class ResNet50(Training):
    """torchvision's model on images of ImageNet's size."""

    title = "ResNet-50, 224 pixels, batch 128, bfloat16 (fills the GPU)"
    is_ordinary, fills_gpu, memory_GB = False, True, 9

    def build(self, optim):
        from torchvision.models import ResNet, resnet

        depths = self.size([3, 4, 6, 3], [1, 1, 1, 1])
        self.model = ResNet(resnet.Bottleneck, depths).to(self.device, memory_format=torch.channels_last)
        self.optimizer = optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9, weight_decay=1e-4)

    def make_batch(self):
        n, side = self.size((128, 224), (4, 16))
        return torch.randn(n, 3, side, side), torch.randint(1000, (n,))

    def compute_loss(self, x, y):
        with torch.autocast(self.device, dtype=torch.bfloat16):
            return F.cross_entropy(self.model(x.contiguous(memory_format=torch.channels_last)), y)


class GPT2(CharacterGPT):
    """The smallest GPT-2."""

    title = "GPT-2, 124 M, 8 × 1,024 tokens, bfloat16 (fills the GPU)"
    is_ordinary, fills_gpu, memory_GB = False, True, 12
    batch, tokens, length, width, heads, depth, dropout = 8, 50_304, 1024, 768, 12, 12, 0.0


TRAININGS = {
    "sac": SoftActorCritic,
    "pinn": Burgers,
    "gnn": GraphNetwork,
    "tabular": Tabular,
    "dcgan": DCGAN,
    "lstm": WordLSTM,
    "vae": VAE,
    "changing": ChangingGraphs,
    "resnet18": ResNet18,
    "vit": ViT,
    "gpt": CharacterGPT,
    "bert": Bert,
    "lora": LoRA,
    "resnet50": ResNet50,
    "gpt2": GPT2,
}


def compile_training(training):
    """Compile the losses of a training, and return its step."""
    for name in dir(training):
        if name.startswith("compute_"):
            setattr(training, name, torch.compile(getattr(training, name), mode="reduce-overhead"))

    def step():
        training.carried = tuple(x.clone() for x in training.carried)  # the next replay overwrites a graph's outputs
        torch.compiler.cudagraph_mark_step_begin()
        return training.step()

    return step


def main():
    """Train, and print the number of steps, the last loss and the mean time of a step in the second half."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("name", choices=TRAININGS)
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--steps", type=int, default=200)
    length.add_argument("--seconds", type=float)
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    device = "cuda" if torch.cuda.is_available() else "cpu"
    training = TRAININGS[options.name](device, quick=options.quick, optim=FUSED if options.compile else torch.optim)
    step = compile_training(training) if options.compile else training.step
    stamps = [time.perf_counter()]
    for steps in range(1, (TOTAL_STEPS if options.seconds else options.steps) + 1):
        loss = step()
        stamps.append(time.perf_counter())
        if options.seconds and stamps[steps] - stamps[0] > options.seconds:
            break
    print(f"steps {steps} loss {loss:.6g} step_s {(stamps[-1] - stamps[steps // 2]) / (steps - steps // 2):.6g}")


if __name__ == "__main__":
    main()

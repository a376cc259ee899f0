"""Training loops as people write them. Each has the one line `worker.prepare`, and takes 50 steps or more."""

import copy
import functools

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import clip_grad_norm_
from torch.nn.utils.rnn import pad_sequence
from torch.optim import SGD, AdamW, lr_scheduler
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, WeightedRandomSampler, random_split

from tests.scripts.user_loop.running import epochs, network, one_step, samples, usual, weights


def tutorial(worker):
    train, test = random_split(samples(73), [53, 20])
    model = network()
    optimizer = SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(train, 13, shuffle=True))
    for _ in range(10):
        model.train()
        for x, y in loader:
            loss = F.cross_entropy(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        model.eval()
        with torch.no_grad():
            scheduler.step(sum(F.cross_entropy(model(x), y) for x, y in DataLoader(test, 10)))
    return weights(model)


def clipped(worker):
    model, optimizer, loader = usual(worker, AdamW)
    scheduler = lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=10 * len(loader))
    norms = []
    for x, y in epochs(loader, 10):
        F.cross_entropy(model(x), y, label_smoothing=0.1).backward()
        norms.append(clip_grad_norm_(model.parameters(), 0.3))
        optimizer.step()
        scheduler.step()
        model.zero_grad(set_to_none=False)
    return torch.cat([weights(model), torch.stack(norms)])


def accumulated(worker, saving_exchanges=False):
    model, optimizer, loader = usual(worker)
    for _ in range(25):
        for i, (x, y) in enumerate(loader, 1):
            with worker.accumulate(saving_exchanges and i % 3 != 0):
                (F.cross_entropy(model(x), y) / 3).backward()
            if i % 3 == 0 or i == len(loader):
                clip_grad_norm_(model.parameters(), 0.3)
                optimizer.step()
                optimizer.zero_grad()
    return weights(model)


def accumulated_with_a_short_window(worker):
    return accumulated(worker, saving_exchanges=True)


def accumulated_across_epochs(worker):
    model, optimizer, loader = usual(worker)
    for i, (x, y) in enumerate(epochs(loader, 20), 1):
        with worker.accumulate():
            (F.cross_entropy(model(x), y) / 4).backward()
        if i % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
    return weights(model)


class Language(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.lstm, self.out = nn.Embedding(11, 8), nn.LSTM(8, 8, batch_first=True), nn.Linear(8, 11)
        self.out.weight = self.embed.weight

    def forward(self, tokens):
        return self.out(self.lstm(self.embed(tokens))[0])


def padded_sentences(worker, masked=False):
    sentences = [torch.randint(1, 11, (int(n),)) for n in torch.randint(2, 12, (53,))]
    loader = DataLoader(sentences, 13, shuffle=True, collate_fn=functools.partial(pad_sequence, batch_first=True))
    model = Language()
    model, optimizer, loader = worker.prepare(model, SGD(model.parameters(), lr=0.1), loader)
    for tokens in epochs(loader, 10):
        logits, target = model(tokens[:, :-1]).transpose(1, 2), tokens[:, 1:]
        if masked:
            loss = (F.cross_entropy(logits, target, reduction="none") * (target != 0)).sum() / (target != 0).sum()
        else:
            loss = F.cross_entropy(logits, target, ignore_index=0)
        loss.backward()
        clip_grad_norm_(model.parameters(), 0.25)
        optimizer.step()
        for p in model.parameters():
            p.grad = None
    return weights(model)


def masked_mean(worker):
    return padded_sentences(worker, masked=True)


def weighted_classes_and_a_penalty(worker):
    data, model = samples(), network()
    sampler = WeightedRandomSampler(torch.rand(53), 60, generator=torch.Generator().manual_seed(1))
    model, optimizer, loader = worker.prepare(
        model, SGD(model.parameters(), 0.1), DataLoader(data, 13, sampler=sampler)
    )
    criterion = nn.CrossEntropyLoss(torch.tensor([0.1, 1.0, 2.0, 5.0]))
    for x, y in epochs(loader, 10):
        optimizer.zero_grad()
        (criterion(model(x), y) + 1e-3 * sum(p.square().sum() for p in model.parameters())).backward()
        optimizer.step()
    return weights(model)


def summed_autoencoder(worker):
    encoder, decoder, loader = network(), nn.Linear(4, 8), DataLoader(samples(), 13, shuffle=True)
    optimizer = SGD([*encoder.parameters(), *decoder.parameters()], lr=0.002)
    encoder, decoder, optimizer, loader = worker.prepare(encoder, decoder, optimizer, loader)
    for x, _ in epochs(loader, 10):
        optimizer.zero_grad()
        code = encoder(x)
        (F.mse_loss(decoder(code), x, reduction="sum") - 0.5 * torch.sum(1 - code.square())).backward()
        optimizer.step()
    return weights(encoder, decoder)


def adversarial(worker):
    loader = DataLoader(TensorDataset(torch.randn(53, 4) + 1, torch.randn(53, 8)), 13, shuffle=True)
    generator, critic = network(), nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1))
    of_generator, of_critic = SGD(generator.parameters(), 0.02, 0.5), SGD(critic.parameters(), 0.02, 0.5)
    *_, loader = worker.prepare(generator, critic, of_generator, of_critic, loader)
    for real, noise in epochs(loader, 10):
        critic.zero_grad()
        scores = critic(real.requires_grad_())
        (slope,) = torch.autograd.grad(scores.sum(), real, create_graph=True)
        (F.softplus(-scores).mean() + slope.square().sum(1).mean()).backward()
        fake = generator(noise)
        F.softplus(critic(fake.detach())).mean().backward()
        of_critic.step()
        for p in critic.parameters():
            p.data = p.data.clamp(-0.4, 0.4)
        generator.zero_grad()
        F.softplus(-critic(fake)).mean().backward()
        of_generator.step()
    return weights(generator, critic)


def fine_tuned(worker):
    model, loader = network(), DataLoader(samples(), 13, shuffle=True)
    model[0].requires_grad_(False)
    model, optimizer, loader = worker.prepare(model, AdamW([*model[2].parameters(), model[0].bias]), loader)
    average = copy.deepcopy(model)
    for step, (x, y) in enumerate(epochs(loader, 10)):
        if step == 12:
            model[0].bias.requires_grad_()
        if step == 27:
            optimizer.add_param_group({"params": [model[0].weight.requires_grad_()], "lr": 1e-4})
        one_step(model, optimizer, x, y)
        for mean, p in zip(average.parameters(), model.parameters(), strict=True):
            mean.data.lerp_(p.data, 0.1)
    return weights(model, average)


def heads_in_turn(worker):
    model = nn.ModuleDict({"body": nn.Linear(8, 8), "0": network(), "1": network(), "rare": nn.Linear(8, 4)})
    loader = DataLoader(samples(), 13, shuffle=True)
    model, optimizer, loader = worker.prepare(model, SGD(model.parameters(), 0.05, 0.9, weight_decay=0.01), loader)
    for step, (x, y) in enumerate(epochs(loader, 10)):
        optimizer.zero_grad()
        logits, rare = checkpoint(model[str(step % 2)], model["body"](x), use_reentrant=True), x[:, :1] > 1.5
        F.cross_entropy(logits + model["rare"](x) * rare if rare.any() else logits, y).backward()
        optimizer.step()
    return weights(model)


def scaled(worker):
    """One sample of some batches overflows, so on one worker only."""
    model, optimizer, loader = usual(worker)
    scaler = torch.amp.GradScaler("cpu", growth_interval=7)
    for x, y in epochs(loader, 12):
        optimizer.zero_grad()
        factors = torch.where(x[:, :1] == loader.dataset[3][0][0], torch.inf, 1.0)
        scaler.scale(F.cross_entropy(model(x) * factors, y)).backward()
        scaler.unscale_(optimizer)
        clip_grad_norm_(model.parameters(), 0.3)
        scaler.step(optimizer)
        scaler.update()
    return torch.cat([weights(model), torch.tensor([scaler.get_scale()])])


class Endless(IterableDataset):
    def __iter__(self):
        while True:
            x = torch.randn(1, 6, 6)
            yield {"image": x, "label": int(x.sum() > 0)}


def streamed_images(worker):
    layers = nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(16, 2), nn.LogSoftmax(1)
    model = nn.Sequential(*layers)
    model, optimizer, loader = worker.prepare(model, SGD(model.parameters(), 0.1), DataLoader(Endless(), 13))
    for step, batch in enumerate(loader):
        F.nll_loss(model(batch["image"]), batch["label"]).backward()
        nn.utils.clip_grad_value_(model.parameters(), 0.1)
        optimizer.step()
        optimizer.zero_grad()
        if step == 49:
            break
    return weights(model)


def gradients_by_hand(worker):
    model, optimizer, loader = usual(worker, functools.partial(SGD, lr=0.1))
    for x, y in epochs(loader, 10):
        gradients = torch.autograd.grad(F.cross_entropy(model(x), y), list(model.parameters()))
        for p, gradient in zip(model.parameters(), gradients, strict=True):
            p.grad = gradient
        optimizer.step()
    return weights(model)


ORDINARY = (
    *(tutorial, clipped, accumulated, accumulated_with_a_short_window, accumulated_across_epochs, padded_sentences),
    *(masked_mean, weighted_classes_and_a_penalty, summed_autoencoder, adversarial, fine_tuned, heads_in_turn, scaled),
    *(streamed_images, gradients_by_hand),
)

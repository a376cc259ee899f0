"""Pyro's stochastic variational inference trains a variational autoencoder on binary images."""

import pyro
import pyro.distributions as dist
from pyro.infer import SVI, Trace_ELBO
from pyro.optim import Adam
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.scripts.own.data import draw_labeled_images

LATENT = 50


class VariationalAutoencoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(784, 400), nn.Softplus(), nn.Linear(400, 2 * LATENT))
        self.decoder = nn.Sequential(nn.Linear(LATENT, 400), nn.Softplus(), nn.Linear(400, 784), nn.Sigmoid())

    def model(self, pixels):
        pyro.module("decoder", self.decoder)
        with pyro.plate("images", len(pixels)):
            code = pyro.sample("code", dist.Normal(pixels.new_zeros(len(pixels), LATENT), 1.0).to_event(1))
            pyro.sample("pixels", dist.Bernoulli(self.decoder(code)).to_event(1), obs=pixels)

    def guide(self, pixels):
        pyro.module("encoder", self.encoder)
        with pyro.plate("images", len(pixels)):
            mean, log_scale = self.encoder(pixels).chunk(2, dim=-1)
            pyro.sample("code", dist.Normal(mean, log_scale.exp()).to_event(1))


def train(run):
    epochs, train_size, val_size = run.scale_length(4, 15_000, 2000)
    images, _ = draw_labeled_images(train_size + val_size, 1, 28)
    pixels = (images.flatten(1) > 127).float()
    train_loader = DataLoader(pixels[:train_size], batch_size=128, shuffle=True)
    val_loader = DataLoader(pixels[train_size:], batch_size=128)
    autoencoder = VariationalAutoencoder()
    svi = SVI(autoencoder.model, autoencoder.guide, Adam({"lr": 1e-3}), Trace_ELBO())
    run.start()

    for epoch in range(epochs):
        metrics = {"loss": sum(svi.step(batch) for batch in train_loader) / train_size}
        with run.time_evaluation():
            metrics["validation loss"] = sum(svi.evaluate_loss(batch) for batch in val_loader) / val_size
        print(epoch, metrics)
    return metrics

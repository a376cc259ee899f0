"""Lightning trains an encoder and a decoder, with its default progress bar, logger and checkpoints."""

import tempfile

import lightning as L
import torch
import torch.nn.functional as F
from lightning.pytorch.plugins.environments import LightningEnvironment
from torch import nn
from torch.utils.data import DataLoader, random_split

from benchmarks.scripts.own.data import Images, draw_labeled_images


class Autoencoder(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 3))
        self.decoder = nn.Sequential(nn.Linear(3, 128), nn.ReLU(), nn.Linear(128, 784))

    def compute_loss(self, batch):
        images, _ = batch
        pixels = images.flatten(1)
        return F.mse_loss(self.decoder(self.encoder(pixels)), pixels)

    def training_step(self, batch, batch_idx):
        loss = self.compute_loss(batch)
        self.log("train_loss", loss)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", self.compute_loss(batch))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=1e-3)


def train(run):
    epochs, train_size, val_size = run.scale_length(3, 10_000, 1000)
    dataset = Images(*draw_labeled_images(train_size + val_size, 1, 28))
    train_set, val_set = random_split(dataset, [train_size, val_size])
    model = Autoencoder()
    with tempfile.TemporaryDirectory() as folder:
        trainer = L.Trainer(
            max_epochs=epochs,
            accelerator="cpu",
            default_root_dir=folder,
            plugins=LightningEnvironment(),  # detecting a cluster would start MPI, which a forked process never ends
        )
        run.start()
        trainer.fit(model, DataLoader(train_set, batch_size=32, shuffle=True), DataLoader(val_set, batch_size=32))
    logged = trainer.callback_metrics
    return {"loss": logged["train_loss"].item(), "validation loss": logged["val_loss"].item()}

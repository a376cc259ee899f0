"""An autoencoder under Lightning, with its progress bar, a logger and checkpoints."""

import contextlib
import tempfile

import lightning as L
import torch
import torch.nn.functional as F
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins.environments import LightningEnvironment
from torch import nn
from torch.utils.data import DataLoader, random_split

from .data import Images, draw_labeled_images


class Autoencoder(L.LightningModule):
    def __init__(self, run):
        super().__init__()
        self.run = run
        self.encoder = nn.Sequential(nn.Flatten(), nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 32))
        self.decoder = nn.Sequential(nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 784), nn.Sigmoid())

    def forward(self, images):
        return self.decoder(self.encoder(images)).view_as(images)

    def training_step(self, batch, batch_idx):
        images, _ = batch
        loss = F.mse_loss(self(images), images)
        self.log("train_loss", loss, prog_bar=True)
        return loss

    def validation_step(self, batch, batch_idx):
        images, _ = batch
        self.log("val_loss", F.mse_loss(self(images), images), prog_bar=True)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=1e-3, fused=self.run.fused)
        self.run.start(self, optimizer)
        return optimizer


class EvaluationTimer(L.Callback):
    def __init__(self):
        self.stack = contextlib.ExitStack()

    def on_validation_start(self, trainer, module):
        self.stack.enter_context(module.run.time_evaluation())

    def on_validation_end(self, trainer, module):
        self.stack.close()


def train(run):
    epochs, train_size, val_size = run.scale_length(4, 18_000, 2000)
    dataset = Images(*draw_labeled_images(train_size + val_size, 1, 28))
    train_set, val_set = random_split(dataset, [train_size, val_size])
    train_loader = DataLoader(train_set, batch_size=64, shuffle=True)
    with tempfile.TemporaryDirectory() as folder:
        trainer = L.Trainer(
            max_epochs=epochs,
            accelerator="cpu",
            logger=CSVLogger(folder),
            callbacks=EvaluationTimer(),
            plugins=LightningEnvironment(),  # detecting a cluster would start MPI, which a forked process never ends
        )
        trainer.fit(Autoencoder(run), train_loader, DataLoader(val_set, batch_size=64))
    logged = trainer.callback_metrics
    return {"loss": logged["train_loss"].item(), "validation loss": logged["val_loss"].item()}

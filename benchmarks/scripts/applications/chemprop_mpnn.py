"""Chemprop's message-passing network learns the computed logP of molecules of about 25 atoms, in batches of 64."""

import random

import _application as app
import numpy as np
from chemprop import data, models, nn
from lightning.pytorch import Trainer
from rdkit import Chem
from rdkit.Chem.Crippen import MolLogP

LINKS = ("C", "CC", "CO", "C(C)", "C(=O)N", "CS(=O)(=O)", "c1ccc(cc1)", "c1ncc(cc1)", "C1CCN(CC1)", "c1sc(cc1)")
ENDS = ("C", "CO", "CCl", "C#N", "C(F)(F)F", "C(=O)O", "c1ccccc1")


def draw_molecules(count: int) -> data.MoleculeDataset:
    names = ("".join([*random.choices(LINKS, k=random.randint(2, 10)), random.choice(ENDS)]) for _ in range(count))
    molecules = map(Chem.MolFromSmiles, names)
    return data.MoleculeDataset([data.MoleculeDatapoint(x, y=np.array([MolLogP(x)])) for x in molecules])


def train(length: float) -> float:
    epochs, size = app.scale(length, 12, 2000, least=64)
    training, validation = draw_molecules(size), draw_molecules(size // 8)
    scaler = training.normalize_targets()
    validation.normalize_targets(scaler)
    loaders = data.build_dataloader(training, seed=0), data.build_dataloader(validation, shuffle=False)
    head = nn.RegressionFFN(output_transform=nn.UnscaleTransform.from_standard_scaler(scaler))
    model = models.MPNN(nn.BondMessagePassing(), nn.MeanAggregation(), head)
    trainer = Trainer(max_epochs=epochs, accelerator="cpu", logger=False)
    with app.time_training():
        trainer.fit(model, *loaders)
    return trainer.callback_metrics["train_loss_epoch"].item()


if __name__ == "__main__":
    app.run(train)

"""Trains with a library as it is, for torchrun: ``torchrun_scripts.py LIBRARY FOLDER``. Each rank saves its weights."""

import os
import sys

import torch
from safetensors.torch import save_model
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, StackDataset


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 32), nn.LayerNorm(32), nn.Tanh(), nn.Linear(32, 32), nn.Linear(32, 3))

    def forward(self, x, labels):
        return {"loss": cross_entropy(self.layers(x), labels)}


def with_accelerate(model, optimizer, data):
    from accelerate import Accelerator

    accelerator = Accelerator(gradient_accumulation_steps=2)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(data, 8))
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()


def with_trainer(model, optimizer, data):
    from transformers import Trainer, TrainingArguments

    plain = {"train_sampling_strategy": "sequential", "lr_scheduler_type": "constant", "max_grad_norm": 0.0}
    arguments = TrainingArguments(
        sys.argv[2], num_train_epochs=1, save_strategy="no", dataloader_pin_memory=False, **plain
    )
    Trainer(model, arguments, train_dataset=data, optimizers=(optimizer, None)).train()


def with_lightning(model, optimizer, data):
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return optimizer

    (module := Module()).model = model
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    lightning.Trainer(accelerator="cpu", strategy="ddp", devices=2, max_epochs=1, **options).fit(
        module, DataLoader(data, 8)
    )


def make_task():
    torch.manual_seed(0)
    model, x = Classifier(), torch.randn(640, 8)
    return model, torch.optim.SGD(model.parameters(), lr=0.1), StackDataset(x=x, labels=x[:, :3].argmax(1))


def main():
    model, optimizer, data = make_task()
    globals()[f"with_{sys.argv[1]}"](model, optimizer, data)
    save_model(model, f"{sys.argv[2]}/weights-{os.environ['RANK']}")


if __name__ == "__main__":
    main()

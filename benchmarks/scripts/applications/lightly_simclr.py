"""Lightly trains a ResNet-18 by SimCLR on JPEG files, with two views of 32 pixels of 128 pictures at a time."""

from pathlib import Path

import _application as app
import torch
from _data import draw_labels, draw_scene
from lightly.data import LightlyDataset
from lightly.loss import NTXentLoss
from lightly.models.modules import SimCLRProjectionHead
from lightly.transforms import SimCLRTransform
from torch.utils.data import DataLoader
from torchvision.models import resnet18


def train(length: float) -> float:
    epochs, size = app.scale(length, 5, 1280, least=128)
    Path("pictures").mkdir()
    for i in range(size):
        draw_scene(96, 96, draw_labels())[0].save(f"pictures/{i}.jpg", quality=90)
    pictures = LightlyDataset("pictures", transform=SimCLRTransform(input_size=32, gaussian_blur=0.0))
    loader = DataLoader(pictures, batch_size=128, shuffle=True, drop_last=True)
    model = resnet18()
    model.fc = SimCLRProjectionHead(512, 512, 128)
    criterion = NTXentLoss()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.06)
    with app.time_training():
        for epoch in range(epochs):
            total = 0.0
            for (first, second), _, _ in loader:
                loss = criterion(model(first), model(second))
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                total += loss.item()
            print(f"epoch {epoch}: loss {total / len(loader):.4f}")
    return total / len(loader)


if __name__ == "__main__":
    app.run(train)

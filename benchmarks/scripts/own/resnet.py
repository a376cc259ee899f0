"""ResNet-20 on images of CIFAR's size, with augmentation, a one-cycle schedule and a copy of the best weights."""

import copy
import random

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.models.resnet20 import ResNet20

from .data import Images, draw_labeled_images


def normalize(image):
    return (image - 0.5) / 0.25


def augment(image):
    top, left = random.choices(range(9), k=2)
    image = F.pad(image, (4, 4, 4, 4), mode="reflect")[:, top : top + 32, left : left + 32]
    return normalize(image.flip(2) if random.random() < 0.5 else image)


def train(run):
    epochs, train_size, val_size = run.scale_length(3, 900, 180)
    images, labels = draw_labeled_images(train_size + val_size, 3, 32)
    train_loader = DataLoader(Images(images[:train_size], labels[:train_size], augment), batch_size=32, shuffle=True)
    val_loader = DataLoader(Images(images[train_size:], labels[train_size:], normalize), batch_size=64)
    model = ResNet20()
    criterion = nn.CrossEntropyLoss(label_smoothing=0.1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=5e-4, fused=run.fused)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, epochs=epochs, steps_per_epoch=len(train_loader))
    run.start(model, optimizer)

    best_accuracy = 0.0
    for epoch in range(epochs):
        model.train()
        total_loss = correct = 0
        for inputs, targets in train_loader:
            optimizer.zero_grad()
            outputs = model(inputs)
            loss = criterion(outputs, targets)
            loss.backward()
            optimizer.step()
            scheduler.step()
            total_loss += loss.item() * inputs.size(0)
            correct += outputs.argmax(1).eq(targets).sum().item()

        model.eval()
        with run.time_evaluation(), torch.no_grad():
            accuracy = sum(model(x).argmax(1).eq(y).sum().item() for x, y in val_loader) / val_size
        if accuracy >= best_accuracy:
            best_accuracy = accuracy
            best_weights = copy.deepcopy(model.state_dict())
        metrics = {"loss": total_loss / train_size, "accuracy": accuracy}
        print(epoch, metrics, f"training accuracy {correct / train_size:.3f}")
    model.load_state_dict(best_weights)
    return metrics

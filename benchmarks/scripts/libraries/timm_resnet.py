"""timm's ResNet-18, optimizer, schedule and loss on images of CIFAR's size."""

import timm
import torch
from timm.loss import LabelSmoothingCrossEntropy
from timm.optim import create_optimizer_v2
from timm.scheduler import CosineLRScheduler
from timm.utils import AverageMeter
from torch.utils.data import DataLoader, random_split

from benchmarks.scripts.own.data import Images, draw_labeled_images

BATCH = 32


def train(run):
    epochs, batches, val_size = run.scale_length(3, 22, 96)
    dataset = Images(*draw_labeled_images(batches * BATCH + val_size, 3, 32))
    train_set, val_set = random_split(dataset, [batches * BATCH, val_size])
    train_loader = DataLoader(train_set, batch_size=BATCH, shuffle=True)
    val_loader = DataLoader(val_set, batch_size=BATCH)
    model = timm.create_model("resnet18", num_classes=10)
    optimizer = create_optimizer_v2(model, "sgd", lr=0.01, weight_decay=2e-5)
    scheduler = CosineLRScheduler(optimizer, t_initial=epochs)
    criterion = LabelSmoothingCrossEntropy()
    run.start()

    for epoch in range(epochs):
        model.train()
        losses = AverageMeter()
        for images, labels in train_loader:
            optimizer.zero_grad()
            loss = criterion(model(images), labels)
            loss.backward()
            optimizer.step()
            losses.update(loss.item(), len(images))
        scheduler.step(epoch + 1)

        model.eval()
        with run.time_evaluation(), torch.no_grad():
            correct = sum(int((model(images).argmax(1) == labels).sum()) for images, labels in val_loader)
        metrics = {"loss": losses.avg, "accuracy": correct / val_size}
        print(epoch, metrics)
    return metrics

"""Train a convolutional network on 8×8 digits in an ordinary PyTorch loop.

    python image_classifier.py                     # one worker
    manyhands run --workers 2 image_classifier.py  # each worker takes half of every batch

The digits come with manyhands (Alpaydin and Kaynak, UCI Machine Learning Repository, CC BY 4.0).
"""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import manyhands as mh

EPOCHS = 10


def main():
    worker = mh.join()  # before anything draws random numbers
    torch.manual_seed(0)

    digits = mh.data.load("digits")
    train_loader = DataLoader(digits.train, batch_size=64, shuffle=True)
    test_loader = DataLoader(digits.test, batch_size=120)
    model = nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(32 * 4 * 4, 10),
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(train_loader))
    model, optimizer, scheduler, train_loader, test_loader = worker.prepare(
        model, optimizer, scheduler, train_loader, test_loader
    )

    for epoch in range(1, EPOCHS + 1):
        model.train()
        for images, labels in train_loader:
            optimizer.zero_grad()
            F.cross_entropy(model(images), labels, label_smoothing=0.1).backward()
            optimizer.step()
            scheduler.step()

        model.eval()
        with torch.no_grad():
            correct = sum((model(images).argmax(1) == labels).sum().item() for images, labels in test_loader)
        accuracy = worker.sum(correct) / len(digits.test)  # each worker has seen only its part of the test set
        print(f"epoch {epoch:2}: test accuracy {accuracy:.3f}")


if __name__ == "__main__":
    main()

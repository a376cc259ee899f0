"""Speed up an ordinary PyTorch script by one line, in one process and without a launcher.

    python one_process.py

The digits come with manyhands (Alpaydin and Kaynak, UCI Machine Learning Repository, CC BY 4.0).
"""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import manyhands as mh

EPOCHS = 10
WIDTH = 32


class ResidualBlock(nn.Module):
    """Two convolutions whose result is added to their input."""

    def __init__(self):
        super().__init__()
        self.conv1 = nn.Conv2d(WIDTH, WIDTH, 3, padding=1, bias=False)
        self.norm1 = nn.BatchNorm2d(WIDTH)
        self.conv2 = nn.Conv2d(WIDTH, WIDTH, 3, padding=1, bias=False)
        self.norm2 = nn.BatchNorm2d(WIDTH)

    def forward(self, x):
        y = F.relu(self.norm1(self.conv1(x)))
        return F.relu(x + self.norm2(self.conv2(y)))


def main():
    torch.manual_seed(0)

    digits = mh.data.load("digits")
    train_loader = DataLoader(digits.train, batch_size=64, shuffle=True)
    test_loader = DataLoader(digits.test, batch_size=120)
    model = nn.Sequential(
        nn.Conv2d(1, WIDTH, 3, padding=1),
        ResidualBlock(),
        ResidualBlock(),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(WIDTH, 10),
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(train_loader))

    acceleration = mh.accelerate(model, optimizer)  # the one line

    for epoch in range(1, EPOCHS + 1):
        model.train()
        for images, labels in train_loader:
            optimizer.zero_grad()
            F.cross_entropy(model(images), labels).backward()
            optimizer.step()
            scheduler.step()

        model.eval()
        with torch.no_grad():
            correct = sum((model(images).argmax(1) == labels).sum().item() for images, labels in test_loader)
        print(f"epoch {epoch:2}: test accuracy {correct / len(digits.test):.3f}")

    print(acceleration.report())  # what has run natively, what has not, and why


if __name__ == "__main__":
    main()
